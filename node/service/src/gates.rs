//! Decides whether an image passes the gates of its repository. Pulls, `explain`, the console and `--fail-on` all use
//! this decision. See `docs/gates.md`.
//!
//! Each condition of a gate has a module that returns its [`Objection`]. All the rest is common to the conditions:
//! finding the gates, waiting, reporting, and exempting callers.

mod findings;
mod metrics;
mod settings;

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, Timestamp};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{document::GateCondition, scan::Severity};
use flotilla_runtime::{Clock, Published, TtlCache};
use flotilla_state::View;
use prometheus_client::registry::Registry;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::findings::Acceptances;
use self::{findings::FindingsCheck, metrics::Metrics};
use crate::{
    Caller, Configuration, Parts, Permit, ServedManifest, ServiceError, access::PolicyEngine, proposer::Proposer,
    scans::blobs::ScanBlobs,
};

/// How long after its start a pull still waits for a scan. containerd gives up after 30 s without an answer.
pub(crate) const PULL_WAIT: Duration = Duration::from_secs(25);

const CACHE_CAPACITY: usize = 4_096;

/// How long a decision is reused while the state does not change. An acceptance can expire meanwhile.
const DECISION_TTL: Duration = Duration::from_secs(1);

/// A gate that only reports logs each image at most once in this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// The reason why a gate does not let an image pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Objection {
    pub kind: ObjectionKind,
    /// The text for the caller.
    pub reason: String,
    /// The image, or one of the images of an index.
    image: Digest,
    /// Whether only the request for that image is refused, because a client may want another image of the index.
    spares_index: bool,
    /// The repository in which a new scan of that image may change the decision.
    needs_scan_in: Option<Name>,
}

/// The kinds of objections, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectionKind {
    /// The check has not ended yet.
    Pending,
    /// The check has failed for a reason that may pass.
    Postponed,
    /// The image cannot be checked.
    Unchecked,
    Vulnerable,
}

/// The strongest objections of a repository's gates.
#[derive(Clone, Debug, Default)]
pub struct Decision {
    pub refusal: Option<Objection>,
    /// The objection of a gate that only reports.
    pub report: Option<Objection>,
}

/// The manifest about which a condition is asked.
struct Subject<'a> {
    view: Arc<View>,
    /// The requested repository, followed by its other spelling.
    names: Vec<Name>,
    digest: Digest,
    /// The manifest of a pull. Without a majority, the state may not have it.
    served: Option<&'a ServedManifest>,
    now: Timestamp,
}

pub struct Gates {
    clock: Clock,
    view: Published<View>,
    policy: Arc<PolicyEngine>,
    proposer: Proposer,
    configuration: Configuration,
    findings: FindingsCheck,
    decisions: TtlCache<(Name, Digest), (LogIndex, Arc<Decision>)>,
    reported: TtlCache<(Name, Digest, String), ()>,
    metrics: Metrics,
}

impl Gates {
    pub(crate) fn new(
        parts: &Parts,
        policy: Arc<PolicyEngine>,
        blobs: Arc<ScanBlobs>,
        proposer: Proposer,
        registry: &mut Registry,
    ) -> Self {
        Self {
            clock: parts.host.clock.clone(),
            view: parts.view.clone(),
            policy,
            configuration: Configuration::new(parts, proposer.clone()),
            findings: FindingsCheck::new(parts, blobs, proposer.clone()),
            proposer,
            decisions: TtlCache::new(CACHE_CAPACITY),
            reported: TtlCache::new(CACHE_CAPACITY),
            metrics: Metrics::register(registry),
        }
    }

    /// Returns the decision about a stored image, without changing anything.
    pub(crate) async fn decide(&self, repository: &Name, digest: &Digest) -> Result<Decision, ServiceError> {
        self.evaluate(&self.subject(self.view.load(), repository, digest, None)).await
    }

