//! Judges, without I/O, what a remote has of one image.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Tag};
use flotilla_registry::replica::{ImageTimes, InventoryEntry};
use flotilla_state::WantedImage;

use crate::remotes::tags::is_fallback;

/// How far a remote's pull time may lag. Lifecycle rules count in days.
const MAX_PULL_LAG: Duration = Duration::from_hours(12);

/// The findings about an image. A later variant outweighs the earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Equal,
    /// Only the times by which lifecycle rules select are outdated.
    OldTimes,
    /// The remote refuses to read the image or a tag.
    Withheld,
    /// The remote lacks a tag that only a backfill sends.
    Unreturned(Tag),
    /// The remote has a value that may be newer, or cannot be replaced.
    TagDiffers(Tag),
    /// Sending the image again would add a tag or a blob, or replace an older value.
    Incomplete,
    Archived,
    Absent,
}

/// Judges an image by the remote's entries for its digest, and then for each of its tags.
pub(super) fn judge(digest: &Digest, wanted: &WantedImage, entries: &[Option<InventoryEntry>]) -> Verdict {
    let [Some(image), tags @ ..] = entries else { return Verdict::Absent };
    let own = match image.times {
        _ if image.is_archived => Verdict::Archived,
        _ if image.lacks_blobs => Verdict::Incomplete,
        _ if image.is_blocked || image.digest.is_empty() => Verdict::Withheld,
        Some(theirs) if !wanted.is_relayed && are_outdated(theirs, wanted.times) => Verdict::OldTimes,
        _ => Verdict::Equal,
    };
    let digest = digest.to_string();
    let tags = wanted.tags.iter().zip(tags).map(|(ours, theirs)| match theirs {
        Some(theirs) if theirs.is_blocked || theirs.digest.is_empty() => Verdict::Withheld,
        // The sender adds further referrers to the index under a fallback tag.
        Some(theirs) if theirs.digest == digest || is_fallback(&ours.tag) => Verdict::Equal,

        // The cluster that set the tag has moved it since, and will send that.
        Some(theirs) if ours.returns && theirs.tagged_at >= Some(ours.set_at) => Verdict::Equal,
        Some(theirs) if (ours.returns || !ours.is_relayed) && theirs.tagged_at.is_none_or(|at| at >= ours.set_at) => {
            Verdict::TagDiffers(ours.tag.clone())
        }
        _ if ours.is_relayed => Verdict::Unreturned(ours.tag.clone()),
        _ => Verdict::Incomplete,
    });
    tags.fold(own, Verdict::max)
}

fn are_outdated(theirs: ImageTimes, ours: ImageTimes) -> bool {
    let used_at = |times: ImageTimes| -> Timestamp { times.pulled_at.max(times.pushed_at).unwrap_or_default() };
    theirs.pushed_at != ours.pushed_at
        || theirs.activated_at < ours.activated_at
        || used_at(ours).since(used_at(theirs)) > MAX_PULL_LAG
}

#[cfg(test)]
mod tests {
    use flotilla_oci::Algorithm;
    use flotilla_state::WantedTag;

    use super::*;

    #[test]
    fn a_tag_is_repaired_only_if_the_remotes_value_is_known_to_be_older() {
        let (digest, tag) = (Digest::from_hash(Algorithm::Sha256, &[1; 32]).unwrap(), "v1".parse::<Tag>().unwrap());
        let entry = |digest: &str, at: Option<u64>| {
            Some(InventoryEntry { digest: digest.to_owned(), tagged_at: at.map(Timestamp), ..Default::default() })
        };
        let (differs, unreturned) = (Verdict::TagDiffers(tag.clone()), Verdict::Unreturned(tag.clone()));
        for (theirs, if_own, if_returning) in [
            (None, &Verdict::Incomplete, &unreturned),
            (entry("other", Some(4)), &Verdict::Incomplete, &unreturned),
            (entry("other", Some(6)), &differs, &Verdict::Equal),
            (entry("other", None), &differs, &differs),
            (entry("", None), &Verdict::Withheld, &Verdict::Withheld),
        ] {
            for (returns, expected) in [(false, if_own), (true, if_returning)] {
                let ours = WantedTag {
                    tag: tag.clone(),
                    set_at: Timestamp(5),
                    is_unsent: false,
                    source: None,
                    is_relayed: returns,
                    returns,
                };
                let wanted = WantedImage { tags: vec![ours], ..Default::default() };
                assert_eq!(
                    judge(&digest, &wanted, &[entry(&digest.to_string(), None), theirs.clone()]),
                    *expected,
                    "{theirs:?}"
                );
            }
        }
    }
}
