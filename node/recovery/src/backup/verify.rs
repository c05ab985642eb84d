//! `flotilla backup verify`: reads every state file, hashes every blob, and reports what a restore would lack.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    future::ready,
};

use flotilla_base::{ByteLen, Timestamp, count, count_with};
use flotilla_cli::{ByteProgress, Progress, ProgressUpdate, age, table};
use flotilla_oci::Digest;
use flotilla_runtime::ListedObject;
use flotilla_state::{OBJECT_FOLDER, ObjectId};
use futures_util::{Stream, TryStreamExt};
use serde::Serialize;

use super::{
    BackupError, Report,
    check::check,
    choice,
    contents::{BlobCounts, StateSummary},
    encrypted,
    holdings::{Copies, CopyName, Held, Holdings, Objects},
    index::BackupEntry,
    order::EntryName,
    set::BackupSet,
    storage::Storage,
};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VerifyReport {
    /// The location of the backups, which may be a subfolder of the given one.
    from: String,
    backups: Vec<VerifiedBackup>,
    blobs: u64,
    blobs_in_bytes: u64,
    /// The paths of the blob files that do not match their digest. Once they are deleted, the next backup copies those
    /// blobs again.
    damaged_blobs: Vec<String>,
    /// The backups that have a damaged state, and no entry in the index.
    unlisted_entries: Vec<String>,
    /// The paths of the blob files that the bucket does not deliver. They may be intact, as archived ones are.
    unreadable_blobs: Vec<String>,
    /// Set while the backups have different passphrases, or one has changes that the cluster has lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    /// The reports on the location's other backups, which a restore takes only if it is told to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    superseded: Vec<VerifyReport>,
    #[serde(skip)]
    now: Timestamp,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct VerifiedBackup {
    /// The name that selects the backup in `restore --at`.
    entry: String,
    log_index: u64,
    taken_at_ms: Timestamp,
    state_in_bytes: u64,
    has_keys: bool,
    /// Number of images, or `None` if the state is damaged.
    images: Option<u64>,
    /// The reason why the backup cannot be restored, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    damage: Option<String>,
    /// Whether the backup was made with blobs, that is, not with `--blobs none`.
    has_blobs: bool,
    /// Number of blobs that are encrypted with keys that the backup lacks.
    blobs_without_keys: u64,
    blobs: BlobCounts,
    /// Whether the backup lacks blobs although it is listed as good. Release 0.3.0 may have made it without them.
    lacks_promised_blobs: bool,
}

impl Report for VerifyReport {
    fn text(&self) -> String {
        let row = |backup: &VerifiedBackup| {
            [
                backup.entry.clone(),
                age(backup.taken_at_ms.seconds(), self.now),
                ByteLen(backup.state_in_bytes).to_string(),
                if backup.has_keys { "yes" } else { "no" }.to_owned(),
                backup.images.map_or_else(|| "DAMAGED".to_owned(), |images| images.to_string()),
                backup.blobs.held.to_string(),
                backup.blobs.upstream.to_string(),
                backup.blobs.missing.to_string(),
            ]
        };
        let header = ["ENTRY", "AGE", "STATE", "KEYS", "IMAGES", "BLOBS", "UPSTREAM", "MISSING"];
        let mut text = table(header, self.backups.iter().map(row));
        text += &format!("{} hashed, {}, in {}\n", count(self.blobs, "blob"), ByteLen(self.blobs_in_bytes), self.from);
        for backup in &self.backups {
            text.extend(backup.damage.iter().map(|why| format!("damaged  entry {}: {why}\n", backup.entry)));
        }
        text.extend(self.unlisted_entries.iter().map(|entry| format!("damaged  entry {entry}: its state\n")));
        text.extend(self.damaged_blobs.iter().map(|path| format!("damaged  {path}: remove it and make a backup\n")));
        text.extend(self.unreadable_blobs.iter().map(|path| format!("unreadable  {path}\n")));
        text.extend(self.warning.iter().map(|warning| format!("warning: {warning}\n")));
        let lacking = self.backups.last().filter(|newest| newest.blobs.missing > 0);
        let lacking = lacking.or_else(|| self.backups.iter().rfind(|backup| backup.lacks_promised_blobs));
        text += &lacking.map(|backup| backup.blobs.missing_text()).unwrap_or_default();
        text.extend(self.superseded.iter().map(|other| format!("\nsuperseded backups:\n{}", other.text())));
        text
    }

    fn problem(&self) -> Option<String> {
        let of_other = |other: &Self| {
            let damage = other.damage().or_else(|| other.broken_promises())?;
            Some(format!("in the superseded backups of {}, {damage}", other.from))
        };
        let newest = self.backups.iter().rfind(|backup| backup.has_blobs);
        let (missing, locked) = newest.map_or((0, 0), |newest| (newest.blobs.missing, newest.blobs_without_keys));
        let lacks_blobs = || format!("{} not in the newest backup", count_with(missing, "needed blob", "is", "are"));
        let lacks_keys =
            || format!("{} encrypted with keys that the newest backup lacks", count_with(locked, "blob", "is", "are"));
        self.damage()
            .or_else(|| (missing > 0).then(lacks_blobs))
            .or_else(|| self.broken_promises())
            .or_else(|| (locked > 0).then(lacks_keys))
            .or_else(|| self.superseded.iter().find_map(of_other))
    }
}

impl VerifyReport {
    fn damage(&self) -> Option<String> {
        let states = self.backups.iter().filter(|backup| backup.damage.is_some()).count() + self.unlisted_entries.len();
        match (states + self.damaged_blobs.len(), self.unreadable_blobs.len()) {
            (0, 0) => None,
            (0, unreadable) => Some(format!("the bucket does not deliver {}", count(unreadable as u64, "file"))),
            (damaged, _) => Some(format!("{} damaged", count_with(damaged as u64, "file", "is", "are"))),
        }
    }

    /// Names the backups that are listed as good, but lack blobs.
    fn broken_promises(&self) -> Option<String> {
        let entries = Vec::from_iter(self.backups.iter().filter(|it| it.lacks_promised_blobs).map(|it| &*it.entry));
        (!entries.is_empty()).then(|| format!("these earlier entries lack blobs: {}", entries.join(", ")))
    }
}

/// Checks all backups in `storage` and in its clusters' subfolders.
pub(super) async fn verify(storage: &Storage, progress: &mut Progress) -> Result<VerifyReport, BackupError> {
    let mut report = verify_set(&choice::choose(storage, None).await?, progress).await?;
    for set in choice::all_sets(storage).await? {
        if set.storage.location.to_string() != report.from {
            report.superseded.push(verify_set(&set, progress).await?);
        }
    }
    Ok(report)
}

async fn verify_set(set: &BackupSet, progress: &mut Progress) -> Result<VerifyReport, BackupError> {
    let Survey { backups, copies, named } = survey(set, progress).await?;
    let report = VerifyReport {
        from: set.storage.location.to_string(),
        backups,
        blobs: 0,
        blobs_in_bytes: 0,
        damaged_blobs: Vec::new(),
        unlisted_entries: set.index.unreadable.iter().map(ToString::to_string).collect(),
        unreadable_blobs: Vec::new(),
        warning: set.warning(),
        superseded: Vec::new(),
        now: set.storage.machine.host.clock.now(),
    };
    let object_bytes = named.values().map(|(_, files)| files.bytes);
    let total = object_bytes.fold(copies.bytes(), u64::saturating_add);
    let shown = ByteProgress { label: "blobs".into(), total, ..ByteProgress::default() };
    let checker = Checker {
        set,
        report: RefCell::new(report),
        shown: RefCell::new((shown, progress)),
        has_skipped: Cell::new(false),
    };
    let of_copy = |(copy, len): (CopyName, u64)| FileToCheck {
        name: copy.file(),
        digest: copy.digest,
        is_encrypted: !copy.tag.is_empty(),
        len,
    };
    checker.check_all(&set.storage, CopyName::list(set).map_ok(of_copy)).await?;
    for (objects, mut files) in named.into_values() {
        let listed = objects.storage.list(OBJECT_FOLDER).try_filter_map(|file| ready(Ok(files.take(file))));
        checker.check_all(&objects.storage, listed).await?;
        if !files.is_encrypted.is_empty() {
            if !set.has_dropped(set.backups()).await? {
                return Err(BackupError::Vanished(objects.storage.location.join(OBJECT_FOLDER)));
            }
            checker.has_skipped.set(true);
        }
    }
    let mut report = checker.report.into_inner();
    if checker.has_skipped.get() {
        // A file that has vanished may be one that the remaining backups need.
        report.backups = survey(set, progress).await?.backups;
    }
    report.damaged_blobs.sort_unstable();
    Ok(report)
}

struct Survey<'a> {
    backups: Vec<VerifiedBackup>,
    copies: Copies,
    /// The objects that the backups name, by their path.
    named: BTreeMap<&'a str, (Objects, NamedFiles)>,
}

