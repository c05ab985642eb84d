//! Reads the backups of one cluster in one location. Reading never writes, so the location may be read-only.
//!
//! `folder` and `bucket` describe the two layouts. Either can be read from either medium, so backups may be copied
//! between them with other tools.

use std::{collections::BTreeSet, future::ready, time::Duration};

use flotilla_aws::flotilla::CreateBackupOutput;
use flotilla_storage::{ExportedKeys, Passphrase};
use flotilla_transfer::keep_lists;
use flotilla_upstream::JOB_PATIENCE;
use futures_util::{TryStreamExt, future::join};
use tokio::time::{Instant, sleep};

use super::{
    BackupError,
    contents::BackupState,
    index::{BackupEntry, INDEX, Index, RUNS, Run},
    location::Location,
    order::{self, EntryName},
    passphrases, rebuild, rollback,
    storage::Storage,
};

/// Maximum attempts to read a bucket's newest index, which a running backup may replace at that moment.
const MAX_ATTEMPTS: usize = 3;
/// The pauses before a read is repeated that has failed although the bucket works. A proxy may have failed once.
const REREAD_PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(2)];

pub(super) struct BackupSet {
    pub(super) storage: Storage,
    pub(super) index: Index,
}

impl BackupSet {
    /// Reads the index. Returns `None` if the location has no backups.
    ///
    /// # Errors
    /// Fails if the index cannot be read or parsed, or has a newer format than this program knows.
    pub(super) async fn read(storage: &Storage) -> Result<Option<Self>, BackupError> {
        let (plain, runs) = Box::pin(join(Self::read_index(storage, INDEX), Self::read_newest_run(storage))).await;
        let Some(mut plain) = plain? else {
            return match runs? {
                None => Box::pin(rebuild::without_index(storage)).await,
                set => Ok(set),
            };
        };
        rebuild::add_unlisted(&mut plain)?;
        // The operator may have copied a bucket's backups and a folder's to the same place.
        let age = |set: &Self| set.backups().last().map(|newest| (newest.cluster_epoch, newest.taken_at_ms));
        let runs = match runs {
            // The operator may keep another folder of that name beside the backups.
            Err(BackupError::Io { operation: "list" | "examine", .. }) => None,
            runs => runs?,
        };
        match runs {
            Some(runs) if runs.index.cluster_id != plain.index.cluster_id => {
                Err(BackupError::TwoLayouts(storage.location.clone()))
            }
            Some(runs) if age(&runs) >= age(&plain) => Ok(Some(runs)),
            _ => Ok(Some(plain)),
        }
    }

