//! Holds the records that are not written yet, and folds the repeats of a pull into them.

use std::{
    hash::{Hash, Hasher},
    net::IpAddr,
};

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_runtime::Clock;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHasher};
use serde::{Deserialize, Serialize};

use super::{PullOutcome, failure::Details};
use crate::client_network;

/// Number of records in a lane at which it is written without waiting for the window's end.
pub(super) const BATCH_RECORDS: usize = 4_096;

/// Maximum number of records that wait in one lane, about 8 MiB. Further ones are dropped.
pub(super) const MAX_RECORDS: usize = 32_768;

/// The same for failed pulls, whose records are larger.
const MAX_FAILURES: usize = 2 * BATCH_RECORDS;

/// Number of records per hour after which a client counts as busy.
pub(super) const USUAL_RECORDS: u16 = 2_000;
/// The same for failed pulls, which are counted apart.
const USUAL_FAILURES: u16 = 200;
const HOUR_MS: u64 = 3_600_000;

/// Number of counters for the clients. Clients that share one by chance only count as busy sooner.
const CLIENT_COUNTERS: usize = 1 << 16;

/// A part of the log with its own buffer and files. Busy clients and failed pulls have their own, so that they
/// push out only each other's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Usual,
    Busy,
    Failed,
    FailedBusy,
}

impl Lane {
    pub(super) const ALL: [Self; 4] = [Self::Usual, Self::Busy, Self::Failed, Self::FailedBusy];

    /// Returns the lane of the usual clients, and that of the busy ones.
    pub(super) fn of(outcome: PullOutcome) -> [Self; 2] {
        match outcome {
            PullOutcome::Served => [Self::Usual, Self::Busy],
            PullOutcome::Failed => [Self::Failed, Self::FailedBusy],
        }
    }
}

/// One request of a pull.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub principal: &'a str,
    pub address: Option<IpAddr>,
    pub repository: &'a Name,
    pub tag: Option<&'a Tag>,
    pub digest: Option<&'a Digest>,
    pub is_index: bool,
    pub is_download: bool,
    pub failure: Option<&'a Details>,
}

/// One pull with its repeats.
#[derive(Clone, Debug)]
pub(super) struct Record {
    /// The time of the first request.
    pub time: Timestamp,
    /// Orders the records of one millisecond.
    pub number: u64,
    pub principal: String,
    pub address: Option<IpAddr>,
    pub repository: Name,
    pub tag: Option<Tag>,
    pub digest: Option<Digest>,
    pub is_index: bool,
    pub downloads: u64,
    /// The requests that returned no manifest, which includes all failed ones.
    pub checks: u64,
    pub failure: Option<Box<Details>>,
}

/// The period in which records were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Drops {
    pub first: Timestamp,
    pub last: Timestamp,
}

