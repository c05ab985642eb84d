//! The backups that a cluster makes by itself, as `[backup]` asks.
//!
//! Every node runs this loop, and the [`BackupHistory`] decides between them. One node makes all backups, because a
//! folder may be local to it. Another one with the setting takes over when it has seen a backup overdue for a while. A
//! backup reads from its own node through the admin socket, exactly as `flotilla backup --data` does.

mod listing;
mod missing;
mod plan;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use flotilla_admin::{Backups, time_of_promised_backup};
use flotilla_base::{NodeId, Timestamp, causes};
use flotilla_cli::{Client, Progress};
use flotilla_consensus::Consensus;
use flotilla_registry::document::{BackupHistory, FailedBackup, GoodBackup};
use flotilla_runtime::{Backoff, Host, OpenBucket, Period, Periodic, Published};
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use self::{
    missing::Missing,
    plan::{Planner, Setting},
};
use super::{
    BackupConfig, BackupError, Report,
    arguments::{BlobChoice, new_passphrase},
    choice,
    create::{self, BackupOptions, BackupReport},
    lineage::Ancestry,
    location::Location,
    storage::Machine,
    turn::Turn,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The wait after a failed backup. It never exceeds the schedule's interval.
const RETRY: Backoff = Backoff { first: Duration::from_secs(10), max: Duration::from_secs(900) };
/// The least time between two backups, in which a command can get its turn.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Maximum attempts to record a result. If all fail, the turn runs out and the backup is made again.
const RECORD_ATTEMPTS: usize = 5;
/// Maximum length of a recorded reason, in characters.
const MAX_REASON_CHARS: usize = 1000;
/// How long a stopping node waits to give its turn back.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub struct ScheduleParts {
    pub node: NodeId,
    pub host: Host,
    pub consensus: Arc<Consensus>,
    pub backups: Arc<Backups>,
    /// The node's data folder, with its admin socket.
    pub data: PathBuf,
    pub settings: Published<BackupSettings>,
}

impl ScheduleParts {
    fn client(&self) -> Client {
        Client::by_socket(&self.data.join("admin.sock"), "us-east-1".to_owned())
    }
}

/// The settings that can change while the node runs. A backup ends with those with which it began.
#[derive(Clone)]
pub struct BackupSettings {
    pub config: BackupConfig,
    pub buckets: OpenBucket,
}

impl BackupSettings {
    fn setting(&self) -> Option<Setting> {
        let to = Location::parse(self.config.to.as_ref()?.as_ref()).ok()?;
        Some(Setting { to, interval: Duration::from_secs(self.config.every_seconds) })
    }

    /// Returns the values on which all nodes should agree. Their files and their way to a bucket may differ.
    fn shared_values(&self) -> BTreeMap<String, String> {
        let (Some(setting), config) = (self.setting(), &self.config) else { return BTreeMap::new() };
        let values = [
            ("to", setting.to.to_string().trim_end_matches('/').to_owned()),
            ("every_seconds", config.every_seconds.to_string()),
            ("keep", config.keep.to_string()),
            ("passphrase_file", config.passphrase_file.is_some().to_string()),
            ("sse", config.sse.clone().unwrap_or_default()),
            ("sse_kms_key_id", config.sse_kms_key_id.clone().unwrap_or_default()),
        ];
        values.map(|(key, value)| (key.to_owned(), value)).into()
    }
}

/// This node's part in the cluster's schedule. It ends when this is stopped or dropped.
pub struct Schedule(watch::Sender<()>);

impl Schedule {
    /// Starts following the schedule. The node's admin socket must be open.
    pub fn start(parts: ScheduleParts) -> Self {
        let (stop, stopped) = watch::channel(());
        parts.backups.set_lister(listing::lister(&parts));
        let settings = parts.settings.clone();
        parts.backups.set_settings_reader(Box::new(move || settings.load().shared_values()));
        let tasks = parts.host.tasks.clone();
        tasks.spawn_job("backup schedule", (Arc::new(parts), stopped), |(parts, stopped)| follow(parts, stopped));
        Self(stop)
    }

    /// Cancels a running backup, and waits briefly until its turn is free for another node.
    pub async fn stop(&self) {
        self.0.send_replace(());
        let _in_time = timeout(STOP_TIMEOUT, self.0.closed()).await;
    }
}

async fn follow(parts: Arc<ScheduleParts>, mut stopped: watch::Receiver<()>) {
    while follow_settings(&parts, parts.settings.load(), &mut stopped).await.is_some() {}
}

