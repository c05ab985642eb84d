//! Adds `Content-MD5` to the writes to an S3 bucket that demands a checksum, as one with Object Lock does.
//!
//! The demand is learned from a refusal, so that other buckets cost no hashing. The newer checksums are faster, but not
//! every server has them, and an upload in parts must announce them at its start.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use async_trait::async_trait;
use base64::{Engine, engine::general_purpose::STANDARD};
use flotilla_runtime::Blocking;
use http::{HeaderValue, Method};
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::{
    ClientOptions,
    aws::{AwsAuthorizer, AwsCredentialProvider},
    client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService},
};

use super::{
    failure::{Failure, Kind},
    transport::Transport,
};

#[derive(Clone)]
pub(super) struct ChecksumOnDemand {
    pub(super) transport: Transport,
    pub(super) keys: AwsCredentialProvider,
    pub(super) region: String,
    pub(super) blocking: Blocking,
    pub(super) is_demanded: Arc<AtomicBool>,
}

impl fmt::Debug for ChecksumOnDemand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChecksumOnDemand")
    }
}

impl object_store::client::HttpConnector for ChecksumOnDemand {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for ChecksumOnDemand {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.method() != Method::PUT {
            return self.transport.call(request).await;
        }
        if !self.is_demanded.load(Ordering::Relaxed) {
            match self.transport.call(request.clone()).await {
                Err(error) if Failure::behind(&error).is_some_and(|it| it.kind == Kind::BadRequest) => {}
                answer => return answer,
            }
        }
        let response = self.transport.call(self.with_checksum(request).await?).await?;
        self.is_demanded.store(true, Ordering::Relaxed);
        Ok(response)
    }
}

impl ChecksumOnDemand {
    /// Adds the header, and signs the request again so that the signature covers it.
    async fn with_checksum(&self, mut request: HttpRequest) -> Result<HttpRequest, HttpError> {
        let content = request.body().clone().collect().await?.to_bytes();
        let md5 = self.blocking.run(move || STANDARD.encode(Md5::digest(content))).await;
        let headers = request.headers_mut();
        headers.insert("content-md5", HeaderValue::try_from(md5).expect("Base64 is valid in a header"));
        headers.remove("x-amz-security-token");
        // The header has no hash if the body is unsigned.
        let sha256 = headers.get("x-amz-content-sha256").and_then(|text| hex::decode(text).ok());
        let keys = self.keys.get_credential().await.map_err(Failure::from)?;
        let signer = AwsAuthorizer::new(&keys, "s3", &self.region).with_sign_payload(sha256.is_some());
        signer.try_authorize(&mut request, sha256.as_deref()).map_err(Failure::from)?;
        Ok(request)
    }
}
