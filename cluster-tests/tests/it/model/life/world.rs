//! The machines of a life, and the faults that they suffer.
//!
//! Each machine has a network namespace, so that a cut also stops the requests to join, which come from any port. The
//! state of its process and its firewall follows from the list of current faults, so faults may overlap in any way.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicBool},
    thread,
    time::{Duration, Instant},
};

use cluster_tests::{Image, Rng, process, wire::Network};
use rustix::process::Signal;
use serde_json::Value;

use super::{
    clients::{CACHED, Clients, NETWORKS},
    ledger::Promise,
    operator::Pending,
    plan::{Fault, Mistake, Nodes, Plan, Region},
    storage::Storage,
    timers,
};
use crate::model::{
    client::{Attempt, Node},
    site::{Machine, Site, Tools},
};

/// How long a request may take. It must cover a node's restart with open ports.
const PATIENCE: Duration = Duration::from_secs(12);
/// The rate of repairs. It is as low as the images are small, so that filling a new disk takes a while.
const REPAIR_BYTES_PER_SECOND: &str = "262144";
/// How long an interruption waits for a node's next log message.
const MAX_SILENCE: Duration = Duration::from_secs(8);

pub struct World<'a> {
    pub site: Site<'a>,
    pub storage: Option<Storage>,
    /// Declared after `site`, because it must outlive the processes.
    network: Network,
    pub clients: Arc<Clients>,
    pub regions: Vec<Region>,
    pub rng: Rng,
    pub faults: Vec<Fault>,
    /// The machines that run a node unless a fault stops it.
    pub members: BTreeSet<usize>,
    /// The members of the last whole cluster that still have their disks, and are not being drained.
    pub established: BTreeSet<usize>,
    /// The nodes that may be in maintenance, in which their silence needs no warning.
    pub excused: BTreeSet<usize>,
    /// Whether the home region had most votes in the last whole cluster, and has had no fault since.
    pub is_home_intact: bool,
    pub pending: Option<Pending>,
    /// The images that `dr status` has called safe in the region that is being promoted.
    pub called_safe: Vec<usize>,
    pub seconds_ahead: u64,
    /// All lines that each machine's processes have logged.
    pub logs: Vec<Vec<String>>,
    /// The machines whose current process has no room.
    full: BTreeSet<usize>,
    /// The wrong setting of each machine's current process.
    mistakes: Vec<Option<Mistake>>,
    /// The senders that each machine's firewall drops, and whether it closes the peer port.
    firewalls: Vec<(Nodes, bool)>,
    is_upstream_on: bool,
}

impl<'a> World<'a> {
    /// Founds the cluster, and starts its other nodes. Returns `None` if this process may not create networks.
    pub fn start(tools: &'a Tools, plan: &Plan) -> Option<Self> {
        let count = plan.regions.len();
        let network = Network::open(count, 1)?;
        let machine = |index| Machine::new(index, [network.end(index).http_address, network.end(index).address]);
        let mut site = Site::new(tools, (0..count).map(machine).collect(), network.upstream_address());
        site.fakes_clocks = true;
        site.write_private("secret", &"s".repeat(40));
        let seed = site.machines[0].peer.to_string();
        let storage = plan.has_bucket.then(|| Storage::start(&site, network.upstream_address(), plan.seed));
        let founder = process(&site, &network, &plan.regions, 0).env("FLOTILLA_CLUSTER_SEEDS", &seed);
        site.found(storage.iter().fold(founder, |founder, storage| storage.configure(&site, founder, None)));
        let clients = Clients {
            nodes: (0..count).map(|node| Node { patience: PATIENCE, ..site.node(node) }).collect(),
            folders: site.machines.iter().map(Machine::data).collect(),
            regions: plan.regions.clone(),
            ledger: Default::default(),
            pushes: Default::default(),
            upstream_tags: Default::default(),
            has_ended: AtomicBool::new(false),
        };
        let mut world = Self {
            site,
            storage,
            network,
            clients: Arc::new(clients),
            regions: plan.regions.clone(),
            rng: Rng::new(plan.seed),
            faults: Vec::new(),
            members: (0..plan.founders).collect(),
            established: BTreeSet::new(),
            excused: BTreeSet::new(),
            is_home_intact: false,
            pending: None,
            called_safe: Vec::new(),
            seconds_ahead: 0,
            logs: vec![Vec::new(); count],
            full: BTreeSet::new(),
            mistakes: vec![None; count],
            firewalls: vec![Default::default(); count],
            is_upstream_on: true,
        };
        world.enforce();
        Some(world)
    }