/// Follows the schedule until `settings` are replaced. Returns `None` if the node stops first.
async fn follow_settings(
    parts: &Arc<ScheduleParts>,
    settings: Arc<BackupSettings>,
    stopped: &mut watch::Receiver<()>,
) -> Option<()> {
    let setting = settings.setting();
    if setting.is_some() && !parts.consensus.view().load().meta.knows_buckets() {
        tracing::warn!("backup.to takes effect once all nodes run this release, and the upgrade is finished");
    }
    let mut planner = Planner { node: parts.node, setting, failures: 0, turn_id: 0, overdue_for: Duration::ZERO };
    let (mut job, mut missing) = (None, Missing::load(parts).await);
    loop {
        planner.turn_id = parts.host.entropy.u64();
        let setting = tokio::select! {
            biased;
            _ = stopped.changed() => return None,
            setting = wait_for_turn(parts, &settings, &mut planner, &mut job) => setting,
            never = Box::pin(missing.repeat_when_readable()) => match never {},
        };
        let Some(setting) = setting else { return Some(()) };
        job.get_or_insert_with(|| begin_job(parts));
        let (started, turn_id) = (parts.host.clock.now(), planner.turn_id);
        let Some(outcome) = back_up(parts.clone(), settings.clone(), setting.clone(), turn_id, stopped.clone()).await
        else {
            let release = |history: &mut BackupHistory, _| history.turn.take_if(|turn| turn.id == turn_id);
            let _best_effort = timeout(STOP_TIMEOUT, parts.backups.change_history(release)).await;
            return None;
        };
        // Another node may have the right passphrase, but would lack the same blobs.
        let is_fit = outcome.as_ref().is_ok_and(|(made, _)| made.blobs_without_keys == 0 && !made.has_later_passphrase);
        planner.failures = if is_fit { 0 } else { planner.failures.saturating_add(1) };
        missing.replace(outcome.as_ref().map_or(&[], |(made, _)| &made.missing_blobs)).await;
        record(parts, &planner, &setting, started, outcome).await;
    }
}

/// Keeps the recorded schedule equal to this node's setting, until the node has the turn to make a backup.
/// Returns `None` if `settings` are replaced first.
async fn wait_for_turn(
    parts: &ScheduleParts,
    settings: &Arc<BackupSettings>,
    planner: &mut Planner,
    job: &mut Option<Periodic>,
) -> Option<Setting> {
    let mut not_due_at = Instant::now();
    while Arc::ptr_eq(settings, &parts.settings.load()) {
        let (view, now) = (parts.consensus.view().load(), parts.host.clock.now());
        let known = view.documents.only::<BackupHistory>().cloned().unwrap_or_default();
        follow_history(parts, &known, job);
        let can_change = view.meta.knows_buckets() && !parts.consensus.is_isolated();
        if !can_change || !plan::is_due(&known, now) {
            not_due_at = Instant::now();
        }
        planner.overdue_for = not_due_at.elapsed();
        let advance = |history: &mut BackupHistory, now| {
            let cluster = parts.consensus.view().load().cluster.clone();
            let members = Vec::from_iter(cluster.nodes.values().map(|node| (node.id(), node.record.state)));
            planner.advance(history, now, &members)
        };
        // Trying it on the local view first spares the leader a barrier for each check.
        let mut planned = known.clone();
        if can_change && (advance(&mut planned, now) || planned != known) {
            match (parts.backups.change_history(advance).await, &planner.setting) {
                (Ok(true), Some(setting)) => return Some(setting.clone()),
                (Err(error), _) => tracing::debug!(error = causes(&error), "failed to change the schedule of backups"),
                _ => {}
            }
        }
        drop(view);
        sleep(CHECK_INTERVAL).await;
    }
    None
}

/// Shows the schedule in the timetable of the node that makes the backups.
fn follow_history(parts: &ScheduleParts, history: &BackupHistory, job: &mut Option<Periodic>) {
    let Some(schedule) = history.schedule.as_ref().filter(|schedule| schedule.node == parts.node) else {
        *job = None;
        return;
    };
    let job = job.get_or_insert_with(|| begin_job(parts));
    // A backup from before the schedule would make it look overdue at once. State time may lag, hence the interval.
    if let Some(good) = history.last_good.as_ref().filter(|it| it.taken_at.plus(schedule.interval) >= schedule.since) {
        job.succeeded_at(good.taken_at);
    }
}

