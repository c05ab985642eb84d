//! Chooses whose backups a location means. A schedule gives each cluster a subfolder, so that a restored cluster with
//! the same configuration cannot touch the backups from which it came.

use std::{collections::BTreeSet, fs};

use flotilla_base::count;
use futures_util::TryStreamExt;

use super::{
    BackupError,
    holdings::{Copies, Holdings},
    location::Location,
    order::EntryName,
    set::{BackupSet, newest_run_with},
    storage::Storage,
};

const PREFIX: &str = "cluster-";

/// Returns the name of the subfolder for a cluster's scheduled backups.
pub(super) fn subfolder(cluster_id: &str) -> String {
    format!("{PREFIX}{cluster_id}")
}

/// Returns whether the set is in the subfolder that a schedule uses.
pub(super) fn is_scheduled(set: &BackupSet) -> bool {
    set.storage.location.absolute().trim_end_matches('/').ends_with(&subfolder(&set.index.cluster_id))
}

fn is_subfolder(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|id| id.len() == 16 && id.bytes().all(|c| c.is_ascii_hexdigit()))
}

/// Opens the backups in `storage` itself, and those in each of its clusters' subfolders.
pub(super) async fn all_sets(storage: &Storage) -> Result<Vec<BackupSet>, BackupError> {
    let mut sets = Vec::from_iter(BackupSet::read(storage).await?);
    for name in subfolders(storage).await? {
        sets.extend(BackupSet::read(&storage.machine.open(storage.location.join(&name))?).await?);
    }
    sets.retain(|set| !set.backups().is_empty());
    Ok(sets)
}

/// Opens the backups in `storage` or in one of its clusters' subfolders. With `at`, only those that have that entry
/// count.
///
/// # Errors
/// Fails if there are none, or if several clusters remain of which none continues the others. The newest backup is no
/// guide then, because it may be that of a new cluster that was started empty by mistake.
pub(super) async fn choose(storage: &Storage, at: Option<EntryName>) -> Result<BackupSet, BackupError> {
    let mut sets = all_sets(storage).await?;
    let lost = if at.is_none() && !sets.is_empty() { without_index(storage, &sets).await? } else { None };
    if let Some(at) = at {
        for position in 0..sets.len() {
            sets.extend(sets[position].earlier(at).await?);
        }
    }
    let none = match at {
        Some(at) if !sets.is_empty() => BackupError::NoEntry(at),
        _ => BackupError::NoBackup(storage.location.clone()),
    };
    sets.retain(|set| set.find(at).is_ok());
    let is_current = Vec::from_iter(sets.iter().map(|set| !sets.iter().any(|other| continues(other, set))));
    let mut current = Vec::from_iter(sets.into_iter().zip(is_current).filter_map(|(set, is)| is.then_some(set)));
    if current.len() <= 1 && lost.is_none() {
        return current.pop().ok_or(none);
    }
    let mut choices = String::new();
    for set in &current {
        choices += &describe(set, at).await?;
    }
    Err(match lost {
        Some(at) => BackupError::LostIndex { at, choices },
        None => BackupError::Ambiguous { at: storage.location.clone(), choices },
    })
}

/// Returns a subfolder in a bucket's layout that is not among `sets`, but has a state that is newer than theirs.
async fn without_index(storage: &Storage, sets: &[BackupSet]) -> Result<Option<Location>, BackupError> {
    let listed_time = sets.iter().filter_map(|set| Some(set.backups().last()?.taken_at_ms.0)).max();
    for name in subfolders(storage).await? {
        let location = storage.location.join(&name);
        if sets.iter().all(|set| set.storage.location != location)
            && newest_run_with(&storage.machine.open(location.clone())?, "state").await?.map(|run| run.number)
                > listed_time
        {
            return Ok(Some(location));
        }
    }
    Ok(None)
}

/// Returns whether `later` has taken the place of `earlier`.
fn continues(later: &BackupSet, earlier: &BackupSet) -> bool {
    let (Some(new), Some(old)) = (later.backups().last(), earlier.backups().last()) else { return false };
    if later.index.cluster_id == earlier.index.cluster_id {
        let restores_as_much = (new.is_good() || !old.is_good()) && (new.has_keys || !old.has_keys);
        return (restores_as_much || !is_scheduled(earlier))
            && (new.cluster_epoch, new.taken_at_ms) > (old.cluster_epoch, old.taken_at_ms);
    }
    // An ancestor's backup that is newer than the restored one may have images that the restored cluster lacks.
    let descent = later.index.descent.as_ref();
    descent.is_some_and(|it| it.ancestors.contains(&earlier.index.cluster_id) && old.taken_at_ms <= it.since_ms)
}

async fn subfolders(storage: &Storage) -> Result<BTreeSet<String>, BackupError> {
    let mut names = BTreeSet::new();
    let mut note = |name: &str| names.extend(is_subfolder(name).then(|| name.to_owned()));
    if let Location::Folder(path) = &storage.location {
        let entries = match fs::read_dir(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(names),
            entries => entries.map_err(BackupError::io("list", path))?,
        };
        for entry in entries {
            note(&entry.map_err(BackupError::io("list", path))?.file_name().to_string_lossy());
        }
    } else {
        // A wider listing fails on another program's object whose name has an empty part.
        let mut files = storage.bucket()?.list_prefix(PREFIX).map_err(storage.failed("list", ""));
        while let Some(file) = files.try_next().await? {
            note(file.name.split('/').next().unwrap_or_default());
        }
    }
    Ok(names)
}

/// Returns a line that lets the operator recognize a cluster.
async fn describe(set: &BackupSet, at: Option<EntryName>) -> Result<String, BackupError> {
    let entry = set.find(at)?;
    let holdings = Holdings { copies: &Copies::default(), objects: None };
    let images = match set.state(entry).await.and_then(|state| state.summarize(holdings)) {
        Ok(summary) => count(summary.images, "image"),
        Err(_) => "unreadable".to_owned(),
    };
    let (name, time) = (EntryName::of(entry, set.backups()), entry.taken_at_ms.to_rfc3339());
    let first = set.backups().first().unwrap_or(entry).taken_at_ms.to_rfc3339();
    Ok(format!("\n  {}  entry {name} of {time}, {images}, backups since {first}", set.storage.location))
}
