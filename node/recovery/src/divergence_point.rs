//! Records where an old Raft log diverged from the cluster's log, so that `flotilla dr divergence` can list the lost
//! entries.
//!
//! After a disaster, one node may be *promoted* to continue the cluster without the others. Each promotion raises the
//! cluster's *epoch*. A node that comes back later rejoins under a new id and starts a new log. It keeps the old one on
//! disk as a *former log*.
//!
//! The node writes a file for the former log in two steps:
//! 1. Before rejoining, it stores the last epoch that it knew.
//! 2. After rejoining and receiving the state, it adds the cluster's current epoch and latest promotion.

use std::path::{Path, PathBuf};

use flotilla_base::{ByteLen, Epoch, Timestamp, causes, codec};
use flotilla_runtime::{Disk, Host, read_file, write_file};
use flotilla_state::{Promotion, View};
use serde::{Deserialize, Serialize};

/// The prefix of the folder name of an old Raft log that was set aside. It is followed by the time at which that
/// happened, in milliseconds.
const FORMER_LOG_PREFIX: &str = "raft.former-";
const FILE: &str = "parting";
const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen::kib(4);

#[derive(Debug, thiserror::Error)]
pub(crate) enum DivergencePointError {
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{} cannot be read: if a newer flotilla wrote the folder, run that one", path.display())]
    Record { path: PathBuf, source: codec::CodecError },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DivergencePoint {
    /// The cluster epoch in which the log was written. The epoch rises with each disaster recovery promotion.
    epoch: Epoch,
    /// The cluster's state when the node rejoined, or `None` until it has.
    rejoined: Option<RejoinedCluster>,
}

/// This node's findings on rejoining the cluster. They show whether a disaster recovery took place while the node
/// was away.
///
/// Each disaster recovery raises the cluster's epoch. So there was one if `epoch` is higher than the epoch of this
/// node's old Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RejoinedCluster {
    pub epoch: Epoch,
    /// The cluster's latest disaster recovery promotion, if there was one.
    pub promotion: Option<Promotion>,
}

/// Why the node abandoned an old Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LogEnding {
    /// Another node was promoted for disaster recovery, and the cluster continued without this node.
    Promotion(Promotion),
    /// The node was down for too long, or its disk was rolled back. No committed entry was lost, because the cluster
    /// has them all.
    Absence,
    /// The node has not rejoined yet, so the reason is not known.
    NotRejoined,
    /// The reason cannot be determined. Either the old log has no [`DivergencePoint`] file, or the cluster went through
    /// several disaster recoveries before this node rejoined.
    Unknown,
}

impl DivergencePoint {
    pub(crate) fn ending(self) -> LogEnding {
        let next = Epoch(self.epoch.0.saturating_add(1));
        match self.rejoined {
            None => LogEnding::NotRejoined,
            Some(rejoined) if rejoined.epoch == self.epoch => LogEnding::Absence,
            Some(RejoinedCluster { promotion: Some(promotion), .. }) if promotion.epoch == next => {
                LogEnding::Promotion(promotion)
            }
            Some(_) => LogEnding::Unknown,
        }
    }
}

/// Notes which cluster epoch the current Raft log belongs to, in a file beside the log. The epoch is needed later, to
/// find out which entries of this log the cluster discarded.
///
/// Call this just before the node replaces its log to rejoin the cluster. A failure is only logged, because it must not
/// prevent rejoining. Does blocking I/O.
pub fn begin(host: &Host, folder: &Path, epoch: Epoch) {
    if let Err(error) = write(host, &folder.join("raft"), &DivergencePoint { epoch, rejoined: None }) {
        tracing::warn!(
            error = causes(&error),
            "failed to record the epoch of this node's log: its void entries will be unknown"
        );
    }
}

/// Saves the cluster's epoch and its latest disaster recovery in a file beside each old Raft log.
///
/// A node that rejoins its cluster starts a new log and keeps the old one on disk. The saved data is needed later, to
/// work out which of the old entries the cluster discarded.
///
/// Call this once the node has rejoined and `view` holds the cluster's state.
pub async fn end(host: &Host, folder: &Path, view: &View) {
    let promotion = match view.tables().promotion() {
        Ok(promotion) => promotion,
        // A warning is enough. If the state store is broken, other code that reads it will report an error.
        Err(error) => {
            tracing::warn!(%error, "failed to read the promotion that began this epoch");
            return;
        }
    };
    let rejoined = RejoinedCluster { epoch: view.meta.cluster_epoch, promotion };
    let (writer, folder) = (host.clone(), folder.to_owned());
    if let Err(error) = host.blocking.run(move || complete(&writer, &folder, &rejoined)).await {
        tracing::warn!(
            error = causes(&error),
            "failed to record where this node's former log diverged: its void entries will be unknown"
        );
    }
}

