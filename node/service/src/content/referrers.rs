//! Lists an image's referrers for a caller.

use flotilla_base::store::PAGE_ROWS;
use flotilla_oci::{Digest, Name};
use flotilla_registry::cache_rule::Target;

use crate::{
    Images, Permit, ServiceError,
    referrers::{
        PAGE_ENTRY_BYTES, PAGE_MANIFEST_BYTES, Referrer, ReferrerFilter, describe, fallback_tag_referrers,
        parse_referrers,
    },
};

impl Images {
    /// Returns one page of the stored attachments that refer to `subject` and pass `filter`. The page has at most
    /// `limit` of them, in digest order, and no more than fit a manifest. Also returns the digest to pass as `after`
    /// for the next page.
    ///
    /// Some clients do not set a manifest's `subject` field, and list referrers in an index tagged `sha256-<hex>`
    /// instead. Those referrers come at the start of the first page.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn referrers(
        &self,
        _: Permit<'_>,
        repository: &Name,
        subject: &Digest,
        filter: &ReferrerFilter,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<(Vec<Referrer>, Option<Digest>), ServiceError> {
        let view = self.view.load();
        let tables = view.tables();
        let mut found = Vec::new();
        if after.is_none() {
            for referrer in fallback_tag_referrers(&tables, repository, subject)? {
                // Avoid duplicates. If the referrer's own manifest names `subject`, the loop below will find it, so
                // skip it here.
                let image = tables.image(repository, &referrer.digest)?;
                if filter.passes(&referrer) && image.is_none_or(|image| image.subject != Some(*subject)) {
                    found.push(referrer);
                }
            }
        }
        let mut after = after.copied();
        let (mut entry_bytes, mut manifest_bytes) = (found.iter().map(Referrer::entry_bytes).sum::<u64>(), 0);
        loop {
            let page = tables.referrers(repository, subject, after.as_ref(), limit.min(PAGE_ROWS))?;
            if page.is_empty() {
                return Ok((found, None));
            }
            for image in page {
                let digest = image.digest;
                let referrer = describe(&tables, repository, image)?;
                if filter.passes(&referrer) {
                    entry_bytes += referrer.entry_bytes();
                    manifest_bytes += referrer.size.0;
                    let is_full =
                        found.len() >= limit || entry_bytes > PAGE_ENTRY_BYTES || manifest_bytes > PAGE_MANIFEST_BYTES;
                    if is_full && !found.is_empty() && after.is_some() {
                        return Ok((found, after));
                    }
                    found.push(referrer);
                }
                after = Some(digest);
            }
        }
    }

    /// Returns whether `digest` is a stored referrer of `subject` that sorts after `page_end`. If so, a later page of
    /// [`Images::referrers`] will list it.
    pub fn is_later_referrer(&self, repository: &Name, subject: &Digest, digest: &Digest, page_end: &Digest) -> bool {
        let image = || self.view.load().tables().image(repository, digest).ok().flatten();
        digest.key() > page_end.key() && image().is_some_and(|image| image.subject == Some(*subject))
    }

    /// Returns the referrers of `subject`, as listed by the repository's upstream. Only those that pass `filter` are
    /// included.
    ///
    /// # Errors
    /// As [`crate::Pull::referrers`].
    pub async fn upstream_referrers(
        &self,
        permit: Permit<'_>,
        target: &Target,
        subject: &Digest,
        filter: &ReferrerFilter,
    ) -> Result<Vec<Referrer>, ServiceError> {
        let index = self.pull.referrers(permit, target, subject).await?.index;
        let view = self.view.load();
        let mut found = parse_referrers(&view.tables(), &target.repository, &index)?;
        // Filter here, because an upstream may ignore filters and does not know which images are archived in this
        // cluster.
        found.retain(|referrer| filter.passes(referrer));
        Ok(found)
    }
}
