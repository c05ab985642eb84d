//! Finds the reasons why a gate may not have the effect that its operator expects.

use flotilla_base::Timestamp;
use flotilla_oci::Name;
use flotilla_registry::{
    Glob,
    cache_rule::CacheRule,
    document::{Gate, ProfileStatus, SignatureCondition, Signing, SigningProfile, TrustedSigner},
};
use flotilla_signature::{describe, validity};
use flotilla_state::View;

use crate::{
    blocks::coverage::{repositories_of, unmatched},
    scans::missing_scanner,
};

pub(super) fn of(gate: &Gate, view: &View, account_id: &str, now: Timestamp) -> Vec<String> {
    let missing = gate.findings().and_then(|_| missing_scanner(view).ok().flatten());
    let mut warnings = Vec::from_iter(missing.map(|why| format!("Images are not scanned. {why}")));
    warnings.extend(unmatched(view, &gate.scope).ok().flatten());
    warnings.extend(stray_acceptance(gate, view));
    let rule = name_below(&gate.scope).and_then(|name| view.rules.rule_of(&name));
    warnings.extend(rule.and_then(|own| open_rule(gate, own, view)));
    let Some(SignatureCondition { signers, .. }) = gate.signature() else { return warnings };
    if let Some(rule) = rule.filter(|_| signers.iter().all(|signer| matches!(signer, TrustedSigner::Profile(_)))) {
        let host = &rule.upstream_host;
        warnings.push(format!("Profiles sign only pushed images, and not those that are cached from {host}."));
    }
    warnings.extend(signers.iter().filter_map(|signer| match signer {
        TrustedSigner::Profile(name) => profile_warning(name, &gate.scope, signers.len() == 1, view, account_id),
        TrustedSigner::Authority { certificates, subject: Some(_) }
            if signers.contains(&TrustedSigner::Authority { certificates: certificates.clone(), subject: None }) =>
        {
            Some(format!(
                "The {} narrows nothing, because the gate also trusts that whole authority.",
                describe(signer)
            ))
        }
        TrustedSigner::Keyless { issuer, subject } if admits_strangers(subject) => {
            Some(format!("The identity '{}' trusts everybody who can sign in at {issuer}.", subject.0))
        }
        _ => None,
    }));
    warnings.extend(signers.iter().filter_map(|signer| {
        let end = valid_until(signer, view).filter(|end| *end < now)?.to_rfc3339();
        Some(format!("The certificate of the {} expired at {end}, so its signatures do not count.", describe(signer)))
    }));
    warnings
}

/// Returns whether anybody can get an identity that matches. A stranger can choose all that follows its own name.
fn admits_strangers(subject: &Glob) -> bool {
    let starts = ["https://github.com/", "https://gitlab.com/"];
    let leaves_owner_open = |(head, _)| starts.iter().any(|start| start.starts_with(head));
    let is_mail = subject.0.contains('@') && !subject.0.contains('/');
    subject.matches("stranger@stranger.com") || (!is_mail && subject.0.split_once('*').is_some_and(leaves_owner_open))
}

/// Warns of an acceptance for a repository that the gate does not cover. The caller may not be allowed to see its name.
fn stray_acceptance(gate: &Gate, view: &View) -> Option<String> {
    let is_covered = |name: &Name| {
        let mut names = repositories_of(view, name).into_iter().flat_map(|repository| view.names_of(&repository));
        let is_in_scope = |name: &Name| Gate::scopes_of(name.as_str()).any(|scope| scope == gate.scope);
        is_in_scope(name) || names.any(|name| is_in_scope(&name))
    };
    let mut repositories = gate.findings()?.accepted.iter().filter_map(|acceptance| acceptance.repository.as_ref());
    (!repositories.all(is_covered)).then(|| {
        format!(
            "An acceptance has no effect, because its repository is outside '{}'. Revoke it, and give the \
             repository's whole name.",
            gate.scope
        )
    })
}

/// Returns when the last of a signer's certificates expires, if it has any.
fn valid_until(signer: &TrustedSigner, view: &View) -> Option<Timestamp> {
    let certificates = match signer {
        TrustedSigner::Profile(name) => &view.documents.get::<SigningProfile>(name)?.certificates,
        TrustedSigner::Authority { certificates, .. } => certificates,
        TrustedSigner::Key(_) | TrustedSigner::Keyless { .. } => return None,
    };
    certificates.iter().filter_map(|der| Some(validity(der).ok()?.1)).max()
}

