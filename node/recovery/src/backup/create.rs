//! `flotilla backup`, which works in four steps:
//! 1. Download a snapshot of the state.
//! 2. Download the blobs that the snapshot refers to, unless the destination already has them, as copies or objects.
//! 3. Add the backup to `backup.json`.
//! 4. Delete older backups.
//!
//! If a backup is interrupted, the next one reuses the blobs that were already downloaded. Downloads are written in
//! parts, so memory use does not grow with their size.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use flotilla_aws::{
    flotilla::{CreateBackup, CreateBackupInput, CreateBackupOutput, FinishBackup, FinishBackupInput},
    secretsmanager::Sensitive,
};
use flotilla_base::{ByteLen, Secret, Timestamp, count, count_with};
use flotilla_cli::{ByteProgress, CliError, Client, Progress, ProgressUpdate, facts};
use flotilla_storage::Passphrase;
use futures_util::stream;
use serde::Serialize;
use tokio::time::timeout;

use super::{
    BackupError, Report,
    arguments::BlobChoice,
    bucket::BucketWriter,
    contents::{BackupState, StateBlob},
    download::{Download, FetchOutcome, StateDownload},
    folder::FolderWriter,
    holdings::{Held, Holdings},
    index::{BackupEntry, Descent},
    lineage::Ancestry,
    location::Location,
    passphrases, rollback, scrub,
    storage::Storage,
    turn::Turn,
    writer::Writer,
};

/// The length of a command's turn. The next backup waits this long after a command was killed.
const TURN_LENGTH: Duration = Duration::from_secs(30);
const RECORD_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a failed backup waits for a bucket to delete its files.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of missing blobs that are listed by digest.
const MAX_LISTED_BLOBS: usize = 100;

#[derive(Default)]
pub(super) struct BackupOptions {
    pub(super) blobs: BlobChoice,
    pub(super) passphrase: Option<Secret>,
    /// Whether the passphrases of all earlier backups stop counting.
    pub(super) replaces_passphrase: bool,
    pub(super) keep: Option<u32>,
    pub(super) ancestry: Option<Ancestry>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackupReport {
    log_index: u64,
    state_in_bytes: u64,
    has_keys: bool,
    /// Number of blobs that this backup copied.
    blobs: u64,
    blobs_in_bytes: u64,
    /// Number of blobs that were already in the destination.
    blobs_held: u64,
    /// Number of blobs that the backup names in the cluster's bucket.
    blobs_in_bucket: u64,
    /// Number of blobs that were not copied because their images were deleted while the backup ran. They do not make
    /// the command fail, but the backup is not good.
    blobs_gone: u64,
    /// Number of cached blobs that have no upstream, and that the cluster does not have either.
    blobs_lost_before: u64,
    /// Number of required blobs of which no reachable node has an intact copy.
    blobs_missing: u64,
    pub(super) missing_blobs: Vec<String>,
    /// Number of blobs that cannot be restored, because they are encrypted with keys that the backup does not include.
    pub(super) blobs_without_keys: u64,
    older_removed: u64,
    /// The reason why older backups could not be removed. The new one is unharmed.
    #[serde(skip_serializing_if = "Option::is_none")]
    removal_error: Option<String>,
    /// Says why the backup is not good, if that does not make the command fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) caveat: Option<&'static str>,
    /// Set while the location's backups have different passphrases, or one has changes that the cluster has lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) warning: Option<String>,
    /// Whether the backup lacks the passphrase that the location had first, or that the operator confirmed.
    #[serde(skip)]
    pub(super) has_later_passphrase: bool,
    /// Whether the location had no other backup.
    #[serde(skip)]
    pub(super) is_first: bool,
    /// Whether the cluster now counts this backup in `status` and its metrics.
    is_recorded: bool,
    #[serde(skip)]
    pub(super) taken_at: Timestamp,
    #[serde(skip)]
    omits_blobs: bool,
}

impl BackupReport {
    /// Returns whether the backup restores every image that no upstream can supply.
    pub(super) fn is_good(&self) -> bool {
        self.blobs_missing == 0 && self.blobs_without_keys == 0 && !self.omits_blobs && self.caveat.is_none()
    }

