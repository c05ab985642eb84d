//! Runs several nodes as child processes. The first node creates the cluster, and the others join it with tokens. At
//! the end, the nodes are stopped in order.
//!
//! If a node exits during startup, the whole start fails. Once all nodes have become ready, the others keep running if
//! one exits.

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, fs, path::PathBuf, process::ExitStatus, time::Duration};

use flotilla_cli::EXIT_CONFIG;
use flotilla_runtime::{Disk, Host, RealDisk, signals::Signals};
use flotilla_storage::data_folder::{self, write_private};
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    banner, child,
    child::{DesiredState, Event, EventKind, Launch},
    console,
    control::{ControlRequest, ControlSocket},
    layout,
    layout::DevNode,
    tokens, voters,
};
use crate::{DevArguments, DevError};

/// How long to wait at exit for the nodes' last log lines to be forwarded.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

type Responder = oneshot::Sender<Result<String, String>>;

enum NodeStatus {
    /// The node has not been started, because it still needs a join token.
    NotJoined,
    Starting,
    Ready,
    Exited,
    /// The node exited with a permanent error, so restarting it would not help.
    FailedPermanently,
}

struct ChildNode {
    node: DevNode,
    state: NodeStatus,
    /// Number of times that the node has been started.
    run: u64,
    desired: watch::Sender<DesiredState>,
    pid: Option<u32>,
    url: String,
    mirror: Option<String>,
    /// The restart requests that are waiting for the node to be ready again.
    waiting: Vec<Responder>,
    /// Whether the node is being stopped for a restart.
    is_restarting: bool,
}

struct Supervisor<'a> {
    arguments: &'a DevArguments,
    host: Host,
    program: PathBuf,
    members: Vec<ChildNode>,
    events: mpsc::Sender<Event>,
    joined: mpsc::Sender<(usize, Result<(), String>)>,
    joining: BTreeSet<usize>,
    settled: mpsc::Sender<(bool, String)>,
    /// Whether all nodes have been ready at the same time, which ends the startup phase.
    is_started: bool,
}

/// Runs `count` nodes until a signal stops them.
///
/// # Errors
/// Fails if the nodes cannot be started. No child process is left running.
pub(super) fn run(arguments: &DevArguments, count: usize) -> Result<(), DevError> {
    let program = std::env::current_exe().map_err(DevError::Runtime)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(DevError::Runtime)?;
    runtime.block_on(async {
        let host = Host::system();
        let mut signals = Signals::listen(false).map_err(DevError::Signals)?;
        let (stops, stopped) = mpsc::channel(2);
        let drain = host.tasks.drain();
        host.tasks.spawn("signals", async move {
            let forward = async { while stops.send(signals.next_stop().await).await.is_ok() {} };
            tokio::select! {
                () = forward => {}
                () = drain.begun() => {}
            }
        });
        supervise(&host, arguments, count, program, stopped).await
    })
}

/// Runs the nodes until the first signal arrives on `stops`. A second signal kills all nodes immediately.
async fn supervise(
    host: &Host,
    arguments: &DevArguments,
    count: usize,
    program: PathBuf,
    mut stops: mpsc::Receiver<&'static str>,
) -> Result<(), DevError> {
    RealDisk
        .create_dir(&arguments.data)
        .map_err(|error| DevError::Usage(format!("cannot create {}: {error}", arguments.data.display())))?;
    let mut control = ControlSocket::bind(&arguments.data)?;
    let nodes = layout::plan(arguments, count)?;
    layout::write(host, arguments, &nodes)?;
    let (events, mut event_receiver) = mpsc::channel(256);
    let (joined, mut joins) = mpsc::channel(layout::MAX_NODES);
    let (settled, mut settles) = mpsc::channel(1);
    let (requests, mut request_receiver) = mpsc::channel(16);
    control.serve(host, requests);
    let members = nodes.into_iter().map(ChildNode::new).collect();
    let mut supervisor = Supervisor {
        arguments,
        host: host.clone(),
        program,
        members,
        events,
        joined,
        joining: BTreeSet::new(),
        settled,
        is_started: false,
    };
    supervisor.remove_endpoint_files();
    let outcome =
        supervisor.event_loop(&mut event_receiver, &mut joins, &mut settles, &mut request_receiver, &mut stops).await;
    drop(request_receiver);
    supervisor.stop(&mut event_receiver, &mut stops).await;
    supervisor.remove_endpoint_files();
    host.tasks.finish(LOG_FLUSH_TIMEOUT).await;
    drop(control);
    outcome
}

