use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use flotilla_registry::{
    Quota, Refusal,
    document::{Document, DocumentId, Quotas},
};

use crate::{
    apply::{Applier, OpError},
    format::PUSHED_IMAGES,
};

impl Applier<'_, '_> {
    /// Checks that the quota allows one more item, in addition to those already `stored`.
    pub(in crate::apply) fn check_quota(&self, quota: Quota, stored: u64) -> Result<(), OpError> {
        let set = self.tables().document(&DocumentId::of::<Quotas>(""))?;
        let limit = match set.map(|record| record.document) {
            Some(Document::Quotas(quotas)) => quotas.limit(quota),
            _ => quota.default(),
        };
        if stored < limit { Ok(()) } else { Err(Refusal::Limit { what: quota.description().into(), limit }.into()) }
    }

    /// Updates a repository's count of pushed images. Call it whenever a pushed image is added or deleted. Pushing an
    /// image that was only cached counts as adding one.
    pub(in crate::apply) fn count_pushed(
        &mut self,
        name: &Name,
        change: impl FnOnce(u64) -> u64,
    ) -> Result<(), StoreError> {
        let key = name.as_str().as_bytes().to_vec();
        match change(self.tables().pushed_images(name)?) {
            0 => self.remove(PUSHED_IMAGES, key),
            pushed => self.put(PUSHED_IMAGES, key, &pushed),
        }
    }
}
