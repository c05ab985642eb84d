//! A link between two regions that the kernel emulates. The far region is a network namespace behind a `veth` pair,
//! with a rate-limited `tbf` queue at each end. Unlike the [`Shaper`](crate::Shaper), which relays single datagrams,
//! the kernel segments, queues and drops packet bursts as a router does. The link has no delay, because some kernels
//! lack `netem`.
//!
//! Each wire has its own device names and addresses, and removes them when it is dropped.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

use serde_json::Value;

use crate::clients::{Tool, find, is_root, run};

/// The start of 198.18.0.0/15, which is reserved for benchmarks and so does not clash with real networks. Each wire
/// uses four addresses.
const FIRST_ADDRESS: u32 = u32::from_be_bytes([198, 18, 0, 0]);
const MAX_WIRES: u32 = 1 << 15;
/// The token bucket's burst size, which is the same for every rate.
const BURST_BYTES: u64 = 32 << 10;
/// The queue size, in milliseconds of traffic at the link's rate. `MIN_QUEUE_BYTES` leaves room for a few bursts at low
/// rates.
const QUEUE_MS: u64 = 50;
const MIN_QUEUE_BYTES: u64 = 64 << 10;

static WIRES_MADE: AtomicU32 = AtomicU32::new(0);

/// A rate-limited link to a new network namespace. Drop it after the processes that use it.
pub struct Wire {
    ip: PathBuf,
    tc: PathBuf,
    nsenter: PathBuf,
    /// The name of the namespace, which is also the prefix of the device names.
    name: String,
    near: Ipv4Addr,
    far: Ipv4Addr,
}

/// One end of a [`Wire`], at which processes can run.
#[derive(Clone, Debug)]
pub struct WireEnd {
    pub address: Ipv4Addr,
    /// The wrapper command that starts a process at this end. Empty for the end in the test's own namespace.
    pub launcher: Vec<String>,
}

/// The counters of the queue towards the far end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueStats {
    pub bytes: u64,
    /// The number of packets dropped because the queue was full.
    pub dropped: u64,
}

impl Wire {
    /// Creates a wire with a rate of 1 Gbit/s. Returns `None` if the tools are missing or this process may not use
    /// them.
    pub fn open() -> Option<Self> {
        let [Tool(ip), Tool(tc), Tool(nsenter)] = [find("ip")?, find("tc")?, find("nsenter")?];
        if !is_root() {
            return None;
        }
        let (process, number) = (std::process::id(), WIRES_MADE.fetch_add(1, Ordering::Relaxed));
        let network = FIRST_ADDRESS + process.wrapping_add(number) % MAX_WIRES * 4;
        let name = format!("fl{process}n{number}");
        let wire = Self { ip, tc, nsenter, name, near: (network + 1).into(), far: (network + 2).into() };
        // If the setup fails, dropping `wire` removes the parts that were created.
        (wire.make() && wire.try_rate(1_000_000_000)).then_some(wire)
    }

    fn make(&self) -> bool {
        let Self { name, near, far, .. } = self;
        [
            format!("netns add {name}"),
            format!("link add {name}a type veth peer name {name}b netns {name}"),
            format!("address add {near}/30 dev {name}a"),
            format!("link set {name}a up"),
            format!("-n {name} address add {far}/30 dev {name}b"),
            format!("-n {name} link set {name}b up"),
            format!("-n {name} link set lo up"),
        ]
        .iter()
        .all(|line| succeeds(&self.ip, line))
    }

    /// Sets the rate in both directions.
    ///
    /// # Panics
    /// If the kernel refuses the setting.
    pub fn set_rate(&self, bits_per_second: u64) {
        assert!(self.try_rate(bits_per_second), "no queue of {bits_per_second} bit/s");
    }

    fn try_rate(&self, bits_per_second: u64) -> bool {
        let queue_bytes = (bits_per_second / 8 * QUEUE_MS / 1000).max(MIN_QUEUE_BYTES);
        let queue = format!("root tbf rate {bits_per_second}bit burst {BURST_BYTES} limit {queue_bytes}");
        let name = &self.name;
        // `replace` keeps the counters of an existing queue.
        succeeds(&self.tc, &format!("qdisc replace dev {name}a {queue}"))
            && succeeds(&self.tc, &format!("-n {name} qdisc replace dev {name}b {queue}"))
    }

    /// Returns the counters of the queue towards the far end.
    ///
    /// # Panics
    /// If `tc` does not report them.
    pub fn queue_stats(&self) -> QueueStats {
        let output = run(Command::new(&self.tc).args(["-s", "-j", "qdisc", "show", "dev", &format!("{}a", self.name)]));
        let output: Value = serde_json::from_str(&output).expect("JSON");
        let count = |member: &str| output[0][member].as_u64().unwrap_or_else(|| panic!("no {member}: {output}"));
        QueueStats { bytes: count("bytes"), dropped: count("drops") }
    }

    /// Returns both ends, starting with the one in the test's own namespace.
    pub fn ends(&self) -> [WireEnd; 2] {
        let launcher = vec![self.nsenter.display().to_string(), format!("--net=/run/netns/{}", self.name)];
        [WireEnd { address: self.near, launcher: Vec::new() }, WireEnd { address: self.far, launcher }]
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        succeeds(&self.ip, &format!("link delete {}a", self.name));
        succeeds(&self.ip, &format!("netns delete {}", self.name));
    }
}

fn succeeds(program: &Path, line: &str) -> bool {
    Command::new(program).args(line.split(' ')).output().is_ok_and(|output| output.status.success())
}
