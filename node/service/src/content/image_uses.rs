//! The images that Kubernetes clusters use: takes their reports, and says where an image runs. See `docs/in-use.md`.

mod changes;
mod metrics;
mod names;

use std::{sync::Arc, time::Duration};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::access::Action;
use flotilla_runtime::{Host, Published};
use flotilla_state::{ImageMark, MAX_REPORTER_SILENCE, MarkChanges, Op, Reporter, Tables, View};
use prometheus_client::registry::Registry;

pub use self::names::{PodImage, PodImageName};
use crate::{Parts, Permit, PolicyEngine, Proposer, Pull, ServiceError};

const LIST_USES: Action = Action("flotilla:ListImageUses");
/// How often a report is recorded if it changes nothing.
const HEARTBEAT: Duration = Duration::from_mins(15);
/// A cluster's marks count as outdated after this long without a complete report.
const OUTDATED_AFTER: Duration = Duration::from_hours(1);
/// Maximum number of operations that forget one cluster. Each removes a hundredth of the most marks that it can have.
const MAX_FORGET_STEPS: usize = 101;

pub struct ImageUses {
    host: Host,
    view: Published<View>,
    policy: Arc<PolicyEngine>,
    pull: Arc<Pull>,
    proposer: Proposer,
}

/// The result of a report.
pub struct Reported {
    pub marked: usize,
    /// The positions of the reported images that are not stored.
    pub unknown: Vec<usize>,
}

/// The use of one image in one cluster.
pub struct FoundUse {
    pub cluster: String,
    pub digest: Digest,
    pub tags: Vec<Tag>,
    pub mark: ImageMark,
    pub last_in_use_at: Timestamp,
    pub is_deleted: bool,
}

pub struct UsePage {
    /// The cluster and the image after which the page begins.
    pub after: Option<(String, Digest)>,
    pub limit: usize,
    pub skips_ended: bool,
}

impl ImageUses {
    pub(crate) fn new(
        parts: &Parts,
        policy: Arc<PolicyEngine>,
        pull: Arc<Pull>,
        proposer: Proposer,
        registry: &mut Registry,
    ) -> Self {
        metrics::register(registry, parts.view.clone());
        Self { host: parts.host.clone(), view: parts.view.clone(), policy, pull, proposer }
    }

    /// Marks the stored images among `images`. If the report `is_complete`, ends the cluster's other marks.
    ///
    /// # Errors
    /// `NotNow` below level 14. `Refused(Limit)` if too many clusters report. `Unavailable` without a majority.
    pub async fn report(
        &self,
        permit: Permit<'_>,
        cluster: String,
        is_complete: bool,
        images: Vec<PodImage>,
    ) -> Result<Reported, ServiceError> {
        // An image that was pushed through another node a moment ago must not count as unknown.
        self.proposer.barrier().await?;
        let (view, by) = (self.view.load(), permit.caller().principal.0.clone());
        if !view.meta.knows_teams() {
            let why =
                "images in use are recorded from level 14 on: upgrade all nodes, and see `flotilla upgrade status`";
            return Err(ServiceError::NotNow(why.into()));
        }
        let recorded_at =
            view.tables().reporter(&cluster)?.map(|it| if is_complete { it.complete_at } else { it.reported_at });
        let is_heartbeat_due = recorded_at.is_none_or(|at| view.meta.time.since(at) >= HEARTBEAT);
        let now = self.proposer.certain_time(view.meta.time);
        let (policy, pull, permit, name) =
            (self.policy.clone(), self.pull.clone(), permit.into_owned(), cluster.clone());
        let compare = move || {
            let mut stored = changes::Marks::new();
            view.tables()
                .visit_marks(&name, |repository, digest, mark| drop(stored.insert((repository, digest), mark)))?;
            let (marks, unknown) = names::resolve(&view, &pull, &policy, permit.as_permit(), &stored, images)?;
            let reported = Reported { marked: marks.len(), unknown };
            Ok::<_, ServiceError>((reported, changes::between(stored, marks, is_complete, now)))
        };
        let (reported, changes) = self.host.blocking.run(compare).await?;
        if !changes.is_empty() || is_heartbeat_due {
            let mut batches = changes::batches(changes).into_iter().peekable();
            while let Some(changes) = batches.next() {
                let completes = is_complete && batches.peek().is_none();
                let batch = MarkChanges { cluster: cluster.clone(), by: by.clone(), completes, changes };
                self.proposer.propose_as_node(Op::ChangeMarks(Box::new(batch))).await?;
            }
        }
        Ok(reported)
    }

    /// Lists the uses in a repository, by cluster and digest. With `image`, lists only where that one runs.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist.
    pub async fn list(
        &self,
        _: Permit<'_>,
        repository: &Name,
        image: Option<&Reference>,
        page: UsePage,
    ) -> Result<Vec<FoundUse>, ServiceError> {
        self.proposer.find_repository(&self.view, repository).await?;
        let view = self.view.load();
        let image = match image {
            Some(Reference::Tag(tag)) => match view.tables().tag(repository, tag)? {
                Some(record) => Some(record.digest),
                None => return Ok(Vec::new()),
            },
            Some(Reference::Digest(digest)) => Some(*digest),
            None => None,
        };
        Ok(uses(view.tables(), repository, image.as_ref(), page)?)
    }