impl ChildNode {
    fn new(node: DevNode) -> Self {
        Self {
            node,
            state: NodeStatus::NotJoined,
            run: 0,
            desired: watch::Sender::new(DesiredState::Run),
            pid: None,
            url: String::new(),
            mirror: None,
            waiting: Vec::new(),
            is_restarting: false,
        }
    }

    fn is_running(&self) -> bool {
        matches!(self.state, NodeStatus::Starting | NodeStatus::Ready)
    }

    fn answer(&mut self, answer: &Result<String, String>) {
        for waiting in self.waiting.drain(..) {
            let _requester_gone = waiting.send(answer.clone());
        }
    }
}

impl Supervisor<'_> {
    async fn event_loop(
        &mut self,
        event_receiver: &mut mpsc::Receiver<Event>,
        joins: &mut mpsc::Receiver<(usize, Result<(), String>)>,
        settles: &mut mpsc::Receiver<(bool, String)>,
        request_receiver: &mut mpsc::Receiver<ControlRequest>,
        stops: &mut mpsc::Receiver<&'static str>,
    ) -> Result<(), DevError> {
        for index in 0..self.members.len() {
            // Start the node that creates the cluster, and those that have already joined. The others are started
            // later, when they have a join token.
            let node = &self.members[index].node;
            if node.is_founder || data_folder::has_joined(&node.folder) {
                self.start(index)?;
            }
        }
        loop {
            tokio::select! {
                Some(_) = stops.recv() => return Ok(()),
                Some(event) = event_receiver.recv() => self.handle_event(event)?,
                Some((index, join)) = joins.recv() => {
                    let name = &self.members[index].node.name;
                    join.map_err(|why| DevError::Usage(format!("{name} cannot join: {why}")))?;
                    self.start(index)?;
                }
                Some((settled, console)) = settles.recv() => {
                    if !settled {
                        print_notice("some nodes have not become voters yet; `flotilla status` shows them");
                    }
                    self.print_banner(&console);
                }
                Some(request) = request_receiver.recv() => self.handle_request(request),
            }
        }
    }

    /// Spawns a task that waits until the cluster has the expected number of Raft voters. When the task ends, the event
    /// loop prints the startup banner.
    fn await_voters(&self) {
        let Some(url) = self.first_ready().map(|member| member.url.clone()) else { return };
        let credentials = self.arguments.data.join("credentials");
        let nodes = self.members.iter().filter(|member| !matches!(member.state, NodeStatus::FailedPermanently)).count();
        let settled = self.settled.clone();
        let drain = self.host.tasks.drain();
        self.host.tasks.spawn("settled", async move {
            let is_settled = tokio::select! {
                () = drain.begun() => return,
                is_settled = voters::wait_for_voters(&url, &credentials, nodes) => is_settled,
            };
            let _stopping = settled.send((is_settled, console::banner_line(&url, &credentials).await)).await;
        });
    }

    fn start(&mut self, index: usize) -> Result<(), DevError> {
        let width = self.members.iter().map(|member| member.node.name.len()).max().unwrap_or_default();
        let member = &mut self.members[index];
        let path = |path: PathBuf| path.display().to_string();
        let mut arguments = vec!["serve".to_owned(), "--config".to_owned()];
        arguments.push(path(layout::config_file(&self.arguments.data, &member.node.name)));
        arguments.extend(["--file-only", "--until-stdin-ends"].map(str::to_owned));
        if member.node.is_founder {
            arguments.extend(["--init", "--import-by-rule"].map(str::to_owned));
            arguments.extend(["--credentials".to_owned(), path(self.arguments.data.join("credentials"))]);
            if !self.arguments.no_default_rules {
                arguments.push("--default-rules".to_owned());
            }
        }
        member.run += 1;
        member.desired = watch::Sender::new(DesiredState::Run);
        let prefix = child::prefix(index, &member.node.name, width);
        let prefix = (!self.arguments.log_json).then_some(prefix);
        let launch = Launch { program: self.program.clone(), arguments, index, run: member.run, prefix };
        let pid = launch.start(&self.host, member.desired.subscribe(), &self.events);
        member.pid = pid.map_err(|error| DevError::Usage(format!("cannot start {}: {error}", member.node.name)))?;
        // Mark the node as starting only after a successful spawn. Otherwise the supervisor would wait for an exit
        // event from a process that never existed.
        member.state = NodeStatus::Starting;
        Ok(())
    }

    /// Restarts a node. A failure is reported to the waiting restart requests, and does not affect the other nodes.
    fn restart(&mut self, index: usize) {
        if let Err(error) = self.start(index) {
            print_notice(&error.to_string());
            self.members[index].answer(&Err(error.to_string()));
        }
    }

    fn handle_event(&mut self, Event { index, run, kind }: Event) -> Result<(), DevError> {
        let member = &mut self.members[index];
        if member.run != run {
            return Ok(());
        }
        match kind {
            EventKind::Line("ready", url) => {
                member.state = NodeStatus::Ready;
                member.url.clone_from(&url);
                member.answer(&Ok(url));
                self.write_endpoints()?;
                self.join_the_rest();
                self.check_startup_complete();
            }
            EventKind::Line(_, url) => member.mirror = Some(url),
            EventKind::Exited(status) => {
                member.state = NodeStatus::Exited;
                member.pid = None;
                if std::mem::take(&mut member.is_restarting) {
                    self.restart(index);
                    return Ok(());
                }
                let is_for_good = is_permanent(&status) && data_folder::has_joined(&member.node.folder);
                let (name, how) = (member.node.name.clone(), describe_exit(status));
                member.answer(&Err(format!("{name} exited before it was ready: {how}")));
                if is_for_good {
                    member.state = NodeStatus::FailedPermanently;
                    let folder = member.node.folder.display().to_string();
                    let (count, flag) = (self.members.len(), banner::data_flag(&self.arguments.data));
                    print_notice(&format!(
                        "{name} has exited permanently; the reason is above. If it was removed from the \
                         cluster, delete {folder}: the next `flotilla dev --nodes {count}{flag}` then \
                         creates a new node"
                    ));
                    if self.first_ready().is_some() {
                        self.write_endpoints()?;
                    }
                    self.check_startup_complete();
                    return Ok(());
                }
                if !self.is_started {
                    return Err(DevError::Usage(format!("{name} ended before all nodes served: {how}")));
                }
                let flag = banner::data_flag(&self.arguments.data);
                print_notice(&format!(
                    "{name} exited: {how}. The other nodes continue; restart it with `flotilla dev \
                     --restart {name}{flag}`"
                ));
                self.write_endpoints()?;
            }
        }
        Ok(())
    }

    fn first_ready(&self) -> Option<&ChildNode> {
        self.members.iter().find(|member| matches!(member.state, NodeStatus::Ready))
    }

    /// Ends the startup phase, the first time that every node is ready or has failed permanently.
    fn check_startup_complete(&mut self) {
        let is_done = |member: &ChildNode| matches!(member.state, NodeStatus::Ready | NodeStatus::FailedPermanently);
        if !self.is_started && self.first_ready().is_some() && self.members.iter().all(is_done) {
            self.is_started = true;
            self.await_voters();
        }
    }

    /// Requests a join token for each node that has not joined yet. Skips nodes whose token was already requested. The
    /// requests go to the first node that is ready.
    fn join_the_rest(&mut self) {
        let Some(url) = self.first_ready().map(|member| member.url.clone()) else { return };
        for (index, member) in self.members.iter().enumerate() {
            if !matches!(member.state, NodeStatus::NotJoined) || !self.joining.insert(index) {
                continue;
            }
            let (url, credentials) = (url.clone(), self.arguments.data.join("credentials"));
            let (host, node, joined) = (self.host.clone(), member.node.clone(), self.joined.clone());
            self.host.tasks.spawn("join-token", async move {
                let token = tokens::issue(&url, &credentials, &node.name, !layout::is_used(&node.folder)).await;
                let written = match token {
                    Ok(token) => {
                        let file = layout::token_file(&node.folder);
                        let writer = host.clone();
                        let write = move || write_private(&writer, &file, &format!("{token}\n"));
                        host.blocking.run(write).await.map_err(|error| error.to_string())
                    }
                    Err(why) => Err(why),
                };
                let _stopping = joined.send((index, written)).await;
            });
        }
    }

    fn handle_request(&mut self, ControlRequest { line, answer }: ControlRequest) {
        let name = line.strip_prefix("restart ").unwrap_or_default();
        let Some(index) = self.members.iter().position(|member| member.node.name == name) else {
            let _requester_gone = answer.send(Err(format!("no node '{name}' here")));
            return;
        };
        if !self.is_started {
            let _requester_gone = answer.send(Err("not all nodes are ready yet".to_owned()));
            return;
        }
        let member = &mut self.members[index];
        member.waiting.push(answer);
        if member.is_running() {
            member.is_restarting = true;
            member.desired.send_replace(DesiredState::Stop);
        } else {
            self.restart(index);
        }
    }

    /// Writes every node's URL to `endpoints`, one per line, and the URL of the first ready node to `endpoint`.
    fn write_endpoints(&self) -> Result<(), DevError> {
        let serving = || self.members.iter().filter(|member| matches!(member.state, NodeStatus::Ready));
        let all: String = self.members.iter().map(|member| format!("http://{}\n", member.node.http)).collect();
        write_private(&self.host, &self.arguments.data.join("endpoints"), &all)?;
        if let Some(first) = serving().next() {
            write_private(&self.host, &self.arguments.data.join("endpoint"), &format!("{}\n", first.url))?;
        }
        Ok(())
    }

    fn remove_endpoint_files(&self) {
        for name in ["endpoint", "endpoints"] {
            let _absent = fs::remove_file(self.arguments.data.join(name));
        }
    }

    #[expect(clippy::print_stdout, reason = "prints the banner, and the line that scripts wait for")]
    fn print_banner(&self, console: &str) {
        let data = &self.arguments.data;
        let nodes: Vec<&ChildNode> =
            self.members.iter().filter(|member| !matches!(member.state, NodeStatus::FailedPermanently)).collect();
        println!(
            "Flotilla {}: {} nodes, each keeps up to {} of images in its folder of {}",
            env!("CARGO_PKG_VERSION"),
            nodes.len(),
            self.arguments.max_bytes,
            data.display()
        );
        let rows = nodes.iter().map(|member| (&member.node, member.url.as_str(), member.pid));
        print!("{}", banner::table(rows));
        let first = self.first_ready().map_or("", |member| member.url.trim_start_matches("http://"));
        print!("{}{console}", banner::commands(first, data));
        for member in &self.members {
            if let Some(mirror) = &member.mirror {
                println!("mirror {mirror}");
            }
        }
        let urls: Vec<&str> =
            self.members.iter().map(|member| member.url.as_str()).filter(|url| !url.is_empty()).collect();
        crate::quiet::end();
        println!("ready {}", urls.join(" "));
    }

    /// Stops the nodes one at a time, last node first, so that the remaining nodes keep a majority as long as possible.
    /// A second signal kills all nodes immediately.
    async fn stop(&mut self, event_receiver: &mut mpsc::Receiver<Event>, stops: &mut mpsc::Receiver<&'static str>) {
        for index in (0..self.members.len()).rev() {
            self.members[index].is_restarting = false;
            self.members[index].desired.send_replace(DesiredState::Stop);
            while self.members[index].is_running() {
                tokio::select! {
                    Some(event) = event_receiver.recv() => self.record_exit(&event),
                    Some(_) = stops.recv() => {
                        for member in &self.members {
                            member.desired.send_replace(DesiredState::Kill);
                        }
                    }
                }
            }
        }
    }

    fn record_exit(&mut self, event: &Event) {
        let member = &mut self.members[event.index];
        if member.run == event.run && matches!(event.kind, EventKind::Exited(_)) {
            member.state = NodeStatus::Exited;
        }
    }
}

fn is_permanent(status: &std::io::Result<ExitStatus>) -> bool {
    status.as_ref().is_ok_and(|status| status.code() == Some(EXIT_CONFIG.into()))
}

fn describe_exit(status: std::io::Result<ExitStatus>) -> String {
    status.map_or_else(|error| error.to_string(), |status| status.to_string())
}

#[expect(clippy::print_stderr, reason = "prints to the terminal, beside the nodes' log lines")]
pub(crate) fn print_notice(text: &str) {
    eprintln!("flotilla dev: {}", flotilla_base::terminal::escape(text));
}
