//! Writes the backups of one cluster below a bucket's URL:
//!
//! ```text
//! backups/RUN/state        all rows at one log index, as in a folder
//! backups/RUN/keys         the cluster's keys, if a passphrase was given to encrypt them
//! backups/RUN/copies       the list of the copies that the backup needs
//! backups/RUN/backup.json  the list of backups; written last. That of the highest run counts
//! copies/sha256/ab/ab12…[.TAG.enc]-NUMBER   a blob, with the number of the run that copied it
//! ```
//!
//! A request may take effect long after its sender has given up or lost its turn. These rules make that harmless:
//! - Nothing is overwritten, and no name is used twice.
//! - A run confirms its turn after it has written into its folder, and before it writes its index. Every later run
//!   therefore sees it, and takes a higher number. A late index cannot hide a newer one.
//! - The turn does not exclude the other side of a promotion, so a run reads the newest index again before its own.
//! - A run deletes only after its index is written and its turn confirmed again, and nothing of a later run. One that
//!   fails before it has sent its index deletes only files that have its own name.
//! - A run relies only on copies that a listed backup needs, or that are newer than the last index. A deletion of any
//!   other may be on its way.

#[cfg(test)]
mod fixture;
#[cfg(test)]
mod mishap_tests;
#[cfg(test)]
mod test_server;
#[cfg(test)]
mod tests;
mod upload;

use std::{cell::RefCell, collections::BTreeSet, io::Write, sync::Arc, time::Duration};

use flotilla_aws::flotilla::CreateBackupOutput;
use flotilla_runtime::Bucket;
use flotilla_transfer::keep_lists;
use flotilla_upstream::BucketUrl;
use futures_util::{Stream, TryStreamExt, stream};

use super::{
    BackupError,
    arguments::BlobChoice,
    contents::{BackupState, StateBlob},
    download::{Download, FetchOutcome, StateDownload},
    holdings::{Copies, CopyName, Held, Holdings, Objects},
    index::{BackupEntry, INDEX, NamedObjects, RUNS, Run},
    last_copies::short,
    location::Location,
    order,
    set::BackupSet,
    storage::Storage,
    writer::Writer,
};

const COPY_LIST: &str = "copies";
/// The time without progress after which an upload counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

pub(super) struct BucketWriter {
    set: BackupSet,
    bucket: Arc<dyn Bucket>,
    run: Run,
    keep: u32,
    /// The number of the first run whose files may be deleted. This index knows nothing about earlier backups.
    deletes_from: u64,
    /// The files of earlier runs.
    earlier_files: Vec<String>,
    /// The paths below which this location may have keep lists.
    object_paths: BTreeSet<String>,
    /// The run whose index this one replaces. That index stays, so that losing the newest does not lose all backups.
    previous: Option<Run>,
    /// The ids of the copies that the backups need which stay because they are new enough. `None` if a list is lost.
    kept_copies: Option<Vec<u64>>,
    /// The ids of the copies that the location had before this run.
    earlier_copies: Vec<u64>,
    /// The ids of the copies that this backup needs.
    own_copies: RefCell<Vec<u64>>,
    /// The blobs that the node did not deliver, or that a spared backup has. Any copy of them may be the last one.
    staying_blobs: RefCell<BTreeSet<u64>>,
    dropped: u64,
}

