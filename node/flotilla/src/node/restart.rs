//! Restarts the node by executing the program again. A new process image is needed, because a running node cannot be
//! fully torn down inside the process.
//!
//! The listening sockets stay open across `exec`. The new program finds them through the environment variables of
//! systemd's socket activation (`sd_listen_fds(3)`).
//!
//! The `listenfd` crate takes the sockets over, which avoids `unsafe` code here. Clients wait in the kernel meanwhile,
//! so a starting node holds their requests for 2 s before it answers that it is not yet a member.

use std::{
    io,
    net::TcpListener,
    os::{fd::AsRawFd, unix::process::CommandExt},
    process::Command,
};

use listenfd::ListenFd;
use rustix::io::{FdFlags, fcntl_setfd};

/// Replaces this process with a new run of the same program and command line. Returns only on failure.
pub(super) fn reexec(sockets: &[TcpListener]) -> io::Error {
    let mut command = match std::env::current_exe() {
        Ok(program) => Command::new(program),
        Err(error) => return error,
    };
    command.args(std::env::args_os().skip(1));
    // Clear close-on-exec, so that the new process inherits the sockets. If that fails for a socket, the new process
    // simply binds its address again.
    let kept = sockets.iter().filter(|socket| fcntl_setfd(socket, FdFlags::empty()).is_ok());
    let numbers: Vec<_> = kept.map(AsRawFd::as_raw_fd).collect();
    if let (Some(first), Some(last)) = (numbers.iter().min(), numbers.iter().max()) {
        command.env("LISTEN_PID", std::process::id().to_string());
        command.env("LISTEN_FDS_FIRST_FD", first.to_string()).env("LISTEN_FDS", (last - first + 1).to_string());
    }
    command.exec()
}

/// Returns the listening sockets that this process inherited from its previous run through [`reexec`].
///
/// Call this before starting other threads, because it modifies the environment.
///
/// Also call it before opening any socket. The inherited sockets are passed as a range of descriptor numbers, which may
/// have gaps. A new socket could fill a gap and be mistaken for an inherited one.
pub(super) fn inherited_sockets() -> Vec<TcpListener> {
    let mut passed = ListenFd::from_env();
    (0..passed.len()).filter_map(|index| passed.take_tcp_listener(index).ok().flatten()).collect()
}