    pub fn begin(&mut self, fault: &Fault) {
        if let Fault::Stop(nodes) | Fault::Full(nodes) | Fault::Misconfigured(nodes, _) = fault {
            self.excused.extend(nodes);
        }
        self.is_home_intact &= fault.nodes().iter().all(|node| self.regions[*node] != Region::Home);
        self.faults.push(fault.clone());
        self.enforce();
    }

    pub fn end(&mut self, fault: &Fault) {
        let at = self.faults.iter().position(|current| current == fault).expect("only a fault that has begun ends");
        self.faults.remove(at);
        self.enforce();
    }

    /// Waits until `node` has logged `messages` different messages from the line `first` on, or has fallen silent.
    pub fn await_messages(&mut self, node: usize, mut first: usize, messages: usize) {
        let (mut seen, mut last_news) = (Vec::new(), Instant::now());
        while seen.len() < messages && last_news.elapsed() < MAX_SILENCE {
            self.tend();
            for message in self.logs[node][first..].iter().filter_map(|line| message(line)) {
                if !seen.contains(&message) {
                    seen.push(message);
                    last_news = Instant::now();
                }
            }
            first = self.logs[node].len();
            thread::sleep(Duration::from_millis(2));
        }
        seen.truncate(messages);
        self.clients.count(&format!("interruptions after: {}", seen.last().map_or("the start", String::as_str)));
    }

    /// Begins the fault before `node` does anything else.
    pub fn interrupt(&mut self, node: usize, fault: &Fault) {
        // Changing firewalls takes longer than many steps. `enforce` thaws the node afterwards.
        self.site.machines[node].process.iter().for_each(cluster_tests::Flotilla::freeze);
        self.begin(fault);
    }

    pub fn leap(&mut self, minutes: u64) {
        self.seconds_ahead += minutes * 60;
        self.site.all_nodes().into_iter().for_each(|node| self.site.set_clock(node, self.seconds_ahead as i64));
        self.clients.ledger.lock().counts.add("minutes leapt", minutes);
    }

    /// Brings the firewalls, the upstream and the processes into the state that the members and the faults demand.
    pub fn enforce(&mut self) {
        let nodes = self.site.all_nodes();
        for &node in &nodes {
            let senders = nodes.iter().copied().filter(|other| self.is_cut(node, *other)).collect();
            let firewall = (senders, self.suffers(node, |fault| matches!(fault, Fault::ClosedPort(_))));
            if firewall != self.firewalls[node] {
                let closed_port = firewall.1.then_some(self.site.machines[node].peer.port());
                self.network.drop_datagrams(node, &firewall.0, closed_port);
                self.firewalls[node] = firewall;
            }
        }
        match (self.is_upstream_on, self.faults.contains(&Fault::UpstreamDown)) {
            (true, true) => self.site.upstreams[0].off(),
            (false, false) => self.site.upstreams[0].on(),
            _ => {}
        }
        self.is_upstream_on = !self.faults.contains(&Fault::UpstreamDown);
        self.storage.iter().for_each(|storage| storage.enforce(&self.faults));
        let is_full = |world: &Self, node| world.suffers(node, |fault| matches!(fault, Fault::Full(_)));
        let is_killed = |node: &usize| self.suffers(*node, |fault| matches!(fault, Fault::Kill(_)));
        let must_stop = |node: &usize| {
            self.is_off(*node)
                || is_full(self, *node) != self.full.contains(node)
                || self.mistake(*node) != self.mistakes[*node]
        };
        let (killed, stopped): (Nodes, Nodes) = nodes.iter().copied().filter(must_stop).partition(is_killed);
        self.stop(&killed, Signal::KILL);
        self.stop(&stopped, Signal::TERM);
        for node in nodes {
            if self.is_off(node) {
                continue;
            }
            if self.site.machines[node].process.is_none() {
                let mut process = process(&self.site, &self.network, &self.regions, node);
                self.mistakes[node] = self.mistake(node);
                if let Some(storage) = &self.storage {
                    process = storage.configure(&self.site, process, self.mistakes[node]);
                }
                self.full.remove(&node);
                if is_full(self, node) {
                    self.full.insert(node);
                    process = process.env("FLOTILLA_STORAGE_MAX_BYTES", "64 KiB");
                    // A full node evicts what it has cached.
                    self.clients.ledger.lock().entries.retain(|_, entry| !entry.is_cached);
                }
                self.site.machines[node].process = Some(process.spawn());
            }
            let process = self.site.machines[node].process.as_ref().unwrap();
            if self.is_running(node) {
                process.thaw();
                self.clients.ledger.lock().note_running(node);
            } else {
                self.clients.ledger.lock().note_not_running(node);
                process.freeze();
            }
        }
    }

