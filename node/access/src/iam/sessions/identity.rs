//! The identity that a verified token asserts, and the name under which a person's sessions appear.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use flotilla_aws::flotilla::PERSON_MARK;
use serde_json::Value;

use super::{
    OidcIssuer,
    token::{Claims, WebIdentityError},
};

/// Maximum length of a session's name, as in AWS.
const MAX_SESSION_CHARS: usize = 64;
const FINGERPRINT_BYTES: usize = 8;
/// Maximum length of a text from an issuer in a message or a record. It is OpenID Connect's limit for a subject.
const MAX_TEXT_CHARS: usize = 255;

#[derive(Clone, Debug)]
pub struct WebIdentity {
    pub provider: Arc<OidcIssuer>,
    pub audience: String,
    pub subject: String,
    /// The claims that the configuration lists, each with its values.
    pub claims: Vec<(String, Vec<String>)>,
    /// The listed claims that are unreadable, or that a person's provider did not send. No condition on them admits.
    pub(super) unknown: Vec<String>,
    /// The person's name as release 0.3.0 gave it, if that differs.
    pub(super) former_name: Option<String>,
    /// The name of the sessions, if the token names a person.
    pub person: Option<String>,
    pub(super) nonce: Option<String>,
}

impl WebIdentity {
    /// Reads the identity from the claims of a token whose signature has been verified.
    ///
    /// # Errors
    /// Fails if the issuer has left out a listed claim for its size. Treating it as empty would bypass a `Deny`.
    pub(super) fn of(provider: Arc<OidcIssuer>, token: &Claims) -> Result<Self, WebIdentityError> {
        let is_person = provider.client_id.is_some();
        if is_person && token.sub.is_empty() {
            return Err(WebIdentityError::Malformed);
        }
        let (mut claims, mut unknown) = (Vec::new(), Vec::new());
        for name in provider.claims() {
            let found = token.other(&name);
            if found.is_none() && token.other("_claim_names").is_some_and(|names| names.get(&name).is_some()) {
                return Err(WebIdentityError::ClaimOverflow(name));
            }
            let values = found.map_or_else(|| (!is_person).then(Vec::new), values);
            unknown.extend(values.is_none().then(|| name.clone()));
            claims.push((name, values.unwrap_or_default()));
        }
        // Entra ID gives a person another subject for each client.
        let object_id = token.text("tid").and(token.text("oid"));
        let name = |id: &str| is_person.then(|| person_name(token, &provider.issuer, id));
        Ok(Self {
            audience: provider.audience().to_owned(),
            subject: token.sub.clone(),
            claims,
            unknown,
            person: name(object_id.unwrap_or(&token.sub)),
            former_name: object_id.and_then(|_| name(&token.sub)),
            nonce: token.text("nonce").map(str::to_owned),
            provider,
        })
    }

    /// Returns the person's session name, or proposes one for a workload, such as `NAMESPACE.ACCOUNT` for a pod.
    pub fn session_name(&self) -> String {
        let workload = self.subject.strip_prefix("system:serviceaccount:").unwrap_or(&self.subject);
        self.person.clone().unwrap_or_else(|| format!("{:_<2}", plain(&workload.replace(':', "."), MAX_SESSION_CHARS)))
    }

    /// Returns a subject of GitHub, `repo:OWNER@ID/NAME@ID:…`, without one or both of its ids.
    pub(super) fn subjects_without_ids(&self) -> Option<[String; 3]> {
        let (repository, rest) = self.subject.strip_prefix("repo:")?.split_once(':')?;
        let (owner, name) = repository.split_once('/')?;
        let (plain_owner, plain_name) = (owner.split_once('@')?.0, name.split_once('@')?.0);
        let forms = [(plain_owner, plain_name), (owner, plain_name), (plain_owner, name)];
        Some(forms.map(|(owner, name)| format!("repo:{owner}/{name}:{rest}")))
    }

    /// Returns the issuer and the subject, as a resource of the audit log.
    pub(super) fn resource(&self) -> String {
        format!("oidc-provider/{}:{}", self.provider.name(), printable(&self.subject))
    }
}

/// Returns `None` if the claim holds objects.
fn values(claim: &Value) -> Option<Vec<String>> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    };
    claim
        .as_array()
        .map_or(std::slice::from_ref(claim), Vec::as_slice)
        .iter()
        .filter(|it| !it.is_null())
        .map(text)
        .collect()
}

/// Joins a readable name and a fingerprint of the issuer and `id`. Only the fingerprint identifies the person,
/// because many issuers let people change their names.
fn person_name(token: &Claims, issuer: &str, id: &str) -> String {
    let readable = ["email", "preferred_username"].into_iter().find_map(|claim| token.text(claim));
    let hash = digest(&SHA256, format!("{issuer} {id}").as_bytes());
    let suffix = format!("{PERSON_MARK}{}", hex::encode(&hash.as_ref()[..FINGERPRINT_BYTES]));
    plain(readable.unwrap_or(&token.sub), MAX_SESSION_CHARS - suffix.len()) + &suffix
}

/// Shortens a text, and replaces the characters that `RoleSessionName` does not allow.
fn plain(text: &str, max_chars: usize) -> String {
    let allowed = |c: char| if c.is_ascii_alphanumeric() || "_+=,.@-".contains(c) { c } else { '_' };
    text.chars().take(max_chars).map(allowed).collect()
}

/// Shortens a text from an issuer, and replaces its control characters.
pub(super) fn printable(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
