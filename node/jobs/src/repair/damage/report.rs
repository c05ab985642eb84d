//! Publishes events about damaged blobs, and looks up which images are affected. A blob gets one event per affected
//! repository.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use flotilla_base::causes;
use flotilla_consensus::ProposeError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::event::{CopyState, EventKind};
use flotilla_state::Op;
use tokio::time::{Instant, sleep};

use crate::Replicas;

/// Limits the size of a report about a damaged blob. It names at most this many repositories, and at most this many
/// images in each.
const MAX_NAMES: usize = 5;
/// Number of damage events that are written in one Raft log entry. This many fit even if all names have the maximum
/// length.
const EVENTS_PER_PROPOSAL: usize = 16;
/// Maximum number of damage events that a node publishes per minute. A failing disk must not push all other events out
/// of the event log.
const EVENTS_PER_MINUTE: usize = 300;
const MINUTE: Duration = Duration::from_secs(60);
/// How long to collect damaged blobs before looking up their images. The lookup scans the blobs of all repositories, so
/// it should serve many blobs at once.
const DEBOUNCE: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

type Images = BTreeMap<Digest, BTreeMap<Name, Vec<String>>>;

impl Replicas {
    pub(crate) async fn report_damage(self: Arc<Self>) {
        let mut unsent = VecDeque::new();
        let (mut minute, mut allowed) = (Instant::now(), EVENTS_PER_MINUTE);
        loop {
            tokio::select! {
                () = self.damage.has_unreported.notified() => sleep(DEBOUNCE).await,
                () = sleep(RETRY_INTERVAL), if !unsent.is_empty() => {}
            }
            if minute.elapsed() >= MINUTE {
                (minute, allowed) = (Instant::now(), EVENTS_PER_MINUTE.saturating_sub(unsent.len()));
            }
            let events = self.build_damage_events().await;
            let taken = events.len().min(allowed);
            unsent.extend(events.into_iter().take(taken));
            allowed -= taken;
            self.publish(&mut unsent).await;
        }
    }

    /// Builds an event for each damaged or repaired blob that has not been reported yet. Each event names images that
    /// contain the blob. The same names are also added to this node's integrity report.
    async fn build_damage_events(&self) -> Vec<EventKind> {
        let changes: Vec<(Digest, CopyState)> = self.damage.state.lock().unreported.iter().copied().collect();
        if changes.is_empty() {
            return Vec::new();
        }
        let (view, blobs) = (self.view.load(), changes.iter().map(|(digest, _)| *digest).collect::<BTreeSet<_>>());
        let node = view.cluster.get(self.node).map(|node| node.record.name.clone()).unwrap_or_default();
        let found = self.host.blocking.run(move || view.tables().images_with_blobs(&blobs, MAX_NAMES)).await;
        let images: Images = found.unwrap_or_else(|error| {
            tracing::warn!(error = causes(&error), "failed to look up the images of damaged blobs");
            Images::new()
        });
        let state = &mut *self.damage.state.lock();
        state.unreported.drain(..changes.len());
        for blob in state.open.values_mut().map(|open| &mut open.blob).chain(&mut state.closed) {
            if let Some(repositories) = images.get(&blob.digest) {
                blob.images = repositories.values().flatten().take(MAX_NAMES).cloned().collect();
            }
        }
        let mut events = Vec::new();
        for (digest, state) in changes {
            let event =
                |repository, images| EventKind::BlobIntegrity { state, digest, node: node.clone(), repository, images };
            match images.get(&digest) {
                Some(found) => {
                    events.extend(found.iter().map(|(name, images)| event(Some(name.clone()), images.clone())));
                }
                None => events.push(event(None, Vec::new())),
            }
        }
        events
    }

    /// Writes the `unsent` events to the replicated state, in batches. After a temporary failure, the remaining events
    /// stay in `unsent` for the next call.
    async fn publish(&self, unsent: &mut VecDeque<EventKind>) {
        while !unsent.is_empty() {
            let batch: Vec<EventKind> = unsent.iter().take(EVENTS_PER_PROPOSAL).cloned().collect();
            let count = batch.len();
            match self.proposer.propose(Op::RecordEvents(batch)).await {
                // Remove the events once they are recorded. Also remove them if they were rejected for good, for
                // example because some nodes run an older release that cannot read them.
                Ok(()) | Err(ProposeError::Level { .. } | ProposeError::Refused(_)) => drop(unsent.drain(..count)),
                Err(error) => {
                    return tracing::debug!(%error, "failed to record events about damaged blobs; retrying later");
                }
            }
        }
    }
}
