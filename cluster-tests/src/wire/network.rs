//! A network in which every machine is a namespace behind its own rate-limited link.
//!
//! ```text
//! this process ─ `clients` bridge ─ eth1  machine  eth0 ═ site bridge ─ `core` bridge ─ this process, as the upstream
//! ```
//!
//! Only the link drawn as `═` is limited. A real client runs on its node's machine, so client requests bypass that link
//! through the `clients` bridge. The bridges are in a namespace of their own, where the host's firewall does not apply.

use std::{net::Ipv4Addr, ops::Range};

use serde_json::Value;

use super::{QueueStats, Tools, WireEnd, command, succeeds, unique_name};
use crate::clients::{find, run};

/// A rate in bits per second that is too high to limit anything. The queues stay in place, and keep counting.
pub const UNLIMITED: u64 = 10_000_000_000;
/// Number of networks that fit into 198.19.0.0/16. Each uses two /24 subnets.
const MAX_NETWORKS: u32 = 128;
/// The last byte of this process's address in both subnets. The machines use the lower ones.
const OWN_ADDRESS: u8 = 254;

/// A set of machines with their links. Drop it after the processes that use it.
pub struct Network {
    tools: Tools,
    /// The name of the bridges' namespace, which is also the prefix of the other namespaces and of this process's
    /// devices.
    name: String,
    /// The third byte of the addresses on the limited links. The clients use the next subnet.
    subnet: u8,
    machines: usize,
    sites: usize,
}

impl Network {
    /// Creates `machines` machines with [`UNLIMITED`] links, and assigns them round-robin to `sites` sites, which stand
    /// for zones or regions. Returns `None` if the tools are missing or this process may not use them.
    ///
    /// # Panics
    /// If the machines do not fit into one subnet.
    pub fn open(machines: usize, sites: usize) -> Option<Self> {
        assert!(machines < usize::from(OWN_ADDRESS), "{machines} machines do not fit into one subnet");
        let (name, number) = unique_name();
        let network = Self { tools: Tools::find()?, name, subnet: (number % MAX_NETWORKS * 2) as u8, machines, sites };
        // If the setup fails, dropping `network` removes the parts that were created.
        let is_made = network.make_namespaces()
            && network.make_bridges()
            && (0..machines)
                .all(|machine| network.make_machine(machine) && network.try_rates(machine, UNLIMITED, UNLIMITED));
        is_made.then_some(network)
    }

    fn make_namespaces(&self) -> bool {
        let name = &self.name;
        let mut lines: Vec<_> = self.namespaces().map(|namespace| format!("netns add {namespace}")).collect();
        for (end, subnet) in [("u", self.subnet), ("c", self.subnet + 1)] {
            lines.extend([
                format!("link add {name}{end} type veth peer name own-{end} netns {name}"),
                format!("address add {}/24 dev {name}{end}", Ipv4Addr::new(198, 19, subnet, OWN_ADDRESS)),
                format!("link set {name}{end} up"),
            ]);
        }
        self.tools.ip_batch(None, &lines)
    }

    fn make_bridges(&self) -> bool {
        let mut lines = vec![
            "link add core up type bridge".to_owned(),
            "link add clients up type bridge".to_owned(),
            "link set own-u master core up".to_owned(),
            "link set own-c master clients up".to_owned(),
        ];
        for site in 0..self.sites {
            lines.extend([
                format!("link add site{site} up type bridge"),
                format!("link add uplink{site} type veth peer name downlink{site}"),
                format!("link set uplink{site} master site{site} up"),
                format!("link set downlink{site} master core up"),
            ]);
        }
        for machine in 0..self.machines {
            let (namespace, mac) = (self.namespace(machine), mac_address(machine));
            lines.extend([
                format!("link add port{machine} type veth peer name eth0 address {mac} netns {namespace}"),
                format!("link set port{machine} master site{} up", machine % self.sites),
                format!("link add client{machine} type veth peer name eth1 netns {namespace}"),
                format!("link set client{machine} master clients up"),
            ]);
        }
        self.tools.ip_batch(Some(&self.name), &lines)
    }

