//! The migration to level 14, which reads every manifest once to compute the usage of all repositories and prefixes.

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::Name;

use super::Applier;
use crate::format::{IMAGES, read_digest};

impl Applier<'_, '_> {
    pub(super) fn migrate_to_level_14(&mut self) -> Result<(), StoreError> {
        let mut after: Option<Name> = None;
        loop {
            let page = self.tables().repositories(after.as_ref(), PAGE_ROWS)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.name.clone());
            page.iter().try_for_each(|repository| self.compute_usage(&repository.name))?;
        }
    }

    fn compute_usage(&mut self, name: &Name) -> Result<(), StoreError> {
        self.each_row(IMAGES, name, |applier, _, rest| {
            let Some(image) = applier.tables().image(name, &read_digest(IMAGES, rest)?)? else { return Ok(()) };
            applier.count_usage(name, &image.digest, &applier.stored_manifest(&image)?, image.provenance, 1)?;
            applier.regrade(name, &image.digest)?;
            applier.change_usage(name, |usage| usage.last_pulled_at = usage.last_pulled_at.max(image.last_pulled_at))
        })
    }
}
