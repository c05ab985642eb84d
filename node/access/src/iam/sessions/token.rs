//! Identity tokens: signed claims of an OIDC issuer (RFC 7519, OpenID Connect Core 1.0, section 2).

use aws_lc_rs::digest::{SHA256, SHA384, digest};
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
    #[error("the token is not signed with RS256, PS256, ES256 or ES384: give the provider a signing key")]
    Algorithm,
    #[error("the token belongs to a job or a service, but its audience is the client of people")]
    NoPerson,
    /// The role does not trust the token, perhaps for these reasons.
    #[error(
        "Not authorized to perform sts:AssumeRoleWithWebIdentity{}",
        .0.iter().flat_map(|hint| ["; ", hint]).collect::<String>()
    )]
    Untrusted(Vec<String>),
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

impl Header {
    pub(super) fn check_algorithm(&self) -> Result<(), WebIdentityError> {
        ["RS256", "PS256", "ES256", "ES384"]
            .contains(&self.alg.as_str())
            .then_some(())
            .ok_or(WebIdentityError::Algorithm)
    }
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
        // The AWS CLI sends a token's file as it is, with the line end that `echo` has added.
        let (signed, signature) = token.trim().rsplit_once('.').ok_or(WebIdentityError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(WebIdentityError::Malformed)?;
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| WebIdentityError::Malformed)?;
        Ok(Self { header: part(header)?, claims: part(claims)?, signed: signed.as_bytes(), signature })
    }
}

impl Claims {
    pub(super) fn other(&self, name: &str) -> Option<&Value> {
        find(&self.others, name)
    }

    /// Returns whether the token says that no person signed in for it. GitLab signs the tokens of jobs as the issuer of
    /// its people, and lets each job choose the audience.
    pub(super) fn is_of_workload(&self) -> bool {
        ["pipeline_id", "runner_environment", "kubernetes.io"].iter().any(|claim| self.other(claim).is_some())
            || self.text("idtyp") == Some("app")
            || self.text("gty") == Some("client-credentials")
    }

    /// Returns `false` if the token names another access token, which may show other groups.
    pub(super) fn may_belong_to(&self, access_token: &str, header: &Header) -> bool {
        let hash = digest(if header.alg == "ES384" { &SHA384 } else { &SHA256 }, access_token.as_bytes());
        let half = URL_SAFE_NO_PAD.encode(&hash.as_ref()[..hash.as_ref().len() / 2]);
        self.text("at_hash").is_none_or(|named| named.trim_end_matches('=') == half)
    }

    /// Adds those of `names` that the token lacks, if `info` is about the token's subject.
    pub(super) fn complete(&mut self, names: &[String], info: &Map<String, Value>) {
        let is_own = info.get("sub").is_some_and(|subject| *subject == self.sub);
        for name in names.iter().filter(|_| is_own) {
            if let (None, Some(value)) = (self.other(name), find(info, name)) {
                self.others.insert(name.clone(), value.clone());
            }
        }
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

/// Finds a claim by its name, or by a path such as `realm_access.roles`. Names may have dots themselves.
fn find<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let below = |(at, _): (usize, &str)| find(claims.get(&path[..at])?.as_object()?, &path[at + 1..]);
    claims.get(path).filter(|value| !value.is_null()).or_else(|| path.match_indices('.').find_map(below))
}

fn part<T: DeserializeOwned>(text: &str) -> Result<T, WebIdentityError> {
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| WebIdentityError::Malformed)?;
    serde_json::from_slice(&bytes).map_err(|_| WebIdentityError::Malformed)
}
