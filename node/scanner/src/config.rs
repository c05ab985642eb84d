use std::{
    env,
    path::{Path, PathBuf},
};

use flotilla_base::{ByteLen, readable_size};
use rustix::fs::{Access, access};
use serde::Deserialize;

/// The `[scanning]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScanningConfig {
    /// Whether this node scans images if it has Trivy. Default: `true`.
    pub enabled: bool,
    /// The Trivy program: a path, or a name to look up on `PATH`. Default: `trivy`.
    pub trivy: PathBuf,
    /// Time limit for one run of Trivy. Default: 600.
    pub timeout_seconds: u64,
    /// Maximum memory that Trivy may allocate. Default: 2 GiB.
    #[serde(deserialize_with = "readable_size")]
    pub max_memory: ByteLen,
    /// Maximum disk space for one scan's copy of the layers and Trivy's temporary files, and for one unpacked database.
    /// Default: 20 GiB.
    #[serde(deserialize_with = "readable_size")]
    pub max_disk: ByteLen,
    /// A folder on a file system in memory, in which encrypted images are scanned. Default: `/dev/shm`.
    pub memory_dir: PathBuf,
}

impl Default for ScanningConfig {
    fn default() -> Self {
        let (max_memory, max_disk) = (ByteLen::gib(2), ByteLen::gib(20));
        Self {
            enabled: true,
            trivy: "trivy".into(),
            timeout_seconds: 600,
            max_memory,
            max_disk,
            memory_dir: "/dev/shm".into(),
        }
    }
}

impl ScanningConfig {
    /// Returns the real path of Trivy, or `None` if it is not installed or scanning is disabled.
    pub fn find_trivy(&self) -> Option<PathBuf> {
        let is_program = |path: &PathBuf| path.is_file() && access(path, Access::EXEC_OK).is_ok();
        let candidates = match self.trivy.parent() == Some(Path::new("")) {
            true => env::split_paths(&env::var_os("PATH")?).map(|folder| folder.join(&self.trivy)).collect(),
            false => vec![self.trivy.clone()],
        };
        candidates.into_iter().find(is_program).filter(|_| self.enabled)?.canonicalize().ok()
    }

    /// Checks the limits.
    ///
    /// # Errors
    /// Returns the key that is out of range, and its range.
    pub fn validate(&self) -> Result<(), String> {
        if !(1..=7_200).contains(&self.timeout_seconds) {
            return Err("timeout_seconds must be between 1 and 7200".to_owned());
        }
        if self.max_memory < ByteLen::mib(256) {
            return Err("max_memory must be at least 256 MiB".to_owned());
        }
        if self.max_disk < ByteLen::mib(1) {
            return Err("max_disk must be at least 1 MiB".to_owned());
        }
        Ok(())
    }
}
