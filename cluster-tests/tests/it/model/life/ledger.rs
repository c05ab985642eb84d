//! What the cluster has promised so far, and which promises it has broken. The steps and the clients share it.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fmt,
};

use cluster_tests::Image;

use super::plan::Guard;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    /// A node serves a push that it has just acknowledged.
    PushCanBePulled,
    /// An acknowledged push keeps its copies, unless a promotion has made it void.
    PushSurvives,
    /// A cached image is served without its upstream.
    CachedImageStays,
    /// A running node serves the images whose manifest it has served and whose blobs it has.
    NodeServes,
    /// It also serves those whose blobs are on any node that it can reach.
    AnyCopyServes,
    /// A node that has served neither exits nor refuses connections.
    NodeStaysUp,
    /// It also accepts an access key, whatever it has heard of a rotation of the cluster key.
    NodeChecksLogins,
    /// An intact majority accepts pushes.
    MajorityTakesPushes,
    /// `status` names each missing node, and `dr status` lists a missing region as not safe.
    AbsenceIsReported,
    /// A region that was called safe serves every acknowledged push by itself.
    SafeRegionHasAll,
    /// With `--fence` or `--sync`, a node that reaches too few recovery nodes acknowledges no push.
    ChangesWaitForRecovery,
    /// With `--sync`, the recovery region has the blobs of a push when it is acknowledged.
    SyncedPushIsThere,
    /// A join, a replacement, a drain or a promotion ends once no fault hinders it.
    ProcedureEnds,
    /// After its last fault the cluster becomes whole, without an operator.
    ClusterHeals,
    LifecyclePolicyRuns,
    /// No pushed blob leaves its last disk while the bucket fails.
    LastCopyStays,
    /// `status` warns of a node that does not reach the cluster's bucket, and of a schedule without a node.
    MistakeIsReported,
    /// A backup that was called good restores every acknowledged push, with the operator's passphrase.
    GoodBackupRestores,
}

/// An image that was acknowledged to a pushing client, or served through a cache rule.
#[derive(Clone)]
pub struct Entry {
    pub id: usize,
    pub repository: &'static str,
    pub tag: String,
    pub image: Image,
    /// The node that took the push or the first pull.
    pub origin: usize,
    pub is_cached: bool,
    /// Whether the clients leave the image alone. Their pulls would make copies, and so hide the lack of others.
    pub is_cold: bool,
    /// Whether every node of a whole cluster has known the image. No promotion can make it void then.
    pub is_settled: bool,
    /// The nodes that have served the manifest from their current disk.
    pub known_to: BTreeSet<usize>,
}

impl fmt::Display for Entry {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}:{} (taken by n{})", self.repository, self.tag, self.origin + 1)
    }
}

/// The time in which a node's process runs without being stopped or frozen by the test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Uptime(u64);

#[derive(Default)]
pub struct Ledger {
    /// The images that the cluster still answers for, by their ids.
    pub entries: BTreeMap<usize, Entry>,
    pub running: BTreeMap<usize, Uptime>,
    /// The nodes that have served a pull in their current uptime.
    pub serving: BTreeSet<usize>,
    /// The nodes that a promotion has left behind. What they acknowledge is void until the cluster is whole again.
    pub left_behind: BTreeSet<usize>,
    /// The first breach of each promise, with the number of the step in which it was found.
    pub findings: BTreeMap<Promise, (usize, String)>,
    pub step: usize,
    pub guard: Option<Guard>,
    pub counts: Counts,
    numbers: u64,
}

impl Ledger {
    /// Returns a number that no other call in this run returns.
    pub fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    pub fn note_running(&mut self, node: usize) {
        let uptime = Uptime(self.number());
        self.running.entry(node).or_insert(uptime);
    }

    pub fn note_not_running(&mut self, node: usize) {
        self.running.remove(&node);
        self.serving.remove(&node);
    }

    /// Releases the cluster from the cached images that a node may have kept only in memory.
    pub fn note_stop(&mut self, node: usize) {
        self.note_not_running(node);
        self.entries.retain(|_, entry| !entry.is_cached || entry.is_settled || entry.origin != node);
    }

    /// Releases the cluster from all cached images, because a destroyed disk may have had their only copies.
    pub fn note_empty_disk(&mut self, node: usize) {
        self.entries.retain(|_, entry| !entry.is_cached);
        self.entries.values_mut().for_each(|entry| _ = entry.known_to.remove(&node));
    }

    pub fn is_still(&self, node: usize, uptime: Uptime) -> bool {
        self.running.get(&node) == Some(&uptime)
    }

    pub fn select(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<Entry> {
        self.entries.values().filter(|entry| is_wanted(entry)).cloned().collect()
    }

    /// Returns whether the promise is known to be broken, in this run or by the variable `BROKEN`. Waiting for it again
    /// would only delay the search for other faults.
    pub fn is_broken(&self, promise: Promise) -> bool {
        self.findings.contains_key(&promise)
            || env::var("BROKEN").is_ok_and(|list| list.contains(&format!("{promise:?}")))
    }

    #[expect(clippy::print_stdout, reason = "--nocapture shows the progress")]
    pub fn report(&mut self, promise: Promise, breach: String) {
        self.findings.entry(promise).or_insert_with(|| {
            println!("{promise:?} is broken: {breach}");
            (self.step, breach)
        });
    }
}

/// How often each kind of thing happened.
#[derive(Clone, Default)]
pub struct Counts(BTreeMap<String, u64>);

impl Counts {
    pub fn add(&mut self, kind: &str, count: u64) {
        *self.0.entry(kind.to_owned()).or_default() += count;
    }

    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(kind, count)| self.add(kind, *count));
    }

    pub fn get(&self, kind: &str) -> u64 {
        self.0.get(kind).copied().unwrap_or_default()
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(kind, count)| writeln!(to, "{count:8} {kind}"))
    }
}
