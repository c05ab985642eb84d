//! The real side of a run: machines with disks of their own, the upstreams, and the operator's work on nodes.

use std::{
    env, fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use cluster_tests::{
    Agent, Flotilla, Upstream,
    aws::Aws,
    clients::{Tool, Trivy, find, installed, is_root, required},
    ports, process,
    upstream::Auth,
};
use serde_json::json;
use tempfile::TempDir;

use super::{
    bucket::Bucket,
    client::{Attempt, Node, done_if, ensure, send},
    console::Browsers,
    plan::{FAR_NODE, Fault, Operation, Plan, Step},
    robot,
    sign_on::Session,
};
use crate::{
    node::full_disk::Tmpfs,
    support::{
        common::{DOCKER_HUB, WAIT_TIMEOUT, find_faketime},
        issuer::{ISSUER, Issuer},
        webhook::WebhookReceiver,
    },
};

pub const FAR_REGION: &str = "eu-west-1";
pub const PRIVATE_HOST: &str = "ghcr.io";
/// The host of a remote that is always down, and the account for which it stands.
pub const REMOTE_HOST: &str = "remote.example.test";
pub const REMOTE_ACCOUNT: &str = "222222222222";
/// The user and password of the private upstream.
pub const LOGIN: [&str; 2] = ["robot", "a-password-of-the-upstream"];
pub const DISK_SIZE: &str = "12g";
/// How long a request to a healthy node may take.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns the binary that the nodes and the commands run. A variable can name another one, such as a release.
pub fn program() -> PathBuf {
    env::var_os("FLOTILLA_MODEL_PROGRAM").map_or_else(|| crate::FLOTILLA.into(), PathBuf::from)
}

/// The programs that cause faults, and the scanner.
pub struct Tools {
    pub strace: Tool,
    faketime: PathBuf,
    trivy: Trivy,
}

impl Tools {
    pub fn find() -> Option<Self> {
        required(is_root().then_some(()), "the right to mount a tmpfs")?;
        required(installed("minio"), "minio")?;
        Some(Self {
            strace: required(find("strace"), "strace")?,
            faketime: required(find_faketime(), "libfaketime")?,
            trivy: required(Trivy::find(), "trivy")?,
        })
    }
}

pub struct Machine {
    /// `None` while the node is meant to be off. It is dropped before the disk is unmounted.
    pub process: Option<Flotilla>,
    pub disk: Tmpfs,
    pub name: String,
    pub http: SocketAddr,
    pub peer: SocketAddr,
}

impl Machine {
    /// Mounts an empty disk, and chooses ports on the addresses for clients and for other nodes.
    pub fn new(index: usize, addresses: [Ipv4Addr; 2]) -> Self {
        let [http, peer] = addresses.map(|address| (address, ports::free().port()).into());
        Self { process: None, disk: Tmpfs::mount(DISK_SIZE).unwrap(), name: format!("n{}", index + 1), http, peer }
    }

    pub fn data(&self) -> PathBuf {
        self.disk.path().join("data")
    }

    pub fn empty(&mut self) {
        self.process = None;
        let _ = fs::remove_dir_all(self.data());
    }
}

pub struct Site<'a> {
    pub tools: &'a Tools,
    pub machines: Vec<Machine>,
    /// One agent for each node, with that node as its only endpoint.
    agents: Vec<Agent>,
    /// The public upstream and the private one.
    pub upstreams: [Upstream; 2],
    pub remote: Upstream,
    pub webhook: WebhookReceiver,
    /// The API destination of an EventBridge rule.
    pub destination: WebhookReceiver,
    pub bucket: Option<Bucket>,
    /// The ARNs of the KMS keys.
    pub keys: Vec<String>,
    /// The number of restores so far. Each cluster has a backup folder of its own.
    restores: usize,
    /// The folder or URL of the newest backup.
    newest_backup: String,
    root: Option<Aws>,
    /// The keys of the user of [`super::access`].
    pub reader: Option<Aws>,
    /// An enabled key of the robot, and a disabled one.
    pub robot_keys: Option<[robot::Key; 2]>,
    pub issuer: Issuer,
    /// A session that must last, and one that was ended.
    pub sessions: Option<[Session; 3]>,
    pub browsers: Option<Browsers>,
    /// The join tokens that were used or revoked.
    pub spent_tokens: Vec<String>,
    pub scans: bool,
    pub fakes_clocks: bool,
    pub folder: TempDir,
}

