//! Stores the replication rules, reports the progress of replicating images to other regions and to remotes, and
//! manages backfills. A backfill replicates the images that already existed when a replication rule was created.
//!
//! This module copies nothing. Background jobs do that.

mod counts;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Walk};
use flotilla_registry::{
    Refusal, ReplicationFailure,
    document::{Destination, Remote, Replication, ReplicationAuthor, ReplicationRule},
};
use flotilla_runtime::{Host, Published};
use flotilla_state::{Backfill, Comparison, ComparisonStep, Comparisons, Op, Outcome, ReplicationState, View};

use crate::{Configuration, Parts, Permit, PolicyEngine, Proposer, ServiceError, Visibility, servable::Servable};

/// Number of rows read at a time when counting the images that wait to be replicated to a region. Counting stops after
/// `MAX_PAGES` pages, so that it takes at most about a second.
const PAGE_SIZE: usize = 1_000;
const MAX_PAGES: usize = 100;

pub struct Replications {
    host: Host,
    view: Published<View>,
    policy: Arc<PolicyEngine>,
    servable: Arc<Servable>,
    proposer: Proposer,
    configuration: Configuration,
}

/// The replication state of an image for one destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageReplication {
    pub destination: Destination,
    pub state: ReplicationState,
}

/// The images that are waiting to be replicated to a region or a remote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionBacklog {
    /// The region, or the remote's [queue name](Destination::queue_name).
    pub region: String,
    /// Number of waiting images, including failed ones that will be retried.
    pub images: u64,
    pub bytes: u64,
    /// When the oldest waiting image or deletion was queued.
    pub oldest: Option<Timestamp>,
    pub failures: BTreeMap<ReplicationFailure, u64>,
    /// Whether more images are waiting than were counted.
    pub has_more: bool,
    /// Number of deletions of images and tags that wait for a remote.
    pub waiting_deletions: u64,
    /// Number of deletions that will never be made at a remote.
    pub dropped_deletions: u64,
    pub comparison: Option<Comparison>,
}

/// The outcome for one image of a backfill, which replicates images that already exist to a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackfillResult {
    pub repository: Name,
    pub digest: Digest,
    pub failure: Option<ReplicationFailure>,
}

impl Replications {
    pub(crate) fn new(parts: &Parts, policy: Arc<PolicyEngine>, servable: Arc<Servable>, proposer: Proposer) -> Self {
        let configuration = Configuration::new(parts, proposer.clone());
        Self { host: parts.host.clone(), view: parts.view.clone(), policy, servable, proposer, configuration }
    }

    /// Replaces the replication rules. Images are sent to remotes with the permissions of this caller.
    ///
    /// # Errors
    /// `Invalid` if a rule for a region of this registry has a tag filter, or if any rule has one below level 15.
    pub async fn put_rules(&self, permit: Permit<'_>, replication: Replication) -> Result<(), ServiceError> {
        let view = self.view.load();
        let is_own = |to: &Destination| to.account_id == view.settings.account_id;
        let invalid = |why: &str| ServiceError::Invalid { member: "repositoryFilters", why: why.to_owned() };
        let filters_tags = |rule: &&ReplicationRule| rule.tag_patterns().next().is_some();
        for rule in replication.rules.iter().filter(filters_tags) {
            if !view.meta.knows_remotes() {
                return Err(invalid("cannot filter by tag before all nodes of the cluster are upgraded"));
            }
            if rule.destinations.iter().any(is_own) {
                return Err(invalid(
                    "cannot filter by tag in a rule for a region of this registry, which has every tag",
                ));
            }
        }
        let names_remote = !replication.rules.iter().flat_map(|rule| &rule.destinations).all(is_own);
        let has_author = names_remote && view.meta.knows_remotes();
        drop(view);
        if has_author {
            let author = ReplicationAuthor { by: permit.caller().requester() };
            if self.view.load().meta.puts_replication_with_author() {
                let op = Op::PutReplication { rules: replication, author: Box::new(author) };
                return self.proposer.propose(permit, op).await.map(drop);
            }
            // The author comes first, so that the new rules never run with the permissions of an earlier one. `update`
            // leaves the caller's idempotency key to the rules.
            self.configuration.update(permit, "", &|_| Ok::<_, ServiceError>(author.clone())).await?;
        }
        self.configuration.put(permit, replication).await
    }