/// Compares each backup's state with the listed files.
async fn survey<'a>(set: &'a BackupSet, progress: &mut Progress) -> Result<Survey<'a>, BackupError> {
    let copies = Copies::list(set, |_| true).await?;
    // Backups name mostly the same objects, so those of each path are listed and read once.
    let (mut named, mut backups) = (BTreeMap::new(), Vec::new());
    for entry in set.backups() {
        progress.show(&ProgressUpdate {
            text: format!("the state of entry {}", entry.log_index),
            ..ProgressUpdate::default()
        });
        let path = entry.objects.as_ref().map(|objects| objects.path.as_str());
        if let Some(path) = path.filter(|path| !named.contains_key(path))
            && let Some(objects) = Objects::of(set, entry).await?
        {
            named.insert(path, (objects, NamedFiles::default()));
        }
        let (objects, files) = path.and_then(|path| named.get_mut(path)).map(|(it, files)| (&*it, files)).unzip();
        let holdings = Holdings { copies: &copies, objects };
        let (images, encrypted, blobs, damage) = match examine(set, entry, holdings, files).await {
            Ok(contents) => (Some(contents.images), contents.encrypted, contents.blobs, None),
            // An outage says nothing about the backup.
            Err(error @ BackupError::Bucket { .. }) => return Err(error),
            Err(_) if set.has_dropped(std::slice::from_ref(entry)).await? => match set.find(None)?.folder() {
                newest if newest == entry.folder() => {
                    return Err(BackupError::Vanished(set.storage.location.join(&newest)));
                }
                _ => continue,
            },
            Err(error) => (None, 0, BlobCounts::default(), Some(error.chain())),
        };
        backups.push(VerifiedBackup {
            entry: EntryName::of(entry, set.backups()).to_string(),
            log_index: entry.log_index,
            taken_at_ms: entry.taken_at_ms,
            state_in_bytes: entry.state_in_bytes,
            has_keys: entry.has_keys,
            images,
            damage,
            has_blobs: entry.has_blobs(),
            lacks_promised_blobs: entry.is_good() && blobs.missing > 0,
            blobs_without_keys: if entry.has_keys { 0 } else { encrypted },
            blobs,
        });
    }
    Ok(Survey { backups, copies, named })
}

