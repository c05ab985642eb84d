//! Authentication for a mock upstream: challenges, token services and permissions.

use std::{
    collections::HashMap,
    time::{SystemTime, UNIX_EPOCH},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::json;

use super::{Site, parameters};
use crate::upstream::{
    profile::{Access, SignIn, Tokens, Unknown},
    wire::{Answer, Head},
};

pub(super) const ACCESS_KEY_ID: &str = "AKIAOFTHEMOCK0000000";

/// The tokens that a mock has issued, by the `Authorization` header that presents them.
#[derive(Default)]
pub(super) struct Issued(HashMap<String, Grant>);

struct Grant {
    /// The pairs of repository and action that the token allows.
    allowed: Vec<(String, String)>,
    is_expired: bool,
}

impl Issued {
    pub(super) fn expire(&mut self) {
        self.0.values_mut().for_each(|grant| grant.is_expired = true);
    }
}

impl Site {
    /// Returns the user and password that this mock accepts. The password differs for each profile.
    pub(super) fn login(&self) -> (&'static str, String) {
        let user = if matches!(self.profile.sign_in, SignIn::Ecr) { "AWS" } else { "robot" };
        (user, format!("password-of-{}", self.profile.name))
    }

    fn encoded_login(&self) -> String {
        let (user, password) = self.login();
        BASE64_STANDARD.encode(format!("{user}:{password}"))
    }

    fn is_login(&self, authorization: &str) -> bool {
        authorization.strip_prefix("Basic ") == Some(&self.encoded_login())
    }

    fn is_signed_for_ecr(&self, authorization: &str) -> bool {
        matches!(self.profile.sign_in, SignIn::Ecr)
            && authorization.starts_with(&format!("AWS4-HMAC-SHA256 Credential={ACCESS_KEY_ID}/"))
    }

    pub(super) fn owns(&self, authorization: &str) -> bool {
        self.is_login(authorization)
            || self.is_signed_for_ecr(authorization)
            || self.tokens.lock().0.contains_key(authorization)
    }

    fn may_read(&self, repository: &str, has_login: bool) -> bool {
        let is_private = self.profile.has_private && repository.starts_with("private/");
        let is_hidden = self.profile.unknown != Unknown::NotFound && !self.exists(repository);
        !is_hidden && (has_login || !(is_private || self.profile.access == Access::Login))
    }

    /// Answers a request for a token or for an ECR password; `None` for any other request.
    pub(super) fn issue(&self, head: &Head) -> Option<Answer> {
        match &self.profile.sign_in {
            SignIn::Bearer(tokens) if head.path == tokens.path => Some(self.token(tokens, head)),
            SignIn::Ecr => Some(self.ecr_password(head)),
            _ => None,
        }
    }

    /// Checks the access key, but not the signature: `access::upstream_credentials` does that.
    fn ecr_password(&self, head: &Head) -> Answer {
        let is_operation = head.header("x-amz-target").is_some_and(|target| target.ends_with(".GetAuthorizationToken"));
        if !is_operation || !head.header("authorization").is_some_and(|value| self.is_signed_for_ecr(value)) {
            return Answer::json(400, &json!({"__type": "UnrecognizedClientException"}));
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let data = json!({
            "authorizationToken": self.encoded_login(),
            "expiresAt": now + 12 * 3600,
            "proxyEndpoint": format!("https://{}", self.profile.host),
        });
        Answer::json(200, &json!({"authorizationData": [data]}))
    }

    fn token(&self, tokens: &Tokens, head: &Head) -> Answer {
        if head.method != "GET" {
            return Answer::error(404, "NOT_FOUND");
        }
        let presented = head.header("authorization");
        let has_login = presented.is_some_and(|value| self.is_login(value));
        if !has_login && (presented.is_some() || self.profile.access == Access::Login) {
            return Answer::error(401, "UNAUTHORIZED");
        }
        if tokens.service.is_some_and(|service| parameters(head, "service") != [service.trim_matches('"')]) {
            return Answer::error(400, "UNSUPPORTED");
        }
        let scopes = parameters(head, "scope");
        let scopes = scopes.iter().flat_map(|scopes| scopes.split(' '));
        let wanted: Vec<_> = scopes.filter_map(|scope| scope.strip_prefix("repository:")?.split_once(':')).collect();
        let names_unknown = wanted.iter().any(|(repository, _)| !self.exists(repository));
        if (self.profile.unknown == Unknown::NoToken && names_unknown)
            || (tokens.needs_scope && wanted.is_empty() && !has_login)
        {
            return Answer::error(403, "DENIED");
        }
        let granted = wanted.into_iter().filter(|(repository, _)| self.may_read(repository, has_login));
        let allowed = granted
            .flat_map(|(repository, actions)| {
                actions.split(',').map(|action| (repository.to_owned(), action.to_owned()))
            })
            .collect();
        let mut issued = self.tokens.lock();
        let token = format!("token-of-{}-{}", self.profile.name, issued.0.len());
        issued.0.insert(format!("Bearer {token}"), Grant { allowed, is_expired: false });
        let mut reply = json!({});
        for member in tokens.members {
            reply[member] = token.as_str().into();
        }
        if let Some(seconds) = tokens.expires_in_seconds {
            reply["expires_in"] = seconds.into();
        }
        Answer::json(200, &reply)
    }

    /// Returns an error response unless the request may read `repository`. `None` stands for the `/v2/` endpoint
    /// itself.
    pub(super) fn refuse(&self, head: &Head, repository: Option<&str>) -> Option<Answer> {
        let presented = head.header("authorization");
        let basic =
            |challenge: &str| (!presented.is_some_and(|value| self.is_login(value))).then(|| unauthorized(challenge));
        let tokens = match &self.profile.sign_in {
            SignIn::None => return None,
            SignIn::Basic(challenge) => return basic(challenge),
            SignIn::Ecr => {
                return basic(&format!("Basic realm=\"https://{}/\",service=\"ecr.amazonaws.com\"", self.profile.host));
            }
            SignIn::Bearer(tokens) => tokens,
        };
        let is_open = match self.profile.access {
            Access::Open => true,
            Access::OpenButHead => head.method != "HEAD" || presented.is_some(),
            Access::Token | Access::Login => false,
        };
        if is_open && repository.is_some_and(|repository| self.may_read(repository, false)) {
            return None;
        }
        let challenge = self.challenge(tokens, head, repository);
        let issued = self.tokens.lock();
        let Some(grant) = presented.and_then(|value| issued.0.get(value)) else {
            return Some(unauthorized(&challenge));
        };
        if grant.is_expired {
            let status = tokens.expired_status;
            return Some(if status == 401 { unauthorized(&challenge) } else { Answer::error(status, "DENIED") });
        }
        let wanted = (repository?.to_owned(), action(tokens, head).to_owned());
        if tokens.fixed_scope.is_some() || grant.allowed.contains(&wanted) {
            return None;
        }
        Some(unauthorized(tokens.denial_challenge.unwrap_or(&format!("{challenge},error=\"insufficient_scope\""))))
    }

    pub(super) fn challenge(&self, tokens: &Tokens, head: &Head, repository: Option<&str>) -> String {
        let mut challenge = format!("Bearer realm=\"{}{}\"", self.url(self.token_role()), tokens.path);
        if let Some(service) = tokens.service {
            challenge += &format!(",service={service}");
        }
        let own_scope = repository.map(|repository| format!("repository:{repository}:{}", action(tokens, head)));
        if let Some(scope) = tokens.fixed_scope.or(own_scope.as_deref()) {
            challenge += &format!(",scope=\"{scope}\"");
        }
        challenge
    }
}

fn action(tokens: &Tokens, head: &Head) -> &'static str {
    if head.path.ends_with("/tags/list") { tokens.list_action } else { "pull" }
}

pub(super) fn unauthorized(challenge: &str) -> Answer {
    Answer::error(401, "UNAUTHORIZED").with("WWW-Authenticate", challenge)
}
