//! Sets an image's tags at a remote.
//!
//! Invariant: a tag is written only under its lock, after a barrier, and while it has that value here. So an older
//! attempt never overwrites a newer value.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Reference, Tag};
use flotilla_service::OutboundImage;
use flotilla_state::{WantedImage, WantedTag};
use flotilla_upstream::{Stored, WriteError, WriteRefusal};

use super::{
    fault::Fault,
    sender::{Attempt, Item},
};

/// Number of failed attempts after which a refused tag counts as immutable, although the registry does not say so.
const ATTEMPTS_UNTIL_FINAL: u32 = 3;
/// How long a migrated value counts as the source's present one.
const PROMPT_DELIVERY: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct Tagged {
    /// The answer to the last write, if there was one.
    pub(super) stored: Option<Stored>,
    /// Whether a tag already named the image.
    pub(super) is_there: bool,
    /// A tag that stays on another image.
    pub(super) differing: Option<Tag>,
    /// The unsent tags that the remote now has, each with the time when it was set.
    pub(super) delivered: Vec<(Tag, Timestamp)>,
}

pub(super) fn is_fallback(tag: &Tag) -> bool {
    tag.subject().is_some() && !tag.as_str().contains('.')
}

/// Returns whether a refusal may only mean that the name exists. Registries have no common code for that.
pub(super) fn may_forbid_overwriting(error: &WriteError) -> bool {
    matches!(error.refusal(), Some(WriteRefusal::ImmutableTag | WriteRefusal::Rejected | WriteRefusal::Denied))
}

impl Attempt<'_> {
    /// Gives a manifest each of its wanted tags that the remote lacks, or has with an older value.
    pub(super) async fn put_tags(
        &self,
        digest: &Digest,
        image: &OutboundImage,
        wanted: &WantedImage,
        tagged: &mut Tagged,
    ) -> Result<(), Fault> {
        let job = &self.sender.job;
        for value @ WantedTag { tag, is_unsent, source, is_relayed, set_at, .. } in &wanted.tags {
            if *is_relayed && !wanted.is_in_backfill {
                continue;
            }
            let _lock = self.sender.lock(&Item::Tag(self.there.clone(), tag.clone())).await?;
            let reference = Reference::Tag(tag.clone());
            let mut note = |found: Digest| match found == *digest {
                true => tagged.is_there = true,
                false if *is_relayed => {}
                false => tagged.differing = Some(tag.clone()),
            };
            // An image's only tag is most likely new, so that a look would only cost a round trip.
            // The remote may be the source under another name, and may have moved on since the migration.
            let is_prompt = !wanted.is_in_backfill
                && wanted.record.as_ref().is_some_and(|record| record.attempts == 0)
                && job.host.clock.now().since(*set_at) < PROMPT_DELIVERY;
            let may_undo = source.is_some() && !is_prompt && !self.sender.is_cluster().await?;
            let is_likely_new = *is_unsent && wanted.tags.len() == 1 && !may_undo;
            let found = if is_likely_new { Ok(None) } else { self.digest_there(&reference).await };
            let found = match found {
                Err(fault) if fault.refusal.is_some() && *is_unsent => None,
                Err(fault) if fault.is_withheld() => continue,
                found => found?,
            };
            if let Some(found) = found {
                let is_cluster = self.sender.is_cluster().await?;
                let writes = if found == *digest {
                    is_cluster && *is_unsent
                } else {
                    is_cluster || is_fallback(tag) || *is_unsent && (!may_undo || self.has_sent(&found)?)
                };
                if !writes {
                    note(found);
                    tagged.delivered.extend(is_unsent.then(|| (tag.clone(), *set_at)));
                    continue;
                }
            }
            let listed = if is_fallback(tag) { self.entries(tag).await? } else { None };
            job.confirm_leadership().await?;
            if job.view.load().tables().tag(self.here, tag)?.is_none_or(|record| record.digest != *digest) {
                continue;
            }
            let (writer, media_type) = (self.with_history(wanted, Some(value)), &image.manifest.media_type);
            match writer.put_tag(&self.there, (tag, digest), media_type, image.bytes.clone()).await {
                Ok(answer) => {
                    tagged.differing =
                        tagged.differing.take().or((answer.has_kept_tag && !is_relayed).then(|| tag.clone()));
                    tagged.stored = Some(answer);
                    tagged.delivered.extend(is_unsent.then(|| (tag.clone(), *set_at)));
                }
                Err(error) if may_forbid_overwriting(&error) => {
                    let attempts = wanted.record.as_ref().map_or(0, |record| record.attempts);
                    let is_final = error.refusal() == Some(WriteRefusal::ImmutableTag)
                        && (attempts >= ATTEMPTS_UNTIL_FINAL || error.to_string().to_lowercase().contains("immutab"));
                    let found = self.digest_there(&reference).await.ok().flatten();
                    note(found.filter(|found| found == digest || is_final).ok_or(error)?);
                    continue;
                }
                Err(error) => return Err(error.into()),
            }
            // A client's own index has replaced ours, and may lack referrers that other clients have pushed.
            if let Some(listed) = listed.filter(|_| media_type.is_index()) {
                self.add_entries(tag, listed).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the remote has got an image from here, or would get it in a backfill.
    fn has_sent(&self, digest: &Digest) -> Result<bool, Fault> {
        let wanted = self.wanted(digest)?;
        let is_stored = wanted.times.pushed_at.is_some();
        Ok(is_stored && !wanted.stops_here || self.owes_deletion(digest, None)?)
    }
}
