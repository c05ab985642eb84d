//! Copies that this node owes, that only other regions have, and that come over a link with a limit: one after the other, in
//! walks of their own, so that no copy that is near waits for them. The blob's head in this region takes them; for the other
//! owners they are near then.

use std::{sync::Arc, time::Duration};

use flotilla_transfer::Kept;

use crate::{plan::Fate, replicas::Replicas, run_error::RunError, walk::Walk};

/// Between a push and the walk for it, so that a series of pushes shares one.
const GATHER: Duration = Duration::from_secs(5);

impl Replicas {
    /// Walks at the start, after a push or a change of the ring, and as often as the runs for the rest.
    pub(crate) async fn live_afar(self: Arc<Self>) {
        let drain = self.host.tasks.drain();
        let every = Duration::from_secs(self.config.every_seconds.max(1));
        let (mut view, mut seen) = (self.view.clone(), 0);
        loop {
            tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(every) => {}
                () = async {
                    self.wake_afar.notified().await;
                    tokio::time::sleep(GATHER).await;
                } => {}
                moved = view.wait_until(|view| view.cluster.map.epoch() != seen) => if moved.is_none() {
                    return;
                },
            }
            seen = self.view.load().cluster.map.epoch();
            let walked = tokio::select! {
                () = drain.begun() => return,
                walked = self.walk_afar() => walked,
            };
            if self.is_awaited(seen) {
                self.run_now();
            }
            if let Err(error) = walked {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "blobs that this node should have could not be copied from other regions");
            }
        }
    }

    async fn walk_afar(&self) -> Result<(), RunError> {
        let mut walk = Walk::new();
        while let Some(mut page) = self.next_missing(&mut walk).await? {
            page.retain(|missing| missing.fate() == Fate::Slow && self.transfer.is_head(&missing.digest));
            // What is in danger first, and small ones, so that many are safe early.
            page.sort_by_key(|missing| (missing.holders.len(), missing.len));
            for copy in page {
                // A rule, or a client, may have brought it since.
                if self.transfer.holds(&copy.digest).await?
                    || !copy.promised && !self.transfer.has_room_for_copy(copy.len).await?
                {
                    continue;
                }
                let Some(bytes_per_second) = self.link.turn(copy.len, &copy.holders).await else { continue };
                let (digest, len) = (&copy.digest, copy.len);
                match self.transfer.keep_slowly_at(self.node, digest, len, &copy.holders, bytes_per_second).await {
                    Kept::Held => {
                        self.metrics.copied_bytes.inc_by(len.0);
                    }
                    kept => {
                        self.metrics.failures.inc();
                        tracing::debug!(%digest, ?kept, "a copy could not be taken from another region");
                    }
                }
            }
        }
        Ok(())
    }
}
