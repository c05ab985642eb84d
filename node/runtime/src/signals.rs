use std::os::fd::AsFd;

use tokio::{
    io::AsyncReadExt,
    net::unix::pipe,
    signal::unix::{Signal, SignalKind, signal},
};

/// What a signal asks for.
pub enum Asked {
    /// SIGTERM, SIGINT, and the end of a standard input that was listened to: the first asks the node to drain, the second
    /// ends the process at once.
    Stop(&'static str),
    /// SIGHUP.
    Reload,
}

pub struct Signals {
    /// Only where there is a file to read again: a terminal that is closed ends `flotilla dev`.
    hangup: Option<Signal>,
    terminate: Signal,
    interrupt: Signal,
    /// Of the process that started this one; its end is that process's.
    input: Option<pipe::Receiver>,
}

impl Signals {
    /// # Errors
    /// When the process may not handle signals.
    pub fn listen(reloads: bool) -> std::io::Result<Self> {
        Ok(Self {
            hangup: reloads.then(|| signal(SignalKind::hangup())).transpose()?,
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            input: None,
        })
    }

    /// Takes the end of standard input, which must be a pipe, for a signal to stop.
    ///
    /// # Errors
    /// When it is no pipe.
    pub fn until_input_ends(&mut self) -> std::io::Result<()> {
        let input = std::io::stdin().as_fd().try_clone_to_owned()?;
        self.input = Some(pipe::Receiver::from_owned_fd(input)?);
        Ok(())
    }

    /// Cancel safe.
    pub async fn next(&mut self) -> Asked {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        let input = async {
            let mut ignored = [0; 64];
            match &mut self.input {
                // What is written there says nothing.
                Some(input) => while input.read(&mut ignored).await.is_ok_and(|read| read > 0) {},
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = input => {
                self.input = None;
                Asked::Stop("the end of standard input")
            }
            _ = self.terminate.recv() => Asked::Stop("SIGTERM"),
            _ = self.interrupt.recv() => Asked::Stop("SIGINT"),
            _ = hangup => Asked::Reload,
        }
    }

    /// As [`Signals::next`], for a stop only. Cancel safe.
    pub async fn next_stop(&mut self) -> &'static str {
        loop {
            if let Asked::Stop(signal) = self.next().await {
                return signal;
            }
        }
    }
}

/// Whether whoever started this process wants it to go on when its terminal is closed, as `nohup` does. To be asked before
/// anything listens for signals; only Linux says.
pub fn outlives_terminal() -> bool {
    std::fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores_hangup(&status))
}

/// `status`: of a process, as in proc(5).
fn ignores_hangup(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The last bit is signal 1.
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nohup_is_seen() {
        let status = |ignored| format!("Name:\tflotilla\nSigBlk:\t0000000000000001\nSigIgn:\t{ignored}\n");
        assert!(ignores_hangup(&status("0000000000001001")));
        assert!(!ignores_hangup(&status("0000000000001000")) && !ignores_hangup(""));
    }
}
