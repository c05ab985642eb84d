//! Signs in to an upstream that has sent a `WWW-Authenticate` challenge. Uses either the account's password, or a token
//! from the token service named in the challenge.

use bytes::Bytes;
use flotilla_base::ByteLen;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use url::{Position, Url, form_urlencoded};

use crate::{
    AuthFailure, BlockReason, Credential, HttpError, UpstreamError,
    auth::{
        challenge,
        challenge::Challenge,
        realm,
        tokens::{Token, TokenKey},
    },
    net::{
        destinations::NamedBy,
        http_client::{OutgoingRequest, UpstreamResponse},
        origin::UrlOrigin,
    },
    requests::{block_page::is_block_page, exchange::RegistryRequest, headers, redirect::Hop},
    session::{Authorization, CachedChallenge, UpstreamSession},
};

/// Maximum size of a token service's reply. The tokens of large organisations are tens of KiB.
const REPLY_LIMIT: ByteLen = ByteLen::kib(256);
/// The user name by which Docker's credential stores mark a password as an OAuth2 refresh token.
const REFRESH_TOKEN_USER: &str = "<token>";

impl UpstreamSession {
    /// Signs in as the `WWW-Authenticate` challenge `learned` demands. Returns the authorization for `request`. `hop`
    /// is the host that sent the challenge.
    pub(crate) async fn authorize(
        &self,
        request: &RegistryRequest,
        learned: &CachedChallenge,
        hop: &Hop,
    ) -> Result<Authorization, UpstreamError> {
        let Challenge::Bearer { realm, service } = &learned.challenge else {
            let basic = if hop.gets_credential { self.basic().await? } else { None };
            let host = self.site.name.clone();
            return basic.ok_or(UpstreamError::Unauthorized { host, reason: AuthFailure::WantsPassword });
        };
        let service_hop = self.token_service(realm, learned.from_loopback, hop)?;
        let scope = self.fixed_scope(request).or_else(|| learned.scope.clone());
        let key = TokenKey {
            account: self.number(),
            anonymous: !service_hop.gets_credential,
            realm: service_hop.url.clone(),
            service: service.clone(),
            scope: scope.or_else(|| request.name.as_ref().map(challenge::pull_scope)).filter(|scope| !scope.is_empty()),
        };
        let refusal = match self.token(key.clone(), &service_hop).await {
            Err(error @ UpstreamError::Unauthorized { reason: AuthFailure::TokenService, .. }) => error,
            granted => return granted,
        };
        // Some services refuse a whole request for one action or resource that they do not know.
        let scope = self.plain_scope(request);
        if self.fixed_scope(request).is_none() || scope == key.scope {
            return Err(refusal);
        }
        match self.token(TokenKey { scope: scope.clone(), ..key }, &service_hop).await {
            Err(UpstreamError::Unauthorized { .. }) => Err(refusal),
            granted => granted.inspect(|_| self.replace_scope(request, scope.unwrap_or_default())),
        }
    }

    async fn token(&self, key: TokenKey, service: &Hop) -> Result<Authorization, UpstreamError> {
        let fetch = || Box::pin(self.fetch_token(&key, service));
        let granted = self.with_token_timeout(&service.origin, self.shared.tokens.get(&key, fetch)).await?;
        Ok(Authorization::Token(key, granted))
    }

