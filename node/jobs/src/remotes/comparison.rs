//! Decides when a remote is compared with what it should have, and goes through its deletions and repositories.

mod repository;
mod verdict;

use std::{sync::atomic::Ordering, time::Duration};

use flotilla_base::{
    Timestamp,
    store::{PAGE_ROWS, StoreError},
};
use flotilla_oci::{Name, Reference};
use flotilla_registry::{
    document::{DocumentId, Remote},
    replica::{InventoryQuery, Received},
};
use flotilla_runtime::{BoxFuture, Period, Periodic};
use flotilla_state::{Comparison, ComparisonStep, Difference, Op, RemoteDeletion};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{CHECK_INTERVAL, Remotes, fault::Fault, inventory::unfit_answer, sender::Sender};

const INTERVAL: Duration = Duration::from_secs(3600);
/// The interval for a new remote, and after a comparison that has found lasting differences.
const SHORT_INTERVAL: Duration = Duration::from_secs(300);
/// The interval while the last comparison is probably outdated.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
/// The least pause after a comparison, as a multiple of its duration.
const REST_FACTOR: u32 = 20;
/// How long comparisons may stay due before the job is overdue. One of a million images can take hours.
const PATIENCE: Duration = Duration::from_secs(24 * 3600);
/// Number of repositories that are compared at once: with a cluster, and with any other registry.
const REPOSITORIES_AT_ONCE: (usize, usize) = (16, 2);
/// Maximum number of pages of one repository at a cluster. Its quota allows half as many pushed images.
const MAX_RECEIVED_PAGES: usize = 2_000;

/// One comparison of one remote.
struct Run<'a> {
    sender: &'a Sender,
    found: Mutex<Comparison>,
    started_at: Timestamp,
    /// Whether a missing image may be the work of a void deletion.
    follows_promotion: bool,
}

impl Remotes {
    /// Reports a success whenever no comparison is due. One that never ends would otherwise leave its remote's last
    /// verdict standing without an alert.
    pub(super) async fn watch_comparisons(&self) {
        let period = Period { patience: PATIENCE, ..Period::of(MIN_INTERVAL) };
        let mut job = Periodic::begin(&self.host, "remote_comparison", period);
        loop {
            let documents = self.view.load().documents.clone();
            if documents.all::<Remote>().all(|(_, remote)| matches!(self.is_comparison_due(remote, false), Ok(false))) {
                job.succeeded();
            }
            sleep(MIN_INTERVAL).await;
        }
    }

    fn is_comparison_due(&self, remote: &Remote, has_doubts: bool) -> Result<bool, StoreError> {
        let (view, to) = (self.view.load(), &remote.destination);
        let stored = view.tables().comparisons(to)?;
        if stored.is_requested() || !view.meta.compares_remotes() || !view.wanted_remotes(None).contains(&remote) {
            return Ok(stored.is_requested());
        }
        let added_at = view.documents.record(&DocumentId::of::<Remote>(&remote.name)).map(|it| it.created_at);
        let last = stored.last.as_ref();
        let rest = last.map(|last| last.ended_at.since(last.started_at) * REST_FACTOR).unwrap_or_default();
        let has_doubts = has_doubts && view.tables().waiting_page(&to.queue_name(), None, 1)?.is_empty();
        let pause = match last {
            _ if stored.predates(view.meta.cluster_epoch) => {
                last.and_then(|it| it.failure.as_ref()).map_or(Duration::ZERO, |_| MIN_INTERVAL)
            }
            _ if has_doubts => MIN_INTERVAL.max(rest),
            Some(last) if last.lasting() == 0 => INTERVAL.max(rest),
            _ => SHORT_INTERVAL.max(rest),
        };
        // The distance counts in both directions, because an earlier leader's clock may have been far ahead.
        let since = last.map(|last| last.ended_at).or(added_at).unwrap_or_default();
        Ok(Duration::from_millis(self.host.clock.now().0.abs_diff(since.0)) >= pause)
    }
}

impl Sender {
    /// Compares the remote whenever that is due, until it is cancelled.
    pub(super) async fn keep_comparing(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.compare_if_due().await {
                tracing::warn!(remote = self.remote.name, %error, "failed to record the comparison of a remote");
                sleep(MIN_INTERVAL).await;
            }
        }
    }

    async fn compare_if_due(&self) -> Result<(), Fault> {
        if !self.job.is_comparison_due(&self.remote, self.has_doubts.load(Ordering::Relaxed))? {
            return Ok(());
        }
        self.has_doubts.store(false, Ordering::Relaxed);
        let (clock, epoch) = (&self.job.host.clock, self.job.view.load().meta.cluster_epoch);
        let stored = self.job.view.load().tables().comparisons(&self.remote.destination)?;
        let run = Run {
            sender: self,
            found: Mutex::default(),
            started_at: clock.now(),
            follows_promotion: stored.predates(epoch),
        };
        let failure = run.all().await.err().map(|fault| format!("{:.500}", fault.to_string()));
        let epoch = if failure.is_none() { epoch } else { stored.last.unwrap_or_default().epoch };
        let (requests, started_at, ended_at) = (stored.requests, run.started_at, clock.now());
        let found = Comparison { requests, epoch, started_at, ended_at, failure, ..run.found.into_inner() };
        self.record(ComparisonStep::Finish(Box::new(found))).await
    }

    pub(super) async fn record(&self, step: ComparisonStep) -> Result<(), Fault> {
        Ok(self.job.group.propose(Op::CompareRemote { destination: self.remote.destination.clone(), step }).await?)
    }
}