/// Repeats `attempt` until it succeeds.
///
/// # Panics
/// If it still fails after [`WAIT_TIMEOUT`]. The message has the last error.
#[track_caller]
pub fn eventually<T>(mut attempt: impl FnMut() -> Attempt<T>) -> T {
    let begun = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(begun.elapsed() < WAIT_TIMEOUT, "still after {WAIT_TIMEOUT:?}: {error}"),
        }
        std::thread::sleep((begun.elapsed() / 4).clamp(Duration::from_millis(20), Duration::from_millis(400)));
    }
}

impl<'a> Site<'a> {
    /// Prepares a site on which no node runs yet. The nodes reach the public upstream at `upstream_address`.
    pub fn new(tools: &'a Tools, machines: Vec<Machine>, upstream_address: Ipv4Addr) -> Self {
        let [user, password] = LOGIN.map(str::to_owned);
        let site = Self {
            tools,
            agents: Vec::new(),
            machines,
            upstreams: [Upstream::start_at(upstream_address), Upstream::with_auth(Auth::Basic { user, password })],
            remote: Upstream::start(),
            webhook: WebhookReceiver::start(),
            destination: WebhookReceiver::start(),
            bucket: None,
            keys: Vec::new(),
            restores: 0,
            newest_backup: String::new(),
            root: None,
            reader: None,
            robot_keys: None,
            issuer: Issuer::generate(),
            sessions: None,
            browsers: None,
            spent_tokens: Vec::new(),
            scans: false,
            fakes_clocks: false,
            folder: TempDir::new().unwrap(),
        };
        site.write_private("passphrase", "correct horse battery staple");
        site.write_private("issuer-keys", &site.issuer.keys());
        (0..site.machines.len()).for_each(|node| site.set_clock(node, 0));
        site
    }

    /// Starts an empty cluster in the plan's layout.
    pub fn start(tools: &'a Tools, plan: &Plan) -> Self {
        let machines = (0..plan.layout.nodes()).map(|index| Machine::new(index, [Ipv4Addr::LOCALHOST; 2]));
        let mut site = Self::new(tools, machines.collect(), Ipv4Addr::LOCALHOST);
        let agent = |of: &Machine| Agent::start(&program(), &[format!("http://{}", of.http)], &[]);
        site.agents = site.machines.iter().map(agent).collect();
        site.bucket = plan.has_bucket().then(|| Bucket::start(plan.seed));
        site.scans = plan.steps.iter().any(|step| matches!(step, Step::Do(Operation::Gate { .. })));
        site.fakes_clocks = plan.steps.iter().any(|step| matches!(step, Step::Break(Fault::ClockJump { .. })));
        site.found(site.process(0).arg_once("--init"));
        (1..site.machines.len()).for_each(|node| site.join(node, 0));
        site.settle();
        site
    }

