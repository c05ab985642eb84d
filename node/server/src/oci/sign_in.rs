//! Authenticates registry clients and issues bearer tokens.
//!
//! Even with anonymous pulls enabled, `/v2/` without credentials answers 401 with a Bearer challenge. docker and skopeo
//! then request a token, with their login if they have one. If `/v2/` answered 200, they would never sign in, and
//! `docker login` would accept any password.

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_oci::ErrorCode;
use flotilla_service::{Credential, Grant, IssuedToken, RequiredScope, SignInError, SignInFailure, SignedIn};
use http::{HeaderMap, Method, Response, StatusCode, header, request};
use hyper::body::Incoming;
use serde_json::json;

use super::{Attempt, OciError};
use crate::{
    AppState,
    http::{
        Body, ListenerKind, RequestContext,
        request_body::{CollectError, collect},
    },
};

/// Maximum size of a token request's form; more than any login needs.
const FORM_LIMIT_BYTES: usize = 16 << 10;

/// The credentials of a request. They must never be printed.
pub(super) enum RequestCredentials {
    None,
    Basic {
        user: String,
        password: String,
    },
    Bearer(String),
    /// An unknown scheme or a malformed header.
    Unusable,
}

impl RequestCredentials {
    pub(super) fn read(headers: &HeaderMap) -> Self {
        let Some(value) = headers.get(header::AUTHORIZATION) else { return Self::None };
        let Some((scheme, rest)) = value.to_str().ok().and_then(|text| text.split_once(' ')) else {
            return Self::Unusable;
        };
        let rest = rest.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Self::Bearer(rest.to_owned());
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            return Self::Unusable;
        }
        let decoded = BASE64_STANDARD.decode(rest).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        match decoded.as_deref().and_then(|text| text.split_once(':')) {
            // docker sends an empty pair for "no login".
            Some(("", "")) => Self::None,
            Some((user, password)) => Self::Basic { user: user.to_owned(), password: password.to_owned() },
            None => Self::Unusable,
        }
    }

    fn credential(&self) -> Option<Credential<'_>> {
        match self {
            Self::None => Some(Credential::None),
            Self::Basic { user, password } => Some(Credential::Basic { user, password }),
            Self::Bearer(token) => Some(Credential::Bearer(token)),
            Self::Unusable => None,
        }
    }
}

/// Formats a scope as clients send it to the token endpoint. Challenges include it, so that clients request the right
/// token.
fn format_scope(required: RequiredScope<'_>) -> Option<String> {
    match required {
        RequiredScope::SignIn => None,
        RequiredScope::Catalog => Some("registry:catalog:*".to_owned()),
        RequiredScope::Pull(name) => Some(format!("repository:{name}:pull")),
        RequiredScope::Push(name) => Some(format!("repository:{name}:pull,push")),
    }
}

pub(super) fn challenge(app: &AppState, context: &RequestContext, required: RequiredScope<'_>) -> String {
    let url = &context.public_url;
    if !app.services.access.serves_anonymous(context.client) {
        return format!("Basic realm=\"{url}/\",service=\"{}\"", url.authority);
    }
    bearer_challenge(context, required)
}

pub(super) fn bearer_challenge(context: &RequestContext, required: RequiredScope<'_>) -> String {
    let url = &context.public_url;
    let mut challenge = format!("Bearer realm=\"{url}/v2/token\",service=\"{}\"", url.authority);
    if let Some(scope) = format_scope(required) {
        challenge.push_str(&format!(",scope=\"{scope}\""));
    }
    challenge
}

/// Returns the error for a token that is valid but does not cover this request. The error makes clients ask for a new
/// token (RFC 6750, section 3.1).
///
/// It always asks for Bearer authentication. If it asked for Basic, the client would conclude that its password is
/// wrong.
pub(super) fn insufficient_scope(context: &RequestContext, required: RequiredScope<'_>) -> OciError {
    let challenge = format!("{},error=\"insufficient_scope\"", bearer_challenge(context, required));
    OciError::unauthorized("the token's scope does not cover this request", challenge)
}

/// Treats a client as anonymous if it sends this mirror a login that is meant for another registry. This is needed
/// because dockerd sends its Docker Hub login to every mirror. Such a login is neither checked nor logged.
///
/// # Errors
/// Fails if the node cannot determine whether the user name is one of this cluster's access key ids.
pub(super) async fn drop_foreign_credentials(
    app: &AppState,
    context: &RequestContext,
    credentials: RequestCredentials,
) -> Result<RequestCredentials, OciError> {
    let RequestCredentials::Basic { user, .. } = &credentials else { return Ok(credentials) };
    if context.listener_kind != ListenerKind::Mirror {
        return Ok(credentials);
    }
    let foreign = app.services.access.is_foreign(user).await;
    let foreign = foreign.map_err(|error| OciError::from_service(&error, &app.account_id()))?;
    Ok(if foreign { RequestCredentials::None } else { credentials })
}

