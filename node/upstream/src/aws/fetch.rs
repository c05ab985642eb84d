//! Obtains keys from a source.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{Secret, Timestamp, causes, text};
use flotilla_runtime::Blocking;
use http::{HeaderMap, Method, StatusCode};
use url::Url;

use super::{
    AwsError,
    config::AwsConfig,
    profile,
    source::{self, Source},
};
use crate::{
    AwsKeys, HttpError,
    net::{
        destinations::NamedBy,
        http_client::{ClientProfile, OutgoingRequest},
        origin::UrlOrigin,
    },
    session::SharedState,
};

/// Time limit for one request, including its reply.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_LIMIT_BYTES: usize = 64 << 10;
/// How long keys from a variable or a file are used before they are read again. Another program may rewrite the file.
const STORED_KEYS_LIFETIME: Duration = Duration::from_secs(1);
/// How long keys are used if their issuer names no expiry.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(3600);

/// Keys as a program or a service has issued them.
pub(crate) struct IssuedKeys {
    keys: AwsKeys,
    expires: Option<Timestamp>,
}

impl IssuedKeys {
    /// Builds keys from the members of a reply. The protocols differ only in the name of the session token.
    pub(crate) fn from_members(token: &str, member: impl Fn(&str) -> Option<String>) -> Result<Self, &'static str> {
        let member = |name| member(name).filter(|value| !value.is_empty());
        let time = |text: String| Timestamp::from_rfc3339(&text).ok_or("an Expiration that is not an RFC 3339 time");
        let keys = AwsKeys {
            access_key_id: member("AccessKeyId").ok_or("no AccessKeyId")?,
            secret_access_key: member("SecretAccessKey").ok_or("no SecretAccessKey")?.into(),
            session_token: member(token).map(Secret::from),
        };
        Ok(Self { keys, expires: member("Expiration").map(time).transpose()? })
    }
}

/// Keys, and when they must no longer be used.
#[derive(Clone, Debug)]
pub(crate) struct ExpiringKeys {
    pub(crate) keys: AwsKeys,
    pub(crate) expires: Timestamp,
}

/// Fetches AWS credentials for all identities of a node.
pub(crate) struct Fetcher {
    pub(crate) shared: Arc<SharedState>,
    pub(crate) profile: ClientProfile,
    pub(crate) blocking: Blocking,
    pub(crate) config: AwsConfig,
    /// The default name of a role session, which appears in CloudTrail.
    pub(crate) session_name: String,
}

impl Fetcher {
    pub(crate) async fn choose(self: &Arc<Self>, own_file: Option<&Path>) -> Result<Source, AwsError> {
        let (this, own_file) = (self.clone(), own_file.map(Path::to_owned));
        self.blocking.run(move || source::choose(&this.config, own_file.as_deref())).await.map_err(AwsError::Unusable)
    }

    pub(crate) async fn fetch(&self, source: Source) -> Result<ExpiringKeys, AwsError> {
        let issued = match source {
            Source::Keys(keys) => {
                return Ok(ExpiringKeys { keys, expires: self.shared.clock.now().plus(STORED_KEYS_LIFETIME) });
            }
            Source::Process(program) => program.run().await?,
            Source::WebIdentity { role, token_file } => {
                self.assume_with_token(&role, &self.read_token(&token_file).await?).await?
            }
            Source::Role { role, base } => self.assume(&role, &Box::pin(self.fetch(*base)).await?.keys).await?,
            Source::Container { url, token_file: Some(file), .. } => {
                self.container_keys(&url, Some(self.read_token(&file).await?)).await?
            }
            Source::Container { url, token, .. } => self.container_keys(&url, token).await?,
            Source::Instance(url) => self.instance_keys(&url).await?,
        };
        let expires = issued.expires.unwrap_or(self.shared.clock.now().plus(DEFAULT_LIFETIME));
        Ok(ExpiringKeys { keys: issued.keys, expires })
    }

    /// Reads a token file. The kubelet replaces it regularly, so it is read for each request.
    async fn read_token(&self, file: &Path) -> Result<Secret, AwsError> {
        let path = file.to_owned();
        let text = self.blocking.run(move || text::decode_secret(profile::read(&path)?.expose())).await;
        match text {
            Ok(text) if text.trim().is_empty() => Err(AwsError::Unusable(format!("{} is empty", file.display()))),
            Ok(text) => Ok(text.trim().to_owned().into()),
            Err(error) => Err(AwsError::Unusable(format!("cannot read {}: {error}", file.display()))),
        }
    }

    /// Sends one request and reads its reply. Redirects are not followed. Throttling and server errors are outages.
    pub(crate) async fn request(
        &self,
        named_by: NamedBy,
        (method, url): (Method, &Url),
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<(StatusCode, Secret), AwsError> {
        let origin = UrlOrigin::of(url).ok_or_else(|| AwsError::Unusable("its URL is not http or https".to_owned()))?;
        let failed = |error: HttpError| match error {
            HttpError::Blocked { .. } => AwsError::Unusable(causes(&error)),
            _ => AwsError::Unavailable(causes(&error)),
        };
        let exchange = async {
            let outgoing = OutgoingRequest { method, url, origin: &origin, named_by, headers };
            let mut response = self.shared.http.send(&self.profile, outgoing, body).await.map_err(failed)?;
            if response.status.is_server_error() || matches!(response.status.as_u16(), 408 | 429) {
                return Err(AwsError::Busy(format!("{origin} answered {}", response.status.as_u16())));
            }
            let mut reply = Vec::new();
            while let Some(chunk) = response.body.chunk().await {
                reply.extend(chunk.map_err(failed)?);
                if reply.len() > REPLY_LIMIT_BYTES {
                    return Err(AwsError::Unavailable(format!("{origin} sent more than 64 KiB")));
                }
            }
            Ok((response.status, Secret::new(reply)))
        };
        let late = |_| AwsError::Unavailable(format!("{origin} did not answer within {} s", REQUEST_TIMEOUT.as_secs()));
        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.map_err(late)?
    }
}
