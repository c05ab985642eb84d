//! Explains why a trust policy and a token do not fit, both when the policy is written and when a token is refused.

use flotilla_registry::{
    document::Role,
    policy::{Policy, TrustedIssuer},
};

use super::{OidcIssuer, Sessions, WebIdentity, identity::printable, trust::Applicant};
use crate::{Caller, Permit};

impl Sessions {
    /// Compares the statements about issuers with this node's configuration.
    pub fn trust_warnings(&self, _: Permit<'_>, policy: &Policy) -> Vec<String> {
        let all = self.issuers.all();
        let warning = |trusted: TrustedIssuer<'_>| {
            let entries = Vec::from_iter(all.iter().map(|it| &*it.config).filter(|entry| entry.name() == trusted.name));
            Some(format!("statement '{}' {}", trusted.statement, mismatch(&trusted, &entries)?))
        };
        policy.issuers().filter_map(warning).collect()
    }

    /// Returns the likely reasons why roles do not trust `identity`.
    pub fn hints(&self, caller: &Caller, identity: &WebIdentity) -> Vec<String> {
        let (view, now, session_name) = (self.view.load(), self.clock.now(), &identity.session_name());
        let trusts =
            |identity: &WebIdentity, role| Applicant { caller, identity, session_name }.is_trusted_by(role, &view, now);
        let role_for = |other: WebIdentity| {
            view.documents
                .all::<Role>()
                .find(|(_, role)| trusts(&other, role) && !trusts(identity, role))
                .map(|it| &it.1.name)
        };
        let mut hints = Vec::from_iter(identity.unknown.iter().map(|claim| {
            format!(
                "the provider sent no readable claim '{claim}', or its userinfo endpoint failed, so no role that \
                 tests that claim admits you"
            )
        }));
        let clients =
            self.providers().filter(|(it, _)| identity.person.is_some() && it.issuer == identity.provider.issuer);
        hints.extend(clients.filter_map(|(_, client)| {
            let role = role_for(WebIdentity { audience: client.to_owned(), ..identity.clone() })?;
            Some(format!(
                "the role {role} trusts the client {client}, but not {}: give its groups again with `flotilla team \
                 update` or `flotilla role update`",
                identity.audience
            ))
        }));
        if identity.subjects_without_ids().is_some() {
            hints.push(format!("the subject has ids, which an Allow must name too: {}", printable(&identity.subject)));
        }
        hints
    }
}

fn mismatch(trusted: &TrustedIssuer<'_>, entries: &[&OidcIssuer]) -> Option<String> {
    let name = trusted.name;
    if entries.is_empty() {
        return Some(format!("matches no token, because this node has no [[access.oidc]] entry for {name}"));
    }
    for (claim, values) in &trusted.claims {
        let accepts = |value: &String| value.contains('*') || entries.iter().any(|entry| entry.audience() == value);
        let is_listed = entries.iter().flat_map(|entry| entry.claims()).any(|it| it.eq_ignore_ascii_case(claim));
        if *claim == "aud" && !values.is_empty() && !values.iter().any(accepts) {
            return Some(format!("matches no token, because no entry for {name} has that audience or client"));
        }
        let lacks_end = |value: &String| value.strip_prefix("repo:").is_some_and(|it| !it.contains([':', '*']));
        if *claim == "sub" && values.iter().any(lacks_end) {
            return Some("matches none of GitHub's usual subjects, which go on after the repository: add `:*`".into());
        }
        if !is_listed && !["aud", "iss", "sub"].contains(claim) {
            return Some(format!("admits nobody, because `claims` in the entry for {name} does not list '{claim}'"));
        }
    }
    trusted.is_open().then(|| format!("names no subject or group, so it admits everybody who has a token of {name}"))
}
