//! Trivy's databases on this node's disk. Each version has its own folder, named after the layer that it came from.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
};

use flate2::bufread::MultiGzDecoder;
use flotilla_base::{ByteLen, Timestamp, text};
use flotilla_oci::Digest;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::{ScanError, Workspace, workspace::create};

const METADATA: &str = "metadata.json";

/// Maximum number of entries in a database's archive, which should have two.
const MAX_ENTRIES: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseKind {
    Vulnerabilities,
    /// The index that identifies JAR files by their hashes.
    Java,
}

/// An unpacked database.
#[derive(Debug)]
pub struct Database {
    pub kind: DatabaseKind,
    /// The digest of the archive.
    pub layer: Digest,
    pub built_at: Timestamp,
    pub(crate) folder: PathBuf,
    /// The releases of operating systems, such as `debian 12.1`, for which the database is known to have advisories.
    pub(crate) known_releases: Mutex<BTreeSet<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Metadata {
    version: u32,
    updated_at: String,
}

impl DatabaseKind {
    /// Returns the name of the database's folder in Trivy's cache.
    pub(crate) fn folder(self) -> &'static str {
        if self == Self::Java { "java-db" } else { "db" }
    }

    pub(crate) fn file(self) -> &'static str {
        if self == Self::Java { "trivy-java.db" } else { "trivy.db" }
    }

    /// Returns the name of the artifact in which Trivy's makers publish the database.
    pub fn artifact(self) -> &'static str {
        if self == Self::Java { "trivy-java-db" } else { "trivy-db" }
    }

    /// Returns the version of the database's schema, which is also the tag of its artifact.
    pub fn schema(self) -> u32 {
        if self == Self::Java { 1 } else { 2 }
    }
}

impl Database {
    /// Reads the metadata of the database in `folder`.
    pub(crate) fn open(kind: DatabaseKind, layer: Digest, folder: PathBuf) -> Result<Self, ScanError> {
        let unusable = |why: &dyn std::fmt::Display| ScanError::Database(format!("its {METADATA} is wrong: {why}"));
        let text =
            text::read(File::open(folder.join(METADATA))?, ByteLen::kib(64)).map_err(|error| unusable(&error))?;
        let metadata: Metadata = serde_json::from_str(&text).map_err(|error| unusable(&error))?;
        if metadata.version != kind.schema() {
            return Err(unusable(&format_args!("the version is {} instead of {}", metadata.version, kind.schema())));
        }
        let built_at =
            Timestamp::from_rfc3339(&metadata.updated_at).ok_or_else(|| unusable(&"UpdatedAt is no time"))?;
        Ok(Self { kind, layer, built_at, folder, known_releases: Mutex::default() })
    }
}

/// Extracts the database's two files from the `tar.gz` file `archive` into `folder`, and syncs them.
///
/// The names in the archive are only compared, never used as paths. Links and all other entries are skipped.
pub(crate) fn unpack(
    kind: DatabaseKind,
    archive: &Path,
    folder: &Path,
    workspace: &Workspace,
) -> Result<(), ScanError> {
    let damaged = |error: io::Error| ScanError::Database(format!("its archive cannot be unpacked: {error}"));
    // The limit also covers skipped entries, which would otherwise be decompressed without bound.
    let unzipped = MultiGzDecoder::new(BufReader::new(File::open(archive)?)).take(workspace.max_disk.0);
    let mut archive = tar::Archive::new(unzipped);
    let mut missing = BTreeSet::from([kind.file(), METADATA]);
    // Raw entries keep the `tar` crate from reading extension headers of any size into memory.
    for entry in archive.entries().map_err(damaged)?.raw(true).take(MAX_ENTRIES) {
        let mut entry = entry.map_err(damaged)?;
        let path = entry.path_bytes().into_owned();
        let name = str::from_utf8(&path).unwrap_or_default().trim_start_matches("./");
        let Some(name) = missing.take(name).filter(|_| entry.header().entry_type().is_file()) else { continue };
        let len = entry.size();
        workspace.check_room(ByteLen(len))?;
        let mut file = create(&folder.join(name))?;
        match io::copy(&mut entry, &mut file) {
            Ok(copied) if copied == len => file.sync_all()?,
            Ok(_) => return Err(damaged(io::ErrorKind::UnexpectedEof.into())),
            Err(error) if error.raw_os_error().is_some() => return Err(error.into()),
            Err(error) => return Err(damaged(error)),
        }
    }
    // Read to the end, because gzip's checksum comes last.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(damaged)?;
    match [kind.file(), METADATA].into_iter().find(|name| !folder.join(name).is_file()) {
        Some(name) => Err(ScanError::Database(format!("its archive has no file {name}"))),
        None => Ok(File::open(folder)?.sync_all()?),
    }
}

