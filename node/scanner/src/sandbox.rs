//! Confines a program and runs it.
//!
//! The node starts its own executable with [`COMMAND`] as the first argument. That process restricts itself and then
//! becomes Trivy. Restricting the child between `fork` and `exec` would need unsafe code. A separate process also keeps
//! the node alive if its service manager kills processes that make the Landlock system calls.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    error::Error,
    ffi::OsString,
    fs,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, ExitCode},
};

use landlock::{
    ABI, Access, AccessFs, AccessNet, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetStatus, Scope,
    path_beneath_rules,
};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, set_parent_process_death_signal, setrlimit};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use serde::{Deserialize, Serialize};

/// The first argument that makes the node's executable call [`main`].
pub const COMMAND: &str = "__sandbox";

/// The line on standard error that reports a kernel without Landlock.
pub(crate) const NO_LANDLOCK: &str = "the kernel does not enforce Landlock";

/// The files that a dynamically linked program or a wrapper script needs in order to start.
const SYSTEM_FILES: [&str; 8] =
    ["/usr/lib", "/usr/lib64", "/usr/bin", "/lib", "/lib64", "/bin", "/etc/ld.so.cache", "/dev/urandom"];

/// Landlock leaves gaps, especially on older kernels. These calls would allow using the network or the admin socket,
/// reading the node's memory, emptying its files, killing it, or leaving the process group that the node kills.
const DENIED_CALLS: [i64; 11] = [
    libc::SYS_socket,
    libc::SYS_io_uring_setup,
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    libc::SYS_truncate,
    libc::SYS_kill,
    libc::SYS_pidfd_send_signal,
    libc::SYS_setsid,
    libc::SYS_setpgid,
];

/// On x86-64, each system call has a second number with this bit set.
const X32_BIT: i64 = 0x4000_0000;

/// The stack size of each thread. Stacks count as allocated memory, and a large machine has many threads.
const STACK_BYTES: u64 = 1 << 20;

/// The program gets about a tenth of a busy core. With the lowest priority, scans on a busy node would time out.
const NICENESS: i32 = 10;

/// The limits of the confined program.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Confinement {
    pub(crate) readable: Vec<PathBuf>,
    pub(crate) writable: Vec<PathBuf>,
    pub(crate) memory_bytes: u64,
    pub(crate) file_bytes: u64,
}

/// Runs a program in place of this process. `arguments` are the [`Confinement`] as JSON, the program, and its
/// arguments. Returns only if that fails.
#[expect(clippy::print_stderr, reason = "the node reads this process's standard error")]
pub fn main(arguments: &[OsString]) -> ExitCode {
    let Err(error) = confine_and_run(arguments);
    eprintln!("FATAL the sandbox could not start the program: {error}");
    ExitCode::FAILURE
}

#[expect(clippy::print_stderr, reason = "the node reads this process's standard error")]
fn confine_and_run(arguments: &[OsString]) -> Result<Infallible, Box<dyn Error>> {
    let [confinement, program, arguments @ ..] = arguments else { return Err("arguments are missing".into()) };
    let confinement: Confinement = serde_json::from_slice(confinement.as_encoded_bytes())?;
    set_parent_process_death_signal(Some(Signal::KILL))?;
    rustix::process::setpriority_process(None, rustix::process::getpriority_process(None)?.max(NICENESS))?;
    // Make the kernel kill this process rather than the node when memory runs out. Some containers do not allow that.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    for (resource, limit) in [
        (Resource::Data, confinement.memory_bytes),
        (Resource::Fsize, confinement.file_bytes),
        (Resource::Stack, STACK_BYTES),
        (Resource::Core, 0),
    ] {
        let limit = Some(getrlimit(resource).maximum.map_or(limit, |maximum| maximum.min(limit)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }
    if restrict_files(&confinement, program)? == RulesetStatus::NotEnforced {
        eprintln!("{NO_LANDLOCK}");
    }
    deny_calls()?;
    Err(Command::new(program).args(arguments).exec().into())
}

fn restrict_files(confinement: &Confinement, program: &OsString) -> Result<RulesetStatus, Box<dyn Error>> {
    // The crate leaves out each restriction that the running kernel does not know.
    let abi = ABI::V6;
    let ruleset = Ruleset::default().handle_access(AccessFs::from_all(abi))?.handle_access(AccessNet::from_all(abi))?;
    let readable = SYSTEM_FILES.iter().map(PathBuf::from).chain([program.into()]).chain(confinement.readable.clone());
    let status = ruleset
        .scope(Scope::from_all(abi))?
        .create()?
        .add_rules(path_beneath_rules(readable, AccessFs::from_read(abi)))?
        .add_rules(path_beneath_rules(&confinement.writable, AccessFs::from_all(abi)))?
        .restrict_self()?;
    Ok(status.ruleset)
}

fn deny_calls() -> Result<(), Box<dyn Error>> {
    let numbers = DENIED_CALLS.into_iter().flat_map(|number| [number, number | X32_BIT]);
    let rules: BTreeMap<_, _> = numbers.map(|number| (number, Vec::new())).collect();
    let denied = SeccompAction::Errno(libc::EPERM.unsigned_abs());
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, denied, std::env::consts::ARCH.try_into()?)?;
    Ok(seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?)
}