/// Saves `rejoined`, which describes the cluster that this node has just rejoined, next to each old Raft log in
/// `folder`. It goes into the log's [`DivergencePoint`] file, unless that file already has such a description. Does
/// blocking I/O.
///
/// # Errors
/// Fails if the folder cannot be listed, or a file cannot be read or written.
pub(crate) fn complete(host: &Host, folder: &Path, rejoined: &RejoinedCluster) -> Result<(), DivergencePointError> {
    for log in former_logs(folder)? {
        if let Some(DivergencePoint { epoch, rejoined: None }) = read(&*host.disk, &log)? {
            write(host, &log, &DivergencePoint { epoch, rejoined: Some(rejoined.clone()) })?;
        }
    }
    Ok(())
}

/// Lists the old Raft logs in a data folder, oldest first. A node keeps its old log whenever it rejoins the cluster.
/// Does blocking I/O.
///
/// # Errors
/// Fails if the folder cannot be listed.
pub(crate) fn former_logs(folder: &Path) -> Result<Vec<PathBuf>, DivergencePointError> {
    let failed = |source| DivergencePointError::Io { operation: "list", path: folder.to_owned(), source };
    let mut logs = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_name().to_str().is_some_and(|name| name.starts_with(FORMER_LOG_PREFIX)) {
            logs.push(entry.path());
        }
    }
    // Sorting by name sorts by time, because the timestamps have equal length until the year 2286.
    logs.sort();
    Ok(logs)
}

/// Returns when the log was set aside, by this node's clock, parsed from its folder name.
pub(crate) fn set_aside_at(log: &Path) -> Option<Timestamp> {
    let time = log.file_name()?.to_str()?.strip_prefix(FORMER_LOG_PREFIX)?;
    time.parse().ok().map(Timestamp)
}

/// Reads the [`DivergencePoint`] file of the old Raft log in the folder `log`. Returns `None` if there is no such file.
/// Does blocking I/O.
///
/// # Errors
/// Fails if the record cannot be read or decoded.
pub(crate) fn read(disk: &dyn Disk, log: &Path) -> Result<Option<DivergencePoint>, DivergencePointError> {
    let path = log.join(FILE);
    let read = read_file(disk, &path, LIMIT.0);
    let read = read.map_err(|source| DivergencePointError::Io { operation: "read", path: path.clone(), source })?;
    let point = read.map(|bytes| codec::decode_version(FORMAT, LIMIT, &bytes)).transpose();
    point.map_err(|source| DivergencePointError::Record { path, source })
}

fn write(host: &Host, log: &Path, point: &DivergencePoint) -> Result<(), DivergencePointError> {
    let path = log.join(FILE);
    let bytes =
        codec::encode(FORMAT, point).map_err(|source| DivergencePointError::Record { path: path.clone(), source })?;
    write_file(&*host.disk, &path, &bytes).map_err(|source| DivergencePointError::Io {
        operation: "write",
        path,
        source,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_base::{ClusterId, LogIndex, NodeId};

    use super::*;

    fn promotion(epoch: u64) -> Promotion {
        Promotion {
            cluster: ClusterId(1),
            epoch: Epoch(epoch),
            node: NodeId(4),
            last: LogIndex(9),
            last_made: (2, NodeId(1)),
            at: Timestamp(0),
            authority: 1,
            signature: Bytes::new(),
        }
    }

    #[test]
    fn only_the_promotion_that_ended_the_logs_epoch_marks_the_divergence_point() {
        let ending = |rejoined: Option<(u64, Option<u64>)>| {
            let rejoined =
                rejoined.map(|(epoch, of)| RejoinedCluster { epoch: Epoch(epoch), promotion: of.map(promotion) });
            DivergencePoint { epoch: Epoch(2), rejoined }.ending()
        };
        assert_eq!(ending(None), LogEnding::NotRejoined);
        assert_eq!(ending(Some((2, Some(2)))), LogEnding::Absence);
        assert_eq!(ending(Some((3, Some(3)))), LogEnding::Promotion(promotion(3)));
        assert_eq!(ending(Some((4, Some(4)))), LogEnding::Unknown);
        assert_eq!(ending(Some((3, None))), LogEnding::Unknown);
    }

    #[test]
    fn only_open_divergence_points_are_completed() {
        let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
        let [old, newer, newest] = [1, 2, 3].map(|n| dir.path().join(format!("{FORMER_LOG_PREFIX}{n}")));
        for log in [&old, &newer, &newest] {
            std::fs::create_dir(log).unwrap();
        }
        let rejoined = |epoch| RejoinedCluster { epoch: Epoch(epoch), promotion: Some(promotion(epoch)) };
        write(&host, &newer, &DivergencePoint { epoch: Epoch(1), rejoined: None }).unwrap();
        complete(&host, dir.path(), &rejoined(2)).unwrap();
        write(&host, &newest, &DivergencePoint { epoch: Epoch(2), rejoined: None }).unwrap();
        complete(&host, dir.path(), &rejoined(3)).unwrap();
        let endings: Vec<_> = former_logs(dir.path())
            .unwrap()
            .iter()
            .map(|log| read(&*host.disk, log).unwrap().map(DivergencePoint::ending))
            .collect();
        assert_eq!(endings, [None, Some(LogEnding::Promotion(promotion(2))), Some(LogEnding::Promotion(promotion(3)))]);
    }
}