/// Reads a backup's state, checks its other files, and adds the objects that it names to `files`.
async fn examine(
    set: &BackupSet,
    entry: &BackupEntry,
    holdings: Holdings<'_>,
    files: Option<&mut NamedFiles>,
) -> Result<StateSummary, BackupError> {
    let state = set.state(entry).await?;
    let summary = state.summarize(holdings)?;
    if entry.has_keys {
        set.keys(entry).await?;
    }
    let (Some(files), Some(objects), Some(named)) = (files, holdings.objects, &entry.objects) else {
        return Ok(summary);
    };
    for blob in state.blobs()? {
        let blob = blob?;
        if let Some(Held::Object(id, len)) = holdings.find(&blob) {
            files.add(&id.name(&blob.digest), blob.form.is_encrypted(), blob.form.file_len(len));
        }
    }
    let at = objects.storage.location.join(&named.keep_list);
    let Some(list) = objects.storage.read_small(&named.keep_list).await? else {
        return Err(BackupError::Unprotected(at));
    };
    set.check_owns_keep_list(entry)?;
    let text = flotilla_base::text::decode(&list).unwrap_or_default();
    let listed = BTreeSet::from_iter(text.lines().filter_map(|line| u64::from_str_radix(line.trim(), 16).ok()));
    match state.object_nonces()?.iter().all(|nonce| listed.contains(nonce)) {
        true => Ok(summary),
        false => Err(BackupError::Damaged(at)),
    }
}

