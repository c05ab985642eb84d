//! Runs the server as a child process, on a free port and with its own data folder. Tests can read its memory use,
//! stop, kill or freeze it, and restart it on the same data.

mod memory;
mod metrics;

use std::{
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

pub use memory::Memory;
pub use metrics::Metrics;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use tempfile::{NamedTempFile, TempDir};

use crate::{Client, Upstream, ports, wait_for_some};

/// How long a server may take to start. Even a debug build needs far less, unless a busy disk takes seconds for each
/// new file.
const START_DEADLINE: Duration = Duration::from_secs(180);
/// How long a server may take to stop. This exceeds the `drain_timeout` of tests, and allows for `dev` stopping its
/// nodes one by one.
const STOP_DEADLINE: Duration = Duration::from_secs(180);
/// How long to wait for the error output of a server that fails to start.
const STDERR_TIMEOUT: Duration = Duration::from_secs(30);
/// A configuration table that reserves little disk space, so that tests do not depend on how full the machine's disk
/// is.
pub const ANY_DISK: &str = "[storage]\nreserve = \"64 MiB\"\n";
/// The variable that names the file in which a node records its attempt to reach another machine. Setting it also
/// confines a copy of the program under test that is named `flotilla`.
pub const REFUSALS_VARIABLE: &str = "FLOTILLA_TEST_REFUSALS";
/// The number of log lines that a failed test prints.
const SHOWN_LOG_LINES: usize = 60;

/// Configures and starts a [`Flotilla`] process.
#[derive(Clone, Debug)]
pub struct Builder {
    program: PathBuf,
    launcher: Vec<String>,
    arguments: Vec<String>,
    /// Arguments for the first start only.
    first_start_arguments: Vec<String>,
    environment: Vec<(String, String)>,
    folder: Option<PathBuf>,
    role: Role,
}

/// The subcommand that a process runs.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Role {
    Dev,
    Serve { config: PathBuf },
    Agent,
}

/// A running server. Dropping it kills the process, and prints the end of its log if the test is failing. It
/// fails the test if the server tried to reach another machine.
pub struct Flotilla {
    builder: Builder,
    /// Deletes the data folder on drop. `None` if the caller supplied the folder.
    _temporary: Option<TempDir>,
    folder: PathBuf,
    /// The first of the ports reserved for `dev`, which stay reserved while it is down. 0 for the other roles.
    port: u16,
    child: Child,
    endpoint: String,
    log: Arc<Mutex<Vec<String>>>,
    refusals: NamedTempFile,
}

