//! Disaster recovery: reports what each region would keep if the others were lost.

mod promotion;
mod removal;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId, Timestamp, codec, store::StoreError};
use flotilla_consensus::Consensus;
use flotilla_oci::{Digest, Name};
use flotilla_peer::Health;
use flotilla_registry::document::Recovery;
use flotilla_runtime::{Host, Published};
use flotilla_service::{NodeIdentity, Permit, Proposer, ServiceError};
use flotilla_state::{Promotion, View};
use flotilla_transfer::{Refetch, Transfer, uses_bucket};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

pub use self::promotion::{PromotionOptions, PromotionOutcome};
use super::{BackupStatus, BucketOverview, NodeIntegrity, NodeView, Reports};
use crate::{Authorities, Enrolment};

/// Number of records read from the state at a time.
const PAGE_SIZE: usize = 1_000;
/// Number of blobs that a node without a leader checks. No region is safe then, and a promotion may be waiting.
const LEADERLESS_BLOBS: u64 = 100_000;
/// How long one call checks blobs. Proxies often give up after a minute.
const SURVEY_TIME: Duration = Duration::from_secs(45);
const SURVEY_FORMAT: u8 = 1;
/// Number of blobs without a disk copy at which a call ends, because their digests are kept in memory.
const MAX_BLOBS_ON_NO_DISK: usize = 100_000;
/// Maximum number of objects that a region reads for the status. Each call draws a new sample.
const MAX_SAMPLED_OBJECTS: usize = 64;
const OBJECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of requests for a listing of objects that no sign of a loss calls for.
const MAX_ROUTINE_REQUESTS: usize = 20;
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum pages of links that are read to find the repositories of the missing blobs.
const MAX_LINK_PAGES: usize = 100;
/// Maximum number of affected repositories that the status lists.
const MAX_LISTED_REPOSITORIES: usize = 20;
/// Number of copies that a region needs to survive the loss of one node.
const SAFE_COPIES: usize = 2;

/// The current disaster recovery status: which regions have which changes and blobs.
#[derive(Clone, Debug)]
pub struct RecoveryStatus {
    pub cluster_epoch: u64,
    /// Number of log entries that this node has applied.
    pub applied: u64,
    /// Number of log entries that the unreachable nodes have and this node lacks. It is based on the last reports from
    /// those nodes.
    pub missing_entries: u64,
    /// Whether there is a leader that a majority still follows.
    pub has_leader: bool,
    /// The time since this node last heard from a leader. After a restart, it can be up to a minute too long.
    pub leader_heard: Duration,
    /// The name of the node that is preparing to take over the cluster after a disaster, if this node has promised to
    /// support it. While this is set, this node takes no part in Raft.
    pub promised_to: Option<String>,
    /// The most recent disaster recovery promotion, which started the current cluster epoch. `None` if there has never
    /// been one.
    pub promotion: Option<Promotion>,
    /// The regions, ordered by name.
    pub regions: Vec<RegionStatus>,
    /// Number of blobs that were checked. Those are the durable ones, and cached ones that cannot be fetched again.
    pub blobs: u64,
    /// Number of checked blobs that neither a reachable node nor the bucket has.
    pub missing_blobs: u64,
    /// Number of checked blobs that only the bucket has.
    pub bucket_only_blobs: u64,
    /// Some of the repositories that link the missing blobs which this call found.
    pub repositories: Vec<String>,
    /// Whether all blobs that must be kept permanently were checked.
    pub is_complete: bool,
    /// The position from which an incomplete check continues. It has the counts so far, so callers must not alter it.
    pub next: Option<String>,
    /// The disaster recovery settings. They say what must happen before a write is acknowledged to the client.
    pub recovery: Recovery,
    /// How much longer this node may acknowledge changes if it does not hear from the disaster recovery regions again.
    /// `None` if no recovery lease is configured.
    pub lease_left: Option<Duration>,
    /// `None` if the cluster's level is too low to record backups.
    pub backups: Option<BackupStatus>,
    pub bucket: Option<BucketOverview>,
}