    /// Returns the image's replication state for each destination of the current rules. It is complete only if the
    /// image's attachments, such as signatures, are complete too.
    ///
    /// A destination is left out if the image was never queued for it, because it predates the rule or the remote. A
    /// remote is also left out if its rules no longer select the image.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn of_image(
        &self,
        _: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<Vec<ImageReplication>, ServiceError> {
        let view = self.view.load();
        let account_id = &view.settings.account_id;
        let rules = view.documents.only::<Replication>();
        let destinations = rules.map(|rules| rules.destinations_of(repository)).unwrap_or_default();
        let foreign = destinations.into_iter().filter(|destination| destination.account_id != *account_id);
        let mut found: BTreeMap<Destination, ReplicationState> = BTreeMap::new();
        for destination in foreign {
            let (of, name, digest, to) = (view.clone(), repository.clone(), *digest, destination.clone());
            let state = self.host.blocking.run(move || state_at_remote(&of, &to, &name, &digest)).await?;
            found.extend(state.map(|state| (destination.clone(), state)));
        }
        for region in view.wanted_regions(Some(repository)) {
            let Some(state) = self.state_in_region(repository, *digest, &region).await? else { continue };
            found.insert(Destination { region, account_id: account_id.clone() }, state);
        }
        Ok(found.into_iter().map(|(destination, state)| ImageReplication { destination, state }).collect())
    }

    /// The state records that an image was copied once. The region may have lost its nodes or their disks since, so
    /// they are asked.
    async fn state_in_region(
        &self,
        repository: &Name,
        image: Digest,
        region: &str,
    ) -> Result<Option<ReplicationState>, StoreError> {
        // An image may have thousands of attachments.
        let (view, name, to) = (self.view.load(), repository.clone(), region.to_owned());
        let read = move || -> Result<_, StoreError> {
            Ok((view.tables().replication_state(&name, &image, &to)?, view.tables().dependents(&name, &image)?))
        };
        let (Some(recorded), dependents) = self.host.blocking.run(read).await? else { return Ok(None) };
        if !has_nodes(&self.view.load(), region) {
            return Ok(Some(ReplicationState::Failed(ReplicationFailure::NoNodes)));
        }
        let images = Walk::new(dependents.into_iter().map(|(digest, _)| digest).chain([image]));
        if recorded == ReplicationState::Complete && !self.servable.is_stored_in(region, repository, images).await? {
            return Ok(Some(ReplicationState::Waiting));
        }
        Ok(Some(recorded))
    }

