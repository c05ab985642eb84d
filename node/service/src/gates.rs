//! Decides whether an image passes the gates of its repository. Pulls, `explain`, the console and `--fail-on` all use
//! this decision. See `docs/gates.md`.
//!
//! Each condition of a gate has a module that returns its [`Objection`]. All the rest is common to the conditions:
//! finding the gates, waiting, reporting, and exempting callers.

mod admission;
mod attachments;
mod findings;
mod metrics;
mod settings;
mod signatures;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{LogIndex, Timestamp, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name, Tag};
use flotilla_registry::{document::GateCondition, scan::Severity};
use flotilla_runtime::{Clock, Published, Tasks, TtlCache};
use flotilla_state::View;
use prometheus_client::registry::Registry;
use tokio::{sync::Semaphore, time::Instant};

pub use self::signatures::{DescribedSignature, DescribedSignatures, SignatureStatus};
pub(crate) use self::{
    admission::{Fetcher, GatedPull, SignatureFetch},
    attachments::is_attachment,
};
use self::{
    attachments::LayerReader,
    findings::FindingsCheck,
    metrics::Metrics,
    signatures::{Answer, DESCRIBE_WAIT, SignatureCheck},
};
use crate::{
    Caller, Configuration, Objection, ObjectionKind, Parts, Permit, PolicyEngine, Proposer, ServedManifest,
    ServiceError, scans::blobs::ScanBlobs,
};

/// How long after its start a pull still waits for a scan or a signature. containerd gives up after 30 s.
pub(crate) const PULL_WAIT: Duration = Duration::from_secs(25);

const CACHE_CAPACITY: usize = 4_096;

/// How long a decision is reused while the state does not change. An acceptance can expire meanwhile.
const DECISION_TTL: Duration = Duration::from_secs(1);

/// Maximum number of images that are remembered as signed.
const MAX_SIGNED: usize = 16_384;

/// How long an image is remembered as signed. A certificate can expire meanwhile.
const SIGNED_TTL: Duration = Duration::from_secs(60);

/// Maximum number of pulls whose report waits for signatures. Further pulls are reported at once.
const MAX_LATE_REPORTS: usize = 64;

/// The strongest objections of a repository's gates.
#[derive(Clone, Debug, Default)]
pub struct Decision {
    pub refusal: Option<Objection>,
    /// The objection of a gate that only reports.
    pub report: Option<Objection>,
    /// Whether a check was cut short, so that another caller must not be given this decision.
    is_hurried: bool,
}

/// The memory that an image has met the signature conditions of its gates. Unlike a [`Decision`], it outlasts the log
/// entries that cannot change that, so that other clients' pushes do not slow pulls.
#[derive(Clone, Copy)]
struct Signed {
    trust_since: LogIndex,
    /// Whether the gates have no other conditions.
    is_enough: bool,
}

/// The manifest about which a condition is asked.
#[derive(Clone)]
struct Subject<'a> {
    view: Arc<View>,
    /// The requested repository, followed by its other spelling.
    names: Vec<Name>,
    digest: Digest,
    /// The manifest of a pull. Without a majority, the state may not have it.
    served: Option<&'a ServedManifest>,
    /// The tag that the pull named. The state may lack that too.
    tag: Option<&'a Tag>,
    /// The pull that waits for the decision.
    pull: Option<GatedPull<'a>>,
    now: Timestamp,
    /// The end of the wait for signatures to be verified.
    refuse_by: Instant,
    /// The same for a condition that only reports.
    report_by: Instant,
}

impl Subject<'_> {
    /// Returns the subject's manifest, or that of one of its images, with its bytes.
    fn manifest(&self, repository: &Name, digest: &Digest) -> Result<Option<(Manifest, Bytes)>, StoreError> {
        let tables = self.view.tables();
        let found = match self.served.filter(|served| served.digest == *digest) {
            Some(served) => Some((served.media_type.clone(), served.bytes.clone())),
            None => tables.image(repository, digest)?.map(|image| image.media_type).zip(tables.manifest_bytes(digest)?),
        };
        Ok(found.and_then(|(media_type, bytes)| Some((Manifest::parse(Some(&media_type.0), &bytes).ok()?, bytes))))
    }
}

/// The repository, the manifest, and the tag that the pull named.
type DecisionKey = (Name, Digest, Option<Tag>);