    /// Reads an earlier index of a bucket that lists the backup `at`, if that was deleted and has been brought back.
    pub(super) async fn earlier(&self, at: EntryName) -> Result<Option<Self>, BackupError> {
        if self.index.has_bucket_format()
            && let Some(plain) = Self::read_index(&self.storage, INDEX).await?
            && self.find(Some(at)).is_err()
            && plain.find(Some(at)).is_ok()
        {
            return Ok(Some(plain));
        }
        let files: BTreeSet<String> = self.storage.list(RUNS).map_ok(|file| file.name).try_collect().await?;
        // An index that began before this one may have another backup of the same name.
        let end = if self.find(Some(at)).is_ok() { self.index.first_run.unwrap_or(0) } else { u64::MAX };
        let is_index = |name: &&String| matches!(Run::of_file(name), Some((run, INDEX)) if run.number < end);
        for name in files.iter().rev().filter(is_index) {
            let has_backup = |set: &Self| set.find(Some(at)).is_ok_and(|backup| files.contains(&backup.state()));
            match Self::read_index(&self.storage, name).await {
                Ok(Some(set)) if has_backup(&set) => return Ok(Some(set)),
                // A damaged index that has been replaced must not prevent the restore of another backup.
                Ok(_) | Err(BackupError::Index { .. } | BackupError::Io { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns whether retention has dropped one of `backups` since this set was read.
    pub(super) async fn has_dropped(&self, backups: &[BackupEntry]) -> Result<bool, BackupError> {
        let Some(now) = Self::read(&self.storage).await? else { return Ok(false) };
        Ok(backups.iter().any(|backup| now.backups().iter().all(|other| other.folder() != backup.folder())))
    }

    /// Returns the result of `read`, or `None` if the bucket keeps failing for it but delivers the state of `backup`.
    pub(super) async fn unless_unreadable<T>(
        &self,
        backup: &BackupEntry,
        read: impl AsyncFn() -> Result<T, BackupError>,
    ) -> Result<Option<T>, BackupError> {
        let (began, mut pauses) = (Instant::now(), REREAD_PAUSES.into_iter());
        loop {
            let error = match read().await {
                Err(error @ BackupError::Bucket { .. }) if self.storage.read(&backup.state()).await.is_ok() => error,
                read => return read.map(Some),
            };
            let Some(pause) = pauses.next().filter(|_| began.elapsed() < JOB_PATIENCE) else {
                tracing::warn!(error = error.chain(), "one request keeps failing, although the bucket works");
                return Ok(None);
            };
            sleep(pause).await;
        }
    }

    async fn read_index(storage: &Storage, name: &str) -> Result<Option<Self>, BackupError> {
        let Some(bytes) = storage.read_small(name).await? else { return Ok(None) };
        let mut set = Self { storage: storage.clone(), index: Index::decode(&bytes, &storage.location.join(name))? };
        set.index.backups = order::in_order(&set).await;
        Ok(Some(set))
    }

    /// Reads the newest index in a bucket's layout.
    async fn read_newest_run(storage: &Storage) -> Result<Option<Self>, BackupError> {
        let mut name = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let Some(newest) = newest_run_with(storage, INDEX).await? else { return Ok(None) };
            name = newest.file(INDEX);
            if let Some(set) = Self::read_index(storage, &name).await? {
                return Ok(Some(set));
            }
        }
        Err(BackupError::Missing(storage.location.join(&name)))
    }

    /// Reads or begins the set to which `new` will be added.
    ///
    /// # Errors
    /// Fails as [`BackupSet::read`], and if the location belongs to another cluster or has the other medium's layout.
    pub(super) async fn for_writing(storage: &Storage, new: &CreateBackupOutput) -> Result<Self, BackupError> {
        let Some(set) = Self::read(storage).await? else {
            return Ok(Self { storage: storage.clone(), index: Index::new(&new.cluster_id, &new.account_id) });
        };
        let at = storage.location.clone();
        if set.index.cluster_id != new.cluster_id {
            let (existing, requested) = (set.index.cluster_id, new.cluster_id.clone());
            return Err(BackupError::OtherCluster { at, existing, requested });
        }
        if set.index.has_bucket_format() != storage.is_bucket() {
            return Err(BackupError::OtherLayout(at));
        }
        Ok(set)
    }

    /// Returns how the names of this location's keep lists begin. Other locations have others, even those of the same
    /// cluster, so that no retention removes a list of theirs.
    pub(super) fn keep_list_prefix(&self) -> String {
        let path = if let Location::Bucket(url) = &self.storage.location { url.path() } else { "" };
        let place = blake3::hash(path.as_bytes()).to_hex();
        format!("{}/backup-{}-{}-", keep_lists::FOLDER, self.index.cluster_id, &place[..16])
    }

    /// Checks that the backup's keep list, if it has one, lasts as long as the backup does.
    ///
    /// # Errors
    /// Fails if the backup was copied from another path, whose retention deletes the list.
    pub(super) fn check_owns_keep_list(&self, backup: &BackupEntry) -> Result<(), BackupError> {
        match &backup.objects {
            Some(named) if self.storage.is_bucket() && !named.keep_list.starts_with(&self.keep_list_prefix()) => {
                Err(BackupError::BorrowedKeepList)
            }
            _ => Ok(()),
        }
    }

    /// Returns what the operator must decide before retention may drop all older backups.
    pub(super) fn warning(&self) -> Option<String> {
        [rollback::warning(self), passphrases::warning(self)]
            .into_iter()
            .flatten()
            .reduce(|one, other| one + ". Also, " + &other)
    }

    /// Returns the backups, oldest first.
    pub(super) fn backups(&self) -> &[BackupEntry] {
        &self.index.backups
    }

    /// Returns the newest backup that fits `at`, or the newest of all if `at` is `None`.
    ///
    /// # Errors
    /// Fails if there is no such backup.
    pub(super) fn find(&self, at: Option<EntryName>) -> Result<&BackupEntry, BackupError> {
        match at {
            Some(at) => self.backups().iter().rfind(|backup| at.fits(backup)).ok_or(BackupError::NoEntry(at)),
            None => self.backups().last().ok_or_else(|| BackupError::NoBackup(self.storage.location.clone())),
        }
    }

    /// Reads a backup's encrypted keys.
    ///
    /// # Errors
    /// Fails if the file is missing, cannot be read or is damaged.
    pub(super) async fn keys(&self, backup: &BackupEntry) -> Result<Vec<u8>, BackupError> {
        let keys = self.read_keys(backup).await?;
        match &backup.keys_hash {
            Some(hash) if *hash != blake3::hash(&keys).to_string() => {
                Err(BackupError::Damaged(self.storage.location.join(&backup.keys())))
            }
            _ => Ok(keys),
        }
    }

    /// Decrypts a backup's keys. Returns `None` if the passphrase is wrong.
    ///
    /// # Errors
    /// As [`BackupSet::keys`], but keys that open are intact whatever the index says.
    pub(super) async fn decrypt_keys(
        &self,
        backup: &BackupEntry,
        passphrase: &Passphrase,
    ) -> Result<Option<ExportedKeys>, BackupError> {
        let wrapped = self.read_keys(backup).await?;
        match passphrase.forms().find_map(|form| ExportedKeys::from_wrapped(&wrapped, form)) {
            Some(keys) => Ok(Some(keys)),
            None => self.keys(backup).await.map(|_| None),
        }
    }

    async fn read_keys(&self, backup: &BackupEntry) -> Result<Vec<u8>, BackupError> {
        let name = backup.keys();
        self.storage.read_small(&name).await?.ok_or_else(|| BackupError::Missing(self.storage.location.join(&name)))
    }

    /// Opens a backup's state.
    ///
    /// # Errors
    /// Fails if the file is missing, cannot be read or is damaged.
    pub(super) async fn state(&self, backup: &BackupEntry) -> Result<BackupState, BackupError> {
        let name = backup.state();
        let mut state = BackupState::open(self.storage.open_file(&name).await?, self.storage.location.join(&name))?;
        state.lost_before = backup.lost_before;
        Ok(state)
    }
}

/// Returns the last run that has the file `wanted`.
pub(super) async fn newest_run_with(storage: &Storage, wanted: &str) -> Result<Option<Run>, BackupError> {
    let newest = storage.list(RUNS).try_fold(None, |newest, file| {
        let run = Run::of_file(&file.name).filter(|(_, file)| *file == wanted).map(|(run, _)| run);
        ready(Ok(run.max(newest)))
    });
    newest.await
}
