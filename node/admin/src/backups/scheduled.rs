//! Starts and lists the schedule's backups through any node. Only a node's own configuration names their destination.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ClusterId, NodeId, Timestamp, causes};
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_registry::document::{BackupHistory, BackupSchedule, GoodBackup};
use flotilla_runtime::{BoxFuture, ByteStream};
use flotilla_service::{Permit, ServiceError};
use futures_util::future::select_ok;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Backups;

/// How long a node waits for its destination's list.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the status waits for that list, and how long a display that refreshes itself reuses the verdict.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const VERDICT_TTL: Duration = Duration::from_secs(60);
/// Maximum number of nodes that are asked for a bucket's list if the schedule's node cannot give it.
const MAX_SUBSTITUTES: usize = 4;

/// Reads a cluster's backups from the destination in this node's configuration, or says why it cannot.
pub type BackupLister = Box<dyn Fn(ClusterId) -> BoxFuture<'static, Result<BackupList, String>> + Send + Sync>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackupList {
    /// The node's `backup.to`.
    pub destination: String,
    pub count: u64,
    /// The newest backups, newest first.
    pub newest: Vec<StoredBackup>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredBackup {
    pub entry: String,
    pub taken_at: Timestamp,
    pub state_bytes: u64,
    pub is_good: bool,
    pub has_keys: bool,
}

/// Peer request for the backups at a node's destination.
pub(crate) struct GetBackupList;

impl Protocol for GetBackupList {
    const KIND: Kind = Kind(0x033D);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(6);
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Result<BackupList, String>;
}

impl Serve<GetBackupList> for Backups {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        (): (),
        _: ByteStream,
    ) -> Result<Answer<Result<BackupList, String>>, Fault> {
        Ok(Answer::head(self.list_locally().await))
    }
}

/// Returns whether `good` went to the cluster's subfolder at the schedule's destination.
pub(super) fn is_in_subfolder(good: &GoodBackup, schedule: &BackupSchedule) -> bool {
    good.destination.starts_with(&format!("{}/cluster-", schedule.destination.trim_end_matches('/')))
}

/// Returns a time from which the schedule's destination must have a good backup, if it must have one.
pub fn time_of_promised_backup(history: &BackupHistory) -> Option<Timestamp> {
    let (schedule, good) = history.schedule.as_ref().zip(history.last_good.as_ref())?;
    // A command's backup has replaced the record, but the end of a scheduled one has set the time of the next.
    let has_succeeded = schedule.next_at > schedule.since && history.last_failure.is_none();
    if is_in_subfolder(good, schedule) { Some(good.taken_at) } else { has_succeeded.then_some(Timestamp(0)) }
}

impl Backups {
    pub fn set_lister(&self, lister: BackupLister) {
        self.lister.get_or_init(|| lister);
    }

    /// Makes the schedule's next backup due now, and returns the history that says so.
    ///
    /// # Errors
    /// `NotNow` without a schedule. Also while a backup is running, because its state is older than this call.
    pub async fn start(&self, permit: Permit<'_>) -> Result<BackupHistory, ServiceError> {
        let make_due = |history: &mut BackupHistory, now: Timestamp| {
            let is_running = history.live_turn(now).is_some();
            match &mut history.schedule {
                None => return Err("no node has a destination for backups: set backup.to in a node's configuration"),
                Some(_) if is_running => return Err("a backup is running; start another one when it has ended"),
                Some(schedule) => schedule.next_at = schedule.next_at.min(now),
            }
            Ok(history.clone())
        };
        let history = self.change_history(make_due).await?.map_err(|why| ServiceError::NotNow(why.to_owned()))?;
        self.audit.record_export(permit, "backup");
        Ok(history)
    }

    /// Returns the history as this node knows it.
    pub fn history(&self, _: Permit<'_>) -> BackupHistory {
        self.view.load().documents.only::<BackupHistory>().cloned().unwrap_or_default()
    }

    pub fn now(&self) -> Timestamp {
        self.host.clock.now()
    }

    pub fn node_name(&self, node: NodeId) -> String {
        self.view.load().cluster.get(node).map_or_else(|| node.to_string(), |node| node.record.name.clone())
    }