    /// Sends the signal to those of `nodes` that have a process, and waits until they have exited.
    fn stop(&mut self, nodes: &[usize], signal: Signal) {
        for &node in nodes {
            let Some(process) = &self.site.machines[node].process else { continue };
            self.clients.ledger.lock().note_stop(node);
            process.signal(signal);
            process.thaw();
        }
        for &node in nodes {
            let Some(mut process) = self.site.machines[node].process.take() else { continue };
            process.wait_for_exit();
            self.logs[node].extend(process.take_log());
            self.logs[node].push(format!("--- the test has ended the process with {signal:?}"));
        }
    }

    /// Ends the node's process with the signal, and empties its disk. The next `enforce` starts a member again.
    pub fn destroy(&mut self, node: usize, signal: Signal) {
        self.stop(&[node], signal);
        self.site.machines[node].empty();
        self.logs[node].push("--- the test has emptied the disk".to_owned());
        self.established.remove(&node);
        self.is_home_intact = false;
        self.clients.ledger.lock().note_empty_disk(node);
        self.clients.count("disks destroyed");
    }

    /// Collects the logs, restarts the nodes that have exited as systemd would, and gives the upstream new tags.
    pub fn tend(&mut self) {
        for node in self.site.all_nodes() {
            let Some(process) = &mut self.site.machines[node].process else { continue };
            let has_exited = process.has_exited();
            self.logs[node].extend(process.take_log());
            if has_exited {
                let last = &self.logs[node][self.logs[node].len().saturating_sub(2)..];
                let breach = format!("n{} has exited with {}: {last:?}", node + 1, process.wait_for_exit());
                self.clients.ledger.lock().report(Promise::NodeStaysUp, breach);
                self.stop(&[node], Signal::KILL);
                thread::sleep(Duration::from_secs(1));
                self.enforce();
            }
        }
        while self.clients.upstream_tags.lock().len() < 30 {
            let number = self.clients.ledger.lock().number();
            let (tag, image) = (format!("v{number}"), Image::of_layers(number, vec![self.clients.layer(2_000)]));
            self.site.upstreams[0].put(CACHED[1], &tag, &image);
            self.clients.upstream_tags.lock().push((tag, image));
        }
    }

    pub fn wait(&mut self, span: Duration) {
        let begun = Instant::now();
        while let Some(left) = span.checked_sub(begun.elapsed()) {
            thread::sleep(left.min(Duration::from_millis(200)));
            self.tend();
        }
    }

    /// Repeats `attempt` until it succeeds. The error is that of the first attempt that began after `bound`.
    pub fn within<T>(&mut self, bound: Duration, mut attempt: impl FnMut(&mut Self) -> Attempt<T>) -> Attempt<T> {
        let begun = Instant::now();
        loop {
            let is_last = begun.elapsed() > bound;
            match attempt(self) {
                Ok(value) => return Ok(value),
                Err(error) if is_last => return Err(format!("still after {bound:?}: {error}")),
                Err(_) => self.wait((begun.elapsed() / 8).clamp(Duration::from_millis(100), Duration::from_secs(2))),
            }
        }
    }

