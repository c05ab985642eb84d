//! Keeps the names of all repositories in memory. A search for a part of a name must read every name, which takes too
//! long in the store.

use std::{collections::BTreeSet, ops::Bound};

use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use parking_lot::Mutex;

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
            Some(_) => self.0.lock().insert(name),
            None => self.0.lock().remove(&name),
        };
        Ok(())
    }

    /// Returns the first `limit` names after `after`, in order. New views wait during this call, so keep `limit` small.
    pub fn page(&self, after: Option<&Name>, limit: usize) -> Vec<Name> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.0.lock().range::<Name, _>((start, Bound::Unbounded)).take(limit).cloned().collect()
    }
}

fn name_of(key: &[u8]) -> Option<Name> {
    str::from_utf8(key).ok()?.parse().ok()
}