    /// Returns why the recorded backup cannot be found. Unless `is_fresh` is set, the answer may be a minute old.
    pub async fn missing(&self, permit: Permit<'_>, is_fresh: bool) -> Option<String> {
        let history = self.history(permit);
        let (schedule, taken_at) = (history.schedule.as_ref()?, history.last_good.as_ref()?.taken_at);
        if let Some(verdict) = self.verdict.get(&taken_at).filter(|_| !is_fresh) {
            return verdict;
        }
        let verdict = match timeout(CHECK_TIMEOUT, self.list_anywhere(schedule)).await {
            Ok(Ok(found)) => self.vanished(&history, &found),
            Ok(Err(why)) => Some(why),
            Err(_) => Some(format!("the backups in {} could not be listed in time", schedule.destination)),
        };
        self.verdict.put(taken_at, verdict.clone(), VERDICT_TTL);
        verdict
    }

    /// Lists the backups at the schedule's destination.
    ///
    /// # Errors
    /// Returns the reason why the schedule's node cannot list them, unless another node can. Also fails if they
    /// have vanished.
    pub async fn list(&self, permit: Permit<'_>, schedule: &BackupSchedule) -> Result<BackupList, String> {
        let (history, found) = (self.history(permit), self.list_anywhere(schedule).await?);
        match self.vanished(&history, &found) {
            Some(why) if found.count == 0 => Err(why),
            _ => Ok(found),
        }
    }

    /// Says so if the schedule's last good backup is not among those `found` at its destination.
    fn vanished(&self, history: &BackupHistory, found: &BackupList) -> Option<String> {
        let schedule = history.schedule.as_ref().filter(|schedule| schedule.destination == found.destination)?;
        let since = time_of_promised_backup(history)?;
        let is_listed = found.newest.iter().any(|backup| backup.is_good && backup.taken_at >= since);
        let (node, to) = (self.node_name(schedule.node), &schedule.destination);
        (!is_listed).then(|| format!("{node} finds no current backup in {to}, although one was made there"))
    }

    async fn list_anywhere(&self, schedule: &BackupSchedule) -> Result<BackupList, String> {
        let why = match self.list_on(schedule.node, &schedule.destination).await {
            Ok(list) => return Ok(list),
            Err(why) => format!("{} cannot list the backups: {why}", self.node_name(schedule.node)),
        };
        let cluster = self.view.load().cluster.clone();
        let mut others =
            Vec::from_iter(cluster.nodes.values().filter(|it| !it.record.state.is_gone()).map(|it| it.id()));
        others.retain(|node| *node != schedule.node);
        // On another machine, the same path may be another folder.
        if schedule.destination.starts_with('/') || others.is_empty() {
            return Err(why);
        }
        others.sort_by_key(|node| *node != self.node);
        others.truncate(MAX_SUBSTITUTES);
        let asked = select_ok(others.into_iter().map(|node| Box::pin(self.list_on(node, &schedule.destination))));
        asked.await.map(|(list, _)| list).map_err(|_| why)
    }

    async fn list_on(&self, node: NodeId, destination: &str) -> Result<BackupList, String> {
        let list = if node == self.node {
            self.list_locally().await?
        } else {
            match self.peers.call::<GetBackupList>(node, &()).await {
                Ok(answer) => answer.head?,
                Err(error) if error.fault() == Some(FaultKind::UnknownProtocol) => {
                    return Err("it runs an older release".to_owned());
                }
                Err(error) if error.fault().is_none() => return Err("it does not answer".to_owned()),
                Err(error) => return Err(causes(&error)),
            }
        };
        if list.destination == destination { Ok(list) } else { Err("its backup.to has just changed".to_owned()) }
    }

    async fn list_locally(&self) -> Result<BackupList, String> {
        let lister = self.lister.get().ok_or("it is still starting")?;
        let cluster = self.view.load().meta.cluster.unwrap_or_default();
        timeout(LIST_TIMEOUT, lister(cluster)).await.map_err(|_| "the destination does not answer in time")?
    }
}
