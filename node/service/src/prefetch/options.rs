//! Stores each cache rule's prefetch mode and the platforms that its clients pull.

use flotilla_oci::{Digest, Name, Platform};
use flotilla_registry::{
    Prefix, Refusal,
    document::{CacheRulePrefetch, DocumentId, PrefetchMode},
};
use flotilla_state::{Op, View};

use super::Prefetch;
use crate::{Permit, ServiceError};

/// Maximum attempts to change a rule's prefetch settings while they are being changed concurrently.
const MAX_ATTEMPTS: usize = 4;

/// Returns the rule's stored prefetch settings, or the defaults.
pub(super) fn of_rule(view: &View, rule: &Prefix) -> CacheRulePrefetch {
    view.documents.get(rule.as_str()).cloned().unwrap_or_else(|| CacheRulePrefetch::new(rule.clone()))
}

/// Returns the platform of the containers that this machine runs. The operating system is always Linux, because even a
/// Mac runs Linux containers.
pub(super) fn own_platform() -> Platform {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        "loongarch64" => "loong64",
        same => same,
    };
    Platform { os: "linux".to_owned(), architecture: architecture.to_owned(), variant: None }
}

impl Prefetch {
    pub fn mode(&self, _: Permit<'_>, rule: &Prefix) -> PrefetchMode {
        of_rule(&self.view.load(), rule).mode
    }

    /// Sets a cache rule's prefetch mode.
    ///
    /// # Errors
    /// `Refused(NoRule)` if the rule does not exist. Also fails if the cluster's state format is too old for
    /// prefetching (below level 6).
    pub async fn set_mode(&self, permit: Permit<'_>, rule: &Prefix, mode: PrefetchMode) -> Result<(), ServiceError> {
        self.change(Some(permit), rule, |document| document.mode = mode).await
    }

    /// Records the platform (such as `linux/arm64`) of an image that a client has pulled. The cache rule can then
    /// prefetch that platform for other images. The platform is looked up in an index that lists the image.
    pub(super) async fn record_platform(&self, repository: &Name, image: &Digest) -> Result<(), ServiceError> {
        let view = self.view.load();
        let Some(rule) = view.rules.rule_of(repository).filter(|_| view.meta.knows_prefetch()) else { return Ok(()) };
        let Some(index) = view.tables().parent_lists(repository, image)?.pop() else { return Ok(()) };
        let offered = Platform::of_index(&view.tables().manifest_bytes(&index)?.unwrap_or_default());
        let Some((_, platform)) = offered.iter().find(|(child, _)| child == image) else { return Ok(()) };
        self.change(None, &rule.prefix, |document| document.note_pull(platform, self.host.clock.now())).await
    }

    /// Applies `change` to the rule's prefetch settings and proposes the result. The change is attributed to the caller
    /// in `permit`, or to the node if there is none.
    async fn change(
        &self,
        permit: Option<Permit<'_>>,
        rule: &Prefix,
        change: impl Fn(&mut CacheRulePrefetch),
    ) -> Result<(), ServiceError> {
        for _ in 0..MAX_ATTEMPTS {
            let view = self.view.load();
            let record = view.documents.record(&DocumentId::of::<CacheRulePrefetch>(rule.as_str()));
            let (expect_revision, before) = (record.map_or(0, |record| record.revision), of_rule(&view, rule));
            let mut document = before.clone();
            change(&mut document);
            if document == before {
                return Ok(());
            }
            let op = Op::PutDocument { expect_revision, document: Box::new(document.into()) };
            let outcome = match permit {
                Some(permit) => self.proposer.propose_without_key(permit, op).await,
                None => self.proposer.propose_as_node(op).await,
            };
            match outcome {
                Err(ServiceError::Refused(Refusal::Moved | Refusal::DocumentExists(_) | Refusal::NoDocument(_))) => {
                    self.proposer.barrier().await?;
                }
                outcome => return outcome.map(drop),
            }
        }
        Err(Refusal::Moved.into())
    }
}