impl Builder {
    /// Returns a builder that runs the binary `program`.
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self {
            program: program.into(),
            launcher: vec![],
            arguments: vec![],
            first_start_arguments: vec![],
            environment: vec![],
            folder: None,
            role: Role::Dev,
        }
    }

    /// Starts the server through a wrapper command, such as `nsenter`, which must `exec` it.
    #[must_use]
    pub fn with_launcher(mut self, launcher: &[String]) -> Self {
        self.launcher = launcher.to_vec();
        self
    }

    /// Sends requests for the upstream `host` to `upstream`.
    #[must_use]
    pub fn upstream(self, host: &str, upstream: &Upstream) -> Self {
        self.upstream_url(host, &upstream.url())
    }

    /// Like [`Builder::upstream`], but takes the URL of any registry.
    #[must_use]
    pub fn upstream_url(self, host: &str, url: &str) -> Self {
        self.arg("--upstream").arg(&format!("{host}={url}"))
    }

    #[must_use]
    pub fn arg(mut self, argument: &str) -> Self {
        self.arguments.push(argument.to_owned());
        self
    }

    /// Adds an argument for the first start only, not for restarts.
    #[must_use]
    pub fn arg_once(mut self, argument: &str) -> Self {
        self.first_start_arguments.push(argument.to_owned());
        self
    }

    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Uses `folder` as the data folder, and does not delete it afterwards.
    #[must_use]
    pub fn data(mut self, folder: &Path) -> Self {
        self.folder = Some(folder.to_owned());
        self
    }

    /// Runs `serve --config FILE` instead of `dev`. The file must set the data folder and the port.
    #[must_use]
    pub fn serve(mut self, config: &Path) -> Self {
        self.role = Role::Serve { config: config.to_owned() };
        self
    }

    /// Runs `agent` instead of `dev`. The arguments must set its addresses.
    pub(crate) fn agent(self) -> Self {
        Self { role: Role::Agent, ..self }
    }

    /// Starts the server and waits until it is ready.
    ///
    /// # Panics
    /// If it fails to start.
    #[track_caller]
    pub fn start(self) -> Flotilla {
        self.try_start().unwrap_or_else(|why| panic!("{why}"))
    }

    /// Like [`Builder::start`], but returns an error instead of panicking.
    ///
    /// # Errors
    /// Returns the end of the server's log if it exits or is not ready in time. The process is then killed.
    pub fn try_start(self) -> Result<Flotilla, String> {
        self.try_launch(true)
    }

    /// Starts the server without waiting until it is ready. Its [`Flotilla::endpoint`] is therefore empty.
    ///
    /// # Panics
    /// If the program cannot be run.
    #[track_caller]
    pub fn spawn(self) -> Flotilla {
        self.try_launch(false).unwrap_or_else(|why| panic!("{why}"))
    }

    fn try_launch(mut self, awaits_ready: bool) -> Result<Flotilla, String> {
        let temporary = self.folder.is_none().then(|| TempDir::new().expect("a temporary folder"));
        let folder = self.folder.clone().or_else(|| temporary.as_ref().map(|t| t.path().join("data")));
        let folder = folder.expect("a given or a temporary folder");
        let log = Arc::new(Mutex::new(Vec::new()));
        let port = if self.role == Role::Dev { ports::consecutive(self.nodes()).port() } else { 0 };
        let refusals = NamedTempFile::new().expect("a temporary file");
        // A program named `flotilla` is not confined, so that the benchmark can use any address.
        if !self.program.ends_with("flotilla") {
            self.environment.push((REFUSALS_VARIABLE.to_owned(), refusals.path().display().to_string()));
        }
        let launched = self.launch(&folder, port, &log, awaits_ready);
        self.first_start_arguments.clear();
        let (child, endpoint) = launched.map_err(|why| format!("{why}\n{}", tail(&log)))?;
        Ok(Flotilla { builder: self, _temporary: temporary, folder, port, child, endpoint, log, refusals })
    }

    /// Returns the number of nodes that `dev` starts, each on its own port.
    fn nodes(&self) -> u16 {
        let value = self.arguments.iter().skip_while(|argument| *argument != "--nodes").nth(1);
        value.and_then(|nodes| nodes.parse().ok()).unwrap_or(1)
    }

    fn command(&self, folder: &Path, port: u16) -> Command {
        let mut command = match self.launcher.split_first() {
            Some((launcher, arguments)) => {
                let mut command = Command::new(launcher);
                command.args(arguments).arg(&self.program);
                command
            }
            None => Command::new(&self.program),
        };
        match &self.role {
            Role::Dev => command.arg("dev").arg("--data").arg(folder).args(["--port", &port.to_string()]),
            Role::Serve { config } => command.arg("serve").arg("--config").arg(config),
            Role::Agent => command.arg("agent").arg("--data").arg(folder),
        };
        // Without a level, `flotilla dev` hides the log of its start.
        if matches!(self.role, Role::Dev) && std::env::var_os("FLOTILLA_LOG").is_none() {
            command.env("FLOTILLA_LOG", "info");
        }
        // A server must not find the developer's cloud credentials.
        let is_cloud =
            |name: &String| ["AWS_", "AZURE_", "GOOGLE_", "FLOTILLA_BUCKET_"].iter().any(|it| name.starts_with(it));
        for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(is_cloud) {
            command.env_remove(name);
        }
        command
            .env("HOME", folder)
            .args(&self.arguments)
            .args(&self.first_start_arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        // Remove variables that would make the tests depend on the developer's environment.
        for name in ["FLOTILLA_ENDPOINT", "HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"] {
            command.env_remove(name);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn launch(
        &self,
        folder: &Path,
        port: u16,
        log: &Arc<Mutex<Vec<String>>>,
        awaits_ready: bool,
    ) -> Result<(Child, String), String> {
        let mut child =
            self.command(folder, port).spawn().map_err(|error| format!("{}: {error}", self.program.display()))?;
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let (ready, is_ready) = mpsc::channel();
        let (stderr_open, stderr_closed) = mpsc::channel::<()>();
        if let Some(stdout) = stdout {
            let log = Arc::clone(log);
            spawn_line_reader(stdout, move |line| {
                push(&log, line);
                if let Some(endpoint) = line.strip_prefix("ready ") {
                    let _ = ready.send(endpoint.to_owned());
                }
            });
        }
        if let Some(stderr) = stderr {
            let log = Arc::clone(log);
            spawn_line_reader(stderr, move |line| {
                let _keep_until_eof = &stderr_open;
                push(&log, line);
            });
        }
        if !awaits_ready {
            return Ok((child, String::new()));
        }
        match is_ready.recv_timeout(START_DEADLINE) {
            Ok(endpoint) => Ok((child, endpoint)),
            Err(why) => {
                // Kill the process only after a timeout. If it closed stdout instead, it is exiting and will write the
                // reason to stderr.
                if why == RecvTimeoutError::Timeout {
                    let _ = child.kill();
                }
                let _ = stderr_closed.recv_timeout(STDERR_TIMEOUT);
                let _ = child.kill();
                let status = child.wait();
                Err(format!("flotilla said no 'ready' within {START_DEADLINE:?}: {status:?}"))
            }
        }
    }
}

impl Flotilla {
    /// Returns `http://127.0.0.1:PORT`. If `dev` runs several nodes, returns all their URLs, separated by spaces.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns the URL of the first node.
    fn first_endpoint(&self) -> &str {
        self.endpoint.split(' ').next().unwrap_or_default()
    }

    /// Returns `127.0.0.1:PORT`, the registry part of an image reference.
    pub fn host(&self) -> &str {
        self.endpoint.trim_start_matches("http://")
    }

    pub fn client(&self) -> Client {
        Client::new(self.first_endpoint())
    }

    /// The `--data` folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The AWS shared credentials file of the root principal.
    pub fn credentials(&self) -> PathBuf {
        self.folder.join("credentials")
    }

    /// Returns the process's memory use.
    ///
    /// # Panics
    /// If the process has exited.
    #[track_caller]
    pub fn memory(&self) -> Memory {
        Memory::of(self.pid()).expect("the server runs")
    }

    #[track_caller]
    pub fn metrics(&self) -> Metrics {
        Metrics::of(&self.client())
    }

    /// Runs a `flotilla` command against this server with the root credentials, and returns its standard output.
    ///
    /// # Panics
    /// If the command fails.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).output().expect("the binary runs");
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "flotilla {arguments:?}: {}\n{out}\n{err}", output.status);
        out.into_owned()
    }

    /// Sets an environment variable for the next start.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.builder.environment.push((name.to_owned(), value.to_owned()));
    }

    /// The command that [`Flotilla::run`] runs.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.builder.program);
        command.args(arguments).env("FLOTILLA_ENDPOINT", self.first_endpoint()).env_remove("AWS_PROFILE");
        command.env("AWS_SHARED_CREDENTIALS_FILE", self.credentials());
        command
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends `SIGTERM` and waits for the process to exit.
    ///
    /// # Panics
    /// If it does not exit in time.
    #[track_caller]
    pub fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_for_exit()
    }

    /// Waits for the process to exit.
    ///
    /// # Panics
    /// If it does not exit in time.
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_for_some("the server to end", STOP_DEADLINE, || self.child.try_wait().expect("a child of ours"))
    }

    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Stops a multi-node `dev` and waits until it and its child nodes have exited. After a `SIGKILL`, the children
    /// would keep writing until they noticed that their parent is gone.
    fn stop_dev_nodes(&mut self) {
        let begun = Instant::now();
        // The first signal requests a graceful stop, and the second stops the nodes immediately.
        for signal in [Signal::TERM, Signal::INT] {
            if matches!(self.child.try_wait(), Ok(None)) {
                self.signal(signal);
            }
        }
        while matches!(self.child.try_wait(), Ok(None)) && begun.elapsed() < STOP_DEADLINE {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends a signal and returns at once.
    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid()).ok().and_then(Pid::from_raw).expect("a process id");
        let _ = rustix::process::kill_process(pid, signal);
    }

    /// Freezes the process (`SIGSTOP`).
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Restarts a stopped server with the same folder, port and arguments.
    ///
    /// # Panics
    /// If it fails to start.
    #[track_caller]
    pub fn start_again(&mut self) {
        self.try_start_again().unwrap_or_else(|why| panic!("{why}"));
    }

    /// Like [`Flotilla::start_again`], but returns an error instead of panicking.
    ///
    /// # Errors
    /// Returns the end of the server's log if it exits or is not ready in time.
    pub fn try_start_again(&mut self) -> Result<(), String> {
        let launched = self.builder.launch(&self.folder, self.port, &self.log, true);
        (self.child, self.endpoint) = launched.map_err(|why| format!("{why}\n{}", tail(&self.log)))?;
        Ok(())
    }

    /// Uses another binary from the next start on, with the same data folder.
    pub fn replace_program(&mut self, program: impl Into<PathBuf>) {
        self.builder.program = program.into();
    }

    /// Asserts that the server has not tried to reach another machine.
    ///
    /// # Panics
    /// If it has.
    #[track_caller]
    pub fn assert_stayed_on_this_machine(&self) {
        let refusals = fs::read_to_string(self.refusals.path()).expect("the file of refusals");
        assert!(refusals.is_empty(), "{refusals}");
    }

    /// Returns the lines that the server has written to stdout and stderr so far.
    pub fn log(&self) -> Vec<String> {
        self.log.lock().clone()
    }

    /// Like [`Flotilla::log`], but returns each line only once.
    pub fn take_log(&self) -> Vec<String> {
        std::mem::take(&mut self.log.lock())
    }
}

