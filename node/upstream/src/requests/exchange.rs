//! Sends one request to an upstream. Checks the circuit breaker, signs in and follows redirects. Also decides which
//! failures are retried.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::ByteRange;
use flotilla_oci::Name;
use flotilla_runtime::Backoff;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tokio::time::{Instant, sleep};

use crate::{
    AuthFailure, HttpError, NOTE_HEADER, Reachability, UpstreamError,
    auth::sign_in::AuthorizedResponse,
    limits::{breaker::BreakerPermit, pauses::RequestKind},
    net::{
        destinations::NamedBy,
        http_client::{Body, OutgoingRequest, UpstreamResponse},
    },
    requests::{block_page::is_block_page, headers, redirect::Hop},
    session::{Authorization, Purpose, UpstreamSession},
};

/// Maximum attempts for a call that keeps failing with transient errors.
const MAX_ATTEMPTS: u32 = 3;
const RETRY: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(5) };

/// A request to a registry that is safe to repeat. Only a writer sends other methods than GET and HEAD.
pub(crate) struct RegistryRequest {
    pub(crate) method: Method,
    /// The path after the base URL: `/v2/…`, with any query. Built from validated names and digests.
    pub(crate) path: String,
    /// The repository that a token must cover.
    pub(crate) name: Option<Name>,
    /// The scope to ask for first. `None` means the usual one for `name`.
    pub(crate) scope: Option<String>,
    pub(crate) accept: Option<&'static str>,
    /// The body, with its content type.
    pub(crate) content: Option<(HeaderValue, Bytes)>,
    /// The value of [`NOTE_HEADER`].
    pub(crate) note: Option<HeaderValue>,
    /// For a blob, the offset of the first byte wanted.
    pub(crate) from: u64,
    /// For a blob, the offset of the last byte wanted. `None` means the end of the blob.
    pub(crate) last: Option<u64>,
    /// Whether the circuit breaker has counted this request's failure. Retries of one request count only once.
    pub(crate) failed: AtomicBool,
    /// Whether the caller can do without this request. Its failure then starts no pause, and does not count for the
    /// circuit breaker.
    pub(crate) is_optional: bool,
}

pub(crate) struct FinalResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Body,
    /// Whether the response came after a redirect.
    pub(crate) redirected: bool,
    /// Whether the request carried a credential or a token.
    pub(crate) authorized: bool,
    /// Whether the registry has answered 401 to the password, and does not accept it otherwise.
    pub(crate) refuses_password: bool,
    pub(crate) address: Arc<FinalAddress>,
}

/// The address that gave a final response, and the authorization that it was sent.
pub(crate) struct FinalAddress {
    pub(crate) hop: Hop,
    pub(crate) from_loopback: bool,
    authorization: Option<Authorization>,
}

impl FinalResponse {
    /// Wraps the `answer` that `hop` gave to a request with `authorization`.
    pub(crate) fn at(hop: Hop, answer: UpstreamResponse, authorization: Option<Authorization>) -> Self {
        let UpstreamResponse { status, headers, body, from_loopback } = answer;
        let (redirected, authorized) = (hop.redirects > 0, authorization.is_some());
        let address = Arc::new(FinalAddress { hop, from_loopback, authorization });
        Self { status, headers, body, redirected, authorized, refuses_password: false, address }
    }
}

impl RegistryRequest {
    pub(crate) fn new(method: Method, path: String) -> Self {
        let failed = AtomicBool::new(false);
        Self {
            method,
            path,
            name: None,
            scope: None,
            accept: None,
            content: None,
            note: None,
            from: 0,
            last: None,
            failed,
            is_optional: false,
        }
    }

    /// Returns the request for a non-empty range of the same blob.
    pub(crate) fn for_range(&self, range: ByteRange) -> Self {
        let (from, last) = (range.start, Some(range.end.saturating_sub(1)));
        Self { name: self.name.clone(), from, last, ..Self::new(self.method.clone(), self.path.clone()) }
    }

