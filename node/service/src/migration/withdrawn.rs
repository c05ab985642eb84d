//! Finds the migrated images that the source has since deleted, and that would cost the repository other images.
//!
//! A migration deletes nothing. But a lifecycle rule that keeps the newest images counts such an image, and expires an
//! older one that the source still has.

use flotilla_oci::Reference;
use flotilla_registry::{document::RunMode, lifecycle::LifecyclePolicy};
use flotilla_state::ImageRows;

use super::{repository::Visit, trouble::Trouble};

const PAGE_SIZE: usize = 256;
const REASON: &str = "the source has deleted the image, but the lifecycle policy here counts it, and may expire an older \
     one instead; delete it here, and migrate again";

impl Visit<'_> {
    pub(super) async fn note_withdrawn_images(&self) -> Result<(), Trouble> {
        let (run, view) = (self.run, self.run.migrations.view.load());
        let Some(listed) = self.listing.images.as_ref().filter(|_| run.settings.mode != RunMode::DryRun) else {
            return Ok(());
        };
        let text = view.tables().repository(self.here)?.and_then(|repository| repository.settings.lifecycle);
        let policy = text.and_then(|text| LifecyclePolicy::parse(&text, usize::MAX).ok());
        let releases = listed.values().filter(|image| image.is_tagged && !image.is_archived);
        let oldest = releases.filter_map(|image| image.times.pushed_at).min();
        let Some(oldest) = oldest.filter(|_| policy.is_some_and(|it| it.counts_images())) else { return Ok(()) };
        let mut after = None;
        loop {
            let page = view.tables().image_rows(self.here, after.as_ref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.record.digest);
            for ImageRows { record, tags, archive, .. } in page {
                let Some(tag) = tags.into_iter().find(|tag| tag.subject().is_none()) else { continue };
                if !listed.contains_key(&record.digest)
                    && !archive.archived
                    && record.pushed_at > oldest
                    && view
                        .tables()
                        .arrival(self.here, &record.digest)?
                        .is_some_and(|it| it.is_migrated_from(&run.settings.host))
                {
                    self.contain(&Reference::Tag(tag), Trouble::Unsupported(REASON.to_owned()))?;
                }
            }
            tokio::task::yield_now().await;
        }
    }
}
