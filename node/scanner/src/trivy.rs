//! One run of Trivy in the sandbox, with its limits on time and disk space.

use std::{
    fs::File,
    io::{self, Read, Seek},
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use flotilla_base::ByteLen;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

use crate::{
    Database, ScanError, ScanningConfig, Workspace,
    sandbox::{self, Confinement},
    workspace::{CACHE_FILE, create},
};

/// Maximum size of an output that is read into memory, such as an SBOM.
const OUTPUT_LIMIT: ByteLen = ByteLen::mib(64);

/// Number of bytes of standard error that are searched for the cause of a failure.
const LOG_BYTES: u64 = 64 << 10;

const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The options that keep Trivy from downloading anything. Its own time limit is turned off in favour of the node's.
pub(crate) const OFFLINE: &str = "--cache-dir cache --quiet --timeout 24h --skip-db-update \
    --skip-java-db-update --skip-vex-repo-update --offline-scan --disable-telemetry --skip-version-check";

pub(crate) struct Trivy {
    pub(crate) program: PathBuf,
    pub(crate) config: ScanningConfig,
}

pub(crate) struct Output {
    pub(crate) stdout: File,
    pub(crate) stderr: String,
}

impl Output {
    pub(crate) async fn read(self, workspace: &Workspace) -> Result<Vec<u8>, ScanError> {
        let read = workspace.blocking.run(move || flotilla_base::text::read_bytes(self.stdout, OUTPUT_LIMIT)).await;
        read.map_err(|error| ScanError::Output(error.to_string()))
    }
}

/// Kills a process and its descendants when it is dropped.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // This fails only if all processes have already ended.
        let _ = self.0.map(|leader| kill_process_group(leader, Signal::KILL));
    }
}

impl Trivy {
    /// Runs Trivy with `arguments`, which are separated by spaces. Dropping the future kills the process.
    pub(crate) async fn run(
        &self,
        workspace: &Workspace,
        databases: &[&Database],
        arguments: &str,
    ) -> Result<Output, ScanError> {
        let (input, temp) = (workspace.path("input"), workspace.path("temp"));
        let confinement = Confinement {
            readable: databases.iter().map(|database| database.folder.clone()).chain([input.clone()]).collect(),
            writable: vec![temp.clone(), workspace.path(CACHE_FILE), "/dev/null".into()],
            memory_bytes: self.config.max_memory.0,
            file_bytes: self.config.max_disk.0,
        };
        // The output is read through these handles, so Trivy cannot substitute a link to another file.
        let (mut stdout, mut stderr) = (create(&workspace.path("stdout"))?, create(&workspace.path("stderr"))?);
        // This path still leads to the running program after an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        command.arg(sandbox::COMMAND).arg(serde_json::to_string(&confinement).map_err(io::Error::from)?);
        command.arg(&self.program).args(arguments.split(' ')).current_dir(input);
        command.env_clear().env("HOME", &temp).env("TMPDIR", &temp).process_group(0).kill_on_drop(true);
        // Go would otherwise let its garbage grow until the hard limit ends the process.
        command.env("GOMEMLIMIT", (self.config.max_memory.0 / 2).to_string());
        let mut child = command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?).spawn()?;
        let group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
        let seconds = self.config.timeout_seconds;
        let status = tokio::select! {
            status = child.wait() => status?,
            () = tokio::time::sleep(Duration::from_secs(seconds)) => return Err(ScanError::TimedOut(seconds)),
            error = watch_disk(workspace) => return Err(error),
        };
        drop(group);
        let read = move || {
            let mut log = Vec::new();
            stderr.rewind()?;
            stderr.take(LOG_BYTES).read_to_end(&mut log)?;
            stdout.rewind()?;
            io::Result::Ok(Output { stdout, stderr: String::from_utf8_lossy(&log).into_owned() })
        };
        let output = workspace.blocking.run(read).await?;
        if status.success() { Ok(output) } else { Err(self.failure(status, &output.stderr)) }
    }

    fn failure(&self, status: ExitStatus, stderr: &str) -> ScanError {
        let says = |text: &str| stderr.contains(text);
        if says("out of memory") || says("cannot allocate memory") || says("pthread_create failed") {
            return ScanError::Memory(self.config.max_memory);
        }
        if status.signal() == Some(libc::SIGXFSZ) || says("file too large") {
            return ScanError::Disk(self.config.max_disk);
        }
        if says("--skip-java-db-update") && says("first run") {
            return ScanError::NoJavaIndex;
        }
        if says("cache/db/trivy.db: permission denied") {
            return ScanError::TooOld;
        }
        if says("no space left on device") {
            return ScanError::DiskFull;
        }
        if matches!(status.signal(), Some(libc::SIGKILL | libc::SIGTERM)) {
            return ScanError::Killed(status);
        }
        if status.signal() == Some(libc::SIGSYS) {
            let advice = "a system call filter killed it; allow the calls that deploy/systemd/flotilla.service allows";
            return ScanError::Failed(advice.to_owned());
        }
        // Trivy's message follows its marker and may span lines. The cause comes last, so a long one loses its start.
        let panic = stderr.lines().find(|line| line.starts_with("panic") || line.starts_with("fatal error"));
        let message = panic.or_else(|| Some(stderr.split_once("FATAL")?.1)).unwrap_or(stderr);
        let words = message.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
        let message = words.collect::<Vec<_>>().join(" ");
        match &message[message.ceil_char_boundary(message.len().saturating_sub(300))..] {
            "" => ScanError::Failed(status.to_string()),
            message => ScanError::Failed(format!("{status}; {message}")),
        }
    }
}

/// Waits until the scan takes too much disk space.
async fn watch_disk(workspace: &Workspace) -> ScanError {
    loop {
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
        if let Err(error) = workspace.check_disk().await {
            return error;
        }
    }
}