    /// Returns the kind of request for rate limiting. The kinds are tracked separately, because an upstream may limit
    /// only one of them. Docker Hub, for example, limits only manifest GETs.
    fn kind(&self) -> RequestKind {
        match self.method {
            Method::HEAD => RequestKind::Head,
            _ if self.path.contains("/manifests/") => RequestKind::Manifest,
            _ => RequestKind::Other,
        }
    }

    fn is_write(&self) -> bool {
        !matches!(self.method, Method::GET | Method::HEAD)
    }

    pub(crate) fn body(&self) -> Bytes {
        self.content.as_ref().map(|(_, bytes)| bytes.clone()).unwrap_or_default()
    }

    fn count_failure(&self, pass: &mut BreakerPermit) {
        if !self.is_optional && !self.failed.swap(true, Ordering::Relaxed) {
            pass.failure();
        }
    }

    pub(crate) fn headers(&self, authorization: Option<&Authorization>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if let Some(accept) = self.accept {
            headers.insert(header::ACCEPT, HeaderValue::from_static(accept));
        }
        if let Some((content_type, _)) = &self.content {
            headers.insert(header::CONTENT_TYPE, content_type.clone());
        }
        if let Some(note) = &self.note {
            headers.insert(NOTE_HEADER, note.clone());
        }
        // Some servers refuse a POST without a length, and hyper sends none for an empty body.
        if self.method == Method::POST {
            headers.insert(header::CONTENT_LENGTH, self.body().len().into());
        }
        let range = match self.last {
            Some(last) => Some(format!("bytes={}-{last}", self.from)),
            None => (self.from > 0).then(|| format!("bytes={}-", self.from)),
        };
        if let Some(Ok(range)) = range.map(HeaderValue::try_from) {
            headers.insert(header::RANGE, range);
        }
        if let Some(authorization) = authorization {
            headers.insert(header::AUTHORIZATION, authorization.header().clone());
        }
        headers
    }
}

impl UpstreamSession {
    /// Sends the request and returns the final response after redirects, whatever its status. The exception is a 429
    /// from any host on the way, which is an error and pauses requests of this kind. Cancel safe.
    pub(crate) async fn exchange(&self, request: &RegistryRequest) -> Result<FinalResponse, UpstreamError> {
        self.unless_paused(request, self.send_and_follow(request)).await
    }

    /// Like [`UpstreamSession::exchange`], but asks only the `address` that answered an earlier request for the same
    /// path. It neither signs in nor follows redirects, and does not count for the circuit breaker.
    pub(crate) async fn exchange_at(
        &self,
        request: &RegistryRequest,
        address: &Arc<FinalAddress>,
    ) -> Result<FinalResponse, UpstreamError> {
        let FinalAddress { hop, authorization, .. } = &**address;
        let send = async {
            let outgoing = OutgoingRequest::to(hop, request.method.clone(), request.headers(authorization.as_ref()));
            let UpstreamResponse { status, headers, body, .. } = self.send(outgoing).await?;
            let (redirected, authorized) = (hop.redirects > 0, authorization.is_some());
            Ok(FinalResponse {
                status,
                headers,
                body,
                redirected,
                authorized,
                refuses_password: false,
                address: address.clone(),
            })
        };
        self.unless_paused(request, send).await
    }

    async fn unless_paused(
        &self,
        request: &RegistryRequest,
        send: impl Future<Output = Result<FinalResponse, UpstreamError>>,
    ) -> Result<FinalResponse, UpstreamError> {
        if let Some(left) = self.pauses.left(request.kind()) {
            return Err(UpstreamError::Throttled { host: self.site.name.clone(), retry_after: Some(left) });
        }
        let answered = send.await;
        self.note_throttling(request, answered).await
    }