/// Authenticates the caller.
///
/// # Errors
/// Fails with 401 and a challenge for missing, wrong or expired credentials.
pub(super) async fn sign_in(
    app: &AppState,
    context: &RequestContext,
    credentials: &RequestCredentials,
    required: RequiredScope<'_>,
) -> Result<SignedIn, OciError> {
    let refuse = |why: &str| OciError::unauthorized(why, challenge(app, context, required));
    reject_plaintext(app, context, credentials)?;
    let credential = credentials.credential().ok_or_else(|| refuse("these credentials cannot be read"))?;
    app.services.access.sign_in(credential, Some(context.client)).await.map_err(|failure| match failure {
        SignInFailure::Refused(refused) => {
            audit_wrong_key(app, context, credentials, &refused);
            refuse(&refused.to_string())
        }
        SignInFailure::Service(error) => OciError::from_service(&error, &app.account_id()),
    })
}

/// Records wrong credentials in the audit log. Expired and missing credentials are normal, and are not recorded.
fn audit_wrong_key(app: &AppState, context: &RequestContext, credentials: &RequestCredentials, refused: &SignInError) {
    if *refused == SignInError::Wrong {
        let key = if let RequestCredentials::Basic { user, .. } = credentials { Some(user.as_str()) } else { None };
        app.services.audit.record_wrong_key(key, context.client, context.request_id);
    }
}

fn reject_plaintext(
    app: &AppState,
    context: &RequestContext,
    credentials: &RequestCredentials,
) -> Result<(), OciError> {
    if matches!(credentials, RequestCredentials::None) || !app.refuses_credentials(context) {
        return Ok(());
    }
    let text = "credentials are not accepted over plain HTTP; use TLS, or set http.allow_plaintext";
    Err(OciError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, text))
}

/// Issues a token in response to `GET /v2/token`, or to an OAuth2 client's `POST`. The requested scope limits the token
/// but grants nothing. Permissions are checked each time the token is used.
pub(super) async fn token(
    app: &AppState,
    context: &RequestContext,
    head: &request::Parts,
    body: Incoming,
    attempt: &mut Attempt<'_>,
) -> Result<Response<Body>, OciError> {
    let mut credentials = RequestCredentials::read(&head.headers);
    let mut params = TokenRequest::read(head.uri.query().unwrap_or_default().as_bytes());
    if head.method == Method::POST {
        let form = collect(body, FORM_LIMIT_BYTES, &app.form_budget).await.map_err(|error| {
            let (status, code) = match error {
                CollectError::TooLong(_) => (StatusCode::PAYLOAD_TOO_LARGE, ErrorCode::Unsupported),
                CollectError::Slow => (StatusCode::REQUEST_TIMEOUT, ErrorCode::Unsupported),
                CollectError::Busy => (StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests),
                CollectError::Truncated => (StatusCode::BAD_REQUEST, ErrorCode::Unsupported),
            };
            OciError::new(status, code, error.to_string())
        })?;
        let posted = TokenRequest::read(&form);
        match posted.credential(context.listener_kind)? {
            FormCredentials::Credential(posted) => credentials = posted,
            FormCredentials::Foreign => {
                app.services.access.count_foreign();
                credentials = RequestCredentials::None;
            }
            FormCredentials::None => {}
        }
        params.scopes.extend(posted.scopes);
    }
    let grants = Grant::parse(params.scopes.iter().map(String::as_str))
        .map_err(|error| OciError::new(StatusCode::BAD_REQUEST, ErrorCode::Unsupported, error.to_string()))?;
    let credentials = drop_foreign_credentials(app, context, credentials).await?;
    attempt.asks_for_token(&params.scopes, &credentials);
    reject_plaintext(app, context, &credentials)?;
    // Use a Basic challenge, which asks for a login. A Bearer challenge would only send the client back to this token
    // endpoint.
    let refuse = |why: &str| OciError::unauthorized(why, format!("Basic realm=\"{}/v2/token\"", context.public_url));
    // A token cannot be used to obtain another token, or it could be renewed forever.
    let credential = credentials.credential().filter(|credential| !matches!(credential, Credential::Bearer(_)));
    let credential = credential.ok_or_else(|| refuse("a user name and a password are needed here"))?;
    let service_error = |error| OciError::from_service(&error, &app.account_id());
    let access = &app.services.access;
    let signed_in = access.sign_in(credential, Some(context.client)).await.map_err(|failure| match failure {
        SignInFailure::Refused(refused) => {
            audit_wrong_key(app, context, &credentials, &refused);
            refuse(&refused.to_string())
        }
        SignInFailure::Service(error) => service_error(error),
    })?;
    context.log.update(|fields| fields.principal = Some(signed_in.principal.to_string()));
    let issued = access.bearer_token(signed_in, grants).map_err(service_error)?;
    Ok(super::json(&token_reply(&issued)))
}

