//! Authenticates registry clients and issues bearer tokens.
//!
//! Even with anonymous pulls enabled, `/v2/` without credentials answers 401 with a Bearer challenge. docker and skopeo
//! then request a token, with their login if they have one. After a 200 they would never sign in, and `docker login`
//! would accept any password.

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_oci::ErrorCode;
use flotilla_service::{Credential, Grant, IssuedToken, SignInError, SignInFailure, SignedIn, Wanted};
use http::{HeaderMap, Method, Response, StatusCode, header, request};
use hyper::body::Incoming;
use serde_json::json;

use super::OciError;
use crate::{
    Door,
    http::{
        Arrival, Body, Entrance,
        request_body::{CollectError, collect},
    },
};

/// Maximum size of a token request's form; more than any login needs.
const FORM_LIMIT_BYTES: usize = 16 << 10;

/// The credentials of a request. They must never be printed.
pub(super) enum Sent {
    None,
    Basic {
        user: String,
        password: String,
    },
    Bearer(String),
    /// An unknown scheme or a malformed header.
    Unusable,
}

impl Sent {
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

/// The scope that a request needs. Challenges include it, so that clients request the right token.
#[derive(Clone, Copy)]
pub(super) struct Wish<'a>(pub(super) Wanted<'a>);

impl Wish<'_> {
    /// Formats the scope as clients send it to the token endpoint.
    fn scope(self) -> Option<String> {
        match self.0 {
            Wanted::SignIn => None,
            Wanted::Catalog => Some("registry:catalog:*".to_owned()),
            Wanted::Pull(name) => Some(format!("repository:{name}:pull")),
            Wanted::Push(name) => Some(format!("repository:{name}:pull,push")),
        }
    }
}

pub(super) fn challenge(door: &Door, arrival: &Arrival, wish: Wish<'_>) -> String {
    let origin = &arrival.origin;
    if !door.services.access.serves_anonymous(arrival.client) {
        return format!("Basic realm=\"{origin}/\",service=\"{}\"", origin.authority);
    }
    bearer_challenge(arrival, wish)
}

fn bearer_challenge(arrival: &Arrival, wish: Wish<'_>) -> String {
    let origin = &arrival.origin;
    let mut challenge = format!("Bearer realm=\"{origin}/v2/token\",service=\"{}\"", origin.authority);
    if let Some(scope) = wish.scope() {
        challenge.push_str(&format!(",scope=\"{scope}\""));
    }
    challenge
}

/// Returns the error for a valid token with the wrong scope, upon which clients request a new token (RFC 6750, section
/// 3.1). The challenge is always Bearer, because a client would take a Basic challenge to mean a wrong password.
pub(super) fn insufficient_scope(arrival: &Arrival, wish: Wish<'_>) -> OciError {
    let challenge = format!("{},error=\"insufficient_scope\"", bearer_challenge(arrival, wish));
    OciError::unauthorized("the token's scope does not cover this request", challenge)
}

/// Drops credentials for another registry from a mirror request, because dockerd sends its Docker Hub login to every
/// mirror. They are neither checked nor logged, and the client counts as anonymous.
///
/// # Errors
/// Fails if the node cannot determine whether the user name is one of this cluster's keys.
pub(super) async fn without_foreign(door: &Door, arrival: &Arrival, sent: Sent) -> Result<Sent, OciError> {
    let Sent::Basic { user, .. } = &sent else { return Ok(sent) };
    if arrival.entrance != Entrance::Mirror {
        return Ok(sent);
    }
    let foreign = door.services.access.is_foreign(user).await;
    let foreign = foreign.map_err(|error| OciError::from_service(&error, &door.account_id()))?;
    Ok(if foreign { Sent::None } else { sent })
}

/// Authenticates the caller.
///
/// # Errors
/// Fails with 401 and a challenge for missing, wrong or expired credentials.
pub(super) async fn sign_in(door: &Door, arrival: &Arrival, sent: &Sent, wish: Wish<'_>) -> Result<SignedIn, OciError> {
    let refuse = |why: &str| OciError::unauthorized(why, challenge(door, arrival, wish));
    may_send(door, arrival, sent)?;
    let credential = sent.credential().ok_or_else(|| refuse("these credentials cannot be read"))?;
    door.services.access.sign_in(credential, Some(arrival.client)).await.map_err(|failure| match failure {
        SignInFailure::Refused(refused) => {
            note_wrong_key(door, arrival, sent, &refused);
            refuse(&refused.to_string())
        }
        SignInFailure::Service(error) => OciError::from_service(&error, &door.account_id()),
    })
}

/// Records wrong credentials in the audit log. Expired and missing credentials are normal, and are not recorded.
fn note_wrong_key(door: &Door, arrival: &Arrival, sent: &Sent, refused: &SignInError) {
    if *refused == SignInError::Wrong {
        let key = if let Sent::Basic { user, .. } = sent { Some(user.as_str()) } else { None };
        door.services.audit.wrong_key(key, arrival.client, arrival.request);
    }
}

fn may_send(door: &Door, arrival: &Arrival, sent: &Sent) -> Result<(), OciError> {
    if matches!(sent, Sent::None) || !door.refuses_credentials(arrival) {
        return Ok(());
    }
    let text = "credentials are not accepted over plain HTTP; use TLS, or set http.allow_plaintext";
    Err(OciError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, text))
}

