use http::{Method, StatusCode};

use crate::{
    AuthFailure, Probe, UpstreamError,
    net::http_client::OutgoingRequest,
    requests::{
        exchange::{FinalResponse, RegistryRequest},
        headers,
    },
    session::UpstreamSession,
};

/// Sends `GET /v2/` from a fresh session, which has no cached challenges or tokens.
pub(crate) async fn probe(session: &UpstreamSession) -> Result<Probe, UpstreamError> {
    let fresh = session.fresh();
    let request = RegistryRequest::new(Method::GET, "/v2/".to_owned());
    let answered = fresh.with_retries(|| fresh.exchange_or_unavailable(&request)).await;
    let anonymous = !fresh.has_credential();
    let not_a_registry = |reason| UpstreamError::NotARegistry { host: fresh.site.name.clone(), reason };
    let mut answer = match answered {
        Ok(answer) => answer,
        // The token service refused an anonymous token, but anonymous pulls may still work. Some services issue such
        // tokens only for a specific repository, and this probe names none.
        Err(UpstreamError::Unauthorized { reason: AuthFailure::TokenService, .. }) if anonymous => {
            return Ok(Probe::Anonymous);
        }
        Err(error) => return Err(error),
    };
    // Detect a web page. The content type is not enough, because some real registries label their response as HTML. So
    // also look for a `<` in the body.
    if answer.status == StatusCode::OK
        && headers::is_html(&answer.headers)
        && answer.body.chunk().await.is_some_and(|start| start.is_ok_and(|start| start.contains(&b'<')))
    {
        return Err(not_a_registry("/v2/ is a web page"));
    }
    match answer.status {
        StatusCode::OK if !answer.authorized => Ok(Probe::Open),
        StatusCode::OK if anonymous => Ok(Probe::Anonymous),
        StatusCode::OK => Ok(Probe::Authenticated),
        StatusCode::UNAUTHORIZED if answer.authorized && anonymous => Ok(Probe::Anonymous),
        StatusCode::UNAUTHORIZED if answer.authorized => {
            Err(UpstreamError::Unauthorized { host: fresh.site.name.clone(), reason: AuthFailure::NotAccepted })
        }
        StatusCode::UNAUTHORIZED => Err(not_a_registry("/v2/ answers 401 without a supported challenge")),
        StatusCode::FORBIDDEN => {
            // `check_status` always fails for this status, so the error passed to `and` is never returned.
            fresh.check_status(answer).await.and(Err(not_a_registry("/v2/ answers neither 200 nor 401")))
        }
        _ => Err(not_a_registry("/v2/ answers neither 200 nor 401")),
    }
}

pub(crate) async fn has_root(session: &UpstreamSession) -> Option<bool> {
    let request = RegistryRequest::new(Method::GET, "/v2/".to_owned());
    let hop = session.first_hop(&request).ok()?;
    let answer = session.send(OutgoingRequest::to(&hop, Method::GET, request.headers(None))).await.ok()?;
    answer.body.discard().await;
    let is_page = answer.status.is_success() && headers::is_html(&answer.headers);
    let is_telling = !answer.status.is_server_error() && answer.status != StatusCode::TOO_MANY_REQUESTS;
    is_telling.then_some(answer.status != StatusCode::NOT_FOUND && !is_page)
}

impl UpstreamSession {
    /// Returns a session for the same account, without its cached challenges and tokens.
    fn fresh(&self) -> Self {
        Self::new(
            self.shared.clone(),
            self.site.clone(),
            self.shared.next_number(),
            self.credential(),
            self.pauses.clone(),
        )
    }

    /// Like [`UpstreamSession::exchange`], but turns 5xx into an error, so that it is retried.
    async fn exchange_or_unavailable(&self, request: &RegistryRequest) -> Result<FinalResponse, UpstreamError> {
        let answer = self.exchange(request).await?;
        if answer.status.is_server_error() { Err(self.unavailable(&answer)) } else { Ok(answer) }
    }
}
