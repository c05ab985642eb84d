//! Operations that create and read a backup. A backup is read in parts with ordinary API calls, so each part is
//! authorized separately and can be retried. A blob can also be streamed, which spares the cost of JSON.

use std::fmt;

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{
    operation::operation,
    secretsmanager::Sensitive,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Minimum passphrase length. An attacker who has the backup can try passphrases offline without limit.
const MIN_PASSPHRASE_LEN: usize = 12;
const MAX_PASSPHRASE_LEN: usize = 1024;
const MAX_DESTINATION_LEN: usize = 4096;
/// Maximum length of a turn, and so of the wait for a holder that has died.
pub const MAX_BACKUP_TURN_SECONDS: u64 = 120;

/// The media type of a reply that holds the bytes of a blob in place of the operation's output.
pub const STREAM_MEDIA_TYPE: &str = "application/octet-stream";

operation!(
    /// Takes a snapshot of the entire state for a backup. Download it with `ReadBackup` within a few minutes, or it
    /// expires.
    ///
    /// If a passphrase is given, the output also contains the cluster's keys, encrypted with it. Anyone who has both
    /// the backup and the passphrase has full access.
    Flotilla::CreateBackup(CreateBackupInput) -> CreateBackupOutput, check = |input| match &input.passphrase {
        Some(passphrase) => validate::length("passphrase", &passphrase.0, MIN_PASSPHRASE_LEN, MAX_PASSPHRASE_LEN),
        None => Ok(()),
    }
);
operation!(
    /// Reads a part of the state snapshot, starting at `first_byte`.
    Flotilla::ReadBackup(ReadBackupInput) -> ReadBackupOutput,
    check = |input| validate::required("backupId", &input.backup_id)
);
operation!(
    /// Reads a part of a blob from any repository, starting at `first_byte`. No upstream is contacted.
    Flotilla::ReadBackupBlob(ReadBackupBlobInput) -> ReadBackupBlobOutput, check = check_blob
);
operation!(
    /// Takes or extends the turn to write a backup into a bucket. The cluster grants one turn at a time.
    Flotilla::HoldBackupTurn(HoldBackupTurnInput) -> HoldBackupTurnOutput, check = check_turn
);
operation!(
    /// Ends a turn, records a backup that lacks nothing, or both.
    Flotilla::FinishBackup(FinishBackupInput) -> FinishBackupOutput, check = |input| match &input.destination {
        Some(destination) => validate::length("destination", destination, 1, MAX_DESTINATION_LEN),
        None => Ok(()),
    }
);
operation!(
    /// Makes the schedule's next backup due now. It goes to the destination in its node's configuration.
    Flotilla::StartBackup(StartBackupInput) -> StartBackupOutput
);
operation!(
    /// Describes the schedule, and lists this cluster's backups at its destination.
    Flotilla::ListBackups(ListBackupsInput) -> ListBackupsOutput
);

/// Binary data, which is serialized as Base64.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Base64(pub Vec<u8>);

crate::shape::leaves!(Base64);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        BASE64_STANDARD.decode(text).map(Self).map_err(de::Error::custom)
    }
}

impl fmt::Debug for Base64 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Base64({} bytes)", self.0.len())
    }
}

