//! Decides where a redirect or an upload's location may lead, for requests to registries and to token services.

use http::{HeaderMap, StatusCode, header};
use url::{Position, Url};

use crate::{
    BlockReason, UpstreamError,
    auth::realm,
    net::{destinations::NamedBy, http_client::UpstreamResponse, origin::UrlOrigin},
    requests::exchange::FinalResponse,
    session::UpstreamSession,
};

/// Maximum redirects followed for one request. Container engines stop at ten, too.
const MAX_REDIRECTS: usize = 10;

/// One address in a chain of redirects.
#[derive(Clone)]
pub(crate) struct Hop {
    pub(crate) url: Url,
    pub(crate) origin: UrlOrigin,
    pub(crate) named_by: NamedBy,
    /// The number of redirects that led here.
    pub(crate) redirects: usize,
    /// Whether the account's credential and its tokens may be sent to this host.
    ///
    /// Once false, it stays false for the rest of the chain. Otherwise an untrusted host could redirect to any URL of
    /// the upstream, and this node would request that URL with the credential.
    pub(crate) gets_credential: bool,
}

impl UpstreamSession {
    /// Returns the target of a redirect, or `None` if `answer` is not a redirect.
    pub(crate) fn redirect(&self, from: &Hop, answer: &UpstreamResponse) -> Result<Option<Hop>, UpstreamError> {
        if !is_redirect(answer.status) {
            return Ok(None);
        }
        self.next_hop(from, self.location(from, &answer.headers)?, answer.from_loopback).map(Some)
    }

    /// Returns the address of the upload that `answer` has opened. It is checked like the target of a redirect.
    pub(crate) fn upload_location(&self, answer: &FinalResponse) -> Result<Hop, UpstreamError> {
        let from = &answer.address.hop;
        if !answer.headers.contains_key(header::LOCATION) {
            return Err(self.malformed("it opened an upload without a Location"));
        }
        let mut url = self.location(from, &answer.headers)?;
        // A registry behind a TLS-terminating proxy often gives an `http://` URL of its own host.
        if let Some(to) = UrlOrigin::of(&url)
            && from.origin.https
            && !to.https
            && to.host == from.origin.host
            && [80, from.origin.port].contains(&to.port)
        {
            url = Url::parse(&format!("https://{}{}", from.origin, &url[Position::BeforePath..])).unwrap_or(url);
        }
        self.next_hop(from, url, answer.address.from_loopback)
    }

    fn location(&self, from: &Hop, headers: &HeaderMap) -> Result<Url, UpstreamError> {
        let location = headers.get(header::LOCATION).ok_or_else(|| self.malformed("a redirect without a Location"))?;
        let location = std::str::from_utf8(location.as_bytes()).ok().and_then(|location| from.url.join(location).ok());
        location.ok_or_else(|| self.malformed("a redirect whose Location is not a URL"))
    }

    fn malformed(&self, reason: &'static str) -> UpstreamError {
        UpstreamError::Malformed { host: self.site.name.clone(), reason }
    }

    fn next_hop(&self, from: &Hop, url: Url, from_loopback: bool) -> Result<Hop, UpstreamError> {
        let origin = UrlOrigin::of(&url);
        let origin = origin.ok_or_else(|| self.malformed("a redirect to a scheme other than http or https"))?;
        let blocked = |reason| self.blocked(origin.to_string().into(), reason);
        if from.origin.https && !origin.https {
            return Err(blocked(BlockReason::Downgrade));
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(blocked(BlockReason::Userinfo));
        }
        if url.fragment().is_some() {
            return Err(blocked(BlockReason::Fragment));
        }
        if from.redirects == MAX_REDIRECTS {
            return Err(blocked(BlockReason::TooManyRedirects));
        }
        let (host, base) = (&self.site.name, &self.base()?.1);
        let named_by = if origin == *base || self.shared.listed.lock().contains(&origin) {
            NamedBy::Operator
        } else if origin == from.origin {
            from.named_by
        } else {
            NamedBy::Upstream { from_loopback }
        };
        let gets_credential = from.gets_credential
            && (origin == from.origin
                || realm::gets_credential_after_redirect(host, base, &origin, &self.shared.realm_allow));
        Ok(Hop { url, origin, named_by, redirects: from.redirects + 1, gets_credential })
    }
}

fn is_redirect(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::MOVED_PERMANENTLY
            | StatusCode::FOUND
            | StatusCode::SEE_OTHER
            | StatusCode::TEMPORARY_REDIRECT
            | StatusCode::PERMANENT_REDIRECT
    )
}
