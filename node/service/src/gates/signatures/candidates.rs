//! Finds the stored manifests that may hold a signature of an image, without reading any of them.

use std::collections::BTreeSet;

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, SIGNATURE_ENDING, Walk};
use flotilla_registry::image::Provenance;
use flotilla_state::{SigningState, Tables, View};

use crate::{ServiceError, blocks::Blocks};

/// Maximum number of indexes from which an image inherits, and of attachments besides the managed signatures.
pub(super) const MAX_CANDIDATES: usize = 1_000;

/// An attachment that may hold signatures.
pub(super) struct Candidate {
    pub repository: Name,
    pub manifest: Digest,
    /// The image, or the index that lists it, to which the manifest is attached.
    pub image: Digest,
    /// Managed signatures come first, and then the oldest, so that later junk cannot displace a good signature.
    rank: (bool, Timestamp),
}

/// The state's facts about the signatures of an image and of the indexes that list it.
#[derive(Default)]
pub(super) struct Candidates {
    /// The attachments in the order in which to verify them.
    pub found: Vec<Candidate>,
    /// Whether a limit has left attachments out.
    pub is_truncated: bool,
    /// Whether an attachment or an index was left out because it is archived or blocked.
    pub has_withheld: bool,
    pub is_being_signed: bool,
    /// A profile whose managed signing has failed, and the failure's code. The full reason may name the pusher.
    pub failure: Option<(String, &'static str)>,
    /// Whether the image comes from an upstream that has never been asked for its signatures.
    pub is_unfetched: bool,
}

struct Search<'a> {
    tables: Tables<'a>,
    blocks: &'a Blocks,
    candidates: Candidates,
}

impl Candidates {
    /// Searches the repository under each of its `names`.
    pub(super) fn find(view: &View, blocks: &Blocks, names: &[Name], digest: &Digest) -> Result<Self, ServiceError> {
        let mut search = Search { tables: view.tables(), blocks, candidates: Self::default() };
        let (mut walk, mut indexes) = (Walk::new([*digest]), 0);
        let mut needs_fetch = view.rules.rule_of(&names[0]).is_some()
            && search.tables.image(&names[0], digest)?.is_none_or(|image| image.provenance == Provenance::Cached);
        while let Some(image) = walk.next() {
            for name in names {
                // The tables may advance meanwhile. Progress is read first, so that no new signature is missed.
                if let Some(fetched) = search.tables.signature_fetch(name, &image)? {
                    needs_fetch = false;
                    search.candidates.is_truncated |= fetched.is_partial;
                }
                search.add_managed(name, &image)?;
                search.add_attachments(name, &image)?;
                for index in search.tables.parent_lists(name, &image)? {
                    if indexes >= MAX_CANDIDATES {
                        search.candidates.is_truncated = true;
                    } else if search.is_served(name, &index)? {
                        indexes += 1;
                        walk.follow([index]);
                    }
                }
            }
        }
        let (mut candidates, mut listed) = (search.candidates, BTreeSet::new());
        candidates.found.sort_by_key(|candidate| candidate.rank);
        candidates.found.retain(|it| listed.insert((it.repository.clone(), it.manifest, it.image)));
        Ok(Self { is_unfetched: needs_fetch, ..candidates })
    }
}

impl Search<'_> {
    fn add_managed(&mut self, name: &Name, image: &Digest) -> Result<(), ServiceError> {
        for record in self.tables.signing_statuses(name, image)? {
            self.candidates.is_being_signed |= record.state == SigningState::Waiting;
            if let Some((code, _)) = record.failure() {
                self.candidates.failure.get_or_insert((record.profile, code));
            }
            record.signatures.iter().try_for_each(|manifest| self.add(name, manifest, image, true))?;
        }
        Ok(())
    }

    /// Adds the manifest with cosign's tag, the referrers, and the children of the index that stands in for them.
    fn add_attachments(&mut self, name: &Name, image: &Digest) -> Result<(), ServiceError> {
        let tables = self.tables;
        let tagged = |ending| tables.tag(name, &image.attachment_tag(ending));
        let mut manifests = Vec::from_iter(tagged(SIGNATURE_ENDING)?.map(|record| record.digest));
        let room = MAX_CANDIDATES.saturating_sub(self.candidates.found.len());
        let referrers = tables.referrers(name, image, None, room.max(1))?;
        self.candidates.is_truncated |= referrers.len() == room.max(1);
        manifests.extend(referrers.iter().map(|record| record.digest));
        if let Some(index) = tagged("")? {
            manifests.extend(tables.children(name, &index.digest)?);
        }
        self.candidates.is_truncated |= manifests.len() > room;
        manifests.iter().take(room).try_for_each(|manifest| self.add(name, manifest, image, false))
    }

    fn add(&mut self, name: &Name, manifest: &Digest, image: &Digest, is_managed: bool) -> Result<(), ServiceError> {
        if let Some(record) = self.tables.image(name, manifest)?.filter(|record| !record.media_type.is_index())
            && self.is_served(name, manifest)?
        {
            let rank = (!is_managed, record.pushed_at);
            let candidate = Candidate { repository: name.clone(), manifest: *manifest, image: *image, rank };
            self.candidates.found.push(candidate);
        }
        Ok(())
    }

    fn is_served(&mut self, name: &Name, digest: &Digest) -> Result<bool, ServiceError> {
        let is_withheld = match self.blocks.check(name, None, Some(digest)) {
            Err(ServiceError::Blocked { .. }) => true,
            Err(error) => return Err(error),
            Ok(()) => self.tables.archive(name, digest)?.is_some_and(|record| record.archived),
        };
        self.candidates.has_withheld |= is_withheld;
        Ok(!is_withheld)
    }
}