/// The objects that remain to be checked. Their names would take too much memory, so a second listing supplies them.
#[derive(Default)]
struct NamedFiles {
    /// Whether each object is encrypted, by the hash of its name.
    is_encrypted: BTreeMap<u128, bool>,
    bytes: u64,
}

impl NamedFiles {
    fn key(name: &str) -> u128 {
        blake3::hash(name.as_bytes()).as_bytes().first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes))
    }

    fn add(&mut self, name: &str, is_encrypted: bool, len: u64) {
        if self.is_encrypted.insert(Self::key(name), is_encrypted).is_none() {
            self.bytes = self.bytes.saturating_add(len);
        }
    }

    fn take(&mut self, file: ListedObject) -> Option<FileToCheck> {
        let (digest, _) = ObjectId::parse(&file.name)?;
        let is_encrypted = self.is_encrypted.remove(&Self::key(&file.name))?;
        Some(FileToCheck { name: file.name, digest, is_encrypted, len: file.len })
    }
}

struct FileToCheck {
    name: String,
    digest: Digest,
    is_encrypted: bool,
    len: u64,
}

/// The state that the checks of several files share.
struct Checker<'a> {
    set: &'a BackupSet,
    report: RefCell<VerifyReport>,
    shown: RefCell<(ByteProgress, &'a mut Progress)>,
    has_skipped: Cell<bool>,
}

impl Checker<'_> {
    async fn check_all(
        &self,
        storage: &Storage,
        files: impl Stream<Item = Result<FileToCheck, BackupError>>,
    ) -> Result<(), BackupError> {
        let with_len = |file: FileToCheck| {
            let len = file.len;
            (file, len)
        };
        storage.for_each(files.map_ok(with_len), async |file| self.check(storage, file).await).await
    }

    async fn check(&self, storage: &Storage, file: FileToCheck) -> Result<(), BackupError> {
        let on_read = |len: usize| {
            let (shown, progress) = &mut *self.shown.borrow_mut();
            shown.done = shown.done.saturating_add(len as u64);
            progress.show_bytes(shown);
            let fraction = Some((shown.done, shown.total));
            progress.print(&ProgressUpdate { text: "blobs".into(), fraction, seconds_left: None });
        };
        let at = storage.location.join(&file.name);
        let read = async || {
            let content = storage.read(&file.name).await?.ok_or_else(|| BackupError::Vanished(at.clone()))?;
            check(content, &file.digest, file.is_encrypted, on_read).await
        };
        let is_intact = match self.set.unless_unreadable(self.set.find(None)?, read).await {
            Err(BackupError::Vanished(_)) if self.set.has_dropped(self.set.backups()).await? => {
                self.has_skipped.set(true);
                return Ok(());
            }
            Ok(None) => {
                self.report.borrow_mut().unreadable_blobs.push(at.to_string());
                return Ok(());
            }
            checked => checked? == Some(true),
        };
        let len = if file.is_encrypted { encrypted::blob_len(file.len) } else { file.len };
        let mut report = self.report.borrow_mut();
        report.blobs += 1;
        report.blobs_in_bytes = report.blobs_in_bytes.saturating_add(len);
        if !is_intact {
            report.damaged_blobs.push(at.to_string());
        }
        Ok(())
    }
}