    /// Checks that the token service at `realm` may be contacted, and decides whether to send it the credential.
    /// `challenger` is the host whose authentication challenge named that service.
    fn token_service(&self, realm: &Url, from_loopback: bool, challenger: &Hop) -> Result<Hop, UpstreamError> {
        let Some(mut origin) =
            UrlOrigin::of(realm).filter(|_| realm.username().is_empty() && realm.password().is_none())
        else {
            return Err(self.blocked("a token service".into(), BlockReason::RealmUrl));
        };
        let mut url = realm.clone();
        // A registry behind a TLS-terminating proxy often gives an `http://` URL for its own token service. Change that
        // URL to https.
        let own = &challenger.origin;
        if own.https && !origin.https && origin.host == own.host && [80, own.port].contains(&origin.port) {
            url = Url::parse(&format!("https://{own}{}", &realm[Position::BeforePath..])).unwrap_or(url);
            origin = own.clone();
        }
        let blocked = |reason| self.blocked(origin.to_string().into(), reason);
        if own.https && !origin.https {
            return Err(blocked(BlockReason::RealmDowngrade));
        }
        // Use the credential only if `challenger` is trusted with it, and otherwise request an anonymous token. The
        // token will be sent to `challenger`, and grants the same access as the credential that obtained it.
        let with_credential = self.has_credential() && challenger.gets_credential;
        let named_by = match realm::check_realm(
            &self.site.name,
            &self.base()?.1,
            &origin,
            &self.shared.realm_allow,
            from_loopback,
        ) {
            Ok(named_by) => named_by,
            Err(reason) if with_credential => return Err(blocked(reason)),
            // The token service is not trusted with credentials, but this request has none, so go ahead. Note whether
            // the operator or the upstream chose the service's host. That decides which IP addresses this node may
            // connect to.
            Err(_) if self.shared.listed.lock().contains(&origin) => NamedBy::Operator,
            Err(_) => NamedBy::Upstream { from_loopback },
        };
        Ok(Hop { url, origin, named_by, redirects: 0, gets_credential: with_credential })
    }

    /// Requests a token with GET, as Docker's token specification requires. Uses the OAuth2 POST instead if the
    /// credential is a refresh token, or if the service rejects the GET as unsupported.
    async fn fetch_token(&self, key: &TokenKey, service: &Hop) -> Result<Token, UpstreamError> {
        let credential = self.credential().filter(|_| service.gets_credential);
        let form = credential.as_ref().and_then(|credential| oauth_form(key, credential));
        let post = async |form| self.send_to_service(service.url.clone(), service, None, Some(form)).await;
        if let (Some(Credential::Password { username, .. }), Some(form)) = (&credential, &form)
            && username == REFRESH_TOKEN_USER
        {
            return self.read_token(post(form.clone()).await?, service).await;
        }
        let mut url = service.url.clone();
        let scopes = key.scope.iter().flat_map(|scope| scope.split(' ')).map(|scope| ("scope", scope));
        url.query_pairs_mut().extend_pairs(key.service.as_deref().map(|name| ("service", name))).extend_pairs(scopes);
        let basic = if service.gets_credential { self.basic().await? } else { None };
        let mut answer = self.send_to_service(url, service, basic.as_ref(), None).await?;
        if let Some(form) = form.filter(|_| matches!(answer.status.as_u16(), 400 | 404 | 405 | 415 | 501))
            && let Ok(posted) = post(form).await
            && (posted.status.is_success() || posted.status == StatusCode::UNAUTHORIZED)
        {
            answer = posted;
        }
        let mut token = self.read_token(answer, service).await;
        if let Err(UpstreamError::Unauthorized { reason: reason @ AuthFailure::TokenService, .. }) = &mut token
            && basic.is_some()
            && (key.scope.is_none() || self.refuses_login(key, service, basic.as_ref()).await)
        {
            *reason = AuthFailure::Credential;
        }
        // The Amazon ECR password was rejected before it expired. Drop it, so that the next request fetches a new one.
        if let (Err(UpstreamError::Unauthorized { .. }), Some(Authorization::Token(key, granted))) = (&token, &basic) {
            self.shared.tokens.drop_refused(key, &granted.token);
        }
        token
    }

    /// Returns whether the service refuses even a token for no repository, as `docker login` requests it. GitHub
    /// answers 403 for a wrong credential, and other services do so for a repository that it may not read.
    async fn refuses_login(&self, key: &TokenKey, service: &Hop, basic: Option<&Authorization>) -> bool {
        let mut url = service.url.clone();
        url.query_pairs_mut().extend_pairs(key.service.as_deref().map(|name| ("service", name)));
        let Ok(mut answer) = self.send_to_service(url, service, basic, None).await else { return false };
        let is_refused = match answer.status {
            StatusCode::FORBIDDEN => !is_block_page(&answer.headers, &mut answer.body, false).await,
            status => status == StatusCode::UNAUTHORIZED,
        };
        answer.body.discard().await;
        is_refused
    }