    /// Lists up to `limit` uses of an image for the reply of another operation. Returns `None` if the caller may not
    /// list them, or if no cluster reports.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn visible(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        image: &Digest,
        limit: usize,
    ) -> Result<Option<Vec<FoundUse>>, ServiceError> {
        let view = self.view.load();
        let Some(stored) = view.tables().repository(repository)? else { return Ok(None) };
        if view.tables().reporters()?.is_empty()
            || !self.policy.authorizer(permit.caller())?.is_allowed(LIST_USES, &stored)?
        {
            return Ok(None);
        }
        Ok(Some(uses(view.tables(), repository, Some(image), UsePage { after: None, limit, skips_ended: false })?))
    }

    /// Returns the number of clusters whose marks may be outdated.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn outdated_clusters(&self, _: Permit<'_>) -> Result<u64, ServiceError> {
        Ok(self.view.load().tables().reporters()?.iter().filter_map(problem).count() as u64)
    }

    /// Returns each reporter, and why its marks may be outdated.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn reporters(&self, _: Permit<'_>) -> Result<Vec<(Option<String>, Reporter)>, ServiceError> {
        Ok(self.view.load().tables().reporters()?.into_iter().map(|reporter| (problem(&reporter), reporter)).collect())
    }

    /// Forgets a cluster and all its marks.
    ///
    /// # Errors
    /// `Invalid` if no such cluster reports. `NotNow` if its reporter keeps adding marks.
    pub async fn forget(&self, permit: Permit<'_>, cluster: &str) -> Result<(), ServiceError> {
        self.proposer.barrier().await?;
        let is_known = || self.view.load().tables().reporter(cluster).map(|reporter| reporter.is_some());
        if !is_known()? {
            return Err(ServiceError::Invalid {
                member: "clusterName",
                why: format!("no cluster '{cluster}' reports"),
            });
        }
        for _ in 0..MAX_FORGET_STEPS {
            self.proposer.propose_without_key(permit, Op::ForgetReporter { cluster: cluster.to_owned() }).await?;
            if !is_known()? {
                return Ok(());
            }
        }
        Err(ServiceError::NotNow(format!("cluster '{cluster}' still reports: stop its reporter first")))
    }
}

fn uses(
    tables: Tables<'_>,
    repository: &Name,
    image: Option<&Digest>,
    UsePage { after, limit, skips_ended }: UsePage,
) -> Result<Vec<FoundUse>, StoreError> {
    let relatives = image.map(|image| tables.run_as(repository, image)).transpose()?;
    let mut found = Vec::new();
    for Reporter { cluster, complete_at, .. } in tables.reporters()? {
        let digests = match &relatives {
            Some(relatives) => relatives.iter().copied().collect(),
            None => tables.marked_images(&cluster, repository)?,
        };
        let is_due = |digest: &Digest| after.as_ref().is_none_or(|after| (&cluster, digest) > (&after.0, &after.1));
        for digest in digests.into_iter().filter(is_due) {
            let mark = tables.mark(&cluster, repository, &digest)?;
            let Some(mark) = mark.filter(|mark| !skips_ended || mark.ended_at.is_none()) else { continue };
            if found.len() == limit {
                return Ok(found);
            }
            // A mark outlives a deletion, so that it protects the image again if that returns.
            let is_deleted = tables.image(repository, &digest)?.is_none();
            if !is_deleted || mark.ended_at.is_none() {
                let (tags, last_in_use_at) =
                    (tables.known_tags(repository, &digest)?, mark.ended_at.unwrap_or(complete_at));
                found.push(FoundUse { cluster: cluster.clone(), digest, tags, mark, last_in_use_at, is_deleted });
            }
        }
    }
    Ok(found)
}

/// Returns a warning if the reporter's marks may be outdated.
fn problem(reporter: &Reporter) -> Option<String> {
    let cluster = &reporter.cluster;
    if reporter.silence > OUTDATED_AFTER {
        let days =
            flotilla_base::count(MAX_REPORTER_SILENCE.saturating_sub(reporter.silence).as_secs() / 86_400, "day");
        return Some(format!(
            "Cluster {cluster} has stopped reporting its images. Retention does not spare its new ones, and releases \
             the others in {days}. If the cluster is gone, run `flotilla in-use delete {cluster}`."
        ));
    }
    (reporter.reported_at.since(reporter.complete_at) > OUTDATED_AFTER).then(|| {
        format!(
            "Cluster {cluster} reports only some of its images, so retention may take others. See its reporter's log."
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_of_silence_or_of_partial_reports_is_a_problem() {
        let of = |silent_minutes, partial_minutes: u64| {
            problem(&Reporter {
                cluster: "prod".into(),
                by: String::new(),
                reported_at: Timestamp(partial_minutes * 60_000),
                complete_at: Timestamp(0),
                silence: Duration::from_mins(silent_minutes),
                silence_counted_at: Timestamp(0),
                marks: 0,
                revision: 0,
            })
        };
        assert_eq!(of(60, 60), None);
        assert!(of(61, 0).unwrap().contains("releases the others in 29 days"));
        assert!(of(0, 61).unwrap().contains("only some of its images"));
    }
}
