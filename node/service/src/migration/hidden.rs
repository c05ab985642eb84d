//! Decides who may read a migration's counts. A run stores only sums, so a repository cannot be taken out of them.

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::Name;
use flotilla_registry::{Prefix, document::Migration};
use flotilla_state::View;

use super::{Migrations, NOTES_PER_READ};
use crate::{Permit, ServiceError, Visibility};

impl Migrations {
    /// Returns whether another principal's migration covers a repository that the caller is denied. The caller's own
    /// migration sees only as much as the caller does.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn hides_counts(&self, permit: Permit<'_>, migration: &Migration) -> Result<bool, ServiceError> {
        let (reader, by) = (permit.caller().requester(), &migration.by);
        if (&reader.principal, &reader.session_policy) == (&by.principal, &by.session_policy) {
            return Ok(false);
        }
        let (view, access) = (self.view.load(), self.services.access.clone());
        let (permit, migration) = (permit.into_owned(), migration.clone());
        let search = move || -> Result<bool, ServiceError> {
            let visibility = access.visibility(permit.as_permit())?;
            Ok(!visibility.shows_all() && covers_hidden(&view, &migration, &visibility)?)
        };
        self.host.blocking.run(search).await
    }
}

/// Searches the repositories that the migration names, those of its notes, and those here that its filters select.
fn covers_hidden(view: &View, migration: &Migration, visibility: &Visibility<'_>) -> Result<bool, StoreError> {
    let (tables, settings) = (view.tables(), &migration.settings);
    let prefix = settings.prefix.as_ref().and_then(|it| it.parse::<Prefix>().ok()).unwrap_or(Prefix::Root);
    let is_hidden = |name: &Name| prefix.rest(name).is_some_and(|it| settings.selects(it)) && !visibility.shows(name);
    if !settings.repositories.is_empty() {
        let here = |listed: &String| format!("{}{listed}", prefix.beginning()).parse::<Name>().ok();
        return Ok(settings.repositories.iter().filter_map(here).any(|name| is_hidden(&name)));
    }
    for from in (0..migration.run.notes).step_by(NOTES_PER_READ) {
        let notes = tables.migration_notes(&migration.id, from, NOTES_PER_READ)?;
        if notes.iter().filter_map(|note| note.repository.as_ref()).any(is_hidden) {
            return Ok(true);
        }
    }
    let mut after = None;
    while let page @ [.., last] = &*tables.repositories_below(&prefix, after.as_ref(), PAGE_ROWS)? {
        if page.iter().any(|repository| is_hidden(&repository.name)) {
            return Ok(true);
        }
        after = Some(last.name.clone());
    }
    Ok(false)
}
