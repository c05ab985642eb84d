//! Raises the limit of open files, and keeps client connections within it.

use std::num::NonZeroU32;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::Config;

/// The open files that are kept for the node itself: its logs and state, up to 256 idle blobs, connections to upstreams
/// and those of operators. Under a very low limit, half of the limit is kept instead.
const RESERVED_FILES: u64 = 512;
/// The open files of one connection: its socket, and the blob that it reads or writes.
const FILES_PER_CONNECTION: u64 = 2;

/// Raises the soft limit of open files to the hard limit. A busy node can exceed the usual soft limit of 1,024. It
/// could then fail to open a Raft log file, which would halt consensus.
pub(crate) fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => tracing::debug!(before = ?current, now = ?maximum, "raised the limit of open files"),
        Err(error) => tracing::warn!(%error, limit = ?current, "failed to raise the limit of open files"),
    }
}

/// Lowers `http.max_connections` to what the limit of open files leaves room for. Further connections then wait in the
/// kernel's queue, where they need no file.
pub(crate) fn limit_connections(config: &mut Config) {
    let Some(open_files) = getrlimit(Resource::Nofile).current else { return };
    // Each listener reserves one connection while it waits for a client.
    let room = room_for_connections(open_files).max(config.tcp_addresses().len() as u64 + 1);
    let room = u32::try_from(room).ok().and_then(NonZeroU32::new);
    if let Some(room) = room.filter(|room| *room < config.http.max_connections) {
        tracing::warn!(
            open_files,
            connections = room,
            "the limit of open files leaves room for fewer connections than http.max_connections: raise it to 65536"
        );
        config.http.max_connections = room;
    }
}

fn room_for_connections(open_files: u64) -> u64 {
    (open_files - RESERVED_FILES.min(open_files / 2)) / FILES_PER_CONNECTION
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_get_the_open_files_that_the_node_does_not_need() {
        assert_eq!([0, 256, 1024, 8704].map(room_for_connections), [0, 64, 256, 4096]);
    }

    #[test]
    fn the_open_file_limit_is_raised_to_the_hard_limit() {
        let allowed = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(256), ..allowed }).unwrap();
        raise_limit();
        assert_eq!(getrlimit(Resource::Nofile), Rlimit { current: allowed.maximum, ..allowed });
    }
}
