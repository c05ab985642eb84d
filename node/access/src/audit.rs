//! The audit log. It records changes, denied requests and failed sign-ins as JSON lines in this node's data folder. Any
//! node can search the logs of all nodes.
//!
//! The log stays usable under load:
//! - Requests never wait for the disk. If the queue of records overflows, one line reports how many were dropped.
//! - Changes, imports and refusals go to separate files, so that a flood of one kind cannot push out the others.
//! - Only a few refusals per caller and minute are logged. One more line counts the rest.
//!
//! Invariant: a record contains no secret, no token and nothing from a request body except resource names.

mod logs;
mod metrics;
mod record;
mod refusals;
mod search;
mod subject;

use std::{net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId, RequestId};
use flotilla_consensus::ProposeError;
use flotilla_peer::{Health, Peers, Router};
use flotilla_registry::access::{Action, PrincipalArn, Resource};
use flotilla_runtime::{Host, Published};
use flotilla_state::{Op, View};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
pub use record::{AuditOutcome, AuditRecord};
pub use refusals::client_network;
pub use search::{AuditPage, AuditPosition, AuditQuery, SearchAuditLog};
use serde::{Deserialize, Serialize};
pub use subject::of as subject_of;
use tokio::sync::{Mutex as AsyncMutex, Notify};

use self::{
    logs::{Log, Logs, Loss},
    metrics::Metrics,
    refusals::{CallerKey, RefusalLimiter},
};
use crate::{AccessParts, Caller, Permit};

/// Maximum number of records waiting to be written, a few seconds' worth on a busy node.
const MAX_QUEUED_RECORDS: usize = 8_192;

/// The period over which each caller's refused requests are counted. Only a limited number of them are logged per
/// period.
const REFUSAL_WINDOW: Duration = Duration::from_secs(60);

/// The `[audit]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditConfig {
    /// Maximum size of the audit log on this node. The oldest lines are deleted first. Default: 128 MiB.
    ///
    /// Half of the space is for records of changes, a quarter for images imported from upstreams, and a quarter for
    /// refused requests.
    #[serde(deserialize_with = "flotilla_base::readable_size")]
    pub max_bytes: ByteLen,
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self { max_bytes: ByteLen::mib(128) }
    }
}

pub struct Audit {
    node: NodeId,
    name: String,
    host: Host,
    view: Published<View>,
    peers: Peers,
    health: Published<Health>,
    /// The log files, or `None` if auditing is disabled.
    logs: Option<Arc<Mutex<Logs>>>,
    queue: Mutex<RecordQueue>,
    wake: Notify,
    /// Serializes flushes, so that records are written in order.
    writing: AsyncMutex<()>,
    metrics: Metrics,
}

#[derive(Default)]
struct RecordQueue {
    records: Vec<(Log, AuditRecord)>,
    loss: Loss,
    refusals: RefusalLimiter,
}

/// A proposed change whose outcome is not known yet. Dropping it without an outcome writes a record with the outcome
/// `Unknown`.
pub struct PendingChange<'a> {
    audit: &'a Audit,
    entry: Option<(Log, AuditRecord)>,
}

impl Audit {
    /// Starts the audit log with its files in `dir`. Without a `dir`, nothing is recorded.
    pub fn start(
        parts: &AccessParts,
        config: &AuditConfig,
        dir: Option<PathBuf>,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let logs = dir.map(|dir| Logs::new(parts.host.disk.clone(), dir, config.max_bytes, parts.host.clock.now()));
        let logs = logs.map(|logs| Arc::new(Mutex::new(logs)));
        let audit = Arc::new(Self {
            node: parts.node,
            name: parts.name.clone(),
            host: parts.host.clone(),
            view: parts.view.clone(),
            peers: parts.peers.clone(),
            health: parts.health.clone(),
            logs,
            queue: Mutex::default(),
            wake: Notify::new(),
            writing: AsyncMutex::new(()),
            metrics: Metrics::register(registry),
        });
        if audit.logs.is_some() {
            let writer = audit.clone();
            audit.host.tasks.spawn("audit", async move { writer.run_writer().await });
        }
        audit
    }

    pub fn mount(self: &Arc<Self>, router: Router) -> Router {
        router.mount::<SearchAuditLog>(self)
    }