/// The data that a region would keep if all other regions were lost.
#[derive(Clone, Debug, Default)]
pub struct RegionStatus {
    pub name: String,
    /// Whether this is a disaster recovery region.
    pub dr: bool,
    pub nodes: u64,
    pub answering: u64,
    /// Number of log entries that fewer than two of the region's nodes have. `None` if too few nodes respond.
    pub entries_behind: Option<u64>,
    /// When a node of the region last responded. `None` if this node is in the region, or if none ever responded.
    pub last_heard: Option<Timestamp>,
    /// Number of blobs that must be kept permanently but have fewer than two copies in the region, without those
    /// in `bucket_blobs`. A copy counts only if its node can decrypt it.
    pub blobs_behind: u64,
    /// The total size of those blobs.
    pub bytes_behind: ByteLen,
    /// Number of blobs for which the region relies on the bucket, because it has fewer than two copies.
    pub bucket_blobs: u64,
    /// When the oldest image in the region's replication queue was queued. `None` if the queue is empty.
    pub oldest_waiting: Option<Timestamp>,
    /// When the region's blobs were last known to be intact. Each copy on its reachable nodes was verified or written
    /// at this time or later. `None` if one of these nodes has never finished verifying its blobs.
    pub verified_at: Option<Timestamp>,
    /// Whether the region has every acknowledged change and blob. The bucket counts only while one of the region's
    /// nodes can use it.
    pub is_safe: bool,
}

/// The result of counting the copies of all blobs that must be kept permanently. It passes from call to call
/// through the client, so that any node can continue it, and none keeps anything.
#[derive(Default, Serialize, Deserialize)]
struct Survey {
    /// The last blob that was read.
    after: Option<Digest>,
    blobs: u64,
    /// For each region, the number and total size of the blobs that have too few copies there.
    under_replicated: BTreeMap<String, (u64, ByteLen)>,
    /// For each region that uses the bucket, the number of blobs that have an object instead of enough copies there.
    left_to_bucket: BTreeMap<String, u64>,
    missing: u64,
    /// The missing blobs that this call found.
    #[serde(skip)]
    newly_missing: BTreeSet<Digest>,
    bucket_only: u64,
    /// The nodes that answered the first status request and every query about blobs.
    answering: BTreeSet<NodeId>,
    /// For each region, the nodes whose copies were counted. Its counts are void if one of them stops answering.
    counted: BTreeMap<String, BTreeSet<NodeId>>,
    is_complete: bool,
}

/// The disaster recovery status and settings, and the promotion of this node.
pub struct DisasterRecovery {
    pub(crate) node: NodeIdentity,
    pub(crate) host: Host,
    pub(crate) view: Published<View>,
    pub(crate) health: Published<Health>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) transfer: Arc<Transfer>,
    pub(crate) authorities: Authorities,
    pub(crate) proposer: Proposer,
    pub(crate) reports: Arc<Reports>,
    pub(crate) enrolment: Arc<Enrolment>,
    pub(crate) started_at: Instant,
}

impl Survey {
    fn encode(&self) -> Option<String> {
        codec::encode(SURVEY_FORMAT, self).ok().map(hex::encode)
    }

    fn decode(text: &str) -> Result<Self, ServiceError> {
        let decode = |bytes: Vec<u8>| codec::decode_version(SURVEY_FORMAT, ByteLen::mib(1), &bytes).ok();
        let invalid = || ServiceError::Invalid { member: "nextToken", why: "is from another release".to_owned() };
        hex::decode(text).ok().and_then(decode).ok_or_else(invalid)
    }

    /// Takes blobs that were counted as being only in the bucket.
    fn count_as_missing(&mut self, blobs: BTreeSet<Digest>) {
        self.bucket_only -= blobs.len() as u64;
        self.missing += blobs.len() as u64;
        self.newly_missing.extend(blobs);
    }

    fn add_under_replicated(&mut self, region: &str, len: ByteLen) {
        let (blobs, bytes) = self.under_replicated.entry(region.to_owned()).or_default();
        *blobs += 1;
        bytes.0 = bytes.0.saturating_add(len.0);
    }
}

impl DisasterRecovery {
    /// Returns the disaster recovery status. Asks the other nodes which blobs they have. If there are many, that takes
    /// several calls, each `from` the [`RecoveryStatus::next`] of the one before.
    ///
    /// # Errors
    /// Fails if the state or `from` cannot be read.
    pub async fn recovery_status(
        &self,
        permit: Permit<'_>,
        from: Option<&str>,
    ) -> Result<RecoveryStatus, ServiceError> {
        self.status_within(permit, from, SURVEY_TIME).await
    }

