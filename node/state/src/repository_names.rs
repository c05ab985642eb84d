//! Keeps the names of all repositories in memory. A search for a part of a name must read every name, which takes too
//! long in the store.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::{Mutex, MutexGuard, PoisonError},
};

use flotilla_base::store::StoreError;
use flotilla_oci::Name;

use crate::{Tables, format::REPOSITORIES};

/// The names of all repositories. All views of one store share this set, so like the large tables it may be newer than
/// a view.
#[derive(Debug, Default)]
pub struct RepositoryNames(Mutex<BTreeSet<Name>>);

impl RepositoryNames {
    pub(crate) fn load(tables: &Tables<'_>) -> Result<Self, StoreError> {
        let mut names = BTreeSet::new();
        tables.walk(REPOSITORIES, &[], |key| {
            names.extend(name_of(key));
            Ok(())
        })?;
        Ok(Self(Mutex::new(names)))
    }

    /// Adds or removes the repository whose row has this key, depending on whether that row exists.
    pub(crate) fn update(&self, tables: &Tables<'_>, key: &[u8]) -> Result<(), StoreError> {
        let Some(name) = name_of(key) else { return Ok(()) };
        match tables.repository(&name)? {
            Some(_) => self.lock().insert(name),
            None => self.lock().remove(&name),
        };
        Ok(())
    }

    /// Returns the first `limit` names after `after`, in order. New views wait during this call, so keep `limit` small.
    pub fn page(&self, after: Option<&Name>, limit: usize) -> Vec<Name> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.lock().range::<Name, _>((start, Bound::Unbounded)).take(limit).cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<Name>> {
        // Poisoning is harmless: each change is a single insertion or removal.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn name_of(key: &[u8]) -> Option<Name> {
    str::from_utf8(key).ok()?.parse().ok()
}
