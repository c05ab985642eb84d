//! The Unix socket in the node's folder, with mode 0600. It gives an operator access even if all access keys are lost
//! or policies deny everything.

use std::{
    fs::{self, File},
    io,
    net::Ipv4Addr,
    os::{fd::AsRawFd, unix::fs::PermissionsExt},
    path::Path,
    sync::Arc,
};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::{net::UnixListener, task::JoinSet};

use super::{
    ListenerKind, RequestHandler,
    serve_connection::serve,
    shared::{ACCEPT_PAUSE, ConnectionInfo, ServerState, ShutdownStage, wait_for_stage},
};

/// Maximum concurrent connections. One operator needs only a few.
const MAX_CONNECTIONS: usize = 16;

/// Binds the socket at `path`, replacing one left by an earlier run.
pub(super) fn listen(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    let (address, _open_until_bound) = address(path)?;
    socket.bind(&address)?;
    // Restrict the permissions before listening, so that no other user can connect in between.
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    socket.listen(i32::try_from(MAX_CONNECTIONS).unwrap_or(i32::MAX))?;
    UnixListener::from_std(socket.into())
}

/// Returns the socket address for `path`.
///
/// Socket addresses have a length limit. If `path` is too long, this opens its folder and uses the short path
/// `/proc/self/fd/<fd>/<file name>`. The open folder is then returned too, and must stay open while the address is in
/// use.
fn address(path: &Path) -> io::Result<(SockAddr, Option<File>)> {
    if let Ok(address) = SockAddr::unix(path) {
        return Ok((address, None));
    }
    let folder = File::open(path.parent().unwrap_or(path))?;
    let short = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string());
    Ok((SockAddr::unix(short.join(path.file_name().unwrap_or_default()))?, Some(folder)))
}

pub(super) async fn accept<A: RequestHandler>(shared: Arc<ServerState<A>>, listener: UnixListener) {
    let local = Ipv4Addr::LOCALHOST;
    let peer = ConnectionInfo {
        client: local.into(),
        local: (local, 0).into(),
        tls: false,
        listener_kind: ListenerKind::Socket,
    };
    let mut connections = JoinSet::new();
    let mut stage = shared.stage.clone();
    loop {
        let has_capacity = connections.len() < MAX_CONNECTIONS;
        tokio::select! {
            biased;
            () = wait_for_stage(&mut stage, ShutdownStage::Finishing) => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if has_capacity => match accepted {
                Ok((stream, _)) => {
                    let shared = shared.clone();
                    connections.spawn(async move {
                        let settings = shared.settings.load();
                        serve(&shared, &settings, Box::new(stream), peer, false).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection to the node's socket");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
    drop(listener);
    tokio::select! {
        () = async { while connections.join_next().await.is_some() {} } => {}
        () = wait_for_stage(&mut stage, ShutdownStage::Aborting) => connections.shutdown().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_socket_can_be_bound_in_a_folder_with_a_long_path() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("d".repeat(120));
        fs::create_dir(&folder).unwrap();
        let _listener = listen(&folder.join("admin.sock")).unwrap();
        assert!(folder.join("admin.sock").exists());
    }
}