    fn count(&mut self, state: &BackupState, blob: &StateBlob, outcome: FetchOutcome) {
        match outcome {
            FetchOutcome::Copied(len) => {
                self.blobs += 1;
                self.blobs_in_bytes = self.blobs_in_bytes.saturating_add(len);
            }
            FetchOutcome::Absent | FetchOutcome::Gone if state.is_last_copy(blob) => self.blobs_lost_before += 1,
            FetchOutcome::Gone => {
                self.blobs_gone += 1;
                if state.needs(blob) {
                    self.caveat = Some("the backup lacks blobs of images that were deleted while it ran");
                }
            }
            // A cached blob can be fetched from its upstream again, so it is not missing.
            FetchOutcome::Absent if !blob.record.is_durable() => {}
            FetchOutcome::Absent | FetchOutcome::Unreadable => {
                self.blobs_missing += 1;
                if self.missing_blobs.len() < MAX_LISTED_BLOBS {
                    self.missing_blobs.push(blob.digest.to_string());
                }
            }
        }
    }
}

impl Report for BackupReport {
    fn text(&self) -> String {
        let keys = match self.has_keys {
            true => "encrypted with the passphrase",
            false => "none: a restore will lack access keys, tokens and the values of secrets",
        };
        let copied = format!("{} copied, {}", self.blobs, ByteLen(self.blobs_in_bytes));
        let or_none = |count: u64, text: &str| (count > 0).then(|| format!("{count} {text}"));
        let missing: String = self.missing_blobs.iter().map(|digest| format!("missing  {digest}\n")).collect();
        let facts = facts([
            ("backup", Some(format!("entry {}, {}", self.log_index, ByteLen(self.state_in_bytes)))),
            ("keys", Some(keys.to_owned())),
            ("blobs", Some(format!("{copied}; {} already present", self.blobs_held))),
            ("named", or_none(self.blobs_in_bucket, "blobs that the cluster keeps in this bucket")),
            ("gone", or_none(self.blobs_gone, "blobs of images that were deleted meanwhile")),
            ("lost before", or_none(self.blobs_lost_before, "cached blobs that have no upstream and no copy")),
            ("removed", or_none(self.older_removed, "older backups")),
            ("not good", self.caveat.map(str::to_owned)),
            ("warning", self.warning.clone()),
        ]);
        facts + &missing
    }

