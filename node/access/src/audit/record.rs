use std::net::IpAddr;

use flotilla_base::Timestamp;
use serde::{Deserialize, Serialize};

/// One line of the audit log. Other releases read these lines, so fields may only be added, and any field may be
/// missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AuditRecord {
    #[serde(with = "rfc3339")]
    pub time: Timestamp,
    /// The name of the node that wrote the record.
    pub node: String,
    /// The line's sequence number on this node. A gap in the numbers reveals that someone removed a line. If the node
    /// itself had to drop lines, it reports that in a line with the outcome `LOST`.
    pub number: u64,
    pub outcome: AuditOutcome,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub principal: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub action: String,
    /// The affected resource, such as `repository/team/app` or `user/ci`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_ip: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// Set if this line summarizes several records that were lost or not logged individually. The value is their
    /// number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// In a line with the outcome `LOST`, the time in Unix milliseconds from which records may be missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_since: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum AuditOutcome {
    /// The change was applied.
    Done,
    /// The change was proposed, but its outcome is not known.
    #[default]
    Unknown,
    Denied,
    /// The access key does not exist, or the secret was wrong.
    WrongKey,
    /// Records were dropped because the disk was too slow or full, or may have been lost in a crash.
    Lost,
}

impl AuditOutcome {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Done => "DONE",
            Self::Unknown => "UNKNOWN",
            Self::Denied => "DENIED",
            Self::WrongKey => "WRONG_KEY",
            Self::Lost => "LOST",
        }
    }
}

mod rfc3339 {
    use flotilla_base::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&time.to_rfc3339_ms())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        let text = String::deserialize(deserializer)?;
        Timestamp::from_rfc3339(&text).ok_or_else(|| D::Error::custom("not an RFC 3339 timestamp"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_and_unknown_members_are_ignored() {
        let record = AuditRecord {
            time: Timestamp(1_795_373_910_123),
            node: "n1".into(),
            number: 7,
            outcome: AuditOutcome::WrongKey,
            source_ip: Some("10.0.0.1".parse().unwrap()),
            ..AuditRecord::default()
        };
        let line =
            r#"{"time":"2026-11-22T18:58:30.123Z","node":"n1","number":7,"outcome":"WRONG_KEY","sourceIp":"10.0.0.1"}"#;
        assert_eq!(serde_json::to_string(&record).unwrap(), line);
        let newer = line.replace("{\"time", "{\"later\":[1],\"time");
        assert_eq!(serde_json::from_str::<AuditRecord>(&newer).unwrap(), record);
        for outcome in [AuditOutcome::Done, AuditOutcome::Unknown, AuditOutcome::Denied, AuditOutcome::Lost] {
            assert_eq!(serde_json::to_string(&outcome).unwrap(), format!("\"{}\"", outcome.as_str()));
        }
    }
}