impl BucketWriter {
    /// Begins a run. The caller must hold the turn.
    ///
    /// # Errors
    /// As [`BackupSet::for_writing`].
    pub(super) async fn begin(
        storage: &Storage,
        new: &CreateBackupOutput,
        keep: Option<u32>,
    ) -> Result<Self, BackupError> {
        let bucket = storage.bucket()?.clone();
        let mut earlier_files: Vec<_> = storage.list(RUNS).map_ok(|file| file.name).try_collect().await?;
        let mut set = BackupSet::for_writing(storage, new).await?;
        let listed = set.backups().iter().filter_map(|backup| backup.run);
        let runs = earlier_files.iter().filter_map(|name| Some(Run::of_file(name)?.0)).chain(listed);
        let next = runs.map(|run| run.number).max().unwrap_or(0).saturating_add(1);
        // The time keeps names unique even after an operator has emptied the location.
        let host = &storage.machine.host;
        let run = Run { number: next.max(host.clock.now().0), nonce: host.entropy.u64() as u32 };
        let object_paths = set.backups().iter().filter_map(|backup| Some(backup.objects.clone()?.path)).collect();
        let previous = set.backups().last().and_then(|backup| backup.run);
        if previous.is_none() {
            set.index.first_run = Some(run.number);
        }
        let first_run = set.index.first_run.unwrap_or_default();
        let is_foreign = |name: &mut String| Run::of_file(name).is_some_and(|(run, _)| run.number < first_run);
        let has_foreign = earlier_files.extract_if(.., is_foreign).count() > 0;
        // The operator deletes a damaged state, without which its backup restores nothing.
        let files = BTreeSet::from_iter(&earlier_files);
        set.index.backups.retain(|backup| files.contains(&backup.state()));
        Ok(Self {
            previous,
            deletes_from: if has_foreign { first_run } else { 0 },
            set,
            bucket,
            run,
            keep: keep.unwrap_or(u32::MAX),
            earlier_files,
            object_paths,
            kept_copies: None,
            earlier_copies: Vec::new(),
            own_copies: RefCell::default(),
            staying_blobs: RefCell::default(),
            dropped: 0,
        })
    }

    /// Writes the backup's keep list and then lists the objects, if the cluster keeps its blobs in this bucket. In that
    /// order, no sweep deletes a listed object.
    async fn hold_objects(
        &mut self,
        backup: &mut BackupEntry,
        state: &BackupState,
    ) -> Result<Option<Objects>, BackupError> {
        let Location::Bucket(own) = &self.set.storage.location else { return Ok(None) };
        let Some(used) = &state.bucket else { return Ok(None) };
        let Some(url) = used.url.parse::<BucketUrl>().ok().filter(|url| url.is_same_bucket(own)) else {
            return Ok(None);
        };
        self.object_paths.insert(url.path().to_owned());
        // A bucket that was turned off is about to be emptied.
        if used.nodes.is_empty() || backup.blobs == BlobChoice::None {
            return Ok(None);
        }
        let Some(storage) = Objects::storage(&self.set.storage, url.path())? else { return Ok(None) };
        let keep_list = format!("{}{}", self.set.keep_list_prefix(), self.run);
        storage.write_list(&keep_list, state.object_nonces()?).await?;
        backup.objects = Some(NamedObjects { path: url.path().to_owned(), keep_list });
        Objects::list(storage).await.map(Some)
    }

    /// Returns the ids of the copies that any listed backup needs, sorted. Notes those of the backups that will stay.
    async fn read_copy_lists(&mut self) -> Result<Vec<u64>, BackupError> {
        let staying = self.keep.saturating_sub(1) as usize;
        let (mut ids, mut is_complete, mut kept) = (Vec::new(), true, None);
        for (age, backup) in self.set.backups().iter().rev().enumerate() {
            if age == staying {
                kept = Some(is_complete.then(|| ids.clone()));
            }
            let more = self.read_copy_list(backup).await;
            is_complete &= more.is_some();
            ids.extend(more.into_iter().flatten());
            ids.sort_unstable();
            ids.dedup();
        }
        self.kept_copies = kept.unwrap_or_else(|| is_complete.then(|| ids.clone()));
        Ok(ids)
    }

    /// Returns `None` for a damaged list. That must not stop the backups, and only prevents deleting copies.
    async fn read_copy_list(&self, backup: &BackupEntry) -> Option<Vec<u64>> {
        let name = backup.run?.file(COPY_LIST);
        let error = match keep_lists::read(&*self.bucket, &name).await {
            Ok(ids) if backup.copies_hash.as_ref().is_none_or(|hash| *hash == hash_of(&ids)) => return Some(ids),
            Ok(_) => format!("{name} does not match its hash"),
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, "failed to read which copies a backup needs");
        None
    }

    fn is_listed(&self, run: Run) -> bool {
        self.set.backups().iter().any(|backup| backup.run == Some(run))
    }

