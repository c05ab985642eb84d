//! Runs one node as a child process: starts it, forwards its output, and stops it.
//!
//! The child has its own process group, so Ctrl-C reaches only the supervisor, which stops the nodes in order. If the
//! supervisor dies, the child's standard input is closed, and the node stops by itself (`--until-stdin-ends`).

use std::{
    io::{self, IsTerminal, Write},
    path::PathBuf,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use flotilla_runtime::Host;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader},
    process::{Child, Command},
    sync::{mpsc, watch},
    time::timeout,
};

/// How long to wait after SIGTERM before killing a node. It exceeds the time that a node needs to drain, stop its tasks
/// and hand over leadership.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a forwarded line. Longer lines are split.
const LINE_LIMIT_BYTES: u64 = 64 * 1024;
/// ANSI colours for the log prefixes: green, yellow, blue, magenta, cyan, and their bright variants. Red is left for
/// errors.
const COLOURS: [u8; 10] = [32, 33, 34, 35, 36, 92, 93, 94, 95, 96];

/// Something that a child process reports to the supervisor.
#[derive(Debug)]
pub(super) enum EventKind {
    /// A status line from standard output: its keyword (`ready` or `mirror`) and the rest of the line.
    Line(&'static str, String),
    Exited(io::Result<ExitStatus>),
}

#[derive(Debug)]
pub(super) struct Event {
    pub index: usize,
    /// Which start of this node the event belongs to, so that events from an earlier process can be ignored.
    pub run: u64,
    pub kind: EventKind,
}

/// The parameters for starting one node's process.
pub(super) struct Launch {
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub index: usize,
    pub run: u64,
    /// The prefix for each forwarded log line. `None` leaves the lines unchanged, so that programs can parse them.
    pub prefix: Option<String>,
}

/// Returns a node's log prefix, padded to `width` and coloured if standard error is a terminal.
pub(super) fn prefix(index: usize, name: &str, width: usize) -> String {
    if io::stderr().is_terminal() {
        format!("\x1b[{}m{name:width$} |\x1b[0m ", COLOURS[index % COLOURS.len()])
    } else {
        format!("{name:width$} | ")
    }
}

impl Launch {
    /// Starts the process and the tasks that monitor it, and returns its process id.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub(super) fn start(
        self,
        host: &Host,
        mut desired: watch::Receiver<DesiredState>,
        events: &mpsc::Sender<Event>,
    ) -> io::Result<Option<u32>> {
        let mut child = Command::new(&self.program)
            .args(&self.arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()?;
        let (pid, stdin) = (child.id(), child.stdin.take());
        let (out, err) = (child.stdout.take(), child.stderr.take());
        let Self { index, run, prefix, .. } = self;
        if let Some(err) = err {
            let prefix = prefix.clone();
            host.tasks.spawn("child-log", async move {
                let forward = |line: &[u8]| {
                    if !crate::quiet::hides(line) {
                        write_line(&mut io::stderr(), prefix.as_deref(), line);
                    }
                };
                for_each_line(err, forward).await;
            });
        }
        let (line_sender, mut line_receiver) = mpsc::channel(64);
        if let Some(out) = out {
            host.tasks.spawn("child-output", async move {
                let (words, mut rest) = (["ready", "mirror"], Vec::new());
                let mut reader = BufReader::new(out);
                while read_line(&mut reader, &mut rest).await {
                    let line = String::from_utf8_lossy(&rest).trim_end().to_owned();
                    let known =
                        words.iter().find_map(|word| Some((*word, line.strip_prefix(word)?.strip_prefix(' ')?)));
                    match known {
                        Some((word, rest)) => {
                            if line_sender.send((word, rest.to_owned())).await.is_err() {
                                return;
                            }
                        }
                        None => write_line(&mut io::stdout(), prefix.as_deref(), line.as_bytes()),
                    }
                }
            });
        }
        let events = events.clone();
        host.tasks.spawn("child", async move {
            let event = |kind| Event { index, run, kind };
            // Hold the child's standard input here, because `Child::wait` would close it and so stop the node.
            let _stdin = stdin;
            let ended = loop {
                tokio::select! {
                    ended = child.wait() => break ended,
                    () = wait_for_state(&mut desired, DesiredState::Stop) => {
                        break terminate(&mut child, &mut desired).await;
                    }
                    Some((word, rest)) = line_receiver.recv() => {
                        // The supervisor has exited, so stop the node.
                        if events.send(event(EventKind::Line(word, rest))).await.is_err() {
                            break terminate(&mut child, &mut desired).await;
                        }
                    }
                }
            };
            let _supervisor_gone = events.send(event(EventKind::Exited(ended))).await;
        });
        Ok(pid)
    }
}

/// The state that the supervisor wants a process to be in. It only changes in the order `Run`, `Stop`, `Kill`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DesiredState {
    Run,
    /// Send SIGTERM, then SIGKILL after a timeout.
    Stop,
    /// Send SIGKILL immediately.
    Kill,
}

async fn terminate(child: &mut Child, desired: &mut watch::Receiver<DesiredState>) -> io::Result<ExitStatus> {
    if *desired.borrow() < DesiredState::Kill {
        // The child has not been reaped yet, so its process id cannot have been reused.
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
            let _ended_meanwhile = kill_process(pid, Signal::TERM);
        }
        tokio::select! {
            ended = timeout(STOP_TIMEOUT, child.wait()) => if let Ok(ended) = ended { return ended },
            () = wait_for_state(desired, DesiredState::Kill) => {}
        }
    }
    child.kill().await?;
    child.wait().await
}

/// Waits until the desired state reaches `level`, or the supervisor has dropped the sender.
async fn wait_for_state(desired: &mut watch::Receiver<DesiredState>, level: DesiredState) {
    let _ = desired.wait_for(|desired| *desired >= level).await;
}

async fn for_each_line(stream: impl AsyncRead + Unpin, mut each: impl FnMut(&[u8])) {
    let (mut reader, mut line) = (BufReader::new(stream), Vec::new());
    while read_line(&mut reader, &mut line).await {
        each(&line);
    }
}

/// Reads the next line into `line`, up to the length limit. Returns `false` at the end of the stream.
async fn read_line(reader: &mut (impl AsyncBufReadExt + Unpin), line: &mut Vec<u8>) -> bool {
    line.clear();
    let read = reader.take(LINE_LIMIT_BYTES).read_until(b'\n', line).await;
    while line.last().is_some_and(|byte| matches!(byte, b'\n' | b'\r')) {
        line.pop();
    }
    matches!(read, Ok(read) if read > 0)
}

/// Writes a prefixed line with a single write, so that lines from different nodes do not interleave.
fn write_line(to: &mut dyn Write, prefix: Option<&str>, line: &[u8]) {
    let mut text = prefix.unwrap_or_default().as_bytes().to_vec();
    text.extend_from_slice(line);
    text.push(b'\n');
    // A closed output is no reason to stop the nodes.
    let _ = to.write_all(&text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_is_split_into_lines_and_long_lines_into_pieces() {
        let long = vec![b'x'; usize::try_from(LINE_LIMIT_BYTES).unwrap() + 3];
        let text = [b"a\r\n\n".as_slice(), &long, b"\nlast"].concat();
        let mut found: Vec<Vec<u8>> = Vec::new();
        for_each_line(text.as_slice(), |line| found.push(line.to_vec())).await;
        let lens: Vec<usize> = found.iter().map(Vec::len).collect();
        assert_eq!(lens, [1, 0, usize::try_from(LINE_LIMIT_BYTES).unwrap(), 3, 4]);
    }
}
