//! Records when tags were last validated and images last pulled. These times only move forward.

use super::{Applier, OpError};
use crate::{
    Outcome, TagRecord, UsageReport,
    format::{IMAGES, TAGS, digest_key, tag_key},
};

impl Applier<'_, '_> {
    /// Records when tags were last checked against their upstream, and when images were last pulled. Skips tags that
    /// have changed since their check, and images that no longer exist.
    ///
    /// The reporting node's clock may be ahead. So a time in the future is replaced by the current time, as recorded in
    /// the replicated state.
    pub(super) fn record_use(&mut self, uses: UsageReport) -> Result<Outcome, OpError> {
        for (name, tag, version, at) in uses.validated {
            match self.tables().tag(&name, &tag)? {
                Some(stored) if stored.version == version => {
                    let validated_at = stored.validated_at.max(at.min(self.meta.time));
                    self.put(TAGS, tag_key(&name, &tag), &TagRecord { validated_at, ..stored })?;
                }
                _ => {}
            }
        }
        for (name, digest, at) in uses.pulled {
            if let Some(mut image) = self.tables().image(&name, &digest)? {
                image.last_pulled_at = image.last_pulled_at.max(Some(at.min(self.meta.time)));
                self.put(IMAGES, digest_key(&name, &digest), &image)?;
            }
        }
        Ok(Outcome::Done)
    }
}