    /// Runs a command through the node's admin socket, which needs no signature and so no right clock.
    pub fn ask(&self, node: usize, line: &str) -> Attempt<Value> {
        let data = self.site.machines[node].data();
        let output = self.clients.nodes[node].run(&format!("admin --data {} {line} --json", data.display()))?;
        serde_json::from_str(&output).map_err(|error| format!("{line}: {error}: {output}"))
    }

    pub fn name(&self, node: usize) -> &str {
        &self.site.machines[node].name
    }

    pub fn running(&self) -> Nodes {
        self.members.iter().copied().filter(|node| self.is_running(*node)).collect()
    }

    /// Returns whether both nodes run, and each receives what the other sends.
    pub fn are_connected(&self, one: usize, other: usize) -> bool {
        let is_open =
            |node| self.is_running(node) && !self.suffers(node, |fault| matches!(fault, Fault::ClosedPort(_)));
        one == other || (is_open(one) && is_open(other) && !self.is_cut(one, other))
    }

    fn is_running(&self, node: usize) -> bool {
        !self.is_off(node) && !self.suffers(node, |fault| matches!(fault, Fault::Freeze(_)))
    }

    fn is_off(&self, node: usize) -> bool {
        !self.members.contains(&node) || self.suffers(node, |fault| matches!(fault, Fault::Kill(_) | Fault::Stop(_)))
    }

    fn is_cut(&self, one: usize, other: usize) -> bool {
        let divides = |fault: &Fault| matches!(fault, Fault::Cut(side) if side.contains(&one) != side.contains(&other));
        self.faults.iter().any(divides)
    }

    fn mistake(&self, node: usize) -> Option<Mistake> {
        self.faults.iter().find_map(|fault| match fault {
            Fault::Misconfigured(nodes, mistake) if nodes.contains(&node) => Some(*mistake),
            _ => None,
        })
    }

    fn suffers(&self, node: usize, is_kind: impl Fn(&Fault) -> bool) -> bool {
        self.faults.iter().any(|fault| is_kind(fault) && fault.nodes().contains(&node))
    }
}

/// Prepares a node that finds its cluster with the bootstrap secret, as those of the Helm chart do.
fn process(site: &Site<'_>, network: &Network, regions: &[Region], node: usize) -> process::Builder {
    let others = site.all_nodes().into_iter().filter(|other| *other != node);
    let others: Vec<_> = others.map(|other| site.machines[other].peer.to_string()).collect();
    let process = site
        .process(node)
        .with_launcher(&network.end(node).launcher)
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "0")
        .env("FLOTILLA_NODE_REGION", regions[node].name())
        .env("FLOTILLA_NODE_DR", &(regions[node] == Region::Recovery).to_string())
        .env("FLOTILLA_PEER_ADVERTISE", &site.machines[node].peer.to_string())
        .env("FLOTILLA_CLUSTER_BOOTSTRAP_SECRET_FILE", site.path("secret").to_str().unwrap())
        .env("FLOTILLA_CLUSTER_JOIN", &others.join(","))
        .env("FLOTILLA_HTTP_ALLOW_PLAINTEXT", "true")
        .env("FLOTILLA_ACCESS_ANONYMOUS_NETWORKS", NETWORKS)
        .env("FLOTILLA_REPAIR_BYTES_PER_SECOND", REPAIR_BYTES_PER_SECOND);
    timers::variables().fold(process, |process, (name, value)| process.env(&name, &value))
}

/// Returns a log line's message without its fields, unless the line is about clients or the silence of other nodes.
fn message(line: &str) -> Option<String> {
    let (source, text) = line.split_once(": ")?;
    let words = text.split(' ').take_while(|word| !word.contains('='));
    let is_noise = ["_service", "_transfer", "_upstream", "_peer::detector"].iter().any(|it| source.contains(it));
    (source.contains(" flotilla") && !is_noise).then(|| words.collect::<Vec<_>>().join(" "))
}
