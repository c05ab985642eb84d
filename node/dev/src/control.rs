//! The Unix socket `DATA/control`, through which `flotilla dev --restart` talks to the running `flotilla dev`. Each
//! request and each response is one line.
//!
//! The folder's path may exceed the length limit for socket paths, so the socket is addressed through a file descriptor
//! of the folder.

use std::{
    fs::{self, File, Permissions},
    io::{self, BufRead, BufReader, Read, Write},
    os::{
        fd::AsRawFd,
        unix::{fs::PermissionsExt, net::UnixStream as BlockingStream},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_runtime::Host;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::DevError;

/// Maximum length of a request or response.
const LINE_LIMIT_BYTES: u64 = 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed `accept`, because with too many open files an immediate retry would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long the client waits for a response. It allows for a node to stop and start on a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);

/// A request line, and the channel for its response. An `Err` response gives the reason for the failure.
pub(super) struct ControlRequest {
    pub line: String,
    pub answer: oneshot::Sender<Result<String, String>>,
}

/// The control socket. Its file is removed on drop.
pub(super) struct ControlSocket {
    path: PathBuf,
    listener: Option<UnixListener>,
}

/// Returns a short path to the socket through `/proc`. It is valid while `folder` is open.
fn short_socket_path(folder: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}/control", folder.as_raw_fd()))
}

impl ControlSocket {
    /// Creates the control socket in `data`.
    ///
    /// # Errors
    /// [`DevError::Usage`] if another process runs the nodes of `data`.
    pub(super) fn bind(data: &Path) -> Result<Self, DevError> {
        let path = data.join("control");
        if connect(data).is_some() {
            return Err(DevError::Usage(format!("another `flotilla dev` runs the nodes of {}", data.display())));
        }
        let bound = (|| {
            let folder = File::open(data)?;
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            let listener = UnixListener::bind(short_socket_path(&folder))?;
            fs::set_permissions(&path, Permissions::from_mode(0o600))?;
            Ok(listener)
        })();
        let listener = bound.map_err(|error| DevError::Usage(format!("cannot open {}: {error}", path.display())))?;
        Ok(Self { path, listener: Some(listener) })
    }

    /// Spawns a task that forwards each request to `requests`, until shutdown.
    pub(super) fn serve(&mut self, host: &Host, requests: mpsc::Sender<ControlRequest>) {
        let Some(listener) = self.listener.take() else { return };
        let (drain, tasks) = (host.tasks.drain(), host.clone());
        host.tasks.spawn("control", async move {
            loop {
                let accepted = tokio::select! {
                    () = drain.begun() => return,
                    accepted = listener.accept() => accepted,
                };
                let Ok((stream, _)) = accepted else {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                };
                let requests = requests.clone();
                tasks.tasks.spawn_for_request("control-request", async move {
                    // Ignore errors, which mean that the client has disconnected or timed out.
                    let _ = answer(stream, &requests).await;
                });
            }
        });
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        let _absent = fs::remove_file(&self.path);
    }
}

async fn answer(mut stream: UnixStream, requests: &mpsc::Sender<ControlRequest>) -> io::Result<()> {
    let mut line = String::new();
    let (reading, mut writer) = stream.split();
    let mut reader = tokio::io::BufReader::new(reading.take(LINE_LIMIT_BYTES));
    timeout(REQUEST_TIMEOUT, reader.read_line(&mut line)).await??;
    let (answer, answered) = oneshot::channel();
    let request = ControlRequest { line: line.trim().to_owned(), answer };
    let stopping = || Err("`flotilla dev` is stopping".to_owned());
    let answer = match requests.send(request).await {
        Ok(()) => answered.await.unwrap_or_else(|_| stopping()),
        Err(_) => stopping(),
    };
    let text = match answer {
        Ok(text) => format!("ok {text}\n"),
        Err(why) => format!("error {}\n", why.replace('\n', " ")),
    };
    writer.write_all(text.as_bytes()).await
}

fn connect(data: &Path) -> Option<BlockingStream> {
    let folder = File::open(data).ok()?;
    BlockingStream::connect(short_socket_path(&folder)).ok()
}

/// Sends a request to the `flotilla dev` running in `data`, and returns `None` if there is none. Blocks for up to
/// [`RESPONSE_TIMEOUT`].
pub(super) fn send_request(data: &Path, line: &str) -> Option<Result<String, String>> {
    let mut stream = connect(data)?;
    let mut exchange = || {
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(format!("{line}\n").as_bytes())?;
        let mut answer = String::new();
        BufReader::new((&stream).take(LINE_LIMIT_BYTES)).read_line(&mut answer)?;
        io::Result::Ok(answer)
    };
    Some(match exchange() {
        Ok(answer) => match answer.trim().split_once(' ') {
            Some(("ok", text)) => Ok(text.to_owned()),
            Some(("error", why)) => Err(why.to_owned()),
            _ => Err("the running `flotilla dev` exited before it answered".to_owned()),
        },
        Err(error) => Err(format!("the running `flotilla dev` does not answer: {error}")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn requests_are_answered_and_a_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        // Use a path that exceeds the length limit for Unix sockets.
        let data = dir.path().join("d".repeat(120));
        fs::create_dir(&data).unwrap();
        assert!(send_request(&data, "x").is_none());
        // Leave a stale socket file behind, as a killed process would.
        drop(std::os::unix::net::UnixListener::bind(short_socket_path(&File::open(&data).unwrap())).unwrap());
        assert!(send_request(&data, "x").is_none());

        let host = Host::system();
        let mut control = ControlSocket::bind(&data).unwrap();
        let (sender, mut requests) = mpsc::channel(1);
        control.serve(&host, sender);
        assert!(matches!(ControlSocket::bind(&data), Err(DevError::Usage(_))));
        for (given, expected) in [(Ok("u"), Ok("u")), (Err("no\nway"), Err("no way"))] {
            let asking = data.clone();
            let asked = host.clone().blocking.run(move || send_request(&asking, "restart n2"));
            let answering = async {
                loop {
                    let request = requests.recv().await.unwrap();
                    // Skip the empty request from the second `bind` above, which only probed the socket.
                    if request.line.is_empty() {
                        continue;
                    }
                    assert_eq!(request.line, "restart n2");
                    break request.answer.send(given.map(str::to_owned).map_err(str::to_owned)).unwrap();
                }
            };
            let (answer, ()) = tokio::join!(asked, answering);
            assert_eq!(answer.unwrap(), expected.map(str::to_owned).map_err(str::to_owned));
        }
        // The probe's request may arrive last. Dropping the receiver keeps it from waiting for an answer.
        drop(requests);
        assert!(host.tasks.finish(Duration::from_secs(60)).await);
        drop(control);
        assert!(!data.join("control").exists());
    }
}
