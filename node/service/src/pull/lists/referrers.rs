//! Fetches an image's *referrers* from the upstream. These are artifacts that refer to the image, such as signatures.
//! The list is cached and refreshed in the same way as a tag.
//!
//! The complete list is kept in memory. If the repository has the image itself, the list is also stored in the
//! replicated state. Every node can then serve it during an upstream outage and after a restart.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, Timestamp, store::StoreError};
use flotilla_oci::{Digest, MediaType, Name, Reference};
use flotilla_registry::{
    cache_rule::{Origin, Target},
    image::Provenance,
};
use flotilla_runtime::Flight;
use flotilla_state::{Op, PART_LIMIT, RecordReferrers, ReferrerList};
use flotilla_upstream::{Upstream, UpstreamError};
use serde::{Deserialize, de::IgnoredAny};
use tokio::{sync::watch, time::timeout};

use super::{List, ListFetcher, ListKey, ListOptions, digest_of};
use crate::{
    Caller, Freshness, Permit, ServiceError, attestations,
    pull::{failure::Failure, import::VerifiedManifest},
};

/// An empty list of referrers. The OCI distribution API represents it as an image index without manifests.
pub(super) const EMPTY: &[u8] =
    br#"{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[]}"#;

/// A short period with two uses:
/// - A list of referrers that is only in memory stays fresh for at most this long.
/// - An unchanged list is written to the replicated state at most this often.
const SHORT_TTL: Duration = Duration::from_secs(30);

/// Maximum time that a client waits for a list to be written to or read from the replicated state.
const STATE_WAIT: Duration = Duration::from_secs(2);

/// The artifacts that refer to an image, such as signatures, as listed by the upstream. For the locally stored ones,
/// see [`crate::Images::referrers`].
#[derive(Clone, Debug)]
pub struct ListedReferrers {
    /// An image index with referrers of all artifact types.
    pub index: Bytes,
    pub freshness: Freshness,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Index {
    schema_version: u32,
    manifests: Vec<IgnoredAny>,
}

impl ListFetcher {
    /// Implements [`crate::Pull::referrers`].
    pub(in crate::pull) async fn referrers(
        self: &Arc<Self>,
        permit: Permit<'_>,
        target: &Target,
        subject: &Digest,
    ) -> Result<ListedReferrers, ServiceError> {
        let answer = |index, freshness| Ok(ListedReferrers { index, freshness });
        if target.rule().is_none() {
            return answer(Bytes::from_static(EMPTY), Freshness::Hit);
        }
        let Some(origin) = &target.origin else {
            return match (self.fallback_referrers(target, subject)?, &target.filtered_by) {
                (None, Some(rule)) if !self.context.view.load().is_offline(rule) => {
                    Err(self.context.upstream_excluded_error(target, rule))
                }
                (index, _) => answer(index.unwrap_or(Bytes::from_static(EMPTY)), Freshness::Hit),
            };
        };
        let stored = self.context.view.load().tables().referrer_list(&target.repository, subject)?;
        let is_stored = stored.is_some();
        if let Some(list) = self.newest_referrers(target, subject, stored)
            && list.rule_version == self.context.rule_version(target)
            && self.is_within(list.listed_at, self.referrers_fresh_for(origin, &list, is_stored))
        {
            self.record_cached_referrers(target, subject);
            return answer(list.bytes, Freshness::Hit);
        }
        let has_fallback = self.fallback_referrers(target, subject)?.is_some();
        let page_wait = has_fallback.then_some(Duration::from_secs(self.context.config.revalidate_wait_seconds));
        let key = ListKey::Referrers(target.repository.clone(), *subject);
        let options = ListOptions { is_revalidation: is_stored, page_wait };
        let failure = match self.fetch_list(permit.caller(), target, &key, options).await {
            Ok(list) => return answer(list.bytes, Freshness::Miss),
            Err(failure) => failure,
        };
        if !has_fallback && !matches!(failure, Failure::Limited(_)) {
            // Catch up with the leader, because another node may have just stored the list in the replicated state.
            let _ = timeout(STATE_WAIT, self.context.barrier()).await;
        }
        match self.fallback_referrers(target, subject)? {
            Some(index) => answer(index, Freshness::Stale),
            None => Err(failure.into_blob_error(&target.repository, subject)),
        }
    }

    /// Fetches the referrers of `subject` from the upstream again, even if the stored list is still fresh. Does nothing
    /// if no list is stored. If the fetch fails, the stored list is kept.
    pub(in crate::pull) async fn refresh_referrers(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        subject: &Digest,
    ) {
        if matches!(self.context.view.load().tables().referrer_list(&target.repository, subject), Ok(Some(_))) {
            let key = ListKey::Referrers(target.repository.clone(), *subject);
            self.lists.forget(&key);
            let _ = self.fetch_list(caller, target, &key, ListOptions { is_revalidation: true, page_wait: None }).await;
        }
    }