fn begin_job(parts: &ScheduleParts) -> Periodic {
    Periodic::begin(&parts.host, "backup", Period::of(Duration::from_secs(parts.settings.load().config.every_seconds)))
}

/// Makes one backup, and returns its report and location. Returns `None` if the node stops first.
async fn back_up(
    parts: Arc<ScheduleParts>,
    settings: Arc<BackupSettings>,
    setting: Setting,
    turn_id: u64,
    mut stopped: watch::Receiver<()>,
) -> Option<Result<(BackupReport, Location), BackupError>> {
    let (blocking, runtime) = (parts.host.blocking, Handle::current());
    // A backup reads files and hashes on its own thread, which must not be one that serves requests.
    let run = move || {
        let work = Box::pin(async {
            let view = parts.consensus.view().load();
            let own = view.meta.cluster.unwrap_or_default();
            let machine =
                Machine { host: parts.host.clone(), buckets: settings.buckets.clone(), scratch: parts.data.clone() };
            let ancestry = Ancestry::of(&view, machine.open(setting.to.clone())?);
            drop(view);
            let options = BackupOptions {
                blobs: BlobChoice::Pushed,
                passphrase: new_passphrase(settings.config.passphrase_file.as_deref())?,
                replaces_passphrase: false,
                keep: Some(settings.config.keep),
                ancestry,
            };
            let to = machine.open(setting.to.join(&choice::subfolder(&own.to_string())))?;
            let node = parts.client();
            let turn = Turn { node: &node, id: turn_id, length: setting.turn_length() };
            let report =
                turn.during(create::create(&node, &to, &options, Some(&turn), &mut Progress::hidden())).await?;
            Ok((report, to.location))
        });
        runtime.block_on(async {
            tokio::select! {
                biased;
                _ = stopped.changed() => None,
                outcome = work => Some(outcome),
            }
        })
    };
    blocking.run(run).await
}

fn has_backed_up_before(parts: &ScheduleParts) -> bool {
    parts.consensus.view().load().documents.only::<BackupHistory>().and_then(time_of_promised_backup).is_some()
}

/// Records a backup's result, ends its turn, and sets the time of the next one.
async fn record(
    parts: &ScheduleParts,
    planner: &Planner,
    setting: &Setting,
    started: Timestamp,
    outcome: Result<(BackupReport, Location), BackupError>,
) {
    let now = parts.host.clock.now();
    let (good, problem, next_at) = match outcome {
        // `Missing` decides whether an incomplete backup is repeated early.
        Ok((report, to)) => {
            let good = GoodBackup { taken_at: report.taken_at, destination: to.to_string() };
            let problem =
                report.problem().map(|text| text.replace("give --passphrase-file", "set backup.passphrase_file"));
            // A schedule runs unattended, and the operator may not have the passphrase in this node's file.
            let is_good = report.is_good() && !report.has_later_passphrase;
            let vanished = (report.is_first && has_backed_up_before(parts)).then(|| {
                format!(
                    "it was made, but the earlier backups are gone from {to}: check that its volume or bucket \
                     is the right one"
                )
            });
            (
                is_good.then_some(good),
                problem.or(report.caveat.map(str::to_owned)).or(report.warning).or(vanished),
                started.plus(setting.interval).max(now.plus(MIN_PAUSE)),
            )
        }
        Err(error) => (None, Some(error.chain()), now.plus(RETRY.delay(planner.failures - 1).min(setting.interval))),
    };
    match &problem {
        Some(problem) => tracing::error!(to = %setting.to, problem, "a scheduled backup failed"),
        None => tracing::info!(to = %setting.to, seconds = now.since(started).as_secs(), "made a scheduled backup"),
    }
    let failure = problem.map(|text| FailedBackup { at: now, reason: text.chars().take(MAX_REASON_CHARS).collect() });
    let finish = |history: &mut BackupHistory, now| {
        if let Some(good) = good.clone() {
            history.record_good(good, now);
        }
        if history.turn.take_if(|turn| turn.id == planner.turn_id).is_some() {
            history.last_failure.clone_from(&failure);
            if let Some(schedule) = &mut history.schedule {
                schedule.next_at = next_at;
            }
        }
    };
    for _ in 0..RECORD_ATTEMPTS {
        match parts.backups.change_history(&finish).await {
            Ok(()) => return,
            Err(_) if parts.host.tasks.drain().is_begun() => return,
            Err(error) => tracing::warn!(error = causes(&error), "failed to record the result of a backup"),
        }
        sleep(CHECK_INTERVAL).await;
    }
}
