//! Fetches small documents from URLs that the operator configured, such as an identity provider's keys.

use bytes::Bytes;
use flotilla_base::ByteLen;
use http::{HeaderMap, Method, StatusCode};
use url::Url;

use crate::{
    Account, HttpError, UpstreamError, Upstreams,
    net::{
        destinations::NamedBy,
        http_client::{OutgoingRequest, UpstreamResponse},
        origin::UrlOrigin,
    },
};

impl Upstreams {
    /// Fetches the document at `url`. Redirects are not followed, because the operator named this exact location.
    ///
    /// # Errors
    /// Fails if the request fails, the status is not 200, or the document is larger than `limit`.
    pub async fn document(&self, url: &str, limit: ByteLen) -> Result<Bytes, UpstreamError> {
        let url = Url::parse(url).ok();
        let named = url.and_then(|url| UrlOrigin::of(&url).map(|origin| (url, origin)));
        let no_url = UpstreamError::Malformed { host: "a document".into(), reason: "its URL is invalid" };
        let (url, origin) = named.ok_or(no_url)?;
        let client = self.client(&Account { host: origin.authority(), credential: None });
        let session = client.session();
        let outgoing = OutgoingRequest {
            method: Method::GET,
            url: &url,
            origin: &origin,
            named_by: NamedBy::Operator,
            headers: HeaderMap::new(),
        };
        let UpstreamResponse { status, mut body, .. } = session.send(outgoing).await?;
        if status != StatusCode::OK {
            let source = HttpError::Status { target: body.target().clone(), status: status.as_u16() };
            return Err(session.failed(source));
        }
        session.read_body(&mut body, limit).await
    }
}
