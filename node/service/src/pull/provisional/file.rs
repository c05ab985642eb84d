//! The file that carries the provisional entries over a restart. It exists only while there are entries.
//!
//! Nothing is promised for them, so a failure is only logged, and costs a request to the upstream.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::{ByteLen, ClusterId, causes, codec};
use flotilla_runtime::{Disk, read_file, write_private_file};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::{MAX_IMAGES, MAX_LINKS, Provisional, ProvisionalImage, ProvisionalLink};

const FORMAT: u8 = 1;
/// Maximum size of the file, with all manifests and links that may be kept.
const FILE_LIMIT: ByteLen = ByteLen::mib(64);
/// Maximum size of one record: a manifest of the largest size, and its names.
const RECORD_LIMIT: ByteLen = ByteLen::mib(8);

pub(super) struct ProvisionalFile {
    /// The lock keeps an older list from overwriting a newer one.
    path: Arc<Mutex<PathBuf>>,
    cluster: ClusterId,
}

/// The file is a sequence of these, each after its length as four big-endian bytes. The first names the cluster.
/// The BLAKE3 hash of all that ends the file.
#[derive(Serialize, Deserialize)]
enum Record {
    Cluster(ClusterId),
    Image(Arc<ProvisionalImage>),
    Link(Box<ProvisionalLink>),
}

impl Provisional {
    /// Takes over the entries in the file at `path`, and keeps it up to date from now on.
    pub(in crate::pull) async fn keep_in(self: &Arc<Self>, path: PathBuf, cluster: ClusterId) {
        let (disk, source) = (self.context.host.disk.clone(), path.clone());
        let records = self.context.host.blocking.run(move || read(&*disk, &source)).await.unwrap_or_else(|error| {
            tracing::warn!(
                error = causes(&error),
                "failed to read the pulls that were not recorded before the restart"
            );
            Vec::new()
        });
        let _ = self.file.set(ProvisionalFile { path: Arc::new(Mutex::new(path)), cluster });
        if !matches!(records.first(), Some(Record::Cluster(of)) if *of == cluster) {
            return;
        }
        self.change(|entries| {
            for record in records {
                match record {
                    Record::Image(image) if entries.images.len() < MAX_IMAGES => entries.images.push_back(image),
                    Record::Link(kept) if entries.links.len() < MAX_LINKS => {
                        entries.links.insert((kept.link.repository.clone(), kept.link.digest), *kept);
                    }
                    _ => {}
                }
            }
        });
    }

    /// Writes the entries to the file if they have changed.
    pub(in crate::pull) async fn save(&self) {
        let Some(file) = self.file.get() else { return };
        let path = file.path.clone().lock_owned().await;
        let records: Vec<Record> = {
            let mut entries = self.kept.lock();
            if !std::mem::take(&mut entries.is_unsaved) {
                return;
            }
            let images = entries.images.iter().cloned().map(Record::Image);
            images.chain(entries.links.values().cloned().map(Box::new).map(Record::Link)).collect()
        };
        let (disk, cluster) = (self.context.host.disk.clone(), file.cluster);
        if let Err(error) = self.context.host.blocking.run(move || write(&*disk, &path, cluster, &records)).await {
            tracing::warn!(error = causes(&error), "failed to save the pulls that are not recorded yet");
        }
    }
}

fn write(disk: &dyn Disk, path: &Path, cluster: ClusterId, records: &[Record]) -> io::Result<()> {
    if records.is_empty() {
        return disk
            .remove(path)
            .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) });
    }
    let mut bytes = Vec::new();
    for record in [&Record::Cluster(cluster)].into_iter().chain(records) {
        let encoded = codec::encode(FORMAT, record).map_err(io::Error::other)?;
        bytes.extend(u32::try_from(encoded.len()).map_err(io::Error::other)?.to_be_bytes());
        bytes.extend(encoded);
    }
    bytes.extend(*blake3::hash(&bytes).as_bytes());
    write_private_file(disk, path, &bytes)
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<Record>> {
    let Some(bytes) = read_file(disk, path, FILE_LIMIT.0)? else { return Ok(Vec::new()) };
    let intact = bytes.split_last_chunk().filter(|(content, hash)| blake3::hash(content).as_bytes() == *hash);
    let (mut rest, _) = intact.ok_or_else(|| io::Error::other("the file does not match its checksum"))?;
    let mut records = Vec::new();
    while let Some((len, after)) = rest.split_first_chunk() {
        let split = after.split_at_checked(u32::from_be_bytes(*len) as usize);
        let (encoded, after) = split.ok_or(io::ErrorKind::UnexpectedEof)?;
        records.push(codec::decode_version(FORMAT, RECORD_LIMIT, encoded).map_err(io::Error::other)?);
        rest = after;
    }
    Ok(records)
}