    async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        self.bucket.put_bytes(name, bytes.into()).await.map_err(self.set.storage.failed("write", name))
    }

    /// Deletes this location's keep lists of earlier runs, except those of listed backups.
    async fn delete_keep_lists(&self) -> Result<(), BackupError> {
        let (prefix, backups) = (self.set.keep_list_prefix(), self.set.backups());
        let is_unneeded = |name: &String| {
            let run = name.strip_prefix(&prefix).and_then(|run| run.parse::<Run>().ok());
            let is_listed = backups.iter().flat_map(|backup| &backup.objects).any(|named| named.keep_list == *name);
            run.is_some_and(|run| run <= self.run && run.number >= self.deletes_from) && !is_listed
        };
        for path in &self.object_paths {
            let Some(storage) = Objects::storage(&self.set.storage, path)? else { continue };
            let names = storage.list(keep_lists::FOLDER).map_ok(|file| file.name);
            delete(&storage, names.try_filter(|name| std::future::ready(is_unneeded(name)))).await?;
        }
        Ok(())
    }

    async fn delete_copies(&mut self) -> Result<(), BackupError> {
        let Some(mut needed) = self.kept_copies.take() else { return Ok(()) };
        for spared in self.set.backups().iter().rev().skip(self.keep as usize) {
            let Some(more) = self.read_copy_list(spared).await else { return Ok(()) };
            needed.extend(more);
        }
        needed.append(self.own_copies.get_mut());
        needed.sort_unstable();
        let is_needed = |id: &u64| needed.binary_search(id).is_ok();
        if self.earlier_copies.iter().all(is_needed) {
            return Ok(());
        }
        // A spared backup outlives the one that has replaced its damaged copy, so its list alone must not do.
        for spared in self.set.backups().iter().rev().skip(self.keep as usize) {
            for blob in self.set.state(spared).await?.blobs()? {
                self.staying_blobs.borrow_mut().insert(short(&blob?.digest));
            }
        }
        let unneeded = CopyName::list(&self.set).try_filter_map(|(copy, _)| {
            let is_earlier = (self.deletes_from..self.run.number).contains(&copy.run);
            let may_be_last = self.staying_blobs.borrow().contains(&short(&copy.digest));
            std::future::ready(Ok((is_earlier && !may_be_last && !is_needed(&copy.id())).then(|| copy.file())))
        });
        delete(&self.set.storage, unneeded).await
    }
}

impl Writer for BucketWriter {
    fn set(&mut self) -> &mut BackupSet {
        &mut self.set
    }

    async fn receive_state(
        &mut self,
        backup: &mut BackupEntry,
        download: StateDownload<'_>,
    ) -> Result<BackupState, BackupError> {
        let (machine, lacks_majority) = (&self.set.storage.machine, download.new.lacks_majority);
        let mut file = machine.temporary_file()?;
        download.run(|part| file.write_all(part).map_err(machine.scratch_error())).await?;
        (backup.cluster_epoch, backup.promoted_node) = order::epoch_of(Some(&file));
        order::check_is_current(&self.set, backup, lacks_majority)?;
        (backup.run, backup.number) = (Some(self.run), self.set.index.next_number(backup.log_index));
        BackupState::open(file, self.set.storage.location.join(&backup.state()))
    }

    async fn holdings(
        &mut self,
        backup: &mut BackupEntry,
        state: &BackupState,
    ) -> Result<(Copies, Option<Objects>), BackupError> {
        let objects = self.hold_objects(backup, state).await?;
        let needed = self.read_copy_lists().await?;
        let last = self.previous.map_or(0, |run| run.number);
        let copies = Copies::list(&self.set, |copy| {
            self.earlier_copies.push(copy.id());
            copy.run > last || needed.binary_search(&copy.id()).is_ok()
        });
        Ok((copies.await?, objects))
    }

