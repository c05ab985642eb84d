//! Runs `flotilla agent` as a child process, with its own data folder and with ports that survive a restart.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::ExitStatus,
};

use crate::{
    Client, Flotilla,
    image::ACCEPT_ALL,
    ports,
    process::{self, Metrics},
    wire::WireEnd,
};

/// The options that name an address on which an agent listens.
const LISTEN: &str = "--listen";
const PEER_LISTEN: &str = "--peer-listen";
const MIRROR_LISTEN: &str = "--mirror-listen";

/// Configures and starts an [`Agent`].
#[derive(Clone, Debug)]
pub struct Builder {
    process: process::Builder,
    arguments: Vec<String>,
    /// The default address of the pull API.
    http_address: Ipv4Addr,
    /// The default address for other agents.
    peer_address: Ipv4Addr,
}

/// A running agent. Dropping it has the same effects as dropping a [`Flotilla`].
pub struct Agent {
    process: Flotilla,
}

impl Builder {
    /// Returns a builder for an agent on loopback that pulls from the nodes at `endpoints`.
    pub fn new(flotilla: impl Into<PathBuf>, endpoints: &[String]) -> Self {
        Self {
            process: process::Builder::new(flotilla).agent(),
            arguments: endpoints.iter().flat_map(|url| ["--endpoint".to_owned(), url.clone()]).collect(),
            http_address: Ipv4Addr::LOCALHOST,
            peer_address: Ipv4Addr::LOCALHOST,
        }
    }

    /// Adds arguments. They may replace `--listen` and `--peer-listen`. Port 0 in a listener's address stands for a
    /// reserved port, which the agent keeps across restarts.
    #[must_use]
    pub fn args(mut self, arguments: &[&str]) -> Self {
        self.arguments.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        self
    }

    #[must_use]
    pub fn env(self, name: &str, value: &str) -> Self {
        Self { process: self.process.env(name, value), ..self }
    }

    /// Uses `folder` as the data folder, and does not delete it afterwards.
    #[must_use]
    pub fn data(self, folder: &Path) -> Self {
        Self { process: self.process.data(folder), ..self }
    }

    #[must_use]
    pub fn with_launcher(self, launcher: &[String]) -> Self {
        Self { process: self.process.with_launcher(launcher), ..self }
    }

    /// Runs the agent on a machine of a [`Network`](crate::wire::Network). Other agents reach it through the machine's
    /// limited link, and its client bypasses that link.
    #[must_use]
    pub fn on(self, machine: &WireEnd) -> Self {
        let process = self.process.with_launcher(&machine.launcher);
        Self { process, http_address: machine.http_address, peer_address: machine.address, ..self }
    }

    /// Starts the agent and waits for its `ready` line.
    ///
    /// # Panics
    /// If it fails to start.
    #[track_caller]
    pub fn start(self) -> Agent {
        self.try_start().unwrap_or_else(|why| panic!("{why}"))
    }

    /// Like [`Builder::start`], but returns an error instead of panicking.
    ///
    /// # Errors
    /// Returns the end of the agent's log if it exits or is not ready in time.
    pub fn try_start(self) -> Result<Agent, String> {
        let Self { process, mut arguments, http_address, peer_address } = self;
        for (option, address) in [(LISTEN, http_address), (PEER_LISTEN, peer_address)] {
            if !arguments.iter().any(|argument| argument == option) {
                arguments.extend([option.to_owned(), format!("{address}:0")]);
            }
        }
        reserve_ports(&mut arguments);
        let process = arguments.iter().fold(process, |process, argument| process.arg(argument));
        Ok(Agent { process: process.try_start()? })
    }
}

impl Agent {
    /// Starts an agent on loopback. [`Builder::args`] describes `arguments`.
    ///
    /// # Panics
    /// If it fails to start.
    #[track_caller]
    pub fn start(flotilla: &Path, endpoints: &[String], arguments: &[&str]) -> Self {
        Builder::new(flotilla, endpoints).args(arguments).start()
    }

    /// Returns `http://ADDRESS:PORT` of the pull API.
    pub fn url(&self) -> &str {
        self.process.endpoint()
    }

    /// Returns `ADDRESS:PORT`, the registry part of an image reference.
    pub fn host(&self) -> &str {
        self.process.host()
    }

    /// Returns `http://ADDRESS:PORT` of the mirror.
    ///
    /// # Panics
    /// If the agent was started without `--mirror-listen`.
    #[track_caller]
    pub fn mirror_url(&self) -> String {
        self.announced("mirror ").expect("an agent that was started with --mirror-listen")
    }

    /// Returns the address at which the agent serves other agents.
    ///
    /// # Panics
    /// If the agent has not printed it.
    #[track_caller]
    pub fn peer_address(&self) -> SocketAddr {
        self.announced("peer ").and_then(|address| address.parse().ok()).expect("a `peer` line with an address")
    }

    /// Returns the rest of the latest line of output that starts with `prefix`.
    fn announced(&self, prefix: &str) -> Option<String> {
        self.log().iter().rev().find_map(|line| line.strip_prefix(prefix)).map(str::to_owned)
    }

    /// Returns an HTTP client for the pull API that accepts every manifest media type.
    pub fn client(&self) -> Client {
        self.process.client().with("Accept", ACCEPT_ALL)
    }

    /// Returns the `--data` folder.
    pub fn data(&self) -> &Path {
        self.process.folder()
    }

    #[track_caller]
    pub fn metrics(&self) -> Metrics {
        self.process.metrics()
    }

    /// Returns the lines that the agent has written to stdout and stderr so far.
    pub fn log(&self) -> Vec<String> {
        self.process.log()
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Returns the process, for example to freeze it or to read its memory use.
    pub const fn process(&self) -> &Flotilla {
        &self.process
    }

    pub const fn process_mut(&mut self) -> &mut Flotilla {
        &mut self.process
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends `SIGTERM` and waits for the process to exit.
    ///
    /// # Panics
    /// If it does not exit in time.
    #[track_caller]
    pub fn stop(&mut self) -> ExitStatus {
        self.process.terminate()
    }

    /// Stops the agent if it is running, and starts it again with the same folder, ports and arguments.
    ///
    /// # Panics
    /// If it fails to stop or to start.
    #[track_caller]
    pub fn restart(&mut self) {
        if !self.process.has_exited() {
            self.stop();
        }
        self.process.start_again();
    }
}

/// Replaces port 0 in each listener's address with a reserved port.
fn reserve_ports(arguments: &mut [String]) {
    for index in 1..arguments.len() {
        let is_listener = [LISTEN, PEER_LISTEN, MIRROR_LISTEN].contains(&arguments[index - 1].as_str());
        if let Some(host) = arguments[index].strip_suffix(":0").filter(|_| is_listener) {
            arguments[index] = format!("{host}:{}", ports::free().port());
        }
    }
}
