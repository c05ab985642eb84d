//! Warns of a block or a gate whose name covers fewer pulls than its operator may think.

use std::collections::BTreeSet;

use flotilla_base::store::StoreError;
use flotilla_oci::{Name, Reference};
use flotilla_registry::{cache_rule::CacheRule, document::Block, upstream};
use flotilla_state::View;

/// Returns the repositories that a name stands for, each in all its spellings.
pub(crate) fn repositories_of(view: &View, name: &Name) -> BTreeSet<Name> {
    let caches = view.rules.caches_of(name);
    BTreeSet::from_iter(if caches.is_empty() { view.rules.spellings(name) } else { caches })
}

/// Returns the beginnings of the names here that a prefix stands for, which may be one at an upstream.
pub(crate) fn beginnings_of(view: &View, prefix: &str) -> Vec<String> {
    let Some((host, wanted)) = prefix.split_once('/') else { return vec![String::new()] };
    let cached =
        view.rules.iter().filter(|rule| rule.upstream_host == upstream::canonical_host(host)).filter_map(|rule| {
            let start = rule.upstream_prefix.as_ref().map(|prefix| format!("{prefix}/")).unwrap_or_default();
            let rest = wanted.strip_prefix(&start).or(start.starts_with(wanted).then_some(""))?;
            Some(rule.prefix.beginning() + rest)
        });
    cached.chain([prefix.to_owned()]).collect()
}

/// Returns the name of a stored block that covers the same pulls as a block of `name` and `reference` would.
pub(crate) fn equivalent_block(view: &View, name: &Name, reference: Option<&Reference>) -> Option<String> {
    let covered = repositories_of(view, name);
    let others = covered.iter().flat_map(|it| view.names_of(it)).filter(|it| repositories_of(view, it) == covered);
    let mut blocks = [name.clone()].into_iter().chain(others).map(|it| Block::name_of(&it, reference));
    blocks.find(|block| view.documents.get::<Block>(block).is_some())
}

/// Returns a warning if nothing here has the name `scope`, or begins with it if it ends in a slash.
pub(crate) fn unmatched(view: &View, scope: &str) -> Result<Option<String>, StoreError> {
    let is_prefix = scope.ends_with('/');
    // No name below a prefix sorts before `0`.
    let Ok(first) = format!("{scope}{}", if is_prefix { "0" } else { "" }).parse::<Name>() else { return Ok(None) };
    let (host, rest) = scope.split_once('/').unwrap_or_default();
    let covers_rule = |rule: &CacheRule| {
        let start = rule.upstream_prefix.as_ref().map(|prefix| format!("{prefix}/")).unwrap_or_default();
        rule.prefix.beginning().starts_with(scope)
            || (rule.upstream_host == upstream::canonical_host(host) && start.starts_with(rest))
    };
    let awaits_pushes = view.templates.iter().any(|template| template.prefix.beginning().starts_with(scope));
    let mut is_matched = is_prefix && (awaits_pushes || view.rules.iter().any(covers_rule));
    for name in [view.rules.spellings(&first), view.rules.caches_of(&first)].concat() {
        let start = name.as_str().strip_suffix('0').filter(|_| is_prefix);
        let next = view.tables().repositories(Some(&name), 1)?.pop();
        is_matched |= view.tables().repository(&name)?.is_some()
            || start.zip(next).is_some_and(|(start, next)| next.name.as_str().starts_with(start));
    }
    let official = format!("docker.io/library/{scope}").parse::<Name>().ok().filter(|_| !scope.contains('/'));
    let advice = match official.filter(|name| !view.rules.caches_of(name).is_empty()) {
        Some(name) => format!("Docker Hub's image is not covered: its name here is {name}."),
        None => "A mirrored name begins with its host, and only a gate's prefix ends in a slash.".to_owned(),
    };
    Ok((!is_matched).then(|| format!("No repository matches '{scope}' yet. {advice}")))
}

/// Describes a way in which the image of a block can still be pulled.
pub(crate) fn gap_of(view: &View, block: &Block) -> Result<Option<String>, StoreError> {
    let (name, reference) = (&block.repository, block.reference());
    if let Some(Reference::Digest(digest)) = &reference {
        let text = "No stored manifest has this digest. An image's ID or a layer's digest blocks nothing.";
        return Ok(view.tables().manifest(digest)?.is_none().then(|| text.to_owned()));
    }
    let mut gaps = Vec::from_iter(unmatched(view, name.as_str())?);
    let covered = [view.rules.spellings(name), view.rules.caches_of(name)].concat();
    if let Some(pulled) = view.rules.upstream_names(name, |_| true).first()
        && let Some(twin) = view.rules.caches_of(pulled).iter().find(|twin| !covered.contains(twin))
    {
        gaps.push(format!("The repository '{twin}' has the same upstream. The name {pulled} covers both."));
    }
    if let Some(Reference::Tag(tag)) = &reference
        && !covered.iter().any(|name| matches!(view.tables().tag(name, tag), Ok(Some(_))))
    {
        gaps.push("The tag is not stored here, so its image can still be pulled by digest: block that too.".to_owned());
    }
    Ok(Some(gaps.join(" ")).filter(|text| !text.is_empty()))
}
