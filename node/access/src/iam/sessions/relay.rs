//! Passes the command line's device flow on to a provider whose client has a secret, as all of Google's have.
//!
//! Invariant: the secret goes only with the grants of the device flow and its renewal, and with the configured scopes.

use bytes::Bytes;
use url::form_urlencoded;

use super::{Sessions, SignOnError};
use crate::{Permit, ServiceError};

const GRANTS: [&str; 2] = ["urn:ietf:params:oauth:grant-type:device_code", "refresh_token"];

impl Sessions {
    /// Posts `form` to an endpoint of the provider, and returns the reply with its status.
    ///
    /// # Errors
    /// Fails if the client is not configured, the form is no step of the flow, or the provider does not answer.
    pub async fn relay(
        &self,
        permit: Permit<'_>,
        client: (&str, &str),
        endpoint: &str,
        form: &str,
    ) -> Result<(u16, Bytes), SignOnError> {
        let found = self.issuers.for_people().find(|(it, id)| (it.config.issuer.as_str(), id.as_str()) == client);
        let (issuer, client_id) = found.ok_or(SignOnError::NotConfigured)?;
        let pairs = Vec::from_iter(form_urlencoded::parse(form.as_bytes()));
        let pairs = Vec::from_iter(pairs.iter().map(|(name, value)| (&**name, &**value)));
        if !is_step(endpoint, &pairs, &issuer.config.scopes()) {
            return Err(ServiceError::Invalid { member: "form", why: "is no step of the device flow".into() }.into());
        }
        let attempt = self.attempts.begin(permit.caller().source_ip).map_err(SignOnError::TooManyAttempts)?;
        let reply = issuer.post(&client_id, endpoint, &pairs).await;
        // Only a wrong code or token counts as a failed attempt.
        if !reply.as_ref().is_ok_and(|(_, body)| String::from_utf8_lossy(body).contains("invalid_grant")) {
            self.attempts.give_back(attempt);
        }
        reply
    }
}

fn is_step(endpoint: &str, pairs: &[(&str, &str)], scopes: &[String]) -> bool {
    let allowed: &[&str] = match endpoint {
        "device_authorization_endpoint" => &["scope", "code_challenge", "code_challenge_method"],
        "token_endpoint" => &["grant_type", "device_code", "code_verifier", "refresh_token", "scope"],
        "revocation_endpoint" => &["token", "token_type_hint"],
        _ => return false,
    };
    let is_valid = |(name, value): &(&str, &str)| match *name {
        _ if !allowed.contains(name) => false,
        "grant_type" => GRANTS.contains(value),
        "scope" => value.split(' ').all(|scope| scope == "offline_access" || scopes.iter().any(|it| it == scope)),
        _ => true,
    };
    pairs.iter().any(|(name, _)| *name == allowed[0]) && pairs.iter().all(is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_serves_no_other_grant_or_scope() {
        for (endpoint, pairs, is_relayed) in [
            ("token_endpoint", &[("grant_type", "refresh_token"), ("refresh_token", "a")][..], true),
            ("token_endpoint", &[("grant_type", "client_credentials")], false),
            ("token_endpoint", &[("grant_type", "refresh_token"), ("grant_type", "password")], false),
            ("token_endpoint", &[], false),
            ("device_authorization_endpoint", &[("scope", "openid offline_access")], true),
            ("device_authorization_endpoint", &[("scope", "openid api")], false),
            ("device_authorization_endpoint", &[("scope", "openid"), ("audience", "other")], false),
            ("introspection_endpoint", &[("token", "a")], false),
        ] {
            assert_eq!(is_step(endpoint, pairs, &["openid".into()]), is_relayed, "{endpoint} {pairs:?}");
        }
    }
}