/// Returns the databases of one kind that are installed below `parent`.
pub(crate) fn installed(kind: DatabaseKind, parent: &Path) -> Vec<Database> {
    let open = |entry: fs::DirEntry| {
        let layer = entry.file_name().to_str()?.replace('-', ":").parse().ok()?;
        Database::open(kind, layer, entry.path()).ok()
    };
    fs::read_dir(parent).into_iter().flatten().flatten().filter_map(open).collect()
}

#[cfg(test)]
mod tests {
    use flate2::{Compression, write::GzEncoder};
    use flotilla_runtime::Blocking;
    use tar::{EntryType, Header};

    use super::*;

    const GOOD_METADATA: &[u8] = br#"{"Version":2,"UpdatedAt":"2026-01-01T00:00:00.5Z"}"#;

    fn archive(entries: &[(&str, EntryType, &[u8])]) -> Vec<u8> {
        let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, kind, bytes) in entries {
            let mut header = Header::new_old();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_size(bytes.len() as u64);
            header.set_cksum();
            builder.append(&header, *bytes).unwrap();
        }
        builder.into_inner().unwrap().finish().unwrap()
    }

    /// Unpacks an archive with a limit of 1 MiB, and returns the outcome and the names of all files that were written.
    fn unpacked(bytes: &[u8]) -> (Result<Timestamp, String>, Vec<String>) {
        let root = tempfile::tempdir().unwrap();
        let workspace = Workspace::new(root.path().into(), Blocking::Pool, ByteLen::mib(1), ByteLen(0));
        let (file, folder) = (root.path().join("archive"), root.path().join("out"));
        fs::write(&file, bytes).unwrap();
        let outcome = unpack(DatabaseKind::Vulnerabilities, &file, &folder, &workspace)
            .and_then(|()| Database::open(DatabaseKind::Vulnerabilities, Digest::Sha256([0; 32]), folder.clone()));
        let entries = [root.path(), &folder].into_iter().flat_map(fs::read_dir).flatten().flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name().into_string().unwrap()).collect();
        names.sort();
        (outcome.map(|database| database.built_at).map_err(|error| error.to_string()), names)
    }

    #[test]
    fn only_the_two_files_of_a_database_are_unpacked() {
        let (outcome, names) = unpacked(&archive(&[
            ("../escaped", EntryType::Regular, b"x"),
            ("other", EntryType::Regular, b"x"),
            ("./trivy.db", EntryType::Regular, b"db"),
            ("metadata.json", EntryType::Regular, GOOD_METADATA),
        ]));
        assert_eq!(outcome, Ok(Timestamp(1_767_225_600_500)));
        assert_eq!(names, ["archive", "metadata.json", "out", "trivy.db"]);
    }

    #[test]
    fn a_wrong_archive_is_refused_with_its_cause() {
        let with = |kind, database: &[u8], metadata| {
            archive(&[("trivy.db", kind, database), ("metadata.json", EntryType::Regular, metadata)])
        };
        let good = with(EntryType::Regular, b"db", GOOD_METADATA);
        for (bytes, cause) in [
            (b"not gzip".to_vec(), "cannot be unpacked"),
            (good[..good.len() - 4].to_vec(), "cannot be unpacked"),
            (with(EntryType::Symlink, b"", GOOD_METADATA), "has no file trivy.db"),
            (with(EntryType::Regular, &vec![0; 2 << 20], GOOD_METADATA), "scanning.max_disk"),
            (with(EntryType::Regular, b"db", b"{}"), "metadata.json is wrong"),
            (with(EntryType::Regular, b"db", br#"{"Version":3,"UpdatedAt":""}"#), "version is 3 instead of 2"),
        ] {
            let error = unpacked(&bytes).0.unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
