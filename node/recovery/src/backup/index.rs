//! `backup.json`, the list of one cluster's backups in one location.

use std::{collections::BTreeSet, fmt, str::FromStr};

use flotilla_aws::flotilla::Base64;
use flotilla_base::Timestamp;
use serde::{Deserialize, Serialize};

use super::{BackupError, arguments::BlobChoice, location::Location, order::EntryName};

pub(super) const INDEX: &str = "backup.json";
/// The folder of a bucket that has a subfolder for each [`Run`].
pub(super) const RUNS: &str = "backups";
/// The format of a folder in which each backup's subfolder is named after its log index alone.
const FIRST_FORMAT: u32 = 1;
/// The format that also has numbered subfolders. It is written only while there is one, because releases up to 0.2.0
/// refuse it.
const NUMBERED_FORMAT: u32 = 2;
/// The format of a bucket, whose backups have unique names and may name objects.
const BUCKET_FORMAT: u32 = 3;
/// Maximum number of passphrases for which backups are spared.
const MAX_PASSPHRASES: usize = 8;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Index {
    format: u32,
    pub(super) cluster_id: String,
    account_id: String,
    /// Set only by the schedule of a restored cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) descent: Option<Descent>,
    /// Whether the passphrase need not be compared with that of the clusters in `descent` any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_passphrase_confirmed: bool,
    /// The number of the run that began this index in a bucket. Earlier runs belong to an index that was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) first_run: Option<u64>,
    /// Whether the index was lost, so that it is unknown which backups share a passphrase.
    #[serde(skip)]
    pub(super) is_rebuilt: bool,
    /// The backups that the rebuilding has left out, because their states are damaged.
    #[serde(skip)]
    pub(super) unreadable: Vec<EntryName>,
    /// The backups, oldest first.
    pub(super) backups: Vec<BackupEntry>,
}

/// The clusters that a restored cluster continues.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descent {
    pub(super) ancestors: Vec<String>,
    /// The time up to which it has all that their backups have. Release 0.3.0 wrote that of its own first backup.
    pub(super) since_ms: Timestamp,
}

/// One backup's entry in `backup.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackupEntry {
    /// The index of the last log entry that the backup's state includes.
    pub(super) log_index: u64,
    /// Tells backups at the same log index apart. The first has no number, and the second has 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) number: Option<u32>,
    #[serde(default)]
    pub(super) cluster_epoch: Option<u64>,
    /// The id of the node whose promotion began the epoch. Two nodes that are promoted separately get the same epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) promoted_node: Option<String>,
    /// The time of the backup's state, in milliseconds since the Unix epoch.
    pub(super) taken_at_ms: Timestamp,
    /// Rises with each backup in a folder, whatever the clocks say, so that a lost list is rebuilt in its order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rank: Option<u64>,
    /// The end of the log that led to the backup's state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) log_summary: Option<Base64>,
    /// Whether the cluster has since lost changes that this backup has. It then stays until the operator deletes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_lost_changes: bool,
    pub(super) state_in_bytes: u64,
    pub(super) blobs: BlobChoice,
    pub(super) has_keys: bool,
    /// The BLAKE3 hash of the file `keys`, which shows damage without the passphrase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) keys_hash: Option<String>,
    /// The BLAKE3 hash of the numbers in the file `copies`, on which the deletion of copies relies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copies_hash: Option<String>,
    /// Backups with the same number have the same passphrase.
    #[serde(default)]
    pub(super) passphrase_number: u32,
    /// Whether the operator has confirmed another passphrase since this backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_passphrase_replaced: bool,
    /// Whether the operator confirmed its passphrase with this backup. A rebuilt list learns it from here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) confirms_passphrase: bool,
    /// Number of cached blobs without an upstream that the cluster itself did not have.
    #[serde(default)]
    pub(super) lost_before: u64,
    /// Whether the backup is not good. Up to release 0.3.0, a command that wrote to a folder did not record it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_incomplete: bool,
    /// Set for a backup that was written to a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) run: Option<Run>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) objects: Option<NamedObjects>,
}

/// Where a backup's blobs are, if it names the cluster's objects instead of copying them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NamedObjects {
    /// The path of the cluster's `bucket.url`. The bucket is the backup's own, so that a replica of it restores too.
    pub(super) path: String,
    /// The name of the backup's keep list below `path`.
    pub(super) keep_list: String,
}

/// One attempt to write a backup into a bucket. A later one has a higher number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Run {
    pub(super) number: u64,
    pub(super) nonce: u32,
}

impl Index {
    pub(super) fn new(cluster_id: &str, account_id: &str) -> Self {
        let (cluster_id, account_id) = (cluster_id.to_owned(), account_id.to_owned());
        Self {
            format: FIRST_FORMAT,
            cluster_id,
            account_id,
            descent: None,
            is_passphrase_confirmed: false,
            first_run: None,
            is_rebuilt: false,
            unreadable: Vec::new(),
            backups: Vec::new(),
        }
    }

    /// Decodes the file `at`.
    ///
    /// # Errors
    /// Fails if it cannot be parsed, or has a newer format than this program knows.
    pub(super) fn decode(bytes: &[u8], at: &Location) -> Result<Self, BackupError> {
        let text = flotilla_base::text::decode(bytes).map_err(BackupError::io("read", at.to_string()))?;
        let unreadable = |source| BackupError::Index { at: at.clone(), source };
        // Check the format version first, because a newer format may have a different structure.
        let value: serde_json::Value = serde_json::from_str(&text).map_err(unreadable)?;
        let found = value["format"].as_u64().and_then(|found| u32::try_from(found).ok()).unwrap_or_default();
        if found > BUCKET_FORMAT {
            return Err(BackupError::Format { at: at.clone(), found, known: BUCKET_FORMAT });
        }
        serde_json::from_value(value).map_err(unreadable)
    }

