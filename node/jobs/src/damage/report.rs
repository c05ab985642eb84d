//! Finds the images that damaged blobs belong to, and publishes an event for each blob and repository.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use flotilla_base::causes;
use flotilla_consensus::ProposeError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::event::{CopyState, Happening};
use flotilla_state::Op;
use tokio::time::{Instant, sleep};

use crate::Replicas;

/// Most repositories that are named for a blob, and most images for each of them.
const MAX_NAMES: usize = 5;
/// Events of one proposal. With the longest names they stay below the limit of a log entry.
const EVENTS_AT_ONCE: usize = 16;
/// Most events that a node publishes in a minute. A dying disk must not push all others out of the event log.
const EVENTS_PER_MINUTE: usize = 300;
const MINUTE: Duration = Duration::from_secs(60);
/// Finding images reads all links, so changes that come together share one search.
const GATHER: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(5);

type Images = BTreeMap<Digest, BTreeMap<Name, Vec<String>>>;

impl Replicas {
    pub(crate) async fn report_damage(self: Arc<Self>) {
        let mut unsent = VecDeque::new();
        let (mut minute, mut allowed) = (Instant::now(), EVENTS_PER_MINUTE);
        loop {
            tokio::select! {
                () = self.damage.has_unreported.notified() => sleep(GATHER).await,
                () = sleep(RETRY), if !unsent.is_empty() => {}
            }
            if minute.elapsed() >= MINUTE {
                (minute, allowed) = (Instant::now(), EVENTS_PER_MINUTE.saturating_sub(unsent.len()));
            }
            let events = self.name_images().await;
            let taken = events.len().min(allowed);
            unsent.extend(events.into_iter().take(taken));
            allowed -= taken;
            self.publish(&mut unsent).await;
        }
    }

    /// Adds their images to the changes that wait, and returns their events.
    async fn name_images(&self) -> Vec<Happening> {
        let changes: Vec<(Digest, CopyState)> = self.damage.state().unreported.iter().copied().collect();
        if changes.is_empty() {
            return Vec::new();
        }
        let (view, blobs) = (self.view.load(), changes.iter().map(|(digest, _)| *digest).collect::<BTreeSet<_>>());
        let node = view.cluster.get(self.node).map(|node| node.record.name.clone()).unwrap_or_default();
        let found = self.host.blocking.run(move || view.tables().images_with_blobs(&blobs, MAX_NAMES)).await;
        let images: Images = found.unwrap_or_else(|error| {
            tracing::warn!(error = causes(&error), "the images of damaged blobs could not be looked up");
            Images::new()
        });
        let state = &mut *self.damage.state();
        state.unreported.drain(..changes.len());
        for blob in state.open.values_mut().map(|open| &mut open.blob).chain(&mut state.closed) {
            if let Some(repositories) = images.get(&blob.digest) {
                blob.images = repositories.values().flatten().take(MAX_NAMES).cloned().collect();
            }
        }
        let mut events = Vec::new();
        for (digest, state) in changes {
            let event =
                |repository, images| Happening::BlobIntegrity { state, digest, node: node.clone(), repository, images };
            match images.get(&digest) {
                Some(found) => {
                    events.extend(found.iter().map(|(name, images)| event(Some(name.clone()), images.clone())));
                }
                None => events.push(event(None, Vec::new())),
            }
        }
        events
    }

    /// Proposes events until one proposal fails. The rest stays for the next attempt.
    async fn publish(&self, unsent: &mut VecDeque<Happening>) {
        while !unsent.is_empty() {
            let batch: Vec<Happening> = unsent.iter().take(EVENTS_AT_ONCE).cloned().collect();
            let count = batch.len();
            match self.proposer.propose(Op::RecordEvents(batch)).await {
                // During an upgrade the nodes of the earlier release could not read these events.
                Ok(()) | Err(ProposeError::Level { .. } | ProposeError::Refused(_)) => drop(unsent.drain(..count)),
                Err(error) => return tracing::debug!(%error, "events about damaged blobs are not recorded yet"),
            }
        }
    }
}
