//! Identity tokens: signed claims of an OIDC issuer (RFC 7519, OpenID Connect Core 1.0, section 2).

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_base::Timestamp;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use crate::ServiceError;

/// How many seconds an issuer's clock may be ahead of this node's.
const MAX_SKEW_SECONDS: f64 = 60.0;

/// The reason why an identity token was rejected.
#[derive(Debug, thiserror::Error)]
pub enum WebIdentityError {
    #[error("the token is not a valid OIDC JWT")]
    Malformed,
    #[error("no issuer '{0}' is configured here, or not with this audience")]
    Issuer(String),
    #[error("the token is not signed by its issuer")]
    Signature,
    #[error("the token has expired or is not valid yet")]
    Expired,
    #[error("the keys of the issuer cannot be read")]
    Keys,
    #[error(
        "the issuer left the claim '{0}' out of the token, because it has too many values; let it send only the groups \
         that are assigned to this application"
    )]
    ClaimOverflow(String),
    #[error(transparent)]
    Service(#[from] ServiceError),
}

/// A parsed token whose signature has not been verified yet.
pub(super) struct Unverified<'a> {
    pub(super) header: Header,
    pub(super) claims: Claims,
    pub(super) signed: &'a [u8],
    pub(super) signature: Vec<u8>,
}

#[derive(Deserialize)]
pub(super) struct Header {
    pub(super) alg: String,
    pub(super) kid: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Claims {
    pub(super) iss: String,
    pub(super) sub: String,
    pub(super) aud: Audience,
    exp: f64,
    nbf: Option<f64>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Audience {
    One(String),
    Many(Vec<String>),
}

impl Audience {
    pub(super) fn includes(&self, audience: &str) -> bool {
        match self {
            Self::One(one) => one == audience,
            Self::Many(many) => many.iter().any(|one| one == audience),
        }
    }
}

impl<'a> Unverified<'a> {
    pub(super) fn parse(token: &'a str) -> Result<Self, WebIdentityError> {
        let (signed, signature) = token.rsplit_once('.').ok_or(WebIdentityError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(WebIdentityError::Malformed)?;
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| WebIdentityError::Malformed)?;
        Ok(Self { header: part(header)?, claims: part(claims)?, signed: signed.as_bytes(), signature })
    }
}

impl Claims {
    pub(super) fn other(&self, name: &str) -> Option<&Value> {
        self.others.get(name)
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.other(name)?.as_str().filter(|text| !text.is_empty())
    }

    /// Returns whether `client_id` asked for the token, rather than another client that may address it too.
    pub(super) fn was_issued_to(&self, client_id: &str) -> bool {
        match (self.other("azp"), &self.aud) {
            (Some(party), _) => party == client_id,
            (None, Audience::One(_)) => true,
            (None, Audience::Many(all)) => all.iter().all(|one| one == client_id),
        }
    }

    /// Checks that the token is valid at `now`.
    ///
    /// # Errors
    /// [`WebIdentityError::Expired`] if the token has expired or is not valid yet.
    pub(super) fn check_time(&self, now: Timestamp) -> Result<(), WebIdentityError> {
        let is_good = now.seconds() < self.exp && self.nbf.is_none_or(|from| from <= now.seconds() + MAX_SKEW_SECONDS);
        if is_good { Ok(()) } else { Err(WebIdentityError::Expired) }
    }
}

fn part<T: DeserializeOwned>(text: &str) -> Result<T, WebIdentityError> {
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| WebIdentityError::Malformed)?;
    serde_json::from_slice(&bytes).map_err(|_| WebIdentityError::Malformed)
}