    /// Starts the process that creates the cluster on the first machine, and keeps root's keys.
    pub fn found(&mut self, process: process::Builder) {
        let founder = process.start();
        fs::copy(founder.credentials(), self.path("credentials")).unwrap();
        self.root = Some(Aws::root(&founder));
        self.machines[0].process = Some(founder);
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn node(&self, node: usize) -> Node {
        let client = cluster_tests::Client::new(&format!("http://{}", self.machines[node].http));
        let aws = Aws { client, ..self.root.clone().unwrap() };
        let variables = self.bucket.iter().flat_map(|bucket| bucket.server.variables_apart()).collect();
        Node { aws, credentials: self.path("credentials"), variables, patience: PATIENCE }
    }

    /// Returns a connection that reaches `node` through its agent. It serves only pulls.
    pub fn through_agent(&self, node: &Node) -> Node {
        let index = self.machines.iter().position(|machine| machine.http == node.aws.client.address()).unwrap();
        let client = cluster_tests::Client::new(self.agents[index].url());
        Node { aws: Aws { client, ..node.aws.clone() }, ..node.clone() }
    }

    pub fn all_nodes(&self) -> Vec<usize> {
        (0..self.machines.len()).collect()
    }

    pub fn leader(&self) -> usize {
        let leads = |node: &usize| {
            send(&self.node(*node).anonymous(), "GET", "/readyz?verbose", &[200])
                .is_ok_and(|it| it.json()["isLeader"] == true)
        };
        eventually(|| self.all_nodes().into_iter().find(leads).ok_or_else(|| "no node leads".to_owned()))
    }

    /// Sets how far the node's clock is ahead. The node notices that within a second.
    pub fn set_clock(&self, node: usize, seconds: i64) {
        fs::write(self.path("clock"), format!("{seconds:+}\n")).unwrap();
        fs::rename(self.path("clock"), self.path(&format!("clock-{node}"))).unwrap();
    }

    /// Writes a configuration for the node with this data folder and these addresses, and returns its path.
    pub fn configure(&self, node: usize, data: &Path, http: SocketAddr, peer: SocketAddr) -> PathBuf {
        let (name, region) = (&self.machines[node].name, if node == FAR_NODE { FAR_REGION } else { "us-east-1" });
        let ([public, private], scans, trivy) =
            (self.upstreams.each_ref().map(Upstream::url), self.scans, self.tools.trivy.path());
        let bucket = self.bucket.as_ref().map(|bucket| bucket.section(node)).unwrap_or_default();
        let object_grace = if self.bucket.is_some() { "object_grace_seconds = 10\n" } else { "" };
        let (remote, issuer_keys, webhook) = (self.remote.url(), self.path("issuer-keys"), self.webhook.address);
        let (event_file, destination) = (self.event_file(http), self.destination.address);
        let text = format!(
            "[events]\nfile = {event_file:?}\n\
             [node]\nname = {name:?}\nregion = {region:?}\nzone = {name:?}\ndata_dir = {data:?}\n\
             [http]\nlisten = [\"{http}\"]\ndrain_delay_seconds = 0\n[peer]\nlisten = [\"{peer}\"]\n\
             [[access.oidc]]\nissuer = {ISSUER:?}\naudience = \"flotilla\"\njwks_file = {issuer_keys:?}\n\
             [access.anonymous]\npull = true\n[storage]\nmax_bytes = \"2 GiB\"\nreserve = \"64 MiB\"\n\
             [collection]\ngrace_seconds = 10\n{object_grace}every_seconds = 1\n[repair]\nevery_seconds = 5\n\
             [scanning]\nenabled = {scans}\ntrivy = {trivy:?}\n[log]\nlevel = \"info,flotilla::access=off\"\n\
             [upstream]\nallow_hosts = [\"{webhook}\", \"{destination}\"]\n\
             [upstream.hosts.{DOCKER_HUB:?}]\nbase_url = {public:?}\n\
             [rules]\nallowed_upstreams = [{REMOTE_HOST:?}]\n[upstream.hosts.{REMOTE_HOST:?}]\nbase_url = {remote:?}\n\
             [upstream.hosts.{PRIVATE_HOST:?}]\nbase_url = {private:?}\n{bucket}"
        );
        self.write_private(&format!("{}.toml", http.port()), &text)
    }

    /// Returns the event file of the node with this address. It outlasts the node's data folder.
    pub fn event_file(&self, http: SocketAddr) -> PathBuf {
        self.path(&format!("events-{}.jsonl", http.port()))
    }

    pub fn process(&self, node: usize) -> process::Builder {
        let machine = &self.machines[node];
        let config = self.configure(node, &machine.data(), machine.http, machine.peer);
        let process = process::Builder::new(program()).data(&machine.data()).serve(&config);
        if !self.fakes_clocks {
            return process;
        }
        self.clock_variables(node).iter().fold(process, |process, (name, value)| process.env(name, value))
    }

    /// Returns the variables that give a process the node's clock.
    pub fn clock_variables(&self, node: usize) -> Vec<(&'static str, String)> {
        let clock = self.path(&format!("clock-{node}"));
        let files = [("LD_PRELOAD", &self.tools.faketime), ("FAKETIME_TIMESTAMP_FILE", &clock)];
        let flags = ["NO_FAKE_STAT", "FAKETIME_CACHE_DURATION", "FAKETIME_DONT_FAKE_MONOTONIC", "FAKETIME_DISABLE_SHM"];
        let files = files.map(|(name, file)| (name, file.display().to_string()));
        files.into_iter().chain(flags.map(|name| (name, "1".to_owned()))).collect()
    }

    pub fn write_private(&self, name: &str, text: &str) -> PathBuf {
        fs::write(self.path(name), text).unwrap();
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o600)).unwrap();
        self.path(name)
    }

    /// Starts the nodes among `nodes` that do not run, as systemd would, and waits until they are ready.
    pub fn start_stopped(&mut self, nodes: &[usize]) {
        let processes: Vec<_> = self.all_nodes().into_iter().map(|node| self.process(node)).collect();
        std::thread::scope(|scope| {
            for (node, (machine, builder)) in self.machines.iter_mut().zip(processes).enumerate() {
                if !nodes.contains(&node) || machine.process.as_mut().is_some_and(|process| !process.has_exited()) {
                    continue;
                }
                scope.spawn(move || match &mut machine.process {
                    Some(process) => eventually(|| process.try_start_again()),
                    None => machine.process = Some(eventually(|| builder.clone().try_start())),
                });
            }
        });
    }

    /// Waits until all nodes are ready, active and up to date, and the expected number of them votes.
    pub fn settle(&mut self) {
        let (nodes, voters) = (self.all_nodes(), self.machines.len().min(3));
        eventually(|| {
            self.start_stopped(&nodes);
            nodes.iter().try_for_each(|node| {
                send(&self.node(*node).anonymous(), "GET", "/readyz", &[200])?;
                let listed = self.node(*node).flotilla("ListNodes", &json!({}))?;
                let seen = listed["nodes"].as_array().unwrap();
                let is_well =
                    |it: &&serde_json::Value| it["state"] == "ACTIVE" && it["suspect"] != true && it["appliedLag"] == 0;
                let count = |role: &str| seen.iter().filter(|it| it["role"] == role).count();
                let is_settled = seen.iter().filter(is_well).count() == nodes.len()
                    && (count("LEADER"), count("VOTER")) == (1, voters - 1);
                ensure(is_settled, || format!("the cluster is not healthy; n{} sees {listed}", node + 1))
            })
        });
    }

    /// Joins the node with an empty folder, through the node `via`.
    fn join(&mut self, node: usize, via: usize) {
        self.machines[node].empty();
        let token = eventually(|| self.node(via).flotilla("CreateJoinToken", &json!({})));
        let file = self.write_private("token", token["token"].as_str().unwrap());
        let arguments = ["--join", &self.machines[via].peer.to_string(), "--token-file", file.to_str().unwrap()];
        let process = arguments.iter().fold(self.process(node), |process, argument| process.arg_once(argument));
        self.machines[node].process = Some(process.start());
        self.spent_tokens.push(token["token"].as_str().unwrap().to_owned());
    }

    /// Switches a node of the home region off, removes it, and adds an empty one under its name.
    pub fn replace(&mut self, node: usize) {
        let (via, name) = ((node + 1) % 3, self.machines[node].name.clone());
        self.machines[node].empty();
        eventually(|| done_if("ResourceNotFound", self.node(via).run(&format!("node remove {name}"))));
        self.join(node, via);
        self.settle();
    }

    /// Changes the configuration, and restarts one node after another.
    pub fn set_bucket(&mut self, is_on: bool) {
        self.bucket.iter_mut().for_each(|bucket| bucket.is_on = is_on);
        for node in self.all_nodes() {
            self.machines[node].process.iter_mut().for_each(Flotilla::kill);
            self.settle();
        }
    }

    /// Makes a backup through `node`, and returns its folder unless it is in the bucket.
    pub fn back_up(&mut self, node: &Node, keep: usize) -> Attempt<Option<PathBuf>> {
        let name = format!("backups-{}", self.restores);
        let (folder, in_bucket) = (self.path(&name), self.bucket.as_ref().and_then(|bucket| bucket.backup_url(&name)));
        let (to, passphrase) = (in_bucket.clone().unwrap_or(folder.display().to_string()), self.path("passphrase"));
        node.run(&format!("backup --to {to} --passphrase-file {} --keep {keep}", passphrase.display()))?;
        node.run(&format!("backup verify {to}")).expect("a finished backup is whole");
        self.newest_backup = to;
        Ok(in_bucket.is_none().then_some(folder))
    }

    /// Replaces the cluster by a new one, which is restored from the newest backup.
    pub fn restore(&mut self) {
        self.machines.iter_mut().for_each(Machine::empty);
        self.restores += 1;
        let paths = [self.path("passphrase"), self.machines[0].data()];
        let (from, [passphrase, data]) = (&self.newest_backup, paths.each_ref().map(|path| path.display()));
        let line = format!("restore --from {from} --passphrase-file {passphrase} --data {data} --name n1 --zone n1");
        self.node(0).run(&line).expect("a finished backup can be restored");
        self.start_stopped(&[0]);
        (1..self.machines.len()).for_each(|node| self.join(node, 0));
        self.settle();
    }
}
