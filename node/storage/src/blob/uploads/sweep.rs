//! Removes abandoned uploads.

use std::{sync::Arc, time::Duration};

use super::{super::BlobStore, UploadId};

/// Idle time after which an upload counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

impl BlobStore {
    /// Starts the task that removes abandoned uploads, unless it is already running. The task ends when no uploads are
    /// left.
    pub(in crate::blob) fn sweep_uploads(&self) {
        {
            let mut uploads = self.0.uploads();
            if uploads.sessions.is_empty() || std::mem::replace(&mut uploads.is_sweeper_running, true) {
                return;
            }
        }
        // Use a weak reference, so that the sleeping task does not keep the store open.
        let inner = Arc::downgrade(&self.0);
        let drain = self.0.host.tasks.drain();
        self.0.host.tasks.spawn("upload sweep", async move {
            loop {
                tokio::select! {
                    () = tokio::time::sleep(SWEEP_INTERVAL) => {}
                    () = drain.begun() => return,
                }
                let Some(store) = inner.upgrade().map(BlobStore) else { return };
                if store.remove_abandoned().await {
                    return;
                }
            }
        });
    }

    /// Removes the abandoned uploads, and returns whether no uploads are left.
    async fn remove_abandoned(&self) -> bool {
        let is_old = |id: &UploadId| self.0.upload_last_active(*id).is_some_and(|at| at.elapsed() >= ABANDONED_AFTER);
        let ids: Vec<UploadId> = self.0.uploads().sessions.keys().copied().collect();
        for id in ids.into_iter().filter(is_old) {
            let Some(session) = self.0.uploads().sessions.get(&id).cloned() else { continue };
            // A locked session is in use by a request.
            let Ok(state) = session.state.clone().try_lock_owned() else { continue };
            tracing::info!(upload = %id, "an abandoned upload was removed");
            super::Upload::from_locked(self.0.clone(), id, session, state).cancel().await;
        }
        let mut uploads = self.0.uploads();
        uploads.is_sweeper_running = !uploads.sessions.is_empty();
        !uploads.is_sweeper_running
    }
}