    async fn status_within(
        &self,
        permit: Permit<'_>,
        from: Option<&str>,
        time: Duration,
    ) -> Result<RecoveryStatus, ServiceError> {
        let earlier = from.map(Survey::decode).transpose()?;
        // Check that the leader still has a majority. Hearing from it is not enough, because it may be cut off together
        // with this node. A read barrier is a real test, because it succeeds only with a majority. Skip the barrier if
        // this node is known to be isolated, since it would only time out.
        let has_leader = !self.consensus.is_isolated() && self.consensus.read_barrier().await.is_ok();
        // Take the snapshot of the state before asking the other nodes for their progress. In the opposite order,
        // entries committed in between would make those nodes appear behind.
        let view = self.view.load();
        let (mut nodes, integrity, bucket) = tokio::join!(
            self.reports.list_nodes(permit, false),
            self.reports.collect_integrity_reports(false),
            self.reports.bucket()
        );
        // A region is measured against the nodes that the operator gave it, however long they have been silent.
        nodes.extend(self.reports.nodes.unreplaced());
        let deadline = has_leader.then(|| Instant::now() + time);
        let survey = self.survey_durable_blobs(&view, &nodes, bucket.as_ref(), earlier, deadline).await?;
        let raft = self.consensus.status();
        let last = raft.last_log.unwrap_or_default().0;
        let health = self.health.load();
        let suspects =
            health.iter().filter(|(_, peer)| peer.suspect && peer.sample.seen.epoch == view.meta.cluster_epoch);
        let furthest = suspects.map(|(_, peer)| peer.sample.seen.index.0).max().unwrap_or_default();
        let names: BTreeSet<&str> = nodes.iter().map(|node| node.record.region.as_str()).collect();
        let regions =
            names.into_iter().map(|name| self.region_status(name, &nodes, &view, &survey, &integrity, bucket.as_ref()));
        let mut regions = regions.collect::<Result<Vec<_>, StoreError>>()?;
        // Without a leader, this node cannot know what the cluster has acknowledged.
        regions.iter_mut().for_each(|region| region.is_safe &= has_leader);
        Ok(RecoveryStatus {
            cluster_epoch: view.meta.cluster_epoch.0,
            applied: view.applied.0,
            missing_entries: furthest.saturating_sub(last),
            has_leader,
            leader_heard: match has_leader || *self.consensus.caught_up().load() {
                true => raft.leader_heard,
                // Consensus counts from this node's start, while the state tells when its last change was made.
                false => raft.leader_heard.max(self.host.clock.now().since(view.meta.time)),
            },
            promised_to: self.consensus.promised_to().map(|node| name_in(&view, node)),
            promotion: view.tables().promotion()?,
            regions,
            blobs: survey.blobs,
            missing_blobs: survey.missing,
            bucket_only_blobs: survey.bucket_only,
            repositories: repositories_of(&view, &survey.newly_missing).await?,
            is_complete: survey.is_complete,
            next: survey.encode().filter(|_| has_leader && !survey.is_complete),
            recovery: view.recovery(),
            lease_left: self.consensus.lease_left(),
            backups: BackupStatus::of(&view, self.host.clock.now()),
            bucket,
        })
    }

    fn region_status(
        &self,
        name: &str,
        nodes: &[NodeView],
        view: &View,
        survey: &Survey,
        integrity: &[NodeIntegrity],
        bucket: Option<&BucketOverview>,
    ) -> Result<RegionStatus, StoreError> {
        let region_nodes: Vec<&NodeView> = nodes.iter().filter(|node| node.record.region == name).collect();
        let answering = region_nodes.iter().filter(|node| survey.answering.contains(&node.record.id));
        // The state of a halted node may be damaged, whatever it has applied.
        let reports =
            answering.filter(|node| node.halted.is_none()).filter_map(|node| node.report.as_ref()?.as_ref().ok());
        let mut applied: Vec<u64> = reports.map(|report| report.applied.0).collect();
        applied.sort_unstable_by(|a, b| b.cmp(a));
        let copies = region_nodes.len().min(SAFE_COPIES);
        let second = copies.checked_sub(1).and_then(|at| applied.get(at));
        let entries_behind = second.map(|second| view.applied.0.saturating_sub(*second));
        let (blobs_behind, bytes_behind) = survey.under_replicated.get(name).copied().unwrap_or_default();
        let mut waiting = view.tables().waiting_page(name, None, PAGE_SIZE)?.into_iter();
        let oldest = waiting.find(|(image, _)| !view.tables().is_left_out(name, image).unwrap_or(false));
        let has_this = region_nodes.iter().any(|node| node.record.id == self.node.node);
        let contacts = region_nodes.iter().filter_map(|node| node.health_seen.as_ref()).map(|peer| peer.last_heard);
        let is_in_region =
            |id: NodeId| survey.answering.contains(&id) && region_nodes.iter().any(|node| node.record.id == id);
        let verified =
            integrity.iter().filter(|node| is_in_region(node.id)).map(|node| node.report.as_ref().ok()?.verified_at);
        let bucket_blobs = survey.left_to_bucket.get(name).copied().unwrap_or_default();
        let reaches_bucket = bucket.is_some_and(|bucket| bucket.working.iter().copied().any(is_in_region));
        let has_blobs = blobs_behind == 0 && survey.missing == 0 && (bucket_blobs == 0 || reaches_bucket);
        let is_checked =
            survey.is_complete && survey.counted.get(name).is_none_or(|nodes| nodes.is_subset(&survey.answering));
        Ok(RegionStatus {
            verified_at: verified.min().flatten(),
            name: name.to_owned(),
            dr: region_nodes.iter().any(|node| node.member.as_ref().is_some_and(|member| member.dr)),
            nodes: region_nodes.len() as u64,
            answering: applied.len() as u64,
            entries_behind,
            last_heard: contacts.max().filter(|at| !has_this && *at > Timestamp(0)),
            blobs_behind,
            bytes_behind,
            bucket_blobs,
            oldest_waiting: oldest.map(|(image, _)| image.wanted_at),
            is_safe: entries_behind == Some(0) && has_blobs && is_checked,
        })
    }

