use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::{ports, wait_for};

/// How long a daemon may take to start or to stop.
const DAEMON_DEADLINE: Duration = Duration::from_secs(180);

/// Lets a Go program collect its garbage less often, which saves about a quarter of a short command's CPU time.
pub const GO_ENVIRONMENT: [(&str, &str); 1] = [("GOGC", "400")];

/// The path of an installed program.
#[derive(Clone, Debug)]
pub struct Tool(pub PathBuf);

/// Finds a program on `PATH` or in Debian's system folders, since a user's `PATH` may lack `sbin`.
pub fn find(name: &str) -> Option<Tool> {
    let path = env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(PathBuf::from);
    env::split_paths(&path).chain(system).map(|folder| folder.join(name)).find(|file| file.is_file()).map(Tool)
}

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns Cargo's target folder, into which `cluster-tests/install-tools` installs.
pub(super) fn target_folder() -> PathBuf {
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target");
    env::var_os("CARGO_TARGET_DIR").map_or(default, PathBuf::from)
}

/// Runs `command` and returns its standard output.
///
/// # Panics
/// If the command fails.
#[track_caller]
pub fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{out}\n{err}", output.status);
    out.into_owned()
}

/// Returns a free port outside the ephemeral range, for programs that cannot listen on port 0.
pub fn free_port() -> u16 {
    ports::free().port()
}

/// A background process that is stopped on drop. It gets `SIGTERM` before `SIGKILL`, because container daemons must
/// clean up children and mounts.
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts `command` with its output logged in `folder`, and waits until `ready` returns true.
    ///
    /// # Panics
    /// If the process exits or is not ready in time.
    #[track_caller]
    pub fn start(command: &mut Command, folder: &Path, mut ready: impl FnMut() -> bool) -> Self {
        let name = Path::new(command.get_program()).file_name().unwrap_or_default().to_string_lossy().into_owned();
        let log = folder.join(format!("{name}.log"));
        let file = fs::File::create(&log).expect("a log file");
        let twin = file.try_clone().expect("a second handle of the log file");
        let child = command.stdin(Stdio::null()).stdout(file).stderr(twin).spawn();
        let child = child.unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let mut daemon = Self { child, log };
        wait_for(&format!("{name} to be ready"), DAEMON_DEADLINE, || {
            if let Ok(Some(status)) = daemon.child.try_wait() {
                panic!("{name} ended with {status}:\n{}", daemon.output());
            }
            ready()
        });
        daemon
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the process's output so far.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(pid) = i32::try_from(self.child.id()).ok().and_then(rustix::process::Pid::from_raw) {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
        let start = std::time::Instant::now();
        while start.elapsed() < DAEMON_DEADLINE && matches!(self.child.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