pub struct Gates {
    clock: Clock,
    tasks: Tasks,
    view: Published<View>,
    policy: Arc<PolicyEngine>,
    proposer: Proposer,
    configuration: Configuration,
    findings: FindingsCheck,
    signatures: SignatureCheck,
    signed: TtlCache<(Name, Digest), Signed>,
    late_reports: Arc<Semaphore>,
    decisions: TtlCache<DecisionKey, (LogIndex, Arc<Decision>)>,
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
        let layers = Arc::new(LayerReader::new(parts.transfer.clone()));
        Self {
            clock: parts.host.clock.clone(),
            tasks: parts.host.tasks.clone(),
            view: parts.view.clone(),
            policy,
            configuration: Configuration::new(parts, proposer.clone()),
            findings: FindingsCheck::new(parts, layers.clone(), blobs, proposer.clone()),
            proposer,
            signatures: SignatureCheck::new(parts, layers),
            signed: TtlCache::new(MAX_SIGNED),
            late_reports: Arc::new(Semaphore::new(MAX_LATE_REPORTS)),
            decisions: TtlCache::new(CACHE_CAPACITY),
            reported: TtlCache::new(CACHE_CAPACITY),
            metrics: Metrics::register(registry),
        }
    }

    /// Returns the decision about a stored image, without changing anything.
    pub(crate) async fn decide(&self, repository: &Name, digest: &Digest) -> Result<Decision, ServiceError> {
        self.evaluate(&self.subject(self.view.load(), repository, digest)).await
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
        let subject = self.subject(self.view.load(), repository, digest);
        let objection = self.findings.at_severity(&subject, severity).await?;
        objection.iter().for_each(|objection| self.findings.request_scan(&subject.view, objection));
        Ok((objection, self.evaluate(&subject).await?))
    }

    /// Verifies the signatures of a stored image in the repositories `names`, which are spellings of the first.
    pub(crate) async fn signatures(
        &self,
        names: &[Name],
        digest: &Digest,
    ) -> Result<DescribedSignatures, ServiceError> {
        Box::pin(self.signatures.describe(&self.view.load(), names, digest)).await
    }

    /// Returns whether a gate that needs scans covers the repository.
    pub(crate) fn cover(&self, repository: &Name) -> bool {
        self.view.load().is_gated(repository)
    }

    pub(crate) fn demand_signature(&self, repository: &Name) -> bool {
        let view = self.view.load();
        view.documents.gates_of(&view.names_of(repository)).iter().any(|gate| gate.signature().is_some())
    }

    pub(crate) fn is_exempt(&self, caller: &Caller, repository: &Name) -> Result<bool, ServiceError> {
        Ok(self.policy.authorizer(caller)?.bypasses_gates(repository)?)
    }

    fn subject(&self, view: Arc<View>, repository: &Name, digest: &Digest) -> Subject<'static> {
        let (names, now, by) = (view.rules.spellings(repository), self.clock.now(), Instant::now() + DESCRIBE_WAIT);
        Subject { view, names, digest: *digest, served: None, tag: None, pull: None, now, refuse_by: by, report_by: by }
    }

    async fn evaluate(&self, subject: &Subject<'_>) -> Result<Decision, ServiceError> {
        let (mut decision, repository) = (Decision::default(), &subject.names[0]);
        let (key, trust_since) = ((repository.clone(), subject.digest), subject.view.trust_since);
        let was_signed = self.signed.get(&key).is_some_and(|signed| signed.trust_since == trust_since);
        let gates = subject.view.documents.gates_of(&subject.view.names_of(repository));
        let mut is_signed = !was_signed && gates.iter().any(|gate| gate.signature().is_some());
        for gate in &gates {
            for condition in &gate.conditions {
                let mut is_report_only = gate.is_report_only;
                let objection = match condition {
                    GateCondition::Findings(condition) => self.findings.objection(subject, condition).await?,
                    GateCondition::Signature(_) if was_signed => None,
                    GateCondition::Signature(condition) => {
                        is_report_only |= condition.is_report_only;
                        let deadline = if is_report_only { subject.report_by } else { subject.refuse_by };
                        let answer = self.signatures.answer(subject, &gate.scope, condition, deadline).await?;
                        is_signed &= matches!(answer, Answer::Signed);
                        decision.is_hurried |= matches!(answer, Answer::Unfinished(_));
                        match answer {
                            Answer::Signed | Answer::Exempt => None,
                            Answer::Objects(objection) | Answer::Unfinished(objection) => Some(objection),
                        }
                    }
                };
                let Some(mut objection) = objection else { continue };
                let (verb, strongest) = match is_report_only {
                    true => ("would refuse", &mut decision.report),
                    false => ("refuses", &mut decision.refusal),
                };
                objection.reason = format!("repository '{repository}' {verb} {}", objection.reason);
                if gate.scope != repository.as_str() {
                    objection.reason += &format!(" (gate '{}')", gate.scope);
                }
                objection.gate.clone_from(&gate.scope);
                objection.replace_weaker(strongest);
            }
        }
        if is_signed {
            let is_enough = gates.iter().all(|gate| gate.findings().is_none());
            self.signed.put(key, Signed { trust_since, is_enough }, SIGNED_TTL);
        }
        Ok(decision)
    }
}
