//! What is known of a log that was put aside: in which epoch of the cluster it was written, and how the others went on. A file
//! beside the log, written when it is put aside, and completed once the node has taken over the state of those that it
//! joined. `flotilla dr divergence` reads it.

use std::path::{Path, PathBuf};

use flotilla_base::{ByteLen, Epoch, Timestamp, causes, codec};
use flotilla_runtime::{Disk, Host, read_file, write_file};
use flotilla_state::{Promotion, View};
use serde::{Deserialize, Serialize};

/// Before the time of putting aside, in milliseconds.
const FORMER_LOG: &str = "raft.former-";
const FILE: &str = "parting";
const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen::kib(4);

#[derive(Debug, thiserror::Error)]
pub(crate) enum PartingError {
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{} cannot be read: if a newer flotilla wrote the folder, run that one", path.display())]
    Record { path: PathBuf, source: codec::CodecError },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parting {
    /// In which the log was written.
    epoch: Epoch,
    /// `None` until the node has joined again.
    found: Option<Found>,
}

/// The others, when the node was one of them again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Found {
    pub epoch: Epoch,
    /// The last one.
    pub promotion: Option<Promotion>,
}

/// Why the log counts no more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Others went on without the node.
    Promotion(Promotion),
    /// The node was away for too long, or its disk was rolled back: the others have all that was agreed on.
    Absence,
    /// The node has not joined again yet.
    Open,
    /// There were several promotions since, or nobody wrote it down.
    Unknown,
}

impl Parting {
    pub(crate) fn ending(self) -> Ending {
        let next = Epoch(self.epoch.0.saturating_add(1));
        match self.found {
            None => Ending::Open,
            Some(found) if found.epoch == self.epoch => Ending::Absence,
            Some(Found { promotion: Some(promotion), .. }) if promotion.epoch == next => Ending::Promotion(promotion),
            Some(_) => Ending::Unknown,
        }
    }
}

/// Before the log of `folder` is put aside. A node joins all the same when this fails. Blocks.
pub fn begin(host: &Host, folder: &Path, epoch: Epoch) {
    if let Err(error) = write(host, &folder.join("raft"), &Parting { epoch, found: None }) {
        tracing::warn!(error = causes(&error), "what is void in this node's log will not be known");
    }
}

/// After the node has taken over the cluster's state, as `view` has it.
pub async fn end(host: &Host, folder: &Path, view: &View) {
    let promotion = match view.tables().promotion() {
        Ok(promotion) => promotion,
        // Whatever else needs the state says so louder.
        Err(error) => {
            tracing::warn!(%error, "how this epoch began cannot be read");
            return;
        }
    };
    let found = Found { epoch: view.meta.cluster_epoch, promotion };
    let (writer, folder) = (host.clone(), folder.to_owned());
    if let Err(error) = host.blocking.run(move || complete(&writer, &folder, &found)).await {
        tracing::warn!(error = causes(&error), "what is void in this node's former log will not be known");
    }
}

/// All that are not complete yet. Blocks.
///
/// # Errors
/// [`PartingError`].
pub(crate) fn complete(host: &Host, folder: &Path, found: &Found) -> Result<(), PartingError> {
    for log in former_logs(folder)? {
        if let Some(Parting { epoch, found: None }) = read(&*host.disk, &log)? {
            write(host, &log, &Parting { epoch, found: Some(found.clone()) })?;
        }
    }
    Ok(())
}

/// The logs that were put aside in a node's folder, in the order in which they were. Blocks.
///
/// # Errors
/// `Io`.
pub(crate) fn former_logs(folder: &Path) -> Result<Vec<PathBuf>, PartingError> {
    let failed = |source| PartingError::Io { operation: "list", path: folder.to_owned(), source };
    let mut logs = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_name().to_str().is_some_and(|name| name.starts_with(FORMER_LOG)) {
            logs.push(entry.path());
        }
    }
    // Their times have as many digits until the year 2286.
    logs.sort();
    Ok(logs)
}

/// When the log was put aside, by this node's clock.
pub(crate) fn put_aside_at(log: &Path) -> Option<Timestamp> {
    let time = log.file_name()?.to_str()?.strip_prefix(FORMER_LOG)?;
    time.parse().ok().map(Timestamp)
}

/// `None`: nobody wrote it down. Blocks.
///
/// # Errors
/// [`PartingError`].
pub(crate) fn read(disk: &dyn Disk, log: &Path) -> Result<Option<Parting>, PartingError> {
    let path = log.join(FILE);
    let read = read_file(disk, &path, LIMIT.0);
    let read = read.map_err(|source| PartingError::Io { operation: "read", path: path.clone(), source })?;
    let parting = read.map(|bytes| codec::decode_version(FORMAT, LIMIT, &bytes)).transpose();
    parting.map_err(|source| PartingError::Record { path, source })
}

fn write(host: &Host, log: &Path, parting: &Parting) -> Result<(), PartingError> {
    let path = log.join(FILE);
    let bytes = codec::encode(FORMAT, parting).map_err(|source| PartingError::Record { path: path.clone(), source })?;
    write_file(&*host.disk, &path, &bytes).map_err(|source| PartingError::Io { operation: "write", path, source })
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
    fn only_the_promotion_that_ended_its_epoch_says_what_is_void() {
        let ending = |found: Option<(u64, Option<u64>)>| {
            let found = found.map(|(epoch, of)| Found { epoch: Epoch(epoch), promotion: of.map(promotion) });
            Parting { epoch: Epoch(2), found }.ending()
        };
        assert_eq!(ending(None), Ending::Open);
        assert_eq!(ending(Some((2, Some(2)))), Ending::Absence);
        assert_eq!(ending(Some((3, Some(3)))), Ending::Promotion(promotion(3)));
        assert_eq!(ending(Some((4, Some(4)))), Ending::Unknown);
        assert_eq!(ending(Some((3, None))), Ending::Unknown);
    }

    #[test]
    fn it_is_completed_once_and_by_who_began_it() {
        let (dir, host) = (tempfile::tempdir().unwrap(), Host::system());
        let [old, newer, newest] = [1, 2, 3].map(|n| dir.path().join(format!("{FORMER_LOG}{n}")));
        for log in [&old, &newer, &newest] {
            std::fs::create_dir(log).unwrap();
        }
        let found = |epoch| Found { epoch: Epoch(epoch), promotion: Some(promotion(epoch)) };
        write(&host, &newer, &Parting { epoch: Epoch(1), found: None }).unwrap();
        complete(&host, dir.path(), &found(2)).unwrap();
        write(&host, &newest, &Parting { epoch: Epoch(2), found: None }).unwrap();
        complete(&host, dir.path(), &found(3)).unwrap();
        let endings: Vec<_> = former_logs(dir.path())
            .unwrap()
            .iter()
            .map(|log| read(&*host.disk, log).unwrap().map(Parting::ending))
            .collect();
        assert_eq!(endings, [None, Some(Ending::Promotion(promotion(2))), Some(Ending::Promotion(promotion(3)))]);
    }
}
