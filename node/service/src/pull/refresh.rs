use flotilla_oci::Tag;
use flotilla_registry::cache_rule::Target;

use super::{Occasion, Pull, Refreshed, Validation, failure::Failure, lists::ListKey};
use crate::{Caller, ServiceError, gates::SignatureFetch};

/// Number of tags read from the state at a time.
const PAGE_SIZE: usize = 100;

impl Pull {
    pub(super) async fn refresh_tags(
        &self,
        caller: &Caller,
        target: &Target,
        tag: Option<&Tag>,
    ) -> Result<Vec<Refreshed>, ServiceError> {
        if let Some(rule) = &target.filtered_by {
            return Err(self.context.upstream_excluded_error(target, rule));
        }
        if target.origin.is_none() {
            let why = "no pull through cache rule covers it".to_owned();
            return Err(ServiceError::Invalid { member: "repositoryName", why });
        }
        self.lists.forget(&ListKey::Tags(target.repository.clone()));
        if let Some(tag) = tag {
            return Ok(vec![self.refresh_tag(caller, target, tag).await]);
        }
        let mut refreshed = Vec::new();
        let mut after: Option<Tag> = None;
        loop {
            let page = self.context.view.load().tables().tags(&target.repository, after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { return Ok(refreshed) };
            after = Some(last.clone());
            // Refresh one tag at a time. This is not urgent, and the upstream's rate limit should be left for pulls.
            for (tag, _) in &page {
                refreshed.push(self.refresh_tag(caller, target, tag).await);
            }
        }
    }

    async fn refresh_tag(&self, caller: &Caller, target: &Target, tag: &Tag) -> Refreshed {
        let refreshed = |digest, previous, validation| Refreshed { tag: tag.clone(), digest, previous, validation };
        match self.manifests.check_tag(caller, target, tag, true).await {
            Ok(checked) => {
                if !matches!(checked.validation, Validation::UpstreamFailed(_)) {
                    let digest = &checked.served.digest;
                    self.lists.refresh_referrers(caller, target, digest).await;
                    let fetched = self.signatures.fetch(caller, target, digest, Occasion::Refresh, None).await;
                    if let SignatureFetch::Failed(reason) = fetched {
                        let repository = &target.repository;
                        tracing::warn!(%repository, %digest, reason, "failed to refresh the signatures of an image");
                    }
                }
                refreshed(Some(checked.served.digest), checked.previous, checked.validation)
            }
            Err(Failure::Absent) => refreshed(None, None, Validation::MissingUpstream),
            Err(failure) => refreshed(None, None, Validation::UpstreamFailed(failure.explain())),
        }
    }
}
