//! Applies an authority's constraints to the certificates below it (RFC 5280, sections 4.2.1.10 and 4.2.1.11).

use std::{collections::BTreeSet, mem::discriminant};

use x509_parser::prelude::{GeneralName, GeneralSubtree, NameConstraints, ParsedExtension, X509Certificate, X509Name};

const ANY_POLICY: &str = "2.5.29.32.0";

/// Returns whether all names of a certificate are permitted. A name that cannot be compared with its constraint is not.
pub(super) fn permit_names(constraints: &NameConstraints<'_>, holder: &X509Certificate<'_>) -> bool {
    let (subject, Ok(others)) = (holder.subject(), holder.subject_alternative_name()) else { return false };
    let mut names = others.map(|others| others.value.general_names.clone()).unwrap_or_default();
    names.extend(subject.iter().next().map(|_| GeneralName::DirectoryName(subject.clone())));
    names.extend(subject.iter_email().map(|address| GeneralName::RFC822Name(address.as_str().unwrap_or_default())));
    names.iter().all(|name| {
        let compare = |trees: &Option<Vec<GeneralSubtree<'_>>>| {
            let alike = trees.iter().flatten().filter(|tree| discriminant(&tree.base) == discriminant(name));
            Vec::from_iter(alike.map(|tree| is_within(name, &tree.base)))
        };
        let (permitted, excluded) = (compare(&constraints.permitted_subtrees), compare(&constraints.excluded_subtrees));
        (permitted.is_empty() || permitted.contains(&Some(true))) && excluded.iter().all(|it| *it == Some(false))
    })
}

fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    let has_host = |host: &str, base: &str| {
        base.is_empty()
            || host.eq_ignore_ascii_case(base)
            || base.starts_with('.') && host.to_lowercase().ends_with(&base.to_lowercase())
    };
    Some(match (name, base) {
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => starts_with(name, base)?,
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            has_host(name, base) || has_host(name, &format!(".{base}"))
        }
        (GeneralName::RFC822Name(name), GeneralName::RFC822Name(base)) => {
            name.eq_ignore_ascii_case(base) || has_host(name.rsplit_once('@')?.1, base)
        }
        (GeneralName::URI(name), GeneralName::URI(base)) => {
            let authority = name.split_once("://")?.1.split(['/', '?', '#']).next()?;
            has_host(authority.rsplit('@').next()?.split(':').next()?, base)
        }
        (GeneralName::IPAddress(name), GeneralName::IPAddress(base)) => {
            base.len() == 2 * name.len() && (0..name.len()).all(|at| (name[at] ^ base[at]) & base[name.len() + at] == 0)
        }
        _ => return None,
    })
}

/// Compares the attributes of two names without regard to case or spacing. Older encodings must match byte for byte.
fn starts_with(name: &X509Name<'_>, base: &X509Name<'_>) -> Option<bool> {
    let (plain, mut parts) =
        (|text: &str| Vec::from_iter(text.split_whitespace()).join(" ").to_lowercase(), name.iter_attributes());
    for wanted in base.iter_attributes() {
        let Some(part) = parts.next().filter(|part| part.attr_type() == wanted.attr_type()) else { return Some(false) };
        if part != wanted && plain(part.as_str().ok()?) != plain(wanted.as_str().ok()?) {
            return Some(false);
        }
    }
    Some(true)
}

/// Returns whether one policy runs through all certificates of a path, which begins with the signer's.
pub(super) fn share_a_policy(path: &[&X509Certificate<'_>]) -> bool {
    let (mut valid, mut any_left, mut mappings_left) = (BTreeSet::from([ANY_POLICY.to_owned()]), u32::MAX, u32::MAX);
    for certificate in path.iter().rev() {
        let (mut own, mut mappings, allows_any, maps) = (BTreeSet::new(), Vec::new(), any_left > 0, mappings_left > 0);
        (any_left, mappings_left) = (any_left.saturating_sub(1), mappings_left.saturating_sub(1));
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::CertificatePolicies(all) => {
                    own.extend(all.iter().map(|it| it.policy_id.to_id_string()));
                }
                ParsedExtension::PolicyMappings(all) => mappings.extend(&all.mappings),
                ParsedExtension::InhibitAnyPolicy(it) => any_left = any_left.min(it.skip_certs),
                ParsedExtension::PolicyConstraints(it) => {
                    mappings_left = mappings_left.min(it.inhibit_policy_mapping.unwrap_or(u32::MAX));
                }
                _ => {}
            }
        }
        own.retain(|policy| allows_any || policy != ANY_POLICY);
        let covers =
            |policies: &BTreeSet<String>, policy: &str| policies.contains(policy) || policies.contains(ANY_POLICY);
        valid = valid.union(&own).filter(|policy| covers(&valid, policy) && covers(&own, policy)).cloned().collect();
        mappings.retain(|it| valid.contains(&it.issuer_domain_policy.to_id_string()));
        valid.retain(|policy| mappings.iter().all(|it| it.issuer_domain_policy.to_id_string() != *policy));
        valid.extend(mappings.iter().filter(|_| maps).map(|it| it.subject_domain_policy.to_id_string()));
    }
    !valid.is_empty()
}