    /// Returns the backlog of every region that is a replication destination or has waiting images, and then of every
    /// remote that a rule names. The repositories that the caller is denied are left out.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn backlogs(&self, permit: Permit<'_>) -> Result<Vec<RegionBacklog>, ServiceError> {
        let (view, policy, permit) = (self.view.clone(), self.policy.clone(), permit.into_owned());
        let count = move || -> Result<Vec<RegionBacklog>, ServiceError> {
            let visibility = Visibility::new(&policy, permit.as_permit())?;
            let mut regions: BTreeSet<String> = view.load().wanted_regions(None);
            regions.extend(view.load().tables().waiting_regions()?);
            let remotes: BTreeSet<Destination> =
                view.load().wanted_remotes(None).into_iter().map(|remote| remote.destination.clone()).collect();
            let regions = regions.into_iter().map(|region| counts::backlog(&view, region, &visibility));
            let remotes = remotes.iter().map(|to| counts::remote_backlog(&view, to, &visibility));
            Ok(regions.chain(remotes).collect::<Result<Vec<_>, StoreError>>()?)
        };
        self.host.blocking.run(count).await
    }

    /// Asks the leader to compare a remote with what it should have.
    ///
    /// # Errors
    /// `Invalid` if no rule names the remote, and `Refused` if it does not exist or the level is below 20.
    pub async fn start_comparison(&self, permit: Permit<'_>, name: &str) -> Result<(), ServiceError> {
        self.proposer.barrier().await?;
        let remote: Remote = self.configuration.find(permit, name).await?;
        if !self.view.load().meta.compares_remotes() {
            return Err(Refusal::TooEarly.into());
        }
        if !self.view.load().wanted_remotes(None).contains(&&remote) {
            return Err(ServiceError::Invalid {
                member: "name",
                why: "must be a remote that a replication rule names".to_owned(),
            });
        }
        let op = Op::CompareRemote { destination: remote.destination, step: ComparisonStep::Request };
        self.proposer.propose(permit, op).await.map(drop)
    }

    /// Returns a remote's last comparison, and whether a further one is requested.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if there is no such remote.
    pub async fn comparisons(&self, permit: Permit<'_>, name: &str) -> Result<Comparisons, ServiceError> {
        self.proposer.barrier().await?;
        let remote: Remote = self.configuration.find(permit, name).await?;
        Ok(self.view.load().tables().comparisons(&remote.destination)?)
    }

    /// Starts a backfill: a job that replicates the images that were pushed before their replication rule was created.
    /// For a remote it also checks the images that were sent before.
    ///
    /// # Errors
    /// - `Invalid` if no rule names the destination, or if it is a region without nodes or an account without a remote.
    /// - `Refused(BackfillRuns)` if a backfill to the region is already running.
    /// - `Refused(Limit)` if too many backfills are running, or were started in the last 90 days.
    pub async fn start_backfill(&self, permit: Permit<'_>, to: Destination) -> Result<Backfill, ServiceError> {
        let invalid = |why: &str| ServiceError::Invalid { member: "destination", why: why.to_owned() };
        let view = self.view.load();
        let is_own = to.account_id == view.settings.account_id;
        if !is_own && view.documents.remote_for(&to).is_none() {
            return Err(invalid(
                "must be a region of this registry, or have a remote: add one with `flotilla remote create`",
            ));
        }
        let is_named = match is_own {
            true => view.wanted_regions(None).contains(&to.region),
            false => view.wanted_remotes(None).iter().any(|remote| remote.destination == to),
        };
        if !is_named {
            return Err(invalid("must be a destination of a replication rule"));
        }
        if is_own && !has_nodes(&view, &to.region) {
            return Err(invalid("must be a region with nodes"));
        }
        drop(view);
        let region = if is_own { to.region } else { to.queue_name() };
        backfill(self.proposer.propose(permit, Op::StartBackfill { region }).await?)
    }

    /// Stops a backfill, which copies existing images to a region. Images that were already copied stay there.
    ///
    /// # Errors
    /// - `Refused(NoBackfill)` if no backfill has this number.
    /// - `Refused(BackfillOver)` if it has already finished.
    pub async fn stop_backfill(&self, permit: Permit<'_>, number: u64) -> Result<Backfill, ServiceError> {
        backfill(self.proposer.propose(permit, Op::StopBackfill { number }).await?)
    }

    /// Returns the backfill with this number.
    ///
    /// # Errors
    /// `Refused(NoBackfill)` if it is still unknown after this node has caught up with the leader.
    pub async fn backfill(&self, _: Permit<'_>, number: u64) -> Result<Backfill, ServiceError> {
        let find = || self.view.load().tables().backfill(number);
        if let Some(backfill) = find()? {
            return Ok(backfill);
        }
        self.proposer.barrier().await?;
        Ok(find()?.ok_or(Refusal::NoBackfill)?)
    }

    /// Lists the backfills of the last 90 days, newest first.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn backfills(&self, _: Permit<'_>) -> Result<Vec<Backfill>, ServiceError> {
        let mut backfills = self.view.load().tables().backfills()?;
        backfills.reverse();
        Ok(backfills)
    }

    /// Returns a backfill whose counts leave out the repositories that the caller is denied.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn visible_part(&self, permit: Permit<'_>, backfill: Backfill) -> Result<Backfill, ServiceError> {
        let (view, policy, permit) = (self.view.load(), self.policy.clone(), permit.into_owned());
        let count = move || -> Result<Backfill, ServiceError> {
            Ok(counts::backfill(&view, backfill, &Visibility::new(&policy, permit.as_permit())?)?)
        };
        self.host.blocking.run(count).await
    }

    /// Lists at most `limit` per-image results of a backfill, starting after `after`. `failed` selects only the
    /// failures if it is `Some(true)`, and only the successes if it is `Some(false)`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn results(
        &self,
        _: Permit<'_>,
        number: u64,
        failed: Option<bool>,
        mut after: Option<(Name, Digest)>,
        limit: usize,
    ) -> Result<Vec<BackfillResult>, ServiceError> {
        let view = self.view.clone();
        // Run on the blocking pool: finding a few failures among many successes can take a long scan.
        let find = move || -> Result<Vec<BackfillResult>, StoreError> {
            let mut results = Vec::new();
            loop {
                let page = view.load().tables().backfill_results(number, after.as_ref(), PAGE_SIZE)?;
                let Some((repository, digest, _)) = page.last() else { return Ok(results) };
                after = Some((repository.clone(), *digest));
                let matching =
                    page.into_iter().filter(|(.., failure)| failed.is_none_or(|failed| failed == failure.is_some()));
                results.extend(matching.map(|(repository, digest, failure)| BackfillResult {
                    repository,
                    digest,
                    failure,
                }));
                if results.len() >= limit {
                    results.truncate(limit);
                    return Ok(results);
                }
            }
        };
        Ok(self.host.blocking.run(find).await?)
    }
}

fn backfill(outcome: Outcome) -> Result<Backfill, ServiceError> {
    match outcome {
        Outcome::Backfill(backfill) => Ok(*backfill),
        _ => Err(ServiceError::Unexpected("a change of a backfill")),
    }
}

fn has_nodes(view: &View, region: &str) -> bool {
    view.cluster.map.regions().any(|known| known == region)
}

fn state_at_remote(
    view: &View,
    to: &Destination,
    repository: &Name,
    digest: &Digest,
) -> Result<Option<ReplicationState>, StoreError> {
    if view.documents.remote_for(to).is_none() {
        return Ok(Some(ReplicationState::Failed(ReplicationFailure::OtherRegistry)));
    }
    if !view.tables().is_wanted_by(to, repository, digest)? {
        return Ok(None);
    }
    let state = view.tables().replication_state(repository, digest, &to.queue_name())?;
    let is_in_doubt = view.meta.compares_remotes() && view.tables().comparisons(to)?.predates(view.meta.cluster_epoch);
    Ok(state.map(
        |state| if is_in_doubt && state == ReplicationState::Complete { ReplicationState::Waiting } else { state },
    ))
}