    /// Turns a 429 into an error, and pauses requests of this kind unless `request` is optional.
    pub(crate) async fn note_throttling(
        &self,
        request: &RegistryRequest,
        answered: Result<FinalResponse, UpstreamError>,
    ) -> Result<FinalResponse, UpstreamError> {
        let throttled = |requested| {
            let retry_after = if request.is_optional {
                requested
            } else {
                Some(self.pauses.note_throttled(request.kind(), requested))
            };
            UpstreamError::Throttled { host: self.site.name.clone(), retry_after }
        };
        match answered {
            Ok(answer) if answer.status == StatusCode::TOO_MANY_REQUESTS => {
                let error = throttled(headers::throttled_for(&answer.headers, self.shared.clock.now()));
                answer.body.discard().await;
                Err(error)
            }
            Err(UpstreamError::Throttled { retry_after, .. }) => Err(throttled(retry_after)),
            answered => answered.inspect(|_| self.pauses.note_accepted(request.kind())),
        }
    }

    /// Returns the address of `request` at the upstream itself.
    pub(crate) fn first_hop(&self, request: &RegistryRequest) -> Result<Hop, UpstreamError> {
        let (url, origin) = (self.url(&request.path)?, self.base()?.1.clone());
        Ok(Hop { url, origin, named_by: NamedBy::Operator, redirects: 0, gets_credential: true })
    }

