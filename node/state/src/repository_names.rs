//! Keeps the names of all repositories in memory, each with a summary. Searching for a part of a name, or sorting by a
//! figure, must read every repository, which takes too long in the store.

use std::{collections::BTreeMap, ops::Bound};

use flotilla_base::{
    ByteLen, Timestamp,
    store::{PAGE_ROWS, StoreError, Table},
};
use flotilla_oci::Name;
use flotilla_registry::{Repository, document::ScanType};
use parking_lot::Mutex;

use crate::{
    RepositoryUsage, Tables, WorstFinding,
    format::{PULL_COUNTS, REPOSITORIES, REPOSITORY_USAGE, decode_row},
    pull_counts::{DailyPulls, PullCounts},
};

/// The names and summaries of all repositories. All views of one store share them, so like the large tables they may be
/// newer than a view.
#[derive(Debug, Default)]
pub struct RepositoryNames(Mutex<BTreeMap<Name, RepositorySummary>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepositorySummary {
    pub size: ByteLen,
    /// The number of container images, without indexes and other artifacts.
    pub images: u64,
    pub last_pulled_at: Option<Timestamp>,
    pub pulls: DailyPulls,
    /// In the order of [`ScanType::ALL`].
    worst_findings: [WorstFinding; 2],
    /// A hash of the repository's policy. Templates give many repositories the same one.
    pub policy: Option<u64>,
}

impl RepositorySummary {
    pub fn worst_finding(&self, scan_type: ScanType) -> WorstFinding {
        self.worst_findings[scan_type as usize]
    }

    pub fn hash_policy(text: &str) -> u64 {
        let hash = blake3::hash(text.as_bytes());
        hash.as_bytes().first_chunk().map_or(0, |start| u64::from_le_bytes(*start))
    }

    /// Takes the figures from the repository's row in `table`. `None` stands for an absent row.
    fn read(&mut self, table: Table, row: Option<&[u8]>) -> Result<(), StoreError> {
        match table {
            REPOSITORY_USAGE => {
                let usage: RepositoryUsage = row.map(|row| decode_row(table, row)).transpose()?.unwrap_or_default();
                (self.size, self.last_pulled_at) = (usage.bytes.size, usage.last_pulled_at);
                self.images = usage.images;
                self.worst_findings = ScanType::ALL.map(|scan_type| usage.worst_finding(scan_type));
            }
            PULL_COUNTS => {
                let counts: PullCounts = row.map(|row| decode_row(table, row)).transpose()?.unwrap_or_default();
                self.pulls = counts.by_day();
            }
            _ => {
                let repository: Option<Repository> = row.map(|row| decode_row(table, row)).transpose()?;
                self.policy = repository.and_then(|it| it.settings.policy).as_deref().map(Self::hash_policy);
            }
        }
        Ok(())
    }
}

impl RepositoryNames {
    pub(crate) fn load(tables: &Tables<'_>) -> Result<Self, StoreError> {
        let mut all: Vec<(Name, RepositorySummary)> = Vec::new();
        for table in [REPOSITORIES, REPOSITORY_USAGE, PULL_COUNTS] {
            // All three tables are in name order.
            let (mut page, mut at) = (tables.scan_prefix(table, &[], None, PAGE_ROWS)?, 0);
            while let Some((last, _)) = page.last() {
                for (key, row) in &page {
                    if table == REPOSITORIES {
                        all.extend(name_of(key).map(|name| (name, RepositorySummary::default())));
                    }
                    while all.get(at).is_some_and(|(name, _)| name.as_str().as_bytes() < &key[..]) {
                        at += 1;
                    }
                    if let Some((_, summary)) = all.get_mut(at).filter(|(name, _)| name.as_str().as_bytes() == &key[..])
                    {
                        summary.read(table, Some(row))?;
                    }
                }
                page = tables.scan_prefix(table, &[], Some(last), PAGE_ROWS)?;
            }
        }
        Ok(Self(Mutex::new(all.into_iter().collect())))
    }

    /// Follows the change of a repository's row in `table`. A new repository must be reported before its other rows.
    pub(crate) fn update(&self, tables: &Tables<'_>, table: Table, key: &[u8]) -> Result<(), StoreError> {
        let Some(name) = name_of(key) else { return Ok(()) };
        let row = tables.raw_row(table, key)?;
        let mut all = self.0.lock();
        let summary = match (table, &row) {
            (REPOSITORIES, Some(_)) => Some(all.entry(name).or_default()),
            (REPOSITORIES, None) => all.remove(&name).and(None),
            _ => all.get_mut(&name),
        };
        summary.map_or(Ok(()), |summary| summary.read(table, row.as_deref()))
    }

    /// Returns the first `limit` names after `after`, in order. New views wait during this call, so keep `limit` small.
    pub fn page(&self, after: Option<&Name>, limit: usize) -> Vec<Name> {
        let mut names = Vec::new();
        self.visit(after, limit, |name, _| names.push(name.clone()));
        names
    }

    /// Calls `each` for the repositories of [`RepositoryNames::page`], and returns the last name. New views wait during
    /// this call, so `each` must not read the store.
    pub fn visit(
        &self,
        after: Option<&Name>,
        limit: usize,
        mut each: impl FnMut(&Name, &RepositorySummary),
    ) -> Option<Name> {
        let (all, mut last) = (self.0.lock(), None);
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        for (name, summary) in all.range::<Name, _>((start, Bound::Unbounded)).take(limit) {
            each(name, summary);
            last = Some(name);
        }
        last.cloned()
    }

    /// Returns the numbers of repositories and of their container images.
    pub fn counts(&self) -> (u64, u64) {
        let (mut repositories, mut images, mut after) = (0, 0, None);
        let mut count = |_: &Name, summary: &RepositorySummary| {
            repositories += 1;
            images += summary.images;
        };
        while let Some(last) = self.visit(after.as_ref(), PAGE_ROWS, &mut count) {
            after = Some(last);
        }
        (repositories, images)
    }

    pub fn summary(&self, name: &Name) -> Option<RepositorySummary> {
        self.0.lock().get(name).cloned()
    }
}

fn name_of(key: &[u8]) -> Option<Name> {
    str::from_utf8(key).ok()?.parse().ok()
}
