//! Keeps this node's [`KeyCopies`] up to date.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use flotilla_base::causes;
use flotilla_registry::{document::Documents, kms::KmsKey};
use flotilla_runtime::Host;
use flotilla_storage::BlobStore;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::DataKeys;
use crate::encryption::key_copies::{KeyCopies, KeyCopiesError};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a start waits for the copies. A node must start even if its blobs' disk hangs.
const START_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Copying {
    host: Host,
    path: PathBuf,
    void: Vec<KmsKey>,
    copies: OnceLock<KeyCopies>,
    /// Lets one attempt run at a time. It holds whether the last one failed, so that a lasting error is logged once.
    attempt: Mutex<bool>,
    /// The last documents whose keys are all on disk.
    saved_for: Mutex<Option<Arc<Documents>>>,
}

impl DataKeys {
    /// Keeps a copy of each key in the file `path`, so that blobs stay readable if the state loses their key. `void`
    /// are keys that it may have lost already. Call this once, before anything uses the store.
    pub async fn keep_copies(self: &Arc<Self>, host: &Host, path: PathBuf, void: Vec<KmsKey>) {
        let (copies, attempt, saved_for) = Default::default();
        let _already_set = self.copying.set(Copying { host: host.clone(), path, void, copies, attempt, saved_for });
        let _late = timeout(START_TIMEOUT, self.save_copies()).await;
        let (keys, mut view, drain) = (self.clone(), self.view.clone(), host.tasks.drain());
        let follow = async move {
            loop {
                let documents = view.load().documents.clone();
                let must_retry = !keys.save_copies().await || !keys.has_all_copies(&documents);
                tokio::select! {
                    () = sleep(RETRY_INTERVAL), if must_retry => {}
                    changed = view.wait_until(|view| !Arc::ptr_eq(&view.documents, &documents)) => {
                        if changed.is_none() {
                            return;
                        }
                    }
                }
            }
        };
        host.tasks.spawn("key copies", async move {
            tokio::select! {
                () = drain.begun() => {}
                () = follow => {}
            }
        });
    }

    pub(super) fn copies(&self) -> Option<&KeyCopies> {
        self.copying.get()?.copies.get()
    }

    fn has_all_copies(&self, documents: &Arc<Documents>) -> bool {
        let saved_for = self.copying.get().map(|it| it.saved_for.lock());
        saved_for.is_some_and(|saved_for| saved_for.as_ref().is_some_and(|saved| Arc::ptr_eq(saved, documents)))
    }

    /// Copies each key of the current state that this node can decrypt. Returns `false` on a disk error, and no blob
    /// may lose an old key then.
    pub async fn save_copies(self: &Arc<Self>) -> bool {
        let Some(copying) = self.copying.get() else { return true };
        let (keys, documents) = (self.clone(), self.view.load().documents.clone());
        self.has_all_copies(&documents) || copying.host.blocking.run(move || keys.attempt_to_save()).await
    }

    fn attempt_to_save(&self) -> bool {
        let Some(copying) = self.copying.get() else { return true };
        let mut has_failed = copying.attempt.lock();
        let documents = self.view.load().documents.clone();
        let save = || -> Result<bool, KeyCopiesError> {
            if let Some(copies) = copying.copies.get() {
                return copies.follow(&self.view);
            }
            let opened = KeyCopies::open(&copying.host, &copying.path, self.keyring.clone(), &copying.void)?;
            let copies = copying.copies.get_or_init(|| opened);
            self.external.iter().for_each(|external| external.former_loaded.notify_one());
            copies.follow(&self.view)
        };
        let saved = save();
        if !std::mem::replace(&mut *has_failed, saved.is_err())
            && let Err(error) = &saved
        {
            tracing::warn!(error = causes(error), "failed to save this node's copies of the keys of its blobs");
        }
        if matches!(saved, Ok(true)) {
            *copying.saved_for.lock() = Some(documents);
        }
        saved.is_ok()
    }

    /// Forgets the former keys that no file in `blobs` names. Call it only when the state is up to date.
    ///
    /// # Errors
    /// Fails on a disk error. No key is forgotten then.
    pub async fn forget_unused_copies(
        self: &Arc<Self>,
        blobs: &BlobStore,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let (Some(copying), Some(copies)) = (self.copying.get(), self.copies()) else { return Ok(()) };
        let mut former = copies.former(&self.view.load().documents);
        // The only copy of a blob may be an object under a void key.
        if self.view.load().bucket().is_some() {
            copying.void.iter().flat_map(|key| &key.versions).for_each(|it| _ = former.remove(&it.public_key));
        }
        if former.is_empty() {
            return Ok(());
        }
        let (unused, keys) = (&former - &blobs.keys_in_use().await?, self.clone());
        let forget = move || keys.copies().map_or(Ok(()), |copies| copies.forget(&unused, &keys.view));
        Ok(copying.host.blocking.run(forget).await?)
    }
}
