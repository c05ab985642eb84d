//! Finds the stored images that the names in a report stand for.

use std::collections::BTreeSet;

use flotilla_aws::flotilla::MAX_NAMED_WORKLOADS;
use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::{
    document::{DocumentType, Family, Migration, Remote, RunMode},
    mapping::Namespace,
};
use flotilla_state::{ImageMark, View, Workload};

use super::changes::Marks;
use crate::{Permit, PolicyEngine, Pull, ServiceError};

/// One image of a report. A part that could not be parsed is `None`.
pub struct PodImage {
    /// The image in the container's specification.
    pub named: Option<PodImageName>,
    /// The image that the container runs, if its status names one by a digest.
    pub running: Option<PodImageName>,
    pub workloads: Vec<Workload>,
    pub more_workloads: u32,
}

pub struct PodImageName {
    /// The registry's host in canonical form, or `None` if it is known to be this cluster.
    pub host: Option<String>,
    pub name: Name,
    pub reference: Reference,
}

/// Returns the marks for `images`, and the positions of the images that are not stored. An image in a repository on
/// which the caller lacks the permit's action counts as not stored. A deleted image keeps its mark while it runs.
pub(super) fn resolve(
    view: &View,
    pull: &Pull,
    policy: &PolicyEngine,
    permit: Permit<'_>,
    earlier: &Marks,
    images: Vec<PodImage>,
) -> Result<(Marks, Vec<usize>), ServiceError> {
    let (tables, authorizer) = (view.tables(), policy.authorizer(permit.caller())?);
    let migrations = tables.documents(Family::Migration, None, Family::Migration.limit())?;
    let migrations: Vec<_> = migrations.iter().filter_map(|it| Some(&Migration::of(&it.document)?.settings)).collect();
    // A name can stand for several images: one that a rule has cached, and the copies that migrations have made.
    let find = |image: &PodImageName, reference: &Reference, by_mark: bool| -> Result<BTreeSet<_>, ServiceError> {
        let stored_in = |repository: Name| -> Result<Option<(Name, Digest)>, ServiceError> {
            let digest = match reference {
                _ if by_mark => {
                    reference.digest().copied().filter(|it| earlier.contains_key(&(repository.clone(), *it)))
                }
                Reference::Tag(tag) => tables.tag(&repository, tag)?.map(|record| record.digest),
                Reference::Digest(digest) => tables.image(&repository, digest)?.map(|record| record.digest),
            };
            let Some(digest) = digest else { return Ok(None) };
            Ok(authorizer.is_allowed_on_name(permit.action(), &repository)?.then_some((repository, digest)))
        };
        let namespace = match &image.host {
            Some(host) if pull.is_other_registry(host, &image.name)? => Namespace::Other(host),
            _ => Namespace::Own,
        };
        // Once its repository is deleted, a name with an unknown host no longer counts as this registry's.
        let mut found = BTreeSet::from_iter(if by_mark { stored_in(image.name.clone())? } else { None });
        let repositories = match (pull.map(namespace, &image.name), &image.host) {
            // An engine can put a rule's prefix before the name, and then needs no mirror.
            (Err(ServiceError::Unmapped(_)), Some(host)) => pull.unmirrored_caches(host, &image.name, reference)?,
            (Err(ServiceError::Unmapped(_)), None) => Vec::new(),
            (target, _) => vec![target?.repository],
        };
        for name in repositories.iter().flat_map(|repository| view.rules.spellings(repository)) {
            found.extend(stored_in(name)?);
        }
        let Some(host) = &image.host else { return Ok(found) };
        for settings in migrations.iter().filter(|it| it.host == *host && it.mode == RunMode::Copy) {
            let name =
                settings.prefix.as_ref().map_or_else(|| image.name.to_string(), |it| format!("{it}/{}", image.name));
            found.extend(name.parse().map_or(Ok(None), stored_in)?);
        }
        // An expiry here can follow to the remote from which the pod pulls.
        for (_, remote) in view.documents.all::<Remote>().filter(|(_, it)| it.host == *host) {
            let prefix = remote.prefix.as_ref().map(|it| format!("{it}/")).unwrap_or_default();
            let name = image.name.as_str().strip_prefix(&prefix).and_then(|name| name.parse().ok());
            found.extend(name.map_or(Ok(None), stored_in)?);
        }
        // The arrival outlasts its migration.
        if let Some((name, digest)) = stored_in(image.name.clone())?
            && tables.arrival(&name, &digest)?.is_some_and(|arrival| arrival.is_migrated_from(host))
        {
            found.insert((name, digest));
        }
        Ok(found)
    };
    let (mut marks, mut unknown) = (Marks::new(), Vec::new());
    for (at, PodImage { named, running, mut workloads, more_workloads }) in images.into_iter().enumerate() {
        let find_used = |by_mark| -> Result<BTreeSet<(Name, Digest)>, ServiceError> {
            // A runtime that has pulled one digest under several names may put any of them into the status.
            for image in named.iter().chain(&running) {
                let found = find(image, &running.as_ref().unwrap_or(image).reference, by_mark)?;
                if !found.is_empty() {
                    return Ok(found);
                }
            }
            Ok(BTreeSet::new())
        };
        let found = find_used(false)?;
        if found.is_empty() {
            unknown.push(at);
            for image in find_used(true)? {
                add_workloads(marks.entry(image).or_default(), workloads.clone(), more_workloads);
            }
        }
        for image in &found {
            add_workloads(marks.entry(image.clone()).or_default(), workloads.clone(), more_workloads);
        }
        // The workload's next pod would pull the name. The runtime may also report another name for the same image.
        if let Some(named) = named.filter(|_| running.is_some()) {
            let is_running = !found.is_empty() && named.reference.tag().is_none();
            workloads.iter_mut().for_each(|workload| workload.is_running &= is_running);
            for image in find(&named, &named.reference, false)? {
                add_workloads(marks.entry(image).or_default(), workloads.clone(), more_workloads);
            }
        }
    }
    Ok((marks, unknown))
}

/// Adds workloads to a mark, which names each one once and in a fixed order.
fn add_workloads(mark: &mut ImageMark, workloads: Vec<Workload>, more: u32) {
    mark.workloads.extend(workloads);
    mark.workloads.sort_unstable();
    mark.workloads.dedup_by(|later, kept| {
        let is_same = (&later.namespace, &later.kind, &later.name) == (&kept.namespace, &kept.kind, &kept.name);
        kept.is_running |= is_same && later.is_running;
        is_same
    });
    let left_out = mark.workloads.len().saturating_sub(MAX_NAMED_WORKLOADS) as u32;
    mark.workloads.truncate(MAX_NAMED_WORKLOADS);
    // A workload usually appears twice, with its template and with its pods. A sum would count it twice.
    mark.more_workloads = mark.more_workloads.max(more).max(left_out);
}
