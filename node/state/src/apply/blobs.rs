//! Links blobs to repositories.

use flotilla_base::NodeId;
use flotilla_registry::{Refusal, upstream::is_built_in};

use super::{Applier, OpError, import::Destination};
use crate::{
    LinkBlob, LinkRecord, Outcome, Placement,
    format::{BLOB_HOSTS, LINKS, blob_host_key, digest_key, empty_row},
};

impl Applier<'_, '_> {
    pub(super) fn link_blob(&mut self, link: LinkBlob) -> Result<Outcome, OpError> {
        let LinkBlob { repository: name, expect_incarnation, origin, digest, size, copies } = link;
        let rule = match &origin {
            Some(_) => self.tables().covering_rule(&name)?,
            None => None,
        };
        if let Some(origin) = &origin
            && rule.as_ref().is_none_or(|rule| rule.prefix != origin.rule)
        {
            return Err(Refusal::Moved.into());
        }
        let destination = match (self.tables().repository(&name)?, expect_incarnation, origin) {
            (Some(repository), Some(expected), _) if repository.incarnation == expected => {
                Destination::Existing(repository)
            }
            // The repository did not exist when this operation was proposed. Another pull through the same cache rule
            // has created it since, so use that one.
            (Some(repository), None, Some(_)) => Destination::Existing(repository),
            (None, None, Some(origin)) => {
                let settings = self.settings_from_template(&name)?;
                Destination::New(origin, settings)
            }
            (None, None, None) => return Err(Refusal::NoRepository(name).into()),
            _ => return Err(Refusal::Moved.into()),
        };
        let stored = self.tables().blob(&digest)?;
        if stored.as_ref().is_some_and(|blob| blob.condemned) {
            return Err(Refusal::Condemned(digest).into());
        }
        // One digest cannot have two sizes. If the size differs from the recorded one, the proposing node has read the
        // wrong content. The `Moved` refusal makes it try again.
        if stored.as_ref().and_then(|blob| blob.size).is_some_and(|known| known != size) {
            return Err(Refusal::Moved.into());
        }

        let incarnation = self.ensure_repository(destination, &name)?.incarnation;
        self.mark_private(&name, rule.as_ref())?;
        self.record_supplier(&name, rule.as_ref())?;
        let key = digest_key(&name, &digest);
        let is_new = self.tables().link(&name, &digest)?.is_none();
        if is_new {
            let record = LinkRecord { size, linked_at: self.meta.time };
            self.put(LINKS, key, &record)?;
        }
        // Record the host's proof, so that its answer to a HEAD request for this blob is enough from now on. The first
        // time, nodes propose this operation only after the host has sent the blob, so the record is accurate.
        //
        // Only operator-added hosts need such a record.
        if let Some(rule) = rule.filter(|rule| self.meta.has_strict_proofs() && !is_built_in(&rule.upstream_host)) {
            self.overlay.write(BLOB_HOSTS, blob_host_key(&digest, &rule.upstream_host), Some(empty_row()))?;
        }
        self.count_link(&name, &digest, is_new.into())?;
        self.change_blob(&digest, |blob| {
            blob.size = Some(size);
            add_copies(&mut blob.placement, copies);
        })?;
        self.complete_images(&name, &digest)?;
        Ok(Outcome::Linked { incarnation })
    }
}

pub(super) fn add_copies(placement: &mut Placement, copies: Vec<NodeId>) {
    if copies.is_empty() {
        return;
    }
    match placement {
        // The blob has already reached the nodes that must keep it, so there is no need to record which other nodes
        // have it.
        Placement::Placed | Placement::Bucket(_) => {}
        Placement::Cached => *placement = Placement::Copies(sorted(copies)),
        Placement::Copies(known) => *known = sorted([known.as_slice(), &copies].concat()),
    }
}

fn sorted(mut nodes: Vec<NodeId>) -> Vec<NodeId> {
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}