impl Run<'_> {
    fn all(&self) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let Sender { job, remote, .. } = self.sender;
            self.sender.probe().await?;
            self.retry_deletions().await?;
            let at_once = if self.sender.is_cluster().await? { REPOSITORIES_AT_ONCE.0 } else { REPOSITORIES_AT_ONCE.1 };
            let mut after = None;
            loop {
                let page = job.view.load().tables().repositories(after.as_ref(), PAGE_ROWS)?;
                let Some(last) = page.last() else { break };
                after = Some(last.name.clone());
                stream::iter(page).map(Ok).try_for_each_concurrent(at_once, |it| self.try_repository(it.name)).await?;
            }
            let waiting = job.view.load().tables().remote_deletion_counts(&remote.destination)?.waiting;
            self.count(Difference::Waiting, waiting);
            Ok(())
        })
    }

    async fn try_repository(&self, name: Name) -> Result<(), Fault> {
        let Err(error) = self.repository(&name).await else { return Ok(()) };
        self.check_remote(&error).await?;
        tracing::warn!(remote = self.sender.remote.name, repository = %name, %error, "failed to compare a repository");
        self.found.lock().note(Difference::Unchecked, &name, None);
        Ok(())
    }

    /// Notes what a cluster got from here and should have lost, as after a restore of either side. It is not
    /// deleted, because it may be the last copy.
    async fn find_surplus(&self, name: &Name) -> Result<(), Fault> {
        self.sender.job.outbound.allow_names(&self.sender.remote, name)?;
        let (attempt, mut after) = (self.sender.attempt(name)?, None);
        for _ in 0..MAX_RECEIVED_PAGES {
            let page: Received = attempt.ask(InventoryQuery::ReceivedAfter(after)).await?;
            for digest in page.digests {
                let digest = digest.parse().map_err(|_| unfit_answer())?;
                if self.sender.job.view.load().tables().image(name, &digest)?.is_none()
                    && !attempt.owes_deletion(&digest, None)?
                {
                    self.found.lock().note(Difference::Surplus, name, Some(Reference::Digest(digest)));
                }
            }
            for (tag, digest) in page.tags {
                let (tag, digest) = tag.parse().ok().zip(digest.parse().ok()).ok_or_else(unfit_answer)?;
                if self.sender.job.view.load().tables().tag(name, &tag)?.is_none()
                    && !attempt.owes_deletion(&digest, Some(&tag))?
                {
                    self.found.lock().note(Difference::Surplus, name, Some(Reference::Tag(tag)));
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
        Err(unfit_answer())
    }

    /// Fails if a fault concerns the whole remote.
    async fn check_remote(&self, fault: &Fault) -> Result<(), Fault> {
        if fault.needs_probe() { self.sender.probe().await } else { Ok(()) }
    }

    async fn retry_deletions(&self) -> Result<(), Fault> {
        let (view, to) = (&self.sender.job.view, &self.sender.remote.destination);
        let (mut after, mut named) = (None, 0);
        loop {
            let (page, mut done) = (view.load().tables().refused_deletions(to, after.as_ref())?, Vec::new());
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for (deletion, terms) in page {
                let Err(fault) = self.sender.delete(&deletion, terms, Some(self.started_at)).await else {
                    done.push(deletion);
                    continue;
                };
                self.check_remote(&fault).await?;
                let RemoteDeletion { repository, digest, tag, .. } = deletion;
                let reference = tag.map_or(Reference::Digest(digest), Reference::Tag);
                self.found.lock().note(Difference::Undeleted, &repository, Some(reference));
                named += 1;
            }
            if !done.is_empty() {
                // The deletion of an index may have freed a child that was tried before it.
                self.sender.doubt();
                self.sender.record(ComparisonStep::Forget(done)).await?;
            }
        }
        self.count(
            Difference::Undeleted,
            view.load().tables().remote_deletion_counts(to)?.dropped.saturating_sub(named),
        );
        Ok(())
    }

    fn count(&self, kind: Difference, count: u64) {
        if count > 0 {
            *self.found.lock().counts.entry(kind).or_default() += count;
        }
    }
}
