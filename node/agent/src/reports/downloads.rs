//! Measures how much of each blob the local clients have got. That covers fills, the cache and plain responses alike.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::ByteRange;
use flotilla_fleet::{Answer, MAX_REPORTED_DOWNLOADS, Meter, Progress};
use flotilla_oci::Digest;

use crate::{Agent, Nodes};

/// How long a download may pause between two requests, such as its ranges or a retry, and still count as one.
const LINGER: Duration = Duration::from_secs(60);
const MAX_DOWNLOADS: usize = 1_024;
/// The pause between reports grows with the agent's number in its zone, so that a crowd does not flood the nodes.
const PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));
const PAUSE_PER_AGENT: Duration = Duration::from_millis(4);
/// Maximum number of attempts to report the end of a download.
const MAX_ATTEMPTS: u8 = 3;

/// A blob, and its URL without the digest, which stands for the repository.
type Key = (Digest, String);

struct Entry {
    meter: Meter,
    len: u64,
    responses: usize,
    /// Number of bytes that the last response failed to deliver.
    missing: u64,
    pause: Duration,
    attempts: u8,
    /// The latest client's way to the nodes. It is kept only until they know of the end.
    nodes: Option<Arc<dyn Nodes>>,
}

/// The downloads of one repository that fit into one report.
pub(super) struct Batch {
    pub nodes: Arc<dyn Nodes>,
    pub repository: String,
    pub downloads: Vec<Progress>,
}

#[derive(Default)]
pub(super) struct Downloads(BTreeMap<Key, Entry>);

impl Downloads {
    /// Returns the pause before the next report, or `None` if the nodes know everything.
    pub(super) fn pause(&self) -> Option<Duration> {
        self.0.values().filter(|entry| entry.nodes.is_some()).map(|entry| entry.pause).max()
    }

    /// Returns what the nodes do not know yet. A node takes the repository from the request, which it checks.
    pub(super) fn batches(&mut self) -> Vec<Batch> {
        let mut batches = Vec::<Batch>::new();
        for ((blob, repository), entry) in &mut self.0 {
            let Some(nodes) = entry.nodes.clone() else { continue };
            entry.attempts += u8::from(entry.responses == 0);
            let progress = entry.meter.read(*blob);
            let [wanted, held] = [progress.wanted + entry.missing, progress.held].map(|it| it.min(entry.len));
            let progress = Progress { wanted, held, ..progress };
            let fits = |it: &&mut Batch| it.repository == *repository && it.downloads.len() < MAX_REPORTED_DOWNLOADS;
            match batches.iter_mut().find(fits) {
                Some(batch) => batch.downloads.push(progress),
                None => batches.push(Batch { nodes, repository: repository.clone(), downloads: vec![progress] }),
            }
        }
        batches
    }

    pub(super) fn settle(&mut self, batch: &Batch, has_arrived: bool) {
        for progress in &batch.downloads {
            if let Some(entry) = self.0.get_mut(&(progress.blob, batch.repository.clone()))
                && entry.attempts >= if has_arrived { 1 } else { MAX_ATTEMPTS }
            {
                entry.nodes = None;
            }
        }
    }

    pub(super) fn count(&mut self, blob: Digest, bytes: u64, is_from_agent: bool) {
        let of_blob = self.0.range_mut((blob, String::new())..).take_while(|((other, _), _)| *other == blob);
        for (_, Entry { meter, .. }) in of_blob.filter(|(_, entry)| entry.responses > 0) {
            *(if is_from_agent { &mut meter.from.agents } else { &mut meter.from.nodes }) += bytes;
        }
    }
}

/// Counts one response to a client, until it is dropped.
pub(crate) struct Delivery {
    agent: Arc<Agent>,
    key: Key,
    rest: u64,
}

impl Delivery {
    /// Returns `None` if the agent is measuring too many downloads.
    pub(crate) fn begin(
        agent: &Arc<Agent>,
        key: Key,
        answer: &Answer,
        range: ByteRange,
        nodes: Arc<dyn Nodes>,
    ) -> Option<Self> {
        let (mut state, len) = (agent.reports.0.lock(), answer.len.0);
        let all = &mut state.downloads.0;
        let linger = if all.len() < MAX_DOWNLOADS { LINGER } else { Duration::ZERO };
        all.retain(|_, entry| entry.nodes.is_some() || !entry.meter.has_ended_for(linger));
        (all.len() < MAX_DOWNLOADS).then_some(())?;
        let number = answer.place.as_ref().map_or(0, |place| place.member.number);
        let pause = (PAUSE_PER_AGENT * number).clamp(PAUSES.0, PAUSES.1);
        let new = || Entry { meter: Meter::start(0), len, responses: 0, missing: 0, pause, attempts: 0, nodes: None };
        let entry = all.entry(key.clone()).or_insert_with(new);
        if entry.responses == 0 && range.len() == len {
            *entry = new();
        }
        entry.responses += 1;
        entry.meter.wanted += range.len();
        entry.meter.set_running(true);
        (entry.missing, entry.attempts, entry.nodes) = (0, 0, Some(nodes));
        agent.start_reporting(&mut state);
        Some(Self { agent: agent.clone(), key, rest: range.len() })
    }

    pub(crate) fn advance(&mut self, bytes: u64) {
        self.rest = self.rest.saturating_sub(bytes);
        if let Some(entry) = self.agent.reports.0.lock().downloads.0.get_mut(&self.key) {
            entry.meter.advance(bytes);
        }
    }

    /// Counts bytes that pass through from a node.
    pub(crate) fn count_passed(&self, bytes: u64) {
        self.agent.reports.count_source(self.key.0, bytes, false);
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(entry) = self.agent.reports.0.lock().downloads.0.get_mut(&self.key) {
            entry.responses -= 1;
            entry.missing = self.rest;
            entry.meter.wanted -= self.rest;
            entry.meter.set_running(entry.responses > 0);
        }
    }
}
