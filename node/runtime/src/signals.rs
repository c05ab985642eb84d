use std::os::fd::AsFd;

use tokio::{
    io::AsyncReadExt,
    net::unix::pipe,
    signal::unix::{Signal, SignalKind, signal},
};

/// The action that a signal requests.
pub enum SignalRequest {
    /// Stop the node. The text names the cause: SIGTERM, SIGINT, or the end of a watched standard input. The first
    /// request starts a graceful shutdown, and a second ends the process immediately.
    Stop(&'static str),
    /// Reload the configuration (SIGHUP).
    Reload,
}

pub struct Signals {
    /// The SIGHUP handler, if one was requested. `flotilla dev` installs none, so that closing the terminal ends the
    /// process.
    hangup: Option<Signal>,
    /// Whether a SIGHUP arrived during [`Signals::next_stop`].
    is_reload_due: bool,
    terminate: Signal,
    interrupt: Signal,
    /// The pipe from the parent process. It is closed when the parent exits.
    input: Option<pipe::Receiver>,
}

impl Signals {
    /// Installs handlers for SIGTERM and SIGINT, and for SIGHUP if `reloads` is set.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn listen(reloads: bool) -> std::io::Result<Self> {
        Ok(Self {
            hangup: reloads.then(|| signal(SignalKind::hangup())).transpose()?,
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            input: None,
            is_reload_due: false,
        })
    }

    /// Treats the end of standard input as a request to stop.
    ///
    /// # Errors
    /// Fails if standard input is not a pipe.
    pub fn until_input_ends(&mut self) -> std::io::Result<()> {
        let input = std::io::stdin().as_fd().try_clone_to_owned()?;
        self.input = Some(pipe::Receiver::from_owned_fd(input)?);
        Ok(())
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn next(&mut self) -> SignalRequest {
        if std::mem::take(&mut self.is_reload_due) { SignalRequest::Reload } else { self.receive().await }
    }

    async fn receive(&mut self) -> SignalRequest {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        let input = async {
            let mut ignored = [0; 64];
            match &mut self.input {
                // Discard any input, and wait only for its end.
                Some(input) => while input.read(&mut ignored).await.is_ok_and(|read| read > 0) {},
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = input => {
                self.input = None;
                SignalRequest::Stop("the end of standard input")
            }
            _ = self.terminate.recv() => SignalRequest::Stop("SIGTERM"),
            _ = self.interrupt.recv() => SignalRequest::Stop("SIGINT"),
            _ = hangup => SignalRequest::Reload,
        }
    }

    /// Like [`Signals::next`], but leaves a reload request for a later call of that. Cancel safe.
    pub async fn next_stop(&mut self) -> &'static str {
        loop {
            match self.receive().await {
                SignalRequest::Stop(signal) => return signal,
                SignalRequest::Reload => self.is_reload_due = true,
            }
        }
    }
}

/// Returns whether this process was started with SIGHUP ignored, as by `nohup`. Call this before installing any signal
/// handler. Works only on Linux.
pub fn outlives_terminal() -> bool {
    std::fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores_hangup(&status))
}

/// Returns whether SIGHUP is ignored according to `status`, the content of `/proc/PID/status`.
fn ignores_hangup(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit stands for signal 1, SIGHUP.
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_sighup_is_detected() {
        let status = |ignored| format!("Name:\tflotilla\nSigBlk:\t0000000000000001\nSigIgn:\t{ignored}\n");
        assert!(ignores_hangup(&status("0000000000001001")));
        assert!(!ignores_hangup(&status("0000000000001000")) && !ignores_hangup(""));
    }
}