    fn problem(&self) -> Option<String> {
        match (self.blobs_missing, self.blobs_without_keys) {
            (0, 0) => {
                self.removal_error.as_ref().map(|why| format!("the backup was made, but older ones remain: {why}"))
            }
            (0, locked) => Some(format!(
                "{} encrypted with keys that this backup lacks, and cannot be restored: give \
                 --passphrase-file",
                count_with(locked, "blob", "is", "are")
            )),
            (missing, _) => Some(format!(
                "{} not in the backup: no reachable node has an intact copy",
                count_with(missing, "blob", "is", "are")
            )),
        }
    }
}

/// Makes a backup for the command: takes the turn if it goes to a bucket, and records it in the cluster.
pub(super) async fn create_and_record(
    node: &Client,
    to: &Storage,
    options: &BackupOptions,
    progress: &mut Progress,
) -> Result<BackupReport, BackupError> {
    let turn = to.is_bucket().then(|| Turn { node, id: to.machine.host.entropy.u64(), length: TURN_LENGTH });
    let mut made = match &turn {
        Some(turn) if !turn.take(progress).await? => return Err(BackupError::NoFreeTurn),
        Some(turn) => turn.during(create(node, to, options, Some(turn), progress)).await,
        None => create(node, to, options, None, progress).await,
    };
    let good = made.as_mut().ok().filter(|report| report.is_good());
    let input = FinishBackupInput {
        taken_at: good.as_ref().map_or(0.0, |report| report.taken_at.seconds()),
        destination: good.as_ref().map(|_| to.location.absolute()),
        turn_id: turn.map(|turn| turn.id),
    };
    if good.is_some() || input.turn_id.is_some() {
        // The backup stands even if this fails, as it does on a node of an earlier release.
        let finished = timeout(RECORD_TIMEOUT, node.call::<FinishBackup>(&input)).await;
        if let Some(report) = good {
            report.is_recorded = matches!(finished, Ok(Ok(_)));
        }
    }
    made
}

/// Makes a backup. One that goes to a bucket needs a `turn`.
pub(super) async fn create(
    node: &Client,
    to: &Storage,
    options: &BackupOptions,
    turn: Option<&Turn<'_>>,
    progress: &mut Progress,
) -> Result<BackupReport, BackupError> {
    progress.show(&ProgressUpdate {
        text: "waiting for the node to snapshot its state".into(),
        ..ProgressUpdate::default()
    });
    let passphrase = options.passphrase.as_ref().and_then(Secret::expose_str);
    let input = CreateBackupInput { passphrase: passphrase.map(|text| Sensitive(text.to_owned())) };
    let new = node.call_patiently::<CreateBackup>(&input).await.map_err(CliError::from)?;
    match &to.location {
        Location::Bucket(_) => {
            let writer = BucketWriter::begin(to, &new, options.keep).await?;
            Box::pin(write_or_abandon(writer, node, &new, options, turn, progress)).await
        }
        Location::Folder(path) => {
            let writer = FolderWriter::begin(to, path, &new, options.keep).await?;
            Box::pin(write_or_abandon(writer, node, &new, options, turn, progress)).await
        }
    }
}

async fn write_or_abandon(
    mut writer: impl Writer,
    node: &Client,
    new: &CreateBackupOutput,
    options: &BackupOptions,
    turn: Option<&Turn<'_>>,
    progress: &mut Progress,
) -> Result<BackupReport, BackupError> {
    let written = write(&mut writer, node, new, options, turn, progress).await;
    if let Err(error) = &written {
        // The first error is the one to report, and the next backup that succeeds deletes the rest.
        let _best_effort = timeout(ABANDON_TIMEOUT, writer.abandon(error)).await;
    }
    written
}

async fn write(
    writer: &mut impl Writer,
    node: &Client,
    new: &CreateBackupOutput,
    options: &BackupOptions,
    turn: Option<&Turn<'_>>,
    progress: &mut Progress,
) -> Result<BackupReport, BackupError> {
    let mut entry = BackupEntry {
        log_index: new.log_index,
        // The cast is safe: `taken_at` counts seconds since 1970, so it is never negative.
        taken_at_ms: Timestamp((new.taken_at * 1000.0).round() as u64),
        state_in_bytes: new.size_in_bytes,
        blobs: options.blobs,
        has_keys: new.keys.is_some(),
        keys_hash: new.keys.as_ref().map(|keys| blake3::hash(&keys.0).to_string()),
        is_incomplete: new.lacks_majority,
        ..BackupEntry::default()
    };
    let passphrase = options.passphrase.as_ref().map(|passphrase| Passphrase::of(passphrase.expose()));
    if let Some(passphrase) = &passphrase {
        entry.passphrase_number = passphrases::number_of(writer.set(), passphrase).await?;
    }
    let state = writer.receive_state(&mut entry, StateDownload { node, new, progress }).await?;
    let (mut copies, objects) = writer.holdings(&mut entry, &state).await?;
    if entry.has_blobs() {
        let listed = Holdings { copies: &copies, objects: objects.as_ref() };
        let damaged = scrub::find_damaged(writer.set(), &state, listed, entry.taken_at_ms).await?;
        copies.distrust(&damaged);
    }
    let holdings = Holdings { copies: &copies, objects: objects.as_ref() };
    let mut report = blobs(node, writer, &entry, &state, holdings, progress).await?;
    if new.lacks_majority {
        report.caveat = Some("the backup may lack the latest changes, because its node reached no majority");
    }
    (entry.is_incomplete, entry.lost_before) = (!report.is_good(), report.blobs_lost_before);
    // The operator may just have forgotten the file, unless the backup can do without keys.
    entry.confirms_passphrase = options.replaces_passphrase && (entry.has_keys || report.is_good());
    rollback::note(&mut writer.set().index, &mut entry, new.log_summary.as_ref());
    writer.prepare(&mut entry, &state, holdings, new.keys.as_ref().map(|keys| &keys.0[..])).await?;
    if let Some(ancestry) = &options.ancestry {
        report.warning = passphrases::compare_with_ancestor(writer.set(), ancestry, passphrase.as_ref()).await;
        // Only a good backup may take the place of the old cluster's.
        if report.is_good() && report.warning.is_none() {
            let since_ms = ancestry.taken_at.unwrap_or(entry.taken_at_ms);
            writer.set().index.descent.get_or_insert(Descent { ancestors: vec![ancestry.cluster.clone()], since_ms });
        }
    }
    let index = &mut writer.set().index;
    report.is_first = index.backups.is_empty();
    index.is_passphrase_confirmed |= entry.confirms_passphrase;
    for earlier in &mut index.backups {
        earlier.is_passphrase_replaced |= entry.confirms_passphrase && earlier.passphrase() != entry.passphrase();
    }
    report.has_later_passphrase =
        report.warning.is_some() || index.passphrases().first().is_some_and(|first| entry.passphrase() != Some(*first));
    let confirm = async || match turn {
        Some(turn) => turn.confirm().await,
        None => Ok(()),
    };
    confirm().await?;
    writer.commit(entry).await?;
    report.warning = report.warning.take().or(writer.set().warning());
    // If the turn was lost in between, the next run may not have seen this backup, and may have deleted it.
    confirm().await?;
    match writer.clean_up(Some(&state)).await {
        Ok(removed) => report.older_removed = removed,
        Err(error) => report.removal_error = Some(error.chain()),
    }
    Ok(report)
}

/// Copies the blobs that the backup should include and that `holdings` lack.
async fn blobs(
    node: &Client,
    writer: &mut impl Writer,
    entry: &BackupEntry,
    state: &BackupState,
    holdings: Holdings<'_>,
    progress: &mut Progress,
) -> Result<BackupReport, BackupError> {
    let (storage, writer) = (writer.set().storage.clone(), &*writer);
    let mut report = BackupReport {
        log_index: entry.log_index,
        state_in_bytes: entry.state_in_bytes,
        has_keys: entry.has_keys,
        taken_at: entry.taken_at_ms,
        omits_blobs: entry.blobs == BlobChoice::None,
        ..BackupReport::default()
    };
    let included = || {
        let is_included =
            |blob: &Result<StateBlob, _>| blob.as_ref().map_or(true, |it| entry.blobs.includes(state, it));
        state.blobs().map(|blobs| blobs.filter(is_included))
    };
    let (mut wanted, mut total_bytes) = (0u64, 0u64);
    for blob in included()? {
        let blob = blob?;
        report.blobs_without_keys += u64::from(blob.form.needs_cluster_keys && !entry.has_keys);
        match holdings.find(&blob) {
            Some(Held::Copy(..)) => report.blobs_held += 1,
            Some(Held::Object(..)) => report.blobs_in_bucket += 1,
            None => (wanted, total_bytes) = (wanted + 1, total_bytes.saturating_add(blob.len())),
        }
    }
    let text = format!("{}, {}", count(wanted, "blob"), ByteLen(total_bytes));
    let shown = RefCell::new(ByteProgress { total: total_bytes, ..ByteProgress::default() });
    let (report, progress, number) = (RefCell::new(report), RefCell::new(progress), Cell::new(0u64));
    let copy = async |blob: StateBlob| {
        number.set(number.get() + 1);
        shown.borrow_mut().label = format!("blob {} of {wanted}", number.get());
        progress.borrow_mut().show_bytes(&shown.borrow());
        let mut counted = 0;
        let on_progress = |bytes: u64| {
            let (mut shown, mut progress) = (shown.borrow_mut(), progress.borrow_mut());
            shown.done = shown.done.saturating_add(bytes - std::mem::replace(&mut counted, bytes));
            progress.show_bytes(&shown);
            let fraction = Some((shown.done, total_bytes));
            progress.print(&ProgressUpdate { text: text.clone(), fraction, seconds_left: None });
        };
        let outcome = match writer.put_blob(Download::new(node, &blob.digest), &blob, on_progress).await? {
            // An earlier backup has the last copy, perhaps under other keys, so this one must not push it out.
            FetchOutcome::Absent if state.needs(&blob) && holdings.copies.has_any_of(&blob.digest) => {
                FetchOutcome::Unreadable
            }
            outcome => outcome,
        };
        if !outcome.is_copied() {
            let mut shown = shown.borrow_mut();
            (shown.done, shown.total) = (shown.done.saturating_sub(counted), shown.total.saturating_sub(blob.len()));
        }
        report.borrow_mut().count(state, &blob, outcome);
        Ok(())
    };
    let lacking = |blob: StateBlob| {
        let len = blob.len();
        holdings.find(&blob).is_none().then_some((blob, len))
    };
    storage.for_each(stream::iter(included()?.filter_map(|blob| blob.map(lacking).transpose())), copy).await?;
    Ok(report.into_inner())
}
