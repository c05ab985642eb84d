//! Notices whether an image has changed since a lifecycle run examined it. The state machine compares the hash, so a
//! change needs a new level.

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::image::ImageRecord;

use super::Tables;
use crate::Meta;

/// All that spares an image if it changes during a lifecycle run. The tables may change between two reads, so a run
/// must decide on the very value whose hash it proposes.
pub struct Standing {
    pub tags: Vec<Tag>,
    pub pushed_at: Timestamp,
    /// `None` unless the image is in the archive now.
    pub archived_at: Option<Timestamp>,
    /// The stored images that this one belongs to, each with whether it is archived.
    pub above: Vec<(Digest, bool)>,
}

impl Standing {
    pub fn hash(&self, meta: &Meta) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
        for tag in &self.tags {
            hasher.update(tag.as_str().as_bytes()).update(b"\n");
        }
        if meta.spares_changed_images() {
            for time in [Some(self.pushed_at), self.archived_at] {
                hasher.update(&time.map_or(u64::MAX, |time| time.0).to_be_bytes());
            }
            for (other, is_archived) in &self.above {
                hasher.update(&other.key()).update(&[(*is_archived).into()]);
            }
        }
        *hasher.finalize().as_bytes()
    }
}

impl Tables<'_> {
    pub fn standing(&self, name: &Name, image: &ImageRecord) -> Result<Standing, StoreError> {
        let tags = self.tags_of(name, &image.digest)?;
        let archived_at = self.archive(name, &image.digest)?.filter(|it| it.archived).and_then(|it| it.archived_at);
        let mut above = Vec::new();
        for other in self.above(name, image)? {
            if self.image(name, &other)?.is_some() {
                above.push((other, self.is_archived(name, &other)?));
            }
        }
        Ok(Standing { tags, pushed_at: image.pushed_at, archived_at, above })
    }
}