    /// Returns the objection that the repository's gates would have if they began at `severity` and refused unchecked
    /// images. Also returns their real decision.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn check(
        &self,
        _: Permit<'_>,
        repository: &Name,
        digest: &Digest,
        severity: Severity,
    ) -> Result<(Option<Objection>, Decision), ServiceError> {
        let subject = self.subject(self.view.load(), repository, digest, None);
        let objection = self.findings.at_severity(&subject, severity).await?;
        objection.iter().for_each(|objection| self.findings.request_scan(&subject.view, objection));
        Ok((objection, self.evaluate(&subject).await?))
    }

    /// Enforces the decision about a pull. Waits until `deadline` while a check is pending.
    ///
    /// # Errors
    /// `Gated` if a gate objects.
    pub(crate) async fn admit(
        &self,
        caller: &Caller,
        repository: &Name,
        served: &ServedManifest,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let applies = |objection: &&Objection| !objection.spares_index;
        loop {
            let view = self.view.load();
            let decision = self.cached_decision(&view, repository, served).await?;
            let Some(objection) = decision.refusal.as_ref().filter(applies) else {
                if let Some(objection) = decision.report.as_ref().filter(applies) {
                    self.metrics.count("reported");
                    self.log_report(repository, objection);
                }
                return Ok(());
            };
            if self.is_exempt(caller, repository)? {
                self.metrics.count("bypassed");
                return Ok(());
            }
            self.findings.request_scan(&view, objection);
            if objection.kind != ObjectionKind::Pending || Instant::now() >= deadline {
                self.metrics.count(if objection.is_temporary() { "postponed" } else { "refused" });
                return Err(ServiceError::Gated(Box::new(objection.clone())));
            }
            let (mut published, seen) = (self.view.clone(), view.scans_since);
            let next_look = deadline.min(Instant::now() + DECISION_TTL);
            if let Ok(None) = timeout_at(next_look, published.wait_until(|view| view.scans_since != seen)).await {
                return Err(ServiceError::Gated(Box::new(objection.clone())));
            }
        }
    }

    pub(crate) fn cover(&self, repository: &Name) -> bool {
        self.view.load().is_gated(repository)
    }

    pub(crate) fn is_exempt(&self, caller: &Caller, repository: &Name) -> Result<bool, ServiceError> {
        Ok(self.policy.authorizer(caller)?.bypasses_gates(repository)?)
    }

    fn subject<'a>(
        &self,
        view: Arc<View>,
        repository: &Name,
        digest: &Digest,
        served: Option<&'a ServedManifest>,
    ) -> Subject<'a> {
        Subject { names: view.rules.spellings(repository), view, digest: *digest, served, now: self.clock.now() }
    }

    async fn cached_decision(
        &self,
        view: &Arc<View>,
        repository: &Name,
        served: &ServedManifest,
    ) -> Result<Arc<Decision>, ServiceError> {
        let key = (repository.clone(), served.digest);
        if let Some((_, decision)) = self.decisions.get(&key).filter(|(applied, _)| *applied == view.applied) {
            return Ok(decision);
        }
        let subject = self.subject(view.clone(), repository, &served.digest, Some(served));
        let decision = Arc::new(Box::pin(self.evaluate(&subject)).await?);
        self.decisions.put(key, (view.applied, decision.clone()), DECISION_TTL);
        Ok(decision)
    }

    async fn evaluate(&self, subject: &Subject<'_>) -> Result<Decision, ServiceError> {
        let (mut decision, repository) = (Decision::default(), &subject.names[0]);
        for gate in subject.view.documents.gates_of(&subject.names) {
            for condition in &gate.conditions {
                let objection = match condition {
                    GateCondition::Findings(condition) => self.findings.objection(subject, condition).await?,
                    GateCondition::Signature(_) => None,
                };
                let Some(mut objection) = objection else { continue };
                let (verb, strongest) = match gate.is_report_only {
                    true => ("would refuse", &mut decision.report),
                    false => ("refuses", &mut decision.refusal),
                };
                objection.reason = format!("repository '{repository}' {verb} {}", objection.reason);
                if gate.scope != repository.as_str() {
                    objection.reason += &format!(" (gate '{}')", gate.scope);
                }
                objection.replace_weaker(strongest);
            }
        }
        Ok(decision)
    }

    fn log_report(&self, repository: &Name, Objection { image, reason, .. }: &Objection) {
        let key = (repository.clone(), *image, reason.clone());
        if self.reported.get(&key).is_none() {
            self.reported.put(key, (), REPORT_INTERVAL);
            tracing::warn!(%repository, digest = %image, reason, "a gate that only reports would have refused a pull");
        }
    }
}

impl Objection {
    /// Returns whether the client should try again.
    pub fn is_temporary(&self) -> bool {
        self.kind <= ObjectionKind::Postponed
    }

    fn replace_weaker(self, strongest: &mut Option<Self>) {
        if strongest.as_ref().is_none_or(|other| other.kind < self.kind) {
            *strongest = Some(self);
        }
    }
}