/// The parameters of a token request, from its query or its form.
#[derive(Default)]
struct TokenRequest {
    grant: String,
    user: Option<String>,
    password: Option<String>,
    scopes: Vec<String>,
}

/// The credentials in a posted form.
enum FormCredentials {
    Credential(RequestCredentials),
    /// A refresh token for another registry, which dockerd sends to every registry mirror. It is ignored.
    Foreign,
    None,
}

impl TokenRequest {
    fn read(encoded: &[u8]) -> Self {
        let mut params = Self::default();
        for (name, value) in url::form_urlencoded::parse(encoded) {
            match name.as_ref() {
                "grant_type" => params.grant = value.into_owned(),
                "username" => params.user = Some(value.into_owned()),
                "password" => params.password = Some(value.into_owned()),
                "scope" => params.scopes.push(value.into_owned()),
                _ => {}
            }
        }
        params
    }

    /// Returns the credentials in the login form. Only `grant_type=password` is supported.
    ///
    /// A refresh token is normally an error, but the mirror listener ignores it. dockerd sends its Docker Hub refresh
    /// token to every mirror, and its pulls must still work.
    fn credential(&self, listener_kind: ListenerKind) -> Result<FormCredentials, OciError> {
        match (self.grant.as_str(), &self.user, &self.password) {
            ("password", Some(user), Some(password)) => Ok(FormCredentials::Credential(RequestCredentials::Basic {
                user: user.clone(),
                password: password.clone(),
            })),
            ("" | "password", ..) => Ok(FormCredentials::None),
            ("refresh_token", ..) if listener_kind == ListenerKind::Mirror => Ok(FormCredentials::Foreign),
            _ => {
                let text = "only grant_type=password is served; refresh tokens are not issued here";
                Err(OciError::new(StatusCode::BAD_REQUEST, ErrorCode::Unsupported, text))
            }
        }
    }
}

fn token_reply(issued: &IssuedToken) -> serde_json::Value {
    json!({
        // The token appears under two names: docker reads the first, OAuth2 clients the second.
        "token": issued.token,
        "access_token": issued.token,
        "expires_in": issued.expires_at.since(issued.issued_at).as_secs(),
        "issued_at": issued.issued_at.to_rfc3339(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(value: &str) -> RequestCredentials {
        RequestCredentials::read(&HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]))
    }

    #[test]
    fn authorization_headers_are_parsed() {
        let basic = |text: &str| read(&format!("Basic {}", BASE64_STANDARD.encode(text)));
        assert!(
            matches!(basic("AWS:a:b"), RequestCredentials::Basic { user, password } if user == "AWS" && password == "a:b")
        );
        assert!(matches!(basic(":"), RequestCredentials::None));
        assert!(matches!(read("bearer x.y"), RequestCredentials::Bearer(token) if token == "x.y"));
        for bad in ["Basic", "Basic !!!", "Basic dXNlcg==", "Negotiate abc", "AWS4-HMAC-SHA256 Credential=x"] {
            assert!(matches!(read(bad), RequestCredentials::Unusable), "{bad}");
        }
        assert!(matches!(RequestCredentials::read(&HeaderMap::new()), RequestCredentials::None));
    }

    #[test]
    fn token_forms_support_only_the_password_grant() {
        let posted = |form: &[u8], listener_kind| TokenRequest::read(form).credential(listener_kind);
        let form = b"grant_type=password&username=AWS&password=a%2Bb&service=x&scope=repository%3Aa%3Apull";
        let credentials = posted(form, ListenerKind::Registry).ok().unwrap();
        assert!(
            matches!(credentials, FormCredentials::Credential(RequestCredentials::Basic { user, password }) if user == "AWS" && password == "a+b")
        );
        assert_eq!(TokenRequest::read(form).scopes, ["repository:a:pull"]);
        assert!(matches!(posted(b"service=x", ListenerKind::Registry), Ok(FormCredentials::None)));
        let refresh = b"grant_type=refresh_token&refresh_token=x";
        assert!(posted(refresh, ListenerKind::Registry).is_err());
        assert!(matches!(posted(refresh, ListenerKind::Mirror), Ok(FormCredentials::Foreign)));
    }
}