    fn referrers_fresh_for(&self, origin: &Origin, list: &List, is_stored: bool) -> Duration {
        let period = self.validation_period(origin);
        if list.bytes == EMPTY {
            // Cache an empty list only as briefly as a missing tag. The image may be new, and its signature may be
            // pushed at any moment.
            period.min(Duration::from_secs(self.context.config.negative_seconds))
        } else if is_stored {
            period
        } else {
            period.min(SHORT_TTL)
        }
    }

    /// Chooses the newer of the stored list and the one in memory.
    fn newest_referrers(&self, target: &Target, subject: &Digest, stored: Option<ReferrerList>) -> Option<List> {
        let key = ListKey::Referrers(target.repository.clone(), *subject);
        let rule_version = self.context.view.load().rules.rule_of(&target.repository).map_or(0, |rule| rule.version);
        stored.map(List::from).into_iter().chain(self.lists.get(&key, rule_version)).max_by_key(|list| list.listed_at)
    }

    /// Answers a request for the referrers of `subject` without asking the upstream. Referrers are manifests that are
    /// attached to an image, such as signatures.
    ///
    /// Returns an OCI index, preferably the newest one that was cached from the upstream. Returns `None` if nothing is
    /// known about the referrers.
    fn fallback_referrers(&self, target: &Target, subject: &Digest) -> Result<Option<Bytes>, StoreError> {
        let (view, repository) = (self.context.view.load(), &target.repository);
        let tables = view.tables();
        let alias = self.context.usable_alias(target);
        let own = self.newest_referrers(target, subject, tables.referrer_list(repository, subject)?);
        let of_alias = alias.map(|alias| tables.referrer_list(alias, subject)).transpose()?.flatten();
        if let Some(list) = of_alias.map(List::from).into_iter().chain(own).max_by_key(|list| list.listed_at) {
            return Ok(Some(list.bytes));
        }
        if let Some(alias) = alias
            && let Some(index) = crate::referrers::index_of_cached(&tables, alias, subject)?
        {
            return Ok(Some(index));
        }
        // docker gives up a pull without the list of an attestation. Gates never read this answer.
        for name in std::iter::once(repository).chain(alias) {
            if attestations::is_stored(tables, name, subject)? {
                return Ok(Some(Bytes::from_static(EMPTY)));
            }
        }
        let tag = tables.tag(repository, &subject.attachment_tag(""))?;
        let is_pushed = tables.image(repository, subject)?.is_some_and(|image| image.provenance == Provenance::Pushed);
        // A fetch of signatures stores the upstream's list unless it is empty.
        let stored_suffice = tag.is_some()
            || is_pushed
            || tables.signature_fetch(repository, subject)?.is_some()
            || !tables.referrers(repository, subject, None, 1)?.is_empty();
        Ok(stored_suffice.then_some(Bytes::from_static(EMPTY)))
    }

    /// Saves an image's list of referrers in the replicated state, if the list is only in memory so far.
    ///
    /// Some clients, such as admission controllers, ask for the referrers before they pull the image. A list cannot be
    /// saved until the repository has the image, so this function saves it later.
    pub(in crate::pull) fn record_cached_referrers(self: &Arc<Self>, target: &Target, subject: &Digest) {
        let key = ListKey::Referrers(target.repository.clone(), *subject);
        if let Some(list) = self.lists.get(&key, self.context.rule_version(target))
            && self.needs_recording(target, subject, &list).unwrap_or(false)
        {
            self.spawn_recording(target, subject, list);
        }
    }

    /// Stores a list for use in an outage, unless a client's request has stored one. The list counts as outdated, so
    /// that the first client still gets a signature that was made after the image's import.
    pub(in crate::pull) async fn keep_referrers(
        &self,
        target: &Target,
        subject: Digest,
        bytes: Bytes,
        rule_version: u64,
    ) -> Result<(), Failure> {
        if !lists_referrers(&bytes) {
            return Ok(());
        }
        let list = List { digest: digest_of(&bytes)?, bytes, listed_at: Timestamp(0), rule_version };
        Ok(self.record_referrers(target, subject, list).await?)
    }

    /// Saves a freshly fetched list of referrers in the replicated state. Waits briefly for the write, so that the
    /// client sees the same list if its next request goes to another node.
    pub(super) async fn record_fetched_referrers(self: &Arc<Self>, target: &Target, subject: &Digest, list: &List) {
        let mut recording = self.spawn_recording(target, subject, list.clone());
        let _ = timeout(STATE_WAIT, recording.changed()).await;
    }

