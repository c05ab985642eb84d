//! Applies the gates' decision to a pull: waits for what is pending, exempts callers, and reports.

use std::{sync::Arc, time::Duration};

use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::cache_rule::Target;
use flotilla_runtime::{BoxFuture, ByteStream};
use flotilla_state::View;
use tokio::time::{Instant, timeout_at};

use super::{DECISION_TTL, Decision, Gates, Objection, ObjectionKind, PULL_WAIT, Subject};
use crate::{Caller, ServedManifest, ServiceError};

/// A gate that only reports logs each image at most once in this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// Maximum wait for the leader before an image is called unsigned.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// Even a request that does not wait for pending checks gives the stored signatures this long to be verified.
const MIN_VERIFY_WAIT: Duration = Duration::from_secs(1);

/// The state of the fetch of an image's signatures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SignatureFetch {
    /// The repository has the upstream's signatures, or the image has no upstream.
    Done,
    UnderWay,
    /// The upstream could not be asked, or its answer could not be stored. The clause gives the reason.
    Failed(String),
}

/// Gets from a repository's upstream what a gate needs.
pub(crate) trait Fetcher: Sync {
    /// Fetches the signatures of an image that a gate would refuse, and of the indexes that list it. Waits until
    /// `deadline`. Cancel safe: the fetches continue.
    fn ensure<'a>(
        &'a self,
        caller: &'a Caller,
        target: &'a Target,
        digest: &'a Digest,
        deadline: Instant,
    ) -> BoxFuture<'a, SignatureFetch>;

    /// Starts the same for an image that a gate has reported.
    fn begin(&self, caller: &Caller, target: &Target, digest: &Digest);

    /// Opens a blob as the caller's own pull would.
    fn open_blob<'a>(
        &'a self,
        caller: &'a Caller,
        target: &'a Target,
        digest: Digest,
    ) -> BoxFuture<'a, Option<ByteStream>>;
}

#[derive(Clone, Copy)]
pub(crate) struct GatedPull<'a> {
    pub caller: &'a Caller,
    pub target: &'a Target,
    pub fetcher: &'a dyn Fetcher,
}

impl Gates {
    /// Returns whether the image is known to pass, without reading the state's tables.
    pub(crate) fn is_known_to_pass(&self, repository: &Name, digest: &Digest) -> bool {
        let view = self.view.load();
        let signed = || self.signed.get(&(repository.clone(), *digest));
        !view.documents.has_gates() || signed().is_some_and(|it| it.is_enough && it.trust_since == view.trust_since)
    }