/// Issues a token for `GET /v2/token`, or for the form that OAuth2 clients post. The scope only restricts the token;
/// permissions are checked when it is used.
pub(super) async fn token(
    door: &Door,
    arrival: &Arrival,
    head: &request::Parts,
    body: Incoming,
) -> Result<Response<Body>, OciError> {
    let mut sent = Sent::read(&head.headers);
    let mut asked = Asked::read(head.uri.query().unwrap_or_default().as_bytes());
    if head.method == Method::POST {
        let form = collect(body, FORM_LIMIT_BYTES, &door.forms).await.map_err(|error| {
            let (status, code) = match error {
                CollectError::TooLong(_) => (StatusCode::PAYLOAD_TOO_LARGE, ErrorCode::Unsupported),
                CollectError::Slow => (StatusCode::REQUEST_TIMEOUT, ErrorCode::Unsupported),
                CollectError::Busy => (StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests),
                CollectError::Cut => (StatusCode::BAD_REQUEST, ErrorCode::Unsupported),
            };
            OciError::new(status, code, error.to_string())
        })?;
        let posted = Asked::read(&form);
        match posted.credential(arrival.entrance)? {
            Posted::Credential(posted) => sent = posted,
            Posted::Foreign => {
                door.services.access.count_foreign();
                sent = Sent::None;
            }
            Posted::None => {}
        }
        asked.scopes.extend(posted.scopes);
    }
    let grants = Grant::parse(asked.scopes.iter().map(String::as_str))
        .map_err(|error| OciError::new(StatusCode::BAD_REQUEST, ErrorCode::Unsupported, error.to_string()))?;
    let sent = without_foreign(door, arrival, sent).await?;
    may_send(door, arrival, &sent)?;
    // The client is already at the token endpoint, so challenge it for a login.
    let refuse = |why: &str| OciError::unauthorized(why, format!("Basic realm=\"{}/v2/token\"", arrival.origin));
    // A token cannot be used to obtain another token, or it could be renewed forever.
    let credential = sent.credential().filter(|credential| !matches!(credential, Credential::Bearer(_)));
    let credential = credential.ok_or_else(|| refuse("a user name and a password are needed here"))?;
    let of_service = |error| OciError::from_service(&error, &door.account_id());
    let access = &door.services.access;
    let signed_in = access.sign_in(credential, Some(arrival.client)).await.map_err(|failure| match failure {
        SignInFailure::Refused(refused) => {
            note_wrong_key(door, arrival, &sent, &refused);
            refuse(&refused.to_string())
        }
        SignInFailure::Service(error) => of_service(error),
    })?;
    arrival.record.note(|facts| facts.principal = Some(signed_in.principal.to_string()));
    let issued = access.bearer_token(signed_in, grants).map_err(of_service)?;
    Ok(super::json(&token_reply(&issued)))
}

/// The parameters of a token request, from its query or its form.
#[derive(Default)]
struct Asked {
    grant: String,
    user: Option<String>,
    password: Option<String>,
    scopes: Vec<String>,
}

/// The credentials in a posted form.
enum Posted {
    Credential(Sent),
    /// Another registry's refresh token, sent to a mirror.
    Foreign,
    None,
}

impl Asked {
    fn read(encoded: &[u8]) -> Self {
        let mut asked = Self::default();
        for (name, value) in url::form_urlencoded::parse(encoded) {
            match name.as_ref() {
                "grant_type" => asked.grant = value.into_owned(),
                "username" => asked.user = Some(value.into_owned()),
                "password" => asked.password = Some(value.into_owned()),
                "scope" => asked.scopes.push(value.into_owned()),
                _ => {}
            }
        }
        asked
    }

    /// Returns the form's credentials. Only the password grant is supported. dockerd sends its Docker Hub refresh token
    /// to mirrors, which does not count as a login.
    fn credential(&self, entrance: Entrance) -> Result<Posted, OciError> {
        match (self.grant.as_str(), &self.user, &self.password) {
            ("password", Some(user), Some(password)) => {
                Ok(Posted::Credential(Sent::Basic { user: user.clone(), password: password.clone() }))
            }
            ("" | "password", ..) => Ok(Posted::None),
            ("refresh_token", ..) if entrance == Entrance::Mirror => Ok(Posted::Foreign),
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

    fn read(value: &str) -> Sent {
        Sent::read(&HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]))
    }

    #[test]
    fn authorization_is_read_as_clients_write_it() {
        let basic = |text: &str| read(&format!("Basic {}", BASE64_STANDARD.encode(text)));
        assert!(matches!(basic("AWS:a:b"), Sent::Basic { user, password } if user == "AWS" && password == "a:b"));
        assert!(matches!(basic(":"), Sent::None));
        assert!(matches!(read("bearer x.y"), Sent::Bearer(token) if token == "x.y"));
        for bad in ["Basic", "Basic !!!", "Basic dXNlcg==", "Negotiate abc", "AWS4-HMAC-SHA256 Credential=x"] {
            assert!(matches!(read(bad), Sent::Unusable), "{bad}");
        }
        assert!(matches!(Sent::read(&HeaderMap::new()), Sent::None));
    }

    #[test]
    fn forms_carry_the_password_grant_and_no_other() {
        let posted = |form: &[u8], entrance| Asked::read(form).credential(entrance);
        let form = b"grant_type=password&username=AWS&password=a%2Bb&service=x&scope=repository%3Aa%3Apull";
        let sent = posted(form, Entrance::Registry).ok().unwrap();
        assert!(
            matches!(sent, Posted::Credential(Sent::Basic { user, password }) if user == "AWS" && password == "a+b")
        );
        assert_eq!(Asked::read(form).scopes, ["repository:a:pull"]);
        assert!(matches!(posted(b"service=x", Entrance::Registry), Ok(Posted::None)));
        let refresh = b"grant_type=refresh_token&refresh_token=x";
        assert!(posted(refresh, Entrance::Registry).is_err());
        assert!(matches!(posted(refresh, Entrance::Mirror), Ok(Posted::Foreign)));
    }
}