    /// Starts writing a list to the replicated state. The returned channel closes when the attempt has ended. A failed
    /// attempt is repeated the next time the list is used.
    fn spawn_recording(self: &Arc<Self>, target: &Target, subject: &Digest, list: List) -> watch::Receiver<Option<()>> {
        let lead = match self.lists.recordings.claim(ListKey::Referrers(target.repository.clone(), *subject)) {
            Flight::Follow(recording) => return recording,
            Flight::Lead(lead) => lead,
        };
        let recording = lead.follow();
        let (fetcher, target, subject) = (self.clone(), target.clone(), *subject);
        self.context.host.tasks.spawn_for_request("referrers", async move {
            if let Err(error) = fetcher.record_referrers(&target, subject, list).await {
                tracing::debug!(repository = %target.repository, %subject, %error, "failed to store a list of referrers");
            }
            drop(lead);
        });
        recording
    }

    fn needs_recording(&self, target: &Target, subject: &Digest, list: &List) -> Result<bool, StoreError> {
        let view = self.context.view.load();
        let Some(origin) = target.origin.as_ref().filter(|_| view.meta.stores_referrer_lists()) else {
            return Ok(false);
        };
        let Some(stored) = view.tables().referrer_list(&target.repository, subject)? else {
            return Ok(view.tables().image(&target.repository, subject)?.is_some());
        };
        let differs = (stored.digest, stored.rule_version) != (list.digest, list.rule_version);
        // A stored list expires once it is older than the validation period. So write it again at that age even if it
        // is unchanged, or the other nodes would treat it as expired.
        let is_due = list.listed_at.since(stored.listed_at) >= self.validation_period(origin).max(SHORT_TTL);
        Ok(stored.listed_at <= list.listed_at && (differs || is_due))
    }

    async fn record_referrers(&self, target: &Target, subject: Digest, list: List) -> Result<(), ServiceError> {
        if self.context.is_isolated() {
            return Ok(());
        }
        let repository = target.repository.clone();
        if self.context.view.load().tables().image(&repository, &subject)?.is_none() {
            // Another node may have imported the subject a moment ago.
            self.context.proposer.barrier().await?;
        }
        if !self.needs_recording(target, &subject, &list)? {
            return Ok(());
        }
        let List { bytes, digest, listed_at, rule_version } = list;
        let len = ByteLen(bytes.len() as u64);
        let stored = self.context.view.load().tables().referrer_list(&repository, &subject)?;
        let index = if stored.is_some_and(|stored| stored.digest == digest) {
            None
        } else if len <= PART_LIMIT {
            Some(bytes)
        } else {
            let staged = self
                .importer
                .stage(&VerifiedManifest { digest, media_type: MediaType(MediaType::OCI_INDEX.into()), bytes })
                .await;
            staged.ok_or(ServiceError::Unavailable { retry_after: STATE_WAIT })?;
            None
        };
        let record = RecordReferrers { repository, subject, rule_version, listed_at, digest, len, index };
        self.context.proposer.propose_as_node(Op::RecordReferrers(Box::new(record))).await?;
        Ok(())
    }
}

impl From<ReferrerList> for List {
    fn from(ReferrerList { rule_version, listed_at, digest, index }: ReferrerList) -> Self {
        Self { bytes: index, digest, listed_at, rule_version }
    }
}

/// Fetches all referrers of `subject` from the upstream.
///
/// An upstream without the referrers API keeps the list under the tag `sha256-<hex>`, so this falls back to that tag.
/// Clients cannot be left to do that: they see that Flotilla supports the API, and never try the tag.
pub(super) async fn fetch(
    upstream: &Upstream,
    name: &Name,
    subject: &Digest,
    on_page: impl Fn(),
) -> Result<Bytes, UpstreamError> {
    let mut index = upstream.referrers(name, subject, &on_page).await?;
    if index.is_none() {
        let tag = subject.attachment_tag("");
        on_page();
        index = match upstream.manifest(name, &Reference::Tag(tag)).await {
            Err(error) if error.is_definite_absence() => None,
            manifest => Some(manifest?.bytes),
        };
    }
    Ok(index.filter(|index| lists_referrers(index)).unwrap_or(Bytes::from_static(EMPTY)))
}

fn lists_referrers(bytes: &[u8]) -> bool {
    serde_json::from_slice::<Index>(bytes).is_ok_and(|index| index.schema_version == 2 && !index.manifests.is_empty())
}