/// Returns the name of some repository that begins with `prefix`.
fn name_below(prefix: &str) -> Option<Name> {
    format!("{prefix}any").trim_start_matches("ROOT/").parse().ok()
}

/// Describes another cache rule that serves the images of the rule `own` without the gate's conditions.
fn open_rule(gate: &Gate, own: &CacheRule, view: &View) -> Option<String> {
    let is_twin = |rule: &&CacheRule| {
        rule.prefix != own.prefix
            && rule.upstream_host == own.upstream_host
            && !rule.prefix.as_str().starts_with(crate::DATABASE_PREFIX)
    };
    view.rules.iter().filter(is_twin).find_map(|CacheRule { prefix, upstream_host, .. }| {
        let gates = view.documents.gates_of(&view.names_of(&name_below(&format!("{prefix}/"))?));
        let lack = if gates.is_empty() {
            ""
        } else if gate.findings().is_some() && gates.iter().all(|other| other.findings().is_none()) {
            " with a severity"
        } else if gate.signature().is_some() && gates.iter().all(|other| other.signature().is_none()) {
            " that demands a signature"
        } else {
            return None;
        };
        Some(format!("The cache rule '{prefix}' also pulls from {upstream_host}, and has no gate{lack}."))
    })
}

/// Describes why a profile does not sign the pushes to `scope`. Several signers may divide a scope among them.
fn profile_warning(name: &str, scope: &str, is_only_signer: bool, view: &View, account_id: &str) -> Option<String> {
    let rules = view.documents.only::<Signing>().into_iter().flat_map(|signing| &signing.rules);
    let rules = rules.filter(|rule| SigningProfile::name_in(&rule.profile_arn, account_id) == Some(name));
    let coverages = rules.map(|rule| rule.filters.iter().map(|filter| coverage(filter, scope)).max());
    let coverage = coverages.map(|best| best.unwrap_or(Coverage::All)).max().unwrap_or(Coverage::Nothing);
    let problem = match (&view.documents.get::<SigningProfile>(name)?.status, coverage) {
        (ProfileStatus::Revoked(_), _) => "is revoked, so its signatures do not count",
        (ProfileStatus::Canceled, _) => "is canceled, so it signs no new images",
        (_, Coverage::Nothing) => "signs no pushes here, because none of its signing rules covers this scope",
        (_, Coverage::Part) if is_only_signer => "has signing rules for only a part of this scope",
        _ => return None,
    };
    Some(format!("The profile '{name}' {problem}."))
}

/// The share of a scope's repositories that a filter matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Coverage {
    Nothing,
    Part,
    All,
}

fn coverage(filter: &Glob, scope: &str) -> Coverage {
    if scope != "ROOT" && !scope.ends_with('/') {
        return if filter.matches(scope) { Coverage::All } else { Coverage::Nothing };
    }
    let prefix = scope.trim_start_matches("ROOT");
    if filter.0.ends_with('*') && filter.matches(prefix) {
        Coverage::All
    } else if filter.0.starts_with(prefix) || filter.0.split_once('*').is_some_and(|(head, _)| prefix.starts_with(head))
    {
        Coverage::Part
    } else {
        Coverage::Nothing
    }
}

#[cfg(test)]
mod tests {
    use super::{Coverage::*, *};

    #[test]
    fn an_identity_that_leaves_its_owner_open_admits_strangers() {
        let admits = |text: &str| admits_strangers(&Glob(text.into()));
        for open in ["*", "https://*", "*@*", "*.*", "*@refs/heads/main", "*/example/*", "https://github.com/*/app/*"] {
            assert!(admits(open), "{open}");
        }
        for closed in ["*@example.com", "https://github.com/example/*", "https://git.example/*", "me@example.com"] {
            assert!(!admits(closed), "{closed}");
        }
    }

    #[test]
    fn a_filter_covers_all_of_a_scope_or_a_part_or_nothing() {
        for (filter, scope, expected) in [
            ("team/*", "team/app", All),
            ("team/app", "team/app2", Nothing),
            ("team/*", "team/", All),
            ("t*", "team/tools/", All),
            ("*", "ROOT", All),
            ("team/*", "ROOT", Part),
            ("team/app", "team/", Part),
            ("*-prod", "team/", Part),
            ("team", "team/", Nothing),
            ("teams/*", "team/", Nothing),
        ] {
            assert_eq!(coverage(&Glob(filter.into()), scope), expected, "{filter} for {scope}");
        }
    }
}