    async fn put_blob(
        &self,
        download: Download<'_>,
        blob: &StateBlob,
        on_progress: impl FnMut(u64),
    ) -> Result<FetchOutcome, BackupError> {
        let copy = CopyName::new(&blob.digest, &blob.form, self.run.number);
        let outcome = upload::blob(&self.set.storage, &*self.bucket, &copy.file(), download, blob, on_progress).await?;
        if matches!(outcome, FetchOutcome::Copied(_)) {
            self.own_copies.borrow_mut().push(copy.id());
        } else {
            self.staying_blobs.borrow_mut().insert(short(&blob.digest));
        }
        Ok(outcome)
    }

    async fn prepare(
        &mut self,
        backup: &mut BackupEntry,
        state: &BackupState,
        holdings: Holdings<'_>,
        keys: Option<&[u8]>,
    ) -> Result<(), BackupError> {
        let mut names_objects = false;
        for blob in state.blobs()? {
            match Some(blob?).filter(|blob| blob.record.is_referenced()).and_then(|blob| holdings.find(&blob)) {
                Some(Held::Copy(copy, _)) => self.own_copies.get_mut().push(copy.id()),
                Some(Held::Object(..)) => names_objects = true,
                None => {}
            }
        }
        backup.objects.take_if(|_| !names_objects);
        // The state goes last, so that a backup that keeps failing does not leave one for each attempt.
        upload::file(&self.set.storage, &*self.bucket, &backup.state(), &state.file, backup.state_in_bytes).await?;
        if let Some(keys) = keys {
            self.put(&backup.keys(), keys.to_vec()).await?;
        }
        backup.copies_hash = Some(hash_of(self.own_copies.get_mut()));
        self.set.storage.write_list(&self.run.file(COPY_LIST), self.own_copies.get_mut().clone()).await
    }

    async fn commit(&mut self, backup: BackupEntry) -> Result<(), BackupError> {
        if let Some(now) = BackupSet::read(&self.set.storage).await? {
            order::check_is_current(&now, &backup, false)?;
            if now.backups().last().and_then(|newest| newest.run) > Some(self.run) {
                return Err(BackupError::Overtaken);
            }
        }
        self.set.index.backups.push(backup);
        self.dropped = self.set.index.drop_older(self.keep).len() as u64;
        let index = self.set.index.encode();
        self.put(&self.run.file(INDEX), index).await
    }

    async fn clean_up(&mut self, _: Option<&BackupState>) -> Result<u64, BackupError> {
        let is_unneeded = |name: &&String| match Run::of_file(name) {
            Some((run, INDEX)) => Some(run) != self.previous,
            Some((run, "state" | "keys" | COPY_LIST)) => !self.is_listed(run),
            _ => false,
        };
        delete(&self.set.storage, stream::iter(self.earlier_files.iter().filter(is_unneeded).cloned().map(Ok))).await?;
        self.delete_keep_lists().await?;
        self.delete_copies().await?;
        self.bucket
            .abort_uploads(ABANDONED_AFTER)
            .await
            .map_err(self.set.storage.failed("abort the uploads to", ""))?;
        Ok(self.dropped)
    }

    async fn abandon(&mut self, _: &BackupError) -> Result<(), BackupError> {
        // An index whose write has failed may still arrive.
        if self.is_listed(self.run) {
            return Ok(());
        }
        for path in &self.object_paths {
            let Some(storage) = Objects::storage(&self.set.storage, path)? else { continue };
            delete(&storage, stream::iter([Ok(format!("{}{}", self.set.keep_list_prefix(), self.run))])).await?;
        }
        delete(&self.set.storage, stream::iter(["state", "keys", COPY_LIST].map(|file| Ok(self.run.file(file))))).await
    }
}

async fn delete(storage: &Storage, names: impl Stream<Item = Result<String, BackupError>>) -> Result<(), BackupError> {
    let bucket = storage.bucket()?;
    let delete = async |name: String| bucket.delete(&name).await.map_err(storage.failed("delete", &name));
    storage.for_each(names.map_ok(|name| (name, 0)), delete).await
}

fn hash_of(ids: &[u64]) -> String {
    blake3::hash(&Vec::from_iter(ids.iter().flat_map(|id| id.to_be_bytes()))).to_string()
}