    async fn run_writer(&self) {
        let drain = self.host.tasks.drain();
        let mut window = tokio::time::interval(REFUSAL_WINDOW);
        // Opening the files reveals whether the last run was interrupted.
        self.write(Vec::new()).await;
        while !drain.is_begun() {
            tokio::select! {
                () = drain.begun() => {}
                () = self.wake.notified() => {}
                _ = window.tick() => self.summarize_refusals(),
            }
            self.flush().await;
        }
        self.summarize_refusals();
        self.flush().await;
    }

    /// Records that this node has started on an earlier copy of its disk.
    pub async fn note_rollback(&self) {
        let Some(logs) = self.logs.clone() else { return };
        let loss = self.host.blocking.run(move || logs.lock().loss_before_start()).await;
        self.queue.lock().loss.add(loss);
        self.flush().await;
    }

    /// Writes the last records at shutdown.
    pub async fn close(&self) {
        self.flush().await;
        // The next start must report a loss that could not be written down.
        let Some(logs) = self.logs.clone().filter(|_| self.queue.lock().loss.since.is_none()) else { return };
        if let Err(error) = self.host.blocking.run(move || logs.lock().close()).await {
            tracing::warn!(%error, "failed to close the audit log");
        }
    }

    /// Writes all queued records, or counts them as lost.
    pub async fn flush(&self) {
        let _guard = self.writing.lock().await;
        let mut records = {
            let mut queue = self.queue.lock();
            let mut records = std::mem::take(&mut queue.records);
            let lost = std::mem::take(&mut queue.loss).into_record(self.host.clock.now());
            records.extend(lost.map(|lost| (Log::Changes, lost)));
            records
        };
        if !records.is_empty() {
            records.iter_mut().for_each(|(_, record)| record.node.clone_from(&self.name));
            self.write(records).await;
        }
    }

    async fn write(&self, records: Vec<(Log, AuditRecord)>) {
        let Some(logs) = self.logs.clone() else { return };
        let (unwritten, loss) = self.host.blocking.run(move || logs.lock().write(records)).await;
        self.metrics.lost.inc_by(unwritten);
        self.queue.lock().loss.add(loss);
    }

    /// Starts the audit record for `op`, a change that a caller is about to propose.
    pub fn begin_change(&self, permit: Permit<'_>, op: &Op) -> PendingChange<'_> {
        let entry = self.logs.is_some().then(|| {
            let record = self.caller_record(permit.caller(), permit.action(), subject::of(op));
            (Log::Changes, record)
        });
        PendingChange { audit: self, entry }
    }

    /// Starts the audit record of a change that the node proposes on its own behalf. Nothing is recorded for routine
    /// changes such as counter updates.
    pub(crate) fn begin_node_change(&self, op: &Op) -> PendingChange<'_> {
        let known = self.logs.as_ref().and_then(|_| subject::of_node(op));
        let entry = known.map(|(log, action)| {
            let record = AuditRecord {
                time: self.host.clock.now(),
                principal: PrincipalArn::system().0,
                action: action.to_owned(),
                resource: subject::of(op),
                ..AuditRecord::default()
            };
            (log, record)
        });
        PendingChange { audit: self, entry }
    }

    /// Records that a caller exported sensitive data, such as a backup. The record goes into the log of changes.
    pub fn record_export(&self, permit: Permit<'_>, what: &str) {
        if self.logs.is_some() {
            let record = self.caller_record(permit.caller(), permit.action(), what.to_owned());
            self.enqueue(Log::Changes, AuditRecord { outcome: AuditOutcome::Done, ..record });
        }
    }

    /// Records the start or the end of a console session. The record goes into the log of imports: a principal without
    /// any permission can sign in at will, and must not be able to push changes out of the log that way.
    pub(crate) fn record_console_session(&self, caller: &Caller, action: Action) {
        if self.logs.is_some() {
            let record = self.caller_record(caller, action, String::new());
            self.enqueue(Log::Imports, AuditRecord { outcome: AuditOutcome::Done, ..record });
        }
    }