    fn make_machine(&self, machine: usize) -> bool {
        let WireEnd { address, http_address, .. } = self.end(machine);
        let mut lines =
            vec![format!("address add {address}/24 dev eth0"), format!("address add {http_address}/24 dev eth1")];
        lines.extend(["lo", "eth0", "eth1"].map(|device| format!("link set {device} up")));
        // All namespaces share one ARP table of 1,024 entries, which 33 machines would fill. Permanent entries do not
        // count towards that limit.
        lines.extend((0..self.machines).filter(|other| *other != machine).map(|other| {
            format!("neighbour add {} lladdr {} dev eth0 nud permanent", self.end(other).address, mac_address(other))
        }));
        self.tools.ip_batch(Some(&self.namespace(machine)), &lines)
    }

    fn namespace(&self, machine: usize) -> String {
        format!("{}m{machine}", self.name)
    }

    fn namespaces(&self) -> impl Iterator<Item = String> {
        (0..self.machines).map(|machine| self.namespace(machine)).chain([self.name.clone()])
    }

    pub const fn machines(&self) -> Range<usize> {
        0..self.machines
    }

    /// Returns the addresses of a machine, and the command that starts a process on it.
    pub fn end(&self, machine: usize) -> WireEnd {
        let [address, http_address] =
            [self.subnet, self.subnet + 1].map(|subnet| Ipv4Addr::new(198, 19, subnet, machine as u8 + 1));
        WireEnd { address, http_address, launcher: self.tools.launcher(&self.namespace(machine)) }
    }

    /// Returns the address at which the machines reach this process through their limited links.
    pub const fn upstream_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(198, 19, self.subnet, OWN_ADDRESS)
    }

    /// Sets the rate of a machine's link in both directions.
    ///
    /// # Panics
    /// If the kernel refuses the setting.
    pub fn set_rate(&self, machine: usize, bits_per_second: u64) {
        self.set_rates(machine, bits_per_second, bits_per_second);
    }

    /// Sets the bits per second at which a machine sends and receives.
    ///
    /// # Panics
    /// If the kernel refuses the setting.
    pub fn set_rates(&self, machine: usize, send: u64, receive: u64) {
        assert!(self.try_rates(machine, send, receive), "no queues of {send} and {receive} bit/s");
    }

    fn try_rates(&self, machine: usize, send: u64, receive: u64) -> bool {
        self.tools.limit(Some(&self.namespace(machine)), "eth0", send)
            && self.tools.limit(Some(&self.name), &format!("port{machine}"), receive)
    }

    /// Replaces the machine's firewall by one that silently drops the UDP datagrams from the machines `senders`, and
    /// all those to `closed_port`.
    ///
    /// # Panics
    /// If iptables is missing or refuses the rules.
    pub fn drop_datagrams(&self, machine: usize, senders: &[usize], closed_port: Option<u16>) {
        let senders = senders.iter().map(|sender| format!("-s {}", self.end(*sender).address));
        let matches = senders.chain(closed_port.map(|port| format!("--dport {port}")));
        let rules: String = matches.map(|matched| format!("-A INPUT -p udp {matched} -j DROP\n")).collect();
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&file, format!("*filter\n{rules}COMMIT\n")).expect("a file for the rules");
        let restore = find("iptables-restore").expect("iptables");
        run(self.end(machine).command(restore.0).arg(file.path()));
    }

    /// Returns the counters of the traffic that a machine has sent over its limited link, including all headers.
    pub fn sent(&self, machine: usize) -> QueueStats {
        self.tools.queue_stats(Some(&self.namespace(machine)), "eth0")
    }

    /// Returns the bytes that have left their site, either for another site or for the upstream.
    ///
    /// # Panics
    /// If `ip` does not report them.
    pub fn crossed_bytes(&self) -> u64 {
        let left = |site| {
            let mut show = command(&self.tools.ip, Some(&self.name), &format!("-s -j link show dev uplink{site}"));
            let output: Value = serde_json::from_str(&run(&mut show)).expect("JSON");
            output[0]["stats64"]["tx"]["bytes"].as_u64().unwrap_or_else(|| panic!("no byte count: {output}"))
        };
        (0..self.sites).map(left).sum()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for end in ["u", "c"] {
            succeeds(&self.tools.ip, None, &format!("link delete {}{end}", self.name));
        }
        for namespace in self.namespaces() {
            succeeds(&self.tools.ip, None, &format!("netns delete {namespace}"));
        }
    }
}

fn mac_address(machine: usize) -> String {
    format!("02:00:00:00:00:{machine:02x}")
}
