//! The process replaces itself: what a node was made of cannot be taken apart in one that lives. Listening sockets stay open
//! across `exec`, and are named as systemd names those that it passes (`sd_listen_fds(3)`).

use std::{
    io,
    net::TcpListener,
    os::{fd::AsRawFd, unix::process::CommandExt},
    process::Command,
};

use listenfd::ListenFd;
use rustix::io::{FdFlags, fcntl_setfd};

/// Runs this program with the same command line in the place of this process. Returns only when that fails.
pub(super) fn same_again(sockets: &[TcpListener]) -> io::Error {
    let mut command = match std::env::current_exe() {
        Ok(program) => Command::new(program),
        Err(error) => return error,
    };
    command.args(std::env::args_os().skip(1));
    // One that `exec` closes all the same is bound anew.
    let kept = sockets.iter().filter(|socket| fcntl_setfd(socket, FdFlags::empty()).is_ok());
    let numbers: Vec<_> = kept.map(AsRawFd::as_raw_fd).collect();
    if let (Some(first), Some(last)) = (numbers.iter().min(), numbers.iter().max()) {
        command.env("LISTEN_PID", std::process::id().to_string());
        command.env("LISTEN_FDS_FIRST_FD", first.to_string()).env("LISTEN_FDS", (last - first + 1).to_string());
    }
    command.exec()
}

/// Those that were given to [`same_again`]. To be called before the process has threads or sockets of its own: it changes the
/// environment, and numbers in the range that were closed by `exec` are free for others.
pub(super) fn inherited_sockets() -> Vec<TcpListener> {
    let mut passed = ListenFd::from_env();
    (0..passed.len()).filter_map(|index| passed.take_tcp_listener(index).ok().flatten()).collect()
}