    /// Enforces the decision about a pull. Waits until `deadline` while a check is pending.
    ///
    /// # Errors
    /// `Gated` if a gate objects.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        pull: GatedPull<'_>,
        tag: Option<&Tag>,
        served: &ServedManifest,

        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let GatedPull { caller, target, fetcher } = pull;
        let (repository, mut fetch) = (&target.repository, None);
        loop {
            let (view, report_by) = (self.view.load(), Instant::now());
            let (subject, refuse_by) =
                (self.subject(view.clone(), repository, &served.digest), deadline.max(report_by + MIN_VERIFY_WAIT));
            let decision = self
                .cached_decision(Subject {
                    served: Some(served),
                    tag,
                    pull: Some(pull),
                    refuse_by,
                    report_by,
                    ..subject
                })
                .await?;
            let Some(mut objection) = applying(decision.refusal.as_ref()) else {
                if let Some(objection) = applying(decision.report.as_ref()) {
                    if objection.is_about_signatures {
                        fetcher.begin(caller, &self.policy.target_for_signatures(caller, target)?, &served.digest);
                    }
                    self.report_when_settled(repository, served, tag.cloned(), objection);
                }
                return Ok(());
            };
            if self.is_exempt(caller, repository)? {
                self.metrics.count("bypassed");
                return Ok(());
            }
            self.findings.request_scan(&view, &objection);
            let is_pending = objection.kind == ObjectionKind::Pending;
            if objection.is_about_signatures && !is_pending {
                let Some(fetch) = &fetch else {
                    // Another node may have stored a signature a moment ago, and the upstream may have a new one.
                    let _ = timeout_at(deadline.min(Instant::now() + CATCH_UP_WAIT), self.proposer.barrier()).await;
                    let target = self.policy.target_for_signatures(caller, target)?;
                    fetch = Some(fetcher.ensure(caller, &target, &served.digest, deadline).await);
                    if objection.is_temporary() {
                        self.decisions.remove(&(repository.clone(), served.digest, tag.cloned()));
                    }
                    continue;
                };
                fetch.add_to(&mut objection);
            }
            if !is_pending || !self.wait_for_progress(&view, &objection, deadline).await {
                self.metrics.count(if objection.is_temporary() { "postponed" } else { "refused" });
                return Err(ServiceError::Gated(Box::new(objection)));
            }
        }
    }

    /// Waits until a pending check may have ended. Returns `false` after `deadline`, and at shutdown.
    async fn wait_for_progress(&self, seen: &View, objection: &Objection, deadline: Instant) -> bool {
        let has_changed = |view: &View| match objection.is_about_signatures {
            true => view.applied != seen.applied,
            false => view.scans_since != seen.scans_since,
        };
        let (mut published, now) = (self.view.clone(), Instant::now());
        now < deadline
            && !matches!(
                timeout_at(deadline.min(now + DECISION_TTL), published.wait_until(has_changed)).await,
                Ok(None)
            )
    }

    async fn cached_decision(&self, subject: Subject<'_>) -> Result<Arc<Decision>, ServiceError> {
        let (view, key) = (&subject.view, (subject.names[0].clone(), subject.digest, subject.tag.cloned()));
        if let Some((_, decision)) = self.decisions.get(&key).filter(|(applied, _)| *applied == view.applied) {
            return Ok(decision);
        }
        let decision = Arc::new(Box::pin(self.evaluate(&subject)).await?);
        if !decision.is_hurried {
            self.decisions.put(key, (view.applied, decision.clone()), DECISION_TTL);
        }
        Ok(decision)
    }

    /// Reports an objection. If an enforcing gate would have waited for signatures, a task does so instead of the pull.
    fn report_when_settled(
        self: &Arc<Self>,
        repository: &Name,
        served: &ServedManifest,
        tag: Option<Tag>,
        objection: Objection,
    ) {
        let is_open = |objection: &Objection| objection.is_about_signatures && objection.is_temporary();
        let Some(slot) = is_open(&objection).then(|| self.late_reports.clone().try_acquire_owned().ok()).flatten()
        else {
            return self.report(repository, &objection);
        };
        let (gates, repository, served) = (self.clone(), repository.clone(), served.clone());
        let (deadline, drain) = (Instant::now() + PULL_WAIT, self.tasks.drain());
        let settle = async move {
            loop {
                let view = gates.view.load();
                let subject = gates.subject(view.clone(), &repository, &served.digest);
                let subject = Subject {
                    served: Some(&served),
                    tag: tag.as_ref(),
                    refuse_by: deadline,
                    report_by: deadline,
                    ..subject
                };
                let decision = gates.cached_decision(subject).await.ok()?;
                let objection = applying(decision.report.as_ref())?;
                if !is_open(&objection) || !gates.wait_for_progress(&view, &objection, deadline).await {
                    gates.report(&repository, &objection);
                    return Some(());
                }
            }
        };
        self.tasks.spawn_for_request("report a pull", async move {
            tokio::select! {
                _ = settle => drop(slot),
                () = drain.begun() => {}
            }
        });
    }

    fn report(&self, repository: &Name, Objection { image, reason, .. }: &Objection) {
        self.metrics.count("reported");
        let key = (repository.clone(), *image, reason.clone());
        if self.reported.get(&key).is_none() {
            self.reported.put(key, (), REPORT_INTERVAL);
            tracing::warn!(%repository, digest = %image, reason, "a gate that only reports would have refused a pull");
        }
    }
}

impl SignatureFetch {
    /// Adds the result of asking the upstream for signatures.
    fn add_to(&self, objection: &mut Objection) {
        match self {
            SignatureFetch::Done => {}
            SignatureFetch::Failed(why) => objection.reason += &format!("; the upstream could not be asked: {why}"),
            SignatureFetch::UnderWay => {
                objection.reason += "; the upstream is being asked";
                objection.kind = ObjectionKind::Pending;
            }
        }
    }
}

/// Returns the objection, unless it concerns only one image of the requested index.
fn applying(objection: Option<&Objection>) -> Option<Objection> {
    objection.filter(|objection| !objection.spares_index).cloned()
}
