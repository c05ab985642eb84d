//! Fetches the signatures of imported images in the background. A rule that turns prefetching off turns this off too.

use std::{sync::Arc, time::Duration};

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_runtime::Flight;

use super::{MAX_IMAGES, Prefetch, SWEEP_COOLDOWN};
use crate::{Caller, gates::SignatureFetch, pull::Occasion};

/// The pauses before the attempts. The attempts are few, because failures count towards the upstream's circuit breaker.
const PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(15), Duration::from_secs(120)];

impl Prefetch {
    /// Starts fetching an image's signatures at the expense of `caller`, unless that is done or has lately failed.
    pub(super) fn begin_signatures(
        self: &Arc<Self>,
        caller: &Caller,
        repository: &Name,
        digest: Digest,
    ) -> Result<(), StoreError> {
        let Some(image) = self.view.load().tables().image(repository, &digest)? else { return Ok(()) };
        if self.running_signatures.len() >= MAX_IMAGES
            || !self.pull.signatures().is_due(repository, &image, Occasion::Import)?
            || self.failed_signatures.get(&(repository.clone(), digest)).is_some()
            || self.target(repository).is_none()
        {
            return Ok(());
        }
        let Flight::Lead(lead) = self.running_signatures.claim((repository.clone(), digest)) else { return Ok(()) };
        let (prefetch, caller) = (self.clone(), caller.clone());
        self.spawn(async move {
            let (repository, digest) = lead.key();
            if let Some(reason) = prefetch.retry_signatures(&caller, repository, digest).await {
                tracing::warn!(%repository, %digest, reason, "failed to fetch the signatures of a cached image");
                prefetch.failed_signatures.put(lead.key().clone(), (), SWEEP_COOLDOWN);
            }
        });
        Ok(())
    }

    /// Returns the reason for the last failure, or `None` if nothing is left to fetch.
    async fn retry_signatures(&self, caller: &Caller, repository: &Name, digest: &Digest) -> Option<String> {
        let mut last = String::new();
        for pause in PAUSES {
            tokio::time::sleep(pause).await;
            self.view.load().tables().image(repository, digest).ok()??;
            let target = self.target(repository)?;
            last = match self.pull.signatures().fetch(caller, &target, digest, Occasion::Import, None).await {
                SignatureFetch::Done => return None,
                SignatureFetch::UnderWay => "the upstream took too long".into(),
                SignatureFetch::Failed(reason) => reason,
            };
        }
        Some(last)
    }
}