shapes! {
    CreateBackupInput {
        + /// Encrypts the cluster's keys in the output. It has 12 to 1,024 characters.
        passphrase: Sensitive,
    }

    CreateBackupOutput {
        /// The id for `ReadBackup`. It is valid only on the node that created the backup.
        backup_id: String,
        /// The size of the snapshot, which holds no blobs.
        size_in_bytes: u64,
        /// The index of the last log entry that the snapshot includes.
        log_index: u64,
        /// The time of the snapshot, in seconds since the Unix epoch.
        taken_at: f64,
        cluster_id: String,
        account_id: String,
        + /// The cluster's keys, encrypted with the passphrase from the request. Absent if the request had no
        /// passphrase.
        keys: Base64,
        + /// Opaque data with which the command `backup` notices that the cluster was rolled back.
        log_summary: Base64,
        /// Whether the node could not catch up with a leader, so that the snapshot may lack acknowledged changes.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        lacks_majority: bool,
    }

    ReadBackupInput {
        /// The id from `CreateBackup` on the same node.
        backup_id: String,
        /// The offset, counted from 0.
        first_byte: u64,
    }

    ReadBackupOutput {
        /// The requested bytes; empty once the end is reached.
        part: Base64,
    }

    ReadBackupBlobInput {
        layer_digest: String,
        /// The offset, counted from 0.
        first_byte: u64,
        /// Whether the caller encrypts the blobs of encrypted repositories before it stores them. Those are refused
        /// otherwise.
        encrypts: bool,
        /// Whether the caller accepts the whole rest of the blob as `application/octet-stream`. The reply is
        /// still JSON if the blob cannot be opened, or if the node runs an earlier release.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        streams: bool,
    }

    ReadBackupBlobOutput {
        status: BackupBlobStatus,
        /// Set with the status `Absent` if copies of the blob exist, but none could be read.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        unreadable: bool,
        /// The size of the entire blob.
        size_in_bytes: u64,
        /// The next bytes from `first_byte` on.
        part: Base64,
    }

    HoldBackupTurnInput {
        /// A random number, which stays the same for one backup.
        turn_id: u64,
        /// The time after which the turn may go to another backup, from 1 to 120.
        seconds: u64,
        /// Whether to succeed only if no other backup has had a turn since this one.
        extends: bool,
    }

    HoldBackupTurnOutput {
        /// Whether the caller has the turn now.
        is_held: bool,
    }

    FinishBackupInput {
        /// The `takenAt` of the backup to record.
        taken_at: f64,
        + /// The URL or path of the backup to record. Without it, nothing is recorded.
        destination: String,
        + /// The turn to end, as given to `HoldBackupTurn`.
        turn_id: u64,
    }

    FinishBackupOutput {}

    StartBackupInput {}

    StartBackupOutput {
        schedule: BackupScheduleState,
    }

    ListBackupsInput {
        /// Whether to leave the destination unread.
        only_schedule: bool,
    }

    ListBackupsOutput {
        /// The newest 1,000 backups, newest first.
        backups: Vec<ListedBackup>,
        /// The number of backups, including those beyond the list.
        backup_count: u64,
        + /// Absent if no node has a destination.
        schedule: BackupScheduleState,
        + /// Why the destination could not be read. The empty list says nothing then.
        listing_failure: String,
    }

    BackupScheduleState {
        /// The bucket URL or the folder.
        destination: String,
        /// The node that makes the backups.
        node_name: String,
        /// When the next backup is due. The end of that backup changes it.
        next_at: f64,
        /// Whether `next_at` has passed.
        is_due: bool,
        /// Whether any backup holds the turn.
        is_running: bool,
        + /// The time of the state in the newest backup that lacks nothing.
        last_good_at: f64,
        + /// When a backup last failed; absent if a good one has followed.
        failed_at: f64,
        + /// Why that backup failed.
        failure: String,
    }

    ListedBackup {
        /// The name for `flotilla restore --at`.
        entry: String,
        taken_at: f64,
        /// The size of the state's snapshot, without blobs.
        state_in_bytes: u64,
        /// Whether the backup lacked nothing when it was made.
        is_good: bool,
        /// Whether the backup holds the cluster's keys.
        has_keys: bool,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum BackupBlobStatus {
    /// The reply has the blob's bytes.
    #[default]
    Held,
    /// No reachable node has the blob.
    Absent,
    /// No repository contains the blob any more.
    Gone,
}

crate::shape::leaves!(BackupBlobStatus);

fn check_turn(input: &HoldBackupTurnInput) -> Checked {
    match (1..=MAX_BACKUP_TURN_SECONDS).contains(&input.seconds) {
        true => Ok(()),
        false => Err(InvalidParameter::new("seconds", format!("must be 1 to {MAX_BACKUP_TURN_SECONDS}"))),
    }
}

fn check_blob(input: &ReadBackupBlobInput) -> Checked {
    match validate::is_digest(&input.layer_digest) {
        true => Ok(()),
        false => Err(InvalidParameter::new("layerDigest", "is not a digest")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Operation, json};

    #[test]
    fn parts_are_base64_and_not_printed() {
        let output = ReadBackupOutput { part: Base64(b"\0secret".to_vec()) };
        let text = json::encode(&output);
        assert_eq!(text, br#"{"part":"AHNlY3JldA=="}"#);
        assert_eq!(json::decode::<ReadBackupOutput>(&text).unwrap(), output);
        assert!(json::decode::<ReadBackupOutput>(br#"{"part":"-"}"#).is_err());
        assert_eq!(format!("{output:?}"), "ReadBackupOutput { part: Base64(7 bytes) }");
    }

    #[test]
    fn a_short_passphrase_is_rejected() {
        let input = |text: &str| CreateBackupInput { passphrase: Some(Sensitive(text.to_owned())) };
        assert!(CreateBackup::check(&CreateBackupInput::default()).is_ok());
        assert!(CreateBackup::check(&input("correct horse")).is_ok());
        assert!(CreateBackup::check(&input("horse")).is_err() && CreateBackup::check(&input("")).is_err());
    }
}