impl Drops {
    /// Widens `known` to include `first` and `last`.
    pub(super) fn add(known: &mut Option<Self>, first: Timestamp, last: Timestamp) {
        let before = known.unwrap_or(Self { first, last });
        *known = Some(Self { first: before.first.min(first), last: before.last.max(last) });
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Added {
    Kept,
    /// The record is kept, and its lane should now be written.
    FilledBatch,
    Dropped,
}

pub(super) struct Buffer {
    clock: Clock,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    lanes: [Records; 4],
    /// The number of records of each client in the hour `hour`, by the client's hash and the outcome.
    clients: Vec<[u16; 2]>,
    hour: u64,
    next_number: u64,
    drops: Option<Drops>,
}

#[derive(Default)]
struct Records {
    records: Vec<Record>,
    /// The index in `records` of each pull's hash. The hash is fast and can be forged, so a match must be compared.
    by_hash: FxHashMap<u64, usize>,
}

impl Buffer {
    pub(super) fn new(clock: Clock) -> Self {
        let waiting =
            Waiting { clients: vec![[0; 2]; CLIENT_COUNTERS], hour: clock.now().0 / HOUR_MS, ..Waiting::default() };
        Self { clock, waiting: Mutex::new(waiting) }
    }

    /// Counts the request in the record of its pull, which is created if necessary.
    ///
    /// Most clients resolve a tag and then download by digest. So a request without a tag joins the record that
    /// began with the client's check of a tag for that digest.
    pub(super) fn add(&self, pull: Request<'_>) -> Added {
        let address = pull.address.map(|address| address.to_canonical());
        let [client, untagged, exact] = hashes(pull.principal, address, &pull);
        let client = client as usize % CLIENT_COUNTERS;
        let (downloads, checks) = (u64::from(pull.is_download), u64::from(!pull.is_download));
        let (outcome, usual_records, max_records) = match pull.failure {
            None => (PullOutcome::Served, USUAL_RECORDS, MAX_RECORDS),
            Some(_) => (PullOutcome::Failed, USUAL_FAILURES, MAX_FAILURES),
        };
        let [usual, busy] = Lane::of(outcome);

        let waiting = &mut *self.waiting.lock();
        let this_hour = &mut waiting.clients[client][outcome as usize];
        let lane = if *this_hour < usual_records { usual } else { busy };
        let Records { records, by_hash } = &mut waiting.lanes[lane as usize];
        if let Some(record) = by_hash.get(&exact).and_then(|at| records.get_mut(*at))
            && (record.principal.as_str(), record.address) == (pull.principal, address)
            && (&record.repository, record.digest.as_ref()) == (pull.repository, pull.digest)
            && record.failure.as_deref() == pull.failure
            && (pull.tag.is_none() || record.tag.as_ref() == pull.tag)
        {
            record.downloads += downloads;
            record.checks += checks;
            return Added::Kept;
        }
        // The clock is read under the lock, so that the records are in the order of their times.
        let time = self.clock.now();
        if records.len() >= max_records {
            Drops::add(&mut waiting.drops, time, time);
            return Added::Dropped;
        }
        by_hash.insert(exact, records.len());
        if pull.tag.is_some() && !pull.is_download {
            by_hash.insert(untagged, records.len());
        }
        records.push(Record {
            time,
            number: waiting.next_number,
            principal: pull.principal.to_owned(),
            address,
            repository: pull.repository.clone(),
            tag: pull.tag.cloned(),
            digest: pull.digest.copied(),
            is_index: pull.is_index,
            downloads,
            checks,
            failure: pull.failure.cloned().map(Box::new),
        });
        waiting.next_number += 1;
        *this_hour = this_hour.saturating_add(1);
        if records.len() == BATCH_RECORDS { Added::FilledBatch } else { Added::Kept }
    }

    /// Removes and returns the lane's records if there are `at_least` that many.
    pub(super) fn take(&self, lane: Lane, at_least: usize) -> Vec<Record> {
        let hour = self.clock.now().0 / HOUR_MS;
        let waiting = &mut *self.waiting.lock();
        if std::mem::replace(&mut waiting.hour, hour) != hour {
            waiting.clients.fill([0; 2]);
        }
        let Records { records, by_hash } = &mut waiting.lanes[lane as usize];
        if records.len() < at_least {
            return Vec::new();
        }
        // The next window is probably as full as this one, and then no pull has to wait for an allocation to grow.
        let room = (records.len() + records.len() / 4).min(2 * BATCH_RECORDS);
        by_hash.clear();
        by_hash.shrink_to(4 * BATCH_RECORDS);
        std::mem::replace(records, Vec::with_capacity(room))
    }

    pub(super) fn take_drops(&self) -> Option<Drops> {
        self.waiting.lock().drops.take()
    }
}

/// Returns the hashes of the client, of its pull without the tag, and of its pull. A client is a user or a role in
/// one network, because the name of a session and the end of an IPv6 address are free to choose.
fn hashes(principal: &str, address: Option<IpAddr>, pull: &Request<'_>) -> [u64; 3] {
    let session = principal.strip_prefix("arn:aws:sts:").and_then(|rest| rest.rsplit_once('/'));
    let (holder, session) = session.unwrap_or((principal, ""));
    let mut hasher = FxHasher::default();
    (holder, address.map(client_network)).hash(&mut hasher);
    let client = hasher.finish();
    (session, address, pull.repository, pull.digest, pull.failure).hash(&mut hasher);
    let untagged = hasher.finish();
    let Some(tag) = pull.tag else { return [client, untagged, untagged] };
    tag.hash(&mut hasher);
    [client, untagged, hasher.finish()]
}