    /// Records a sign-in with an identity token, or its refusal. `identity` names the token's issuer and subject. Like
    /// the start of a console session, a success goes into the log of imports.
    pub(crate) fn record_sign_on(&self, caller: &Caller, action: Action, identity: String, outcome: AuditOutcome) {
        let record = || AuditRecord { outcome, ..self.caller_record(caller, action, identity) };
        if outcome != AuditOutcome::Done {
            self.record_refusal(|| CallerKey::new(caller.source_ip, &caller.principal.0), record);
        } else if self.logs.is_some() {
            self.enqueue(Log::Imports, record());
        }
    }

    /// Records that a caller was denied an action.
    pub(crate) fn record_denial(&self, caller: &Caller, action: Action, on: &Resource) {
        let caller_key = || CallerKey::new(caller.source_ip, &caller.principal.0);
        self.record_refusal(caller_key, || {
            let record = self.caller_record(caller, action, subject::of_resource(on));
            AuditRecord { outcome: AuditOutcome::Denied, ..record }
        });
    }

    /// Records a sign-in with an unknown access key, or with a wrong signature or password.
    pub fn record_wrong_key(&self, key: Option<&str>, source: IpAddr, request: RequestId) {
        // Log the key only if it looks like a key id. Anything else may be a password typed into the wrong field.
        let is_id = |key: &&str| {
            (12..=128).contains(&key.len()) && key.bytes().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit())
        };
        self.record_refusal(
            || CallerKey::new(Some(source), ""),
            || AuditRecord {
                time: self.host.clock.now(),
                outcome: AuditOutcome::WrongKey,
                access_key_id: key.filter(is_id).map(str::to_owned),
                source_ip: Some(source.to_canonical()),
                request_id: Some(request.to_string()),
                ..AuditRecord::default()
            },
        );
    }

    fn record_refusal(&self, caller_key: impl FnOnce() -> CallerKey, record: impl FnOnce() -> AuditRecord) {
        if self.logs.is_some() && self.queue.lock().refusals.should_log(caller_key()) {
            self.enqueue(Log::Refusals, record());
        }
    }

    /// Ends the current one-minute window. For each caller that had too many refused requests to log individually,
    /// writes one line with the number that were left out.
    fn summarize_refusals(&self) {
        let counted = self.queue.lock().refusals.end_window();
        for (caller_key, count) in counted {
            let record = AuditRecord {
                time: self.host.clock.now(),
                outcome: AuditOutcome::Denied,
                principal: caller_key.principal,
                source_ip: caller_key.source,
                count: Some(count),
                ..AuditRecord::default()
            };
            self.enqueue(Log::Refusals, record);
        }
    }

    fn caller_record(&self, caller: &Caller, action: Action, resource: String) -> AuditRecord {
        AuditRecord {
            time: self.host.clock.now(),
            principal: caller.principal.0.clone(),
            access_key_id: caller.access_key.clone(),
            action: action.0.to_owned(),
            resource,
            source_ip: caller.source_ip.map(|source| source.to_canonical()),
            request_id: Some(caller.request.to_string()),
            ..AuditRecord::default()
        }
    }

    fn enqueue(&self, log: Log, record: AuditRecord) {
        self.metrics.records(record.outcome);
        let mut queue = self.queue.lock();
        if queue.records.len() < MAX_QUEUED_RECORDS {
            queue.records.push((log, record));
        } else {
            queue.loss.add(Loss::of(&record));
            self.metrics.lost.inc();
        }
        drop(queue);
        self.wake.notify_one();
    }
}

impl PendingChange<'_> {
    /// Writes the outcome of the change to the audit log. If the change was refused, nothing is written, because
    /// nothing has changed.
    pub fn finish<T>(mut self, outcome: &Result<T, ProposeError>) {
        match outcome {
            Ok(_) => {
                if let Some((log, record)) = self.entry.take() {
                    self.audit.enqueue(log, AuditRecord { outcome: AuditOutcome::Done, ..record });
                }
            }
            Err(ProposeError::Unavailable(_) | ProposeError::DisasterRecovery(_)) => {}
            Err(_) => self.entry = None,
        }
    }
}

impl Drop for PendingChange<'_> {
    fn drop(&mut self) {
        if let Some((log, record)) = self.entry.take() {
            self.audit.enqueue(log, AuditRecord { outcome: AuditOutcome::Unknown, ..record });
        }
    }
}