    async fn send_and_follow(&self, request: &RegistryRequest) -> Result<FinalResponse, UpstreamError> {
        let open = |retry_after| UpstreamError::CircuitOpen { host: self.site.name.clone(), retry_after };
        let mut pass = self.site.breaker.admit().map_err(open)?;
        // A writer's breaker never opens. Its caller pauses after a failure, and probes for the registry's return.
        if matches!(self.site.purpose, Purpose::Remote(_)) {
            request.failed.store(true, Ordering::Relaxed);
        }
        let hop = self.first_hop(request)?;
        let answered = Box::pin(self.send_to_upstream(request, &hop)).await;
        self.site.contact.note_response(reachability(&answered));
        let (answer, authorization) = answered.inspect_err(|error| {
            if matches!(error, UpstreamError::Unavailable { .. }) {
                request.count_failure(&mut pass);
            }
        })?;
        match answer.status {
            StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
                request.count_failure(&mut pass);
            }
            // Any other status, even 500, counts as a success for the circuit breaker. The upstream is alive, and may
            // only have a problem with this image.
            _ => pass.success(),
        }
        drop(pass);
        if let Some(remaining) = headers::rate_limit_remaining(&answer.headers) {
            self.site.profile.metrics.remaining(remaining);
            self.rate_limit.update(&answer.headers);
        }
        let mut refuses_password = false;
        if let Some(password @ Authorization::Basic(_)) = &authorization {
            match answer.status {
                StatusCode::UNAUTHORIZED => {
                    refuses_password =
                        request.path == "/v2/" || !Box::pin(self.accepts_password(&hop, password)).await?;
                    self.set_credential_accepted(!refuses_password);
                }
                StatusCode::NOT_FOUND => self.set_credential_accepted(true),
                status if status.is_success() || status.is_redirection() => self.set_credential_accepted(true),
                _ => {}
            }
        }
        Ok(FinalResponse { refuses_password, ..Box::pin(self.follow(request, hop, (answer, authorization))).await? })
    }

    /// Follows redirects to the final response. The `Authorization` header is sent again only if the redirect stays on
    /// the same origin. Any other host must ask for authentication with its own challenge.
    async fn follow(
        &self,
        request: &RegistryRequest,
        mut hop: Hop,
        answered: AuthorizedResponse,
    ) -> Result<FinalResponse, UpstreamError> {
        let (mut answer, mut authorization) = answered;
        let mut authorized = authorization.is_some();
        while let Some(next) = self.redirect(&hop, &answer)? {
            // These redirects allow a change to GET. They often lead to a login page, whose 200 would pass for success.
            if request.is_write() && matches!(answer.status, StatusCode::FOUND | StatusCode::SEE_OTHER) {
                break;
            }
            answer.body.discard().await;
            let carried = authorization.filter(|_| next.origin == hop.origin);
            hop = next;
            (answer, authorization) = self.send_to_hop(request, &hop, None, carried).await?;
            authorized |= authorization.is_some();
        }
        Ok(FinalResponse { authorized, ..FinalResponse::at(hop, answer, authorization) })
    }

    /// Returns the response if its status is 200 or 206, and otherwise the matching error.
    pub(crate) async fn check_status(&self, mut answer: FinalResponse) -> Result<FinalResponse, UpstreamError> {
        let host = || self.site.name.clone();
        let status = answer.status;
        let error = match status {
            StatusCode::OK | StatusCode::PARTIAL_CONTENT => return Ok(answer),
            StatusCode::NOT_FOUND | StatusCode::GONE => UpstreamError::NotFound { host: host() },
            StatusCode::UNAUTHORIZED => {
                let reason = match answer.authorized {
                    _ if answer.refuses_password => AuthFailure::Credential,
                    true => AuthFailure::NotAccepted,
                    false => AuthFailure::NoChallenge,
                };
                UpstreamError::Unauthorized { host: host(), reason }
            }
            StatusCode::FORBIDDEN => match is_block_page(&answer.headers, &mut answer.body, answer.redirected).await {
                true => self.unavailable(&answer),
                false => UpstreamError::Denied { host: host() },
            },
            StatusCode::RANGE_NOT_SATISFIABLE => {
                UpstreamError::Mismatch { host: host(), reason: "it does not have the range that was asked for" }
            }
            // The request went around a loop of caches. This error is never retried, because every cache in the loop
            // would retry too, and multiply the requests.
            StatusCode::LOOP_DETECTED => UpstreamError::Loop { host: host() },
            status if status.is_server_error() => self.unavailable(&answer),
            status => UpstreamError::Status { host: host(), status: status.as_u16() },
        };
        answer.body.discard().await;
        Err(error)
    }

    pub(crate) fn unavailable(&self, answer: &FinalResponse) -> UpstreamError {
        let source = HttpError::Status { target: answer.body.target().clone(), status: answer.status.as_u16() };
        let retry_after = headers::retry_after(&answer.headers, self.shared.clock.now());
        UpstreamError::Unavailable { host: self.site.name.clone(), source, retry_after }
    }

    /// Calls `call`, and retries transient failures and brief 429s a few times with jitter. Gives up after
    /// `head_timeout`, because callers can often serve cached content instead.
    pub(crate) async fn with_retries<T, F>(&self, call: impl Fn() -> F) -> Result<T, UpstreamError>
    where
        F: Future<Output = Result<T, UpstreamError>>,
    {
        let begun = Instant::now();
        let mut last = match call().await {
            Err(error) => error,
            done => return done,
        };
        for attempt in 1..MAX_ATTEMPTS {
            let pause = if last.is_transient() { Some(Duration::ZERO) } else { last.brief_pause() };
            let Some(pause) = pause.filter(|_| begun.elapsed() < self.shared.head_timeout) else { break };
            sleep(pause + self.backoff(attempt)).await;
            match call().await {
                // The earlier attempts opened the circuit breaker. Stop, and return their error, which says more than
                // `CircuitOpen`.
                Err(UpstreamError::CircuitOpen { .. }) => break,
                Err(error) => last = error,
                done => return done,
            }
        }
        if let UpstreamError::Unavailable { retry_after, .. } = &mut last {
            *retry_after = self.site.breaker.wait().max(*retry_after);
        }
        Err(last)
    }

    /// Returns the delay before a retry. It starts at 100 ms and doubles with each attempt, up to 5 s. The result is
    /// then shortened at random by up to half.
    pub(crate) fn backoff(&self, attempt: u32) -> Duration {
        Backoff::jitter(RETRY.delay(attempt.saturating_sub(1)), &self.shared.entropy)
    }
}

fn reachability(answered: &Result<AuthorizedResponse, UpstreamError>) -> Reachability {
    match answered {
        Ok((answer, _)) if answer.status.is_server_error() => Reachability::Failed,
        Err(UpstreamError::Unavailable { .. } | UpstreamError::Blocked { .. }) => Reachability::Failed,
        _ => Reachability::Answered,
    }
}