    /// Sends a request to a token service and follows its redirects. The request is a POST if `form` is given, and a
    /// GET otherwise. `basic` and `form` contain the credential, so they are sent only to trusted hosts.
    async fn send_to_service(
        &self,
        url: Url,
        service: &Hop,
        basic: Option<&Authorization>,
        form: Option<Bytes>,
    ) -> Result<UpstreamResponse, UpstreamError> {
        let mut hop = Hop { url, origin: service.origin.clone(), ..*service };
        loop {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
            if let Some(basic) = basic.filter(|_| hop.gets_credential) {
                headers.insert(header::AUTHORIZATION, basic.header().clone());
            }
            if form.is_some() {
                headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
            }
            let method = if form.is_some() { Method::POST } else { Method::GET };
            let answer =
                self.send_body(OutgoingRequest::to(&hop, method, headers), form.clone().unwrap_or_default()).await?;
            match self.redirect(&hop, &answer)? {
                None => return Ok(answer),
                Some(next) if form.is_some() && !next.gets_credential => {
                    return Err(self.blocked(next.origin.to_string().into(), BlockReason::RealmUnlisted));
                }
                Some(next) => hop = next,
            }
            answer.body.discard().await;
        }
    }

    async fn read_token(&self, answer: UpstreamResponse, service: &Hop) -> Result<Token, UpstreamError> {
        let UpstreamResponse { status, headers, mut body, .. } = answer;
        let host = self.site.name.clone();
        // Record whether the credential is valid. A 403 is ignored, because it may only mean that this one repository
        // is forbidden.
        if service.gets_credential && (status.is_success() || status == StatusCode::UNAUTHORIZED) {
            self.set_credential_accepted(status.is_success());
        }
        let retry_after = headers::retry_after(&headers, self.shared.clock.now());
        let is_outage = status.is_server_error()
            || status == StatusCode::FORBIDDEN && is_block_page(&headers, &mut body, false).await;
        let error = match status.as_u16() {
            200..=299 => {
                let reply = self.read_decoded_body(&headers, &mut body, REPLY_LIMIT).await?;
                let malformed = UpstreamError::Malformed { host, reason: "its token service sent no token" };
                return Token::from_reply(&reply).ok_or(malformed);
            }
            status if is_outage => {
                let source = HttpError::Status { target: body.target().clone(), status };
                UpstreamError::Unavailable { host, source, retry_after }
            }
            401 if service.gets_credential => UpstreamError::Unauthorized { host, reason: AuthFailure::Credential },
            400 | 401 | 403 => UpstreamError::Unauthorized { host, reason: AuthFailure::TokenService },
            429 => UpstreamError::Throttled { host, retry_after },
            _ => UpstreamError::Malformed { host, reason: "its token service answers with an unexpected status" },
        };
        body.discard().await;
        Err(error)
    }
}

/// Builds the body of an OAuth2 token request; `None` for a credential that is not a user and a password.
fn oauth_form(key: &TokenKey, credential: &Credential) -> Option<Bytes> {
    let Credential::Password { username, secret } = credential else { return None };
    let secret = std::str::from_utf8(secret.expose()).ok()?;
    let mut form = form_urlencoded::Serializer::new(String::new());
    match username.as_str() {
        REFRESH_TOKEN_USER => form.extend_pairs([("grant_type", "refresh_token"), ("refresh_token", secret)]),
        username => form.extend_pairs([("grant_type", "password"), ("username", username), ("password", secret)]),
    };
    form.append_pair("client_id", "flotilla");
    form.extend_pairs(key.service.as_deref().map(|service| ("service", service)));
    form.extend_pairs(key.scope.as_deref().map(|scope| ("scope", scope)));
    Some(form.finish().into())
}