    async fn survey_durable_blobs(
        &self,
        view: &View,
        nodes: &[NodeView],
        bucket: Option<&BucketOverview>,
        earlier: Option<Survey>,
        deadline: Option<Instant>,
    ) -> Result<Survey, StoreError> {
        let regions: BTreeMap<NodeId, &str> =
            nodes.iter().map(|node| (node.record.id, node.record.region.as_str())).collect();
        let mut wanted: BTreeMap<&str, usize> = BTreeMap::new();
        for region in regions.values() {
            let copies = wanted.entry(*region).or_default();
            *copies = (*copies + 1).min(SAFE_COPIES);
        }
        // Skip the nodes that just failed to answer, to avoid waiting for them again.
        let answering = nodes.iter().filter(|node| node.report.as_ref().is_some_and(Result::is_ok));
        // This node has no report while it counts as lost.
        let answering = answering.map(|node| node.record.id).chain([self.node.node]);
        let mut survey = earlier.unwrap_or_else(|| Survey { answering: answering.collect(), ..Survey::default() });
        survey.answering.retain(|node| regions.contains_key(node) || *node == self.node.node);
        let keys = self.reports.key_access(nodes).await;
        survey.answering.retain(|node| !keys.unheard.contains(node));
        let (mut samples, refetch) = (BTreeMap::<&str, (u64, Vec<_>)>::new(), Refetch::default());
        let mut bucket_only = BTreeSet::new();
        loop {
            let page = view.tables().blobs_page(survey.after.as_ref(), PAGE_SIZE)?;
            survey.after = page.last().map(|(digest, _)| *digest);
            // Yield explicitly, so as not to starve other tasks. A page with only cached blobs causes no request and so
            // never awaits, and there may be a million such blobs.
            tokio::task::yield_now().await;
            let mut kept = Vec::new();
            for (digest, record) in page.iter().filter(|(_, record)| !record.condemned) {
                // Without a leader no region is safe anyway, and a promotion may be waiting.
                if record.is_durable() || deadline.is_some() && refetch.is_irreplaceable(view, digest, record)? {
                    kept.push((digest, record));
                }
            }
            let asked = Vec::from_iter(kept.iter().map(|(digest, record)| (**digest, record.size)));
            let holders = self.transfer.census(&mut survey.answering, &asked).await;
            for (node, region) in regions.iter().filter(|(node, _)| holders.iter().any(|all| all.contains(node))) {
                survey.counted.entry((*region).to_owned()).or_default().insert(*node);
            }
            for ((digest, record), holders) in kept.into_iter().zip(holders) {
                // A cached blob may have been evicted while it had an upstream. Only all nodes together can tell.
                if !record.is_durable() && holders.is_empty() && regions.keys().all(|it| survey.answering.contains(it))
                {
                    continue;
                }
                survey.blobs += 1;
                let (len, has_object) = (record.size, view.bucket().and(record.intact_object()).is_some());
                if holders.is_empty() && has_object {
                    bucket_only.insert(*digest);
                } else if holders.is_empty() {
                    survey.missing += 1;
                    survey.newly_missing.insert(*digest);
                }
                let locked_out = keys.locked_out(view, digest)?;
                for (region, copies) in &wanted {
                    let can_read = |node: &&NodeId| regions.get(*node) == Some(region) && !locked_out.contains(node);
                    if holders.iter().filter(can_read).count() >= *copies {
                        continue;
                    }
                    if has_object
                        && uses_bucket(&view.cluster.map, view.bucket(), region)
                        && (locked_out.is_empty() || regions.keys().filter(can_read).count() >= *copies)
                    {
                        *survey.left_to_bucket.entry((*region).to_owned()).or_default() += 1;
                        let (count, sample) = samples.entry(region).or_default();
                        let object = (*digest, len.unwrap_or_default());
                        *count += 1;
                        // Reservoir sampling gives every object the same chance.
                        if sample.len() < MAX_SAMPLED_OBJECTS {
                            sample.push(object);
                        } else if let Some(slot) = sample.get_mut((self.host.entropy.u64() % *count) as usize) {
                            *slot = object;
                        }
                    } else {
                        survey.add_under_replicated(region, len.unwrap_or_default());
                    }
                }
            }
            survey.is_complete = page.len() < PAGE_SIZE;
            let is_over = deadline.map_or(survey.blobs >= LEADERLESS_BLOBS, |deadline| Instant::now() >= deadline);
            if survey.is_complete || is_over || survey.newly_missing.len() + bucket_only.len() >= MAX_BLOBS_ON_NO_DISK {
                break;
            }
        }
        // A loss is recorded late, and without a leader not at all.
        let mut may_have_lost = deadline.is_none() || bucket.is_some_and(|bucket| !bucket.failures.is_empty());
        // Each region reads for itself, because its rights and its route to the bucket may differ.
        for (region, (_, sample)) in samples {
            let working = bucket.map_or(&[][..], |bucket| &bucket.working);
            let reader = working
                .iter()
                .filter(|node| regions.get(node) == Some(&region))
                .max_by_key(|node| **node == self.node.node);
            let Some(reader) = reader else { continue };
            let (digests, lens): (Vec<_>, Vec<_>) = sample.into_iter().unzip();
            let present = self.transfer.are_objects_present_for(*reader, &digests, OBJECT_TIMEOUT).await;
            for (len, _) in lens.into_iter().zip(present).filter(|(_, is_present)| !is_present) {
                survey.add_under_replicated(region, len);
                may_have_lost = true;
            }
        }
        survey.bucket_only += bucket_only.len() as u64;
        // This node's listing says nothing if it fails where others work.
        let is_fit = bucket.is_some_and(|it| it.working.is_empty() || it.working.contains(&self.node.node));
        if is_fit && (may_have_lost || self.transfer.requests_to_list(bucket_only.len()) <= MAX_ROUTINE_REQUESTS) {
            match timeout(LISTING_TIMEOUT, self.transfer.blobs_without_objects(bucket_only)).await {
                Ok(lost) => survey.count_as_missing(lost.unwrap_or_default()),
                Err(_) => survey.is_complete &= deadline.is_some(),
            }
        }
        Ok(survey)
    }
}

/// Returns the names of some of the repositories that link these blobs.
async fn repositories_of(view: &View, blobs: &BTreeSet<Digest>) -> Result<Vec<String>, StoreError> {
    let mut names: BTreeSet<Name> = BTreeSet::new();
    let mut after: Option<(Name, Digest)> = None;
    for _ in 0..MAX_LINK_PAGES {
        if blobs.is_empty() || names.len() >= MAX_LISTED_REPOSITORIES {
            break;
        }
        tokio::task::yield_now().await;
        let page = view.tables().links_page(after.as_ref(), PAGE_SIZE)?;
        let matching = page.iter().filter(|((_, digest), _)| blobs.contains(digest));
        names.extend(matching.map(|((name, _), _)| name.clone()));
        after = page.last().map(|(key, _)| key.clone());
        if page.len() < PAGE_SIZE {
            break;
        }
    }
    Ok(names.iter().take(MAX_LISTED_REPOSITORIES).map(Name::to_string).collect())
}

/// Returns a node's name for messages, or its id if the node is unknown.
fn name_in(view: &View, id: NodeId) -> String {
    view.cluster.get(id).map_or_else(|| id.to_string(), |node| node.record.name.clone())
}