impl Drop for Flotilla {
    fn drop(&mut self) {
        self.thaw();
        if self.builder.nodes() > 1 {
            self.stop_dev_nodes();
        }
        self.kill();
        if std::thread::panicking() {
            // The test harness captures this output and shows it for failed tests.
            #[expect(clippy::print_stderr, reason = "the test harness shows it")]
            {
                eprintln!("{}", tail(&self.log));
            }
        } else {
            self.assert_stayed_on_this_machine();
        }
    }
}

/// All files below `folder`, unordered.
pub fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => files.extend(files_below(&entry.path())),
            Ok(_) => files.push(entry.path()),
            Err(_) => {}
        }
    }
    files
}

fn spawn_line_reader(stream: impl std::io::Read + Send + 'static, mut each: impl FnMut(&str) + Send + 'static) {
    std::thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            each(&line);
        }
    });
}

fn push(log: &Mutex<Vec<String>>, line: &str) {
    log.lock().push(line.to_owned());
}

fn tail(log: &Mutex<Vec<String>>) -> String {
    let log = log.lock();
    let from = log.len().saturating_sub(SHOWN_LOG_LINES);
    format!("--- the last lines of flotilla ({from} before)\n{}\n---", log[from..].join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_failure_includes_stderr_written_after_stdout_closed() {
        let shell = ["sh", "-c", "exec >&-; sleep 0.5; echo the reason >&2; exit 1"].map(str::to_owned);
        let why = Builder::new("flotilla").with_launcher(&shell).try_start().err().expect("the start must fail");
        assert!(why.contains("the reason"), "{why}");
    }
}