    /// Encodes the index in the lowest format that describes its backups.
    pub(super) fn encode(&mut self) -> Vec<u8> {
        let format_of = |backup: &BackupEntry| match (backup.run, backup.number) {
            (Some(_), _) => BUCKET_FORMAT,
            (None, Some(_)) => NUMBERED_FORMAT,
            (None, None) => FIRST_FORMAT,
        };
        self.format = self.backups.iter().map(format_of).max().unwrap_or(FIRST_FORMAT);
        serde_json::to_vec_pretty(self).expect("the index has only string keys, so serialising cannot fail")
    }

    pub(super) fn has_bucket_format(&self) -> bool {
        self.format == BUCKET_FORMAT
    }

    /// Returns the number for another backup at `log_index`.
    pub(super) fn next_number(&self, log_index: u64) -> Option<u32> {
        let at_index = self.backups.iter().filter(|other| other.log_index == log_index);
        at_index.map(|other| other.number().saturating_add(1)).max()
    }

    /// Returns the rank for another backup, whose state has the time `taken_at`.
    pub(super) fn next_rank(&self, taken_at: Timestamp) -> u64 {
        self.backups.iter().map(|other| other.rank().saturating_add(1)).fold(taken_at.0, u64::max)
    }

    /// Returns the numbers of the passphrases that the operator has not replaced, earliest first.
    pub(super) fn passphrases(&self) -> Vec<u32> {
        let all: BTreeSet<_> = self.backups.iter().filter_map(BackupEntry::passphrase).collect();
        all.into_iter().take(MAX_PASSPHRASES).collect()
    }

    /// Returns the positions of the backups that restore something which no later one does: the newest, the newest good
    /// one and the newest with blobs, both among all backups and among those of each passphrase.
    pub(super) fn irreplaceable(&self) -> BTreeSet<usize> {
        let mut positions = BTreeSet::new();
        for passphrase in self.passphrases().into_iter().map(Some).chain([None]) {
            let fits = |backup: &BackupEntry| passphrase.is_none() || backup.passphrase() == passphrase;
            for is_useful in [BackupEntry::is_good, BackupEntry::has_blobs, |_: &BackupEntry| true] {
                positions.extend(self.backups.iter().rposition(|backup| fits(backup) && is_useful(backup)));
            }
        }
        positions
    }

    /// Removes all but the newest `keep` backups from the list, and returns them. Only a backup that restores as much
    /// pushes out another.
    pub(super) fn drop_older(&mut self, keep: u32) -> Vec<BackupEntry> {
        let count = self.backups.len().saturating_sub(usize::try_from(keep).unwrap_or(usize::MAX));
        let mut kept = self.irreplaceable();
        kept.extend(count..self.backups.len());
        let mut is_dropped = (0..self.backups.len()).map(|position| !kept.contains(&position));
        self.backups.extract_if(.., |backup| is_dropped.next() == Some(true) && !backup.has_lost_changes).collect()
    }
}

impl BackupEntry {
    pub(super) fn has_blobs(&self) -> bool {
        self.blobs != BlobChoice::None
    }

    pub(super) fn is_good(&self) -> bool {
        !self.is_incomplete && self.has_blobs()
    }

    /// Returns the number of the backup's passphrase, unless it has none or that was replaced.
    pub(super) fn passphrase(&self) -> Option<u32> {
        (self.has_keys && !self.is_passphrase_replaced).then_some(self.passphrase_number)
    }

    /// Returns whether this backup restores as much as `other`, which has the same state.
    pub(super) fn can_replace(&self, other: &Self) -> bool {
        (self.is_good() || !other.is_good())
            && (self.has_blobs() || !other.has_blobs())
            && (!other.has_keys || self.has_keys && self.passphrase() == other.passphrase())
    }

    /// Returns the rank. The time stands in for it in the backups of earlier releases.
    pub(super) fn rank(&self) -> u64 {
        self.rank.unwrap_or(self.taken_at_ms.0)
    }

    pub(super) fn number(&self) -> u32 {
        self.number.unwrap_or(1)
    }

    /// Returns the name of the backup's own folder.
    pub(super) fn folder(&self) -> String {
        let number = self.number.map(|number| format!("-{number}")).unwrap_or_default();
        self.run.map_or_else(|| format!("{:012}{number}", self.log_index), |run| format!("{RUNS}/{run}"))
    }

    pub(super) fn state(&self) -> String {
        format!("{}/state", self.folder())
    }

    pub(super) fn keys(&self) -> String {
        format!("{}/keys", self.folder())
    }
}

impl Run {
    /// Splits the name of a file in a run's folder into the run and the file.
    pub(super) fn of_file(name: &str) -> Option<(Self, &str)> {
        let (run, file) = name.strip_prefix(RUNS)?.strip_prefix('/')?.split_once('/')?;
        Some((run.parse().ok()?, file))
    }

    pub(super) fn file(self, file: &str) -> String {
        format!("{RUNS}/{self}/{file}")
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:013}-{:08x}", self.number, self.nonce)
    }
}

impl FromStr for Run {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |(number, nonce): (&str, &str)| {
            Some(Self { number: number.parse().ok()?, nonce: u32::from_str_radix(nonce, 16).ok()? })
        };
        text.split_once('-').and_then(parse).filter(|run| run.to_string() == text).ok_or("not the name of a backup")
    }
}

impl TryFrom<String> for Run {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Run> for String {
    fn from(run: Run) -> Self {
        run.to_string()
    }
}
