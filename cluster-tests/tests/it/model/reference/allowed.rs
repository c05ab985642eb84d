//! Selects the steps whose result the model can predict.

use super::{Contents, KeyState, Model, Verdict};
use crate::model::{
    catalogue::{ItemId, REPOSITORIES, RepositoryId},
    plan::{Fault, Layout, Operation, Step},
    signing,
};

impl Model<'_> {
    /// Returns whether the model can say what the step does.
    pub fn allows(&self, step: &Step) -> bool {
        let needs_other_nodes = |fault| {
            matches!(fault, Fault::DeadDisk(_) | Fault::DamagedBlobs(_) | Fault::ClonedVolume(_) | Fault::Promotion(_))
        };
        match step {
            Step::Do(operation) => self.fault_allows(operation) && self.state_allows(operation),
            // Without the bucket's objects, only the disks can serve. A backup may name objects too.
            Step::Break(fault @ (Fault::BucketOutage | Fault::DamagedObjects)) => {
                let is_harmless =
                    *fault == Fault::BucketOutage || self.newest_backup.is_none() && self.can_move_blobs();
                self.fault.is_none() && self.is_bucket_on && !self.needs_bucket && is_harmless
            }
            Step::Break(fault) => {
                self.fault.is_none() && (self.layout != Layout::OneNode || !needs_other_nodes(*fault))
            }
            Step::Mend => self.fault.is_some(),
        }
    }

    fn fault_allows(&self, operation: &Operation) -> bool {
        use Operation as O;
        let Some(fault) = self.fault else { return true };
        match operation {
            // The fault may fail the scan on which the gate's answer depends.
            O::Push { repository, item, .. }
            | O::Import { repository, item, .. }
            | O::Tag { repository, item, .. }
            | O::Undelete { repository, item }
            | O::Archive { repository, item, is_on: false }
            | O::Export { to: repository, item, .. }
                if self.state.repositories[*repository].has_gate
                    && (self.has_vulnerable_part(*item) || REPOSITORIES[*repository].is_private) =>
            {
                false
            }
            // The fault may have delayed a signature, which would then exceed the quota.
            O::Limit { prefix, is_on: true } => !signing::covers(prefix),
            O::Restore | O::Drain { .. } | O::Evict | O::Gate { is_on: true, .. } | O::SetBucket { .. } => false,
            O::Backup { .. } | O::SetKey { .. } if matches!(fault, Fault::BucketOutage | Fault::DamagedObjects) => {
                false
            }
            // This waits for all disks.
            O::Collect => matches!(fault, Fault::RollBack(_) | Fault::Outage(_)),
            // The lost side may collect the only copies of an image whose deletion is void.
            O::DeleteTag { .. } | O::DeleteImage { .. } | O::Recreate { .. } | O::Lifecycle { .. } => {
                !matches!(fault, Fault::Promotion(_))
            }
            // A cached image that was refused until now may have been evicted.
            O::Import { .. } | O::Block { is_on: false, .. } | O::Gate { .. } | O::Archive { is_on: false, .. } => {
                !matches!(fault, Fault::Outage(_))
            }
            _ => true,
        }
    }

    fn state_allows(&self, operation: &Operation) -> bool {
        use Operation as O;
        let (state, items) = (&self.state, &self.catalogue.items);
        let is_taggable = |item: ItemId| items[item].subject().is_none() && !items[item].is_upstream();
        let accepts_all = |repository: RepositoryId, item, tag: Option<&String>| {
            let accepts = |part| self.refusals(repository, part, tag.filter(|_| part == item)).is_empty();
            !REPOSITORIES[repository].is_private && self.catalogue.with_children(item).into_iter().all(accepts)
        };
        let is_active = |repository, item| state.holds(repository, item) && !self.is_archived(repository, item);
        match *operation {
            O::Push { repository, item, ref tag, .. } => {
                let is_named_well = match items[item].subject() {
                    Some(subject) => is_active(repository, subject) && *tag == self.catalogue.fixed_tag(item),
                    None => is_taggable(item),
                };
                // A refused index would leave some of its children behind.
                let is_whole = items[item].children().is_empty() || accepts_all(repository, item, tag.as_ref());
                let is_known = !state.is_full(repository) || self.knows_effect_on_quota(repository, item);
                is_named_well && is_whole && is_known && !REPOSITORIES[repository].is_private
            }
            O::Use { repository, item } => state.holds(repository, item) && items[item].subject().is_none(),
            O::Warm { repository, item } => {
                state.holds(repository, item) && self.verdict(repository, item) == Verdict::Served
            }
            O::Import { repository, item, .. } => !state.blocked.contains(&item) && !self.is_archived(repository, item),
            O::Tag { repository, item, ref tag } => {
                state.holds(repository, item) && is_taggable(item) && accepts_all(repository, item, Some(tag))
            }
            O::Undelete { repository, item } => {
                let is_deleted = |part| state.repositories[repository].restorable.contains_key(&part);
                let is_whole = items[item].children().iter().all(|it| is_deleted(*it) || state.holds(repository, *it));
                let may_return = !state.is_full(repository) && accepts_all(repository, item, None);
                is_deleted(item) && is_taggable(item) && is_whole && may_return
            }
            O::Archive { repository, item, is_on } => {
                let is_needed = self.parents(repository, item).any(|index| is_active(repository, index));
                let changes = if is_on { is_active(repository, item) } else { self.is_archived(repository, item) };
                changes && !is_needed && items[item].subject().is_none()
            }
            O::Limit { prefix, is_on } => is_on != state.full_prefixes.contains(prefix),
            O::DeleteTag { repository, ref tag } => state.repositories[repository].tags.contains_key(tag),
            O::DeleteImage { repository, item } => state.holds(repository, item) && !self.is_child(repository, item),
            O::Recreate { repository } => state.is_open(repository) && REPOSITORIES[repository].upstream_name.is_none(),
            O::Lifecycle { repository, .. } => {
                let Contents { images, archived, .. } = &state.repositories[repository];
                let mut children = archived.iter().flat_map(|index| items[*index].children());
                !images.is_empty() && children.all(|child| archived.contains(child))
            }
            O::OwnPolicy { repository, .. } | O::Deny { repository, .. } | O::Freeze { repository, .. } => {
                !REPOSITORIES[repository].is_private
            }
            O::PrefixPolicy { prefix, keep } => keep != state.prefix_policy(prefix),
            O::Gate { repository, is_on } => {
                let Contents { images, has_gate, .. } = &state.repositories[repository];
                // The layers of a blocked image cannot be scanned.
                let can_scan = state.is_open(repository) && images.iter().all(|item| !state.blocked.contains(item));
                if is_on { can_scan && images.iter().any(|item| items[*item].is_vulnerable()) } else { *has_gate }
            }
            O::Block { item, is_on } => {
                let is_image = items[item].subject().is_none() && items[item].children().is_empty();
                is_image && is_on != state.blocked.contains(&item)
            }
            O::RotateKey { key } => state.keys[key] == KeyState::Enabled,
            O::Replicate => self.layout == Layout::TwoRegions && !state.has_replication_rule,
            O::Backfill => state.has_replication_rule,
            O::Export { repository, item, to, ref tag } => {
                let is_served = |part| self.verdict(repository, part) == Verdict::Served;
                let is_readable =
                    state.holds(repository, item) && self.exported(repository, item).into_iter().all(is_served);
                is_readable && is_taggable(item) && !state.is_full(to) && accepts_all(to, item, Some(tag))
            }
            O::Restore => self.newest_backup.is_some(),
            O::Drain { .. } => self.layout != Layout::OneNode,
            O::SetBucket { is_on } => is_on != self.is_bucket_on,
            O::Collect
            | O::Evict
            | O::SetKey { .. }
            | O::RotateClusterKey
            | O::RotateAuthority
            | O::SetAes256 { .. }
            | O::Backup { .. } => true,
        }
    }

    /// Returns whether a push is sure to add bytes to the prefix, or sure to add none.
    fn knows_effect_on_quota(&self, repository: RepositoryId, item: ItemId) -> bool {
        let others = Vec::from_iter(self.state.below_prefix_of(repository));
        let is_held = |part: &ItemId| others.iter().any(|contents| contents.images.contains(part));
        let parts = self.catalogue.with_children(item);
        if !is_held(&parts[0]) {
            return others.iter().all(|contents| !contents.leftovers.contains(&item));
        }
        // An image gets signatures of its own in each repository.
        !signing::covers(REPOSITORIES[repository].prefix()) || self.state.holds(repository, item)
    }
}
