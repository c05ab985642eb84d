//! A link between two regions that the kernel emulates. The far region is a network namespace behind a `veth` pair,
//! with a rate-limited `tbf` queue at each end. Unlike the [`Shaper`](crate::Shaper), which relays single datagrams,
//! the kernel segments, queues and drops packet bursts as a router does. The link has no delay, because some kernels
//! lack `netem`.
//!
//! Each wire has its own device names and addresses, and removes them when it is dropped. A [`Network`] puts
//! many machines behind such links.

mod network;

use std::{
    ffi::OsStr,
    io::Write,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

pub use network::{Network, UNLIMITED};
use serde_json::Value;

use crate::clients::{Tool, find, is_root, run};

/// The start of 198.18.0.0/15, which is reserved for benchmarks and so does not clash with real networks. Each wire
/// uses four addresses of 198.18.0.0/16.
const FIRST_ADDRESS: u32 = u32::from_be_bytes([198, 18, 0, 0]);
const MAX_WIRES: u32 = 1 << 14;
/// The token bucket's burst size, which is the same for every rate.
const BURST_BYTES: u64 = 32 << 10;
/// The queue size, in milliseconds of traffic at the link's rate. `MIN_QUEUE_BYTES` leaves room for a few bursts at low
/// rates.
const QUEUE_MS: u64 = 50;
const MIN_QUEUE_BYTES: u64 = 64 << 10;

static WIRES_MADE: AtomicU32 = AtomicU32::new(0);

/// A rate-limited link to a new network namespace. Drop it after the processes that use it.
pub struct Wire {
    tools: Tools,
    /// The name of the namespace, which is also the prefix of the device names.
    name: String,
    near: Ipv4Addr,
    far: Ipv4Addr,
}

/// One end of a [`Wire`] or one machine of a [`Network`], at which processes can run.
#[derive(Clone, Debug)]
pub struct WireEnd {
    pub address: Ipv4Addr,
    /// The address for clients. In a [`Network`], it bypasses the limited link.
    pub http_address: Ipv4Addr,
    /// The wrapper command that starts a process at this end. Empty for the end in the test's own namespace.
    pub launcher: Vec<String>,
}

impl WireEnd {
    /// Returns a command that runs `program` at this end.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let Some((launcher, arguments)) = self.launcher.split_first() else { return Command::new(program) };
        let mut command = Command::new(launcher);
        command.args(arguments).arg(program);
        command
    }
}

/// The counters of a link's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueStats {
    pub bytes: u64,
    pub packets: u64,
    /// The number of packets dropped because the queue was full.
    pub dropped: u64,
}

impl Wire {
    /// Creates a wire with a rate of 1 Gbit/s. Returns `None` if the tools are missing or this process may not use
    /// them.
    pub fn open() -> Option<Self> {
        let (name, number) = unique_name();
        let network = FIRST_ADDRESS + number % MAX_WIRES * 4;
        let wire = Self { tools: Tools::find()?, name, near: (network + 1).into(), far: (network + 2).into() };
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
        .all(|line| succeeds(&self.tools.ip, None, line))
    }

    /// Sets the rate in both directions.
    ///
    /// # Panics
    /// If the kernel refuses the setting.
    pub fn set_rate(&self, bits_per_second: u64) {
        assert!(self.try_rate(bits_per_second), "no queue of {bits_per_second} bit/s");
    }

    fn try_rate(&self, bits_per_second: u64) -> bool {
        let name = &self.name;
        self.tools.limit(None, &format!("{name}a"), bits_per_second)
            && self.tools.limit(Some(name), &format!("{name}b"), bits_per_second)
    }

    /// Returns the counters of the queue towards the far end.
    ///
    /// # Panics
    /// If `tc` does not report them.
    pub fn queue_stats(&self) -> QueueStats {
        self.tools.queue_stats(None, &format!("{}a", self.name))
    }

    /// Returns both ends, starting with the one in the test's own namespace.
    pub fn ends(&self) -> [WireEnd; 2] {
        [(self.near, Vec::new()), (self.far, self.tools.launcher(&self.name))].map(|(address, launcher)| WireEnd {
            address,
            http_address: address,
            launcher,
        })
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        succeeds(&self.tools.ip, None, &format!("link delete {}a", self.name));
        succeeds(&self.tools.ip, None, &format!("netns delete {}", self.name));
    }
}

/// The programs that make and enter namespaces. For all methods, a `namespace` of `None` is this process's own.
struct Tools {
    ip: PathBuf,
    tc: PathBuf,
    nsenter: PathBuf,
}

impl Tools {
    /// Returns `None` if a program is missing or this process may not use it.
    fn find() -> Option<Self> {
        let [Tool(ip), Tool(tc), Tool(nsenter)] = [find("ip")?, find("tc")?, find("nsenter")?];
        is_root().then_some(Self { ip, tc, nsenter })
    }

    /// Runs many `ip` commands in one process, and returns whether all of them succeeded.
    fn ip_batch(&self, namespace: Option<&str>, lines: &[String]) -> bool {
        let Ok(mut child) = command(&self.ip, namespace, "-batch -").stdin(Stdio::piped()).spawn() else {
            return false;
        };
        let is_written = child.stdin.take().is_some_and(|mut stdin| writeln!(stdin, "{}", lines.join("\n")).is_ok());
        child.wait().is_ok_and(|status| status.success()) && is_written
    }

    /// Limits the rate at which `device` sends, and returns whether the kernel accepted that.
    fn limit(&self, namespace: Option<&str>, device: &str, bits_per_second: u64) -> bool {
        let queue_bytes = (bits_per_second / 8 * QUEUE_MS / 1000).max(MIN_QUEUE_BYTES);
        let queue = format!("root tbf rate {bits_per_second}bit burst {BURST_BYTES} limit {queue_bytes}");
        // `replace` keeps the counters of an existing queue.
        succeeds(&self.tc, namespace, &format!("qdisc replace dev {device} {queue}"))
    }

    fn queue_stats(&self, namespace: Option<&str>, device: &str) -> QueueStats {
        let output = run(&mut command(&self.tc, namespace, &format!("-s -j qdisc show dev {device}")));
        let output: Value = serde_json::from_str(&output).expect("JSON");
        let count = |member: &str| output[0][member].as_u64().unwrap_or_else(|| panic!("no {member}: {output}"));
        QueueStats { bytes: count("bytes"), packets: count("packets"), dropped: count("drops") }
    }

    fn launcher(&self, namespace: &str) -> Vec<String> {
        vec![self.nsenter.display().to_string(), format!("--net=/run/netns/{namespace}")]
    }
}

/// Returns a name that no other wire or network on this machine has, and a number from which to derive addresses.
fn unique_name() -> (String, u32) {
    let (process, number) = (std::process::id(), WIRES_MADE.fetch_add(1, Ordering::Relaxed));
    (format!("fl{process}n{number}"), process.wrapping_add(number))
}

/// Returns the command that runs `ip` or `tc` with the words of `line`.
fn command(program: &Path, namespace: Option<&str>, line: &str) -> Command {
    let mut command = Command::new(program);
    command.args(namespace.into_iter().flat_map(|name| ["-n", name])).args(line.split(' '));
    command
}

fn succeeds(program: &Path, namespace: Option<&str>, line: &str) -> bool {
    command(program, namespace, line).output().is_ok_and(|output| output.status.success())
}
