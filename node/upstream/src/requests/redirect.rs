//! Decides where a redirect may lead, for requests to registries and to token services.

use http::{StatusCode, header};
use url::Url;

use crate::{
    BlockReason, UpstreamError,
    auth::realm,
    net::{destinations::NamedBy, http_client::UpstreamResponse, origin::UrlOrigin},
    session::UpstreamSession,
};

/// Maximum redirects followed for one request. Container engines stop at ten, too.
const MAX_REDIRECTS: usize = 10;

/// One address in a chain of redirects.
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
        let malformed = |reason| UpstreamError::Malformed { host: self.site.name.clone(), reason };
        let location = answer.headers.get(header::LOCATION).ok_or(malformed("a redirect without a Location"))?;
        let location = std::str::from_utf8(location.as_bytes()).ok().and_then(|location| from.url.join(location).ok());
        let url = location.ok_or(malformed("a redirect whose Location is not a URL"))?;
        let origin = UrlOrigin::of(&url).ok_or(malformed("a redirect to a scheme other than http or https"))?;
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
        let named_by = if origin == *base || self.shared.listed.contains(&origin) {
            NamedBy::Operator
        } else if origin == from.origin {
            from.named_by
        } else {
            NamedBy::Upstream { from_loopback: answer.from_loopback }
        };
        let gets_credential = from.gets_credential
            && (origin == from.origin
                || realm::gets_credential_after_redirect(host, base, &origin, &self.shared.realm_allow));
        Ok(Some(Hop { url, origin, named_by, redirects: from.redirects + 1, gets_credential }))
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
