//! Upstream credentials, modelled on Secrets Manager. Values are encrypted, and only a node's keyring can decrypt them.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::{Secret as Bytes, Timestamp};
use serde::{Deserialize, Serialize};

use crate::Encrypted;

/// The stage label that marks the version of a secret that is in use.
pub const CURRENT: &str = "AWSCURRENT";

/// The stage label that marks the previous version of a secret.
pub const PREVIOUS: &str = "AWSPREVIOUS";

/// The label with which secret values are encrypted. The same label is needed to decrypt them.
pub const PURPOSE: &str = "secret";

/// Maximum number of versions of one secret, as in AWS. To make room, the oldest version without a stage label (such as
/// `AWSCURRENT`) is dropped.
pub const MAX_VERSIONS: usize = 100;

/// Maximum size of one version's value.
pub const MAX_VALUE_BYTES: usize = 16 << 10;

/// Maximum size of a secret with all its versions. It must fit into one log entry.
pub const MAX_BYTES: usize = 56 << 10;

/// Maximum number of resource tags on a secret.
pub const MAX_TAGS: usize = 50;

/// Length of the suffix that AWS appends to a secret's name in its ARN, so that a recreated secret has a different ARN.
pub const SUFFIX_LEN: usize = 6;

/// The end of a remote's pin. It has a space, which no host has.
const FOR_WRITING: &str = " for writing";

/// Returns the pin of a secret with which a remote writes to `host`. It equals no host, so that no cache rule or
/// migration can use the secret.
pub fn pin_for_writing(host: &str) -> String {
    format!("{host}{FOR_WRITING}")
}

/// Returns the host of a pin that [`pin_for_writing`] made.
pub fn written_host(pin: &str) -> Option<&str> {
    pin.strip_suffix(FOR_WRITING)
}

/// Describes the use to which `pin` limits a secret.
pub(crate) fn describe_pin(pin: &str) -> String {
    match written_host(pin) {
        Some(host) => format!(
            "a remote that writes to '{host}', and serves no other host, cache rule or migration: store another secret"
        ),
        None => format!("upstream '{pin}'"),
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub name: String,
    /// The ARN suffix: [`SUFFIX_LEN`] letters and digits, different for each secret.
    pub suffix: String,
    pub description: Option<String>,
    pub kms_key_id: Option<String>,
    pub tags: BTreeMap<String, String>,
    /// The secret's versions, oldest first. Empty if it was created without a value.
    pub versions: Vec<SecretVersion>,
    pub created_at: Timestamp,
    pub changed_at: Timestamp,
    /// Set while the secret is scheduled for deletion.
    pub deletion: Option<Deletion>,
    /// The host for which the secret was first used. The value is only sent to this host and its token service. If a
    /// remote used it, the host has the form of [`pin_for_writing`].
    pub pinned_host: Option<String>,
    /// A counter that rises with each change, to detect concurrent updates. An update must state which revision it
    /// read.
    pub revision: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretVersion {
    pub id: String,
    /// The version's stage labels, such as `AWSCURRENT`. No two versions of a secret have the same label. When a secret
    /// has too many versions, those without labels are dropped first.
    pub stages: BTreeSet<String>,
    /// The value, encrypted under [`PURPOSE`].
    pub value: Encrypted,
    pub created_at: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    pub requested_at: Timestamp,
    pub purge_at: Timestamp,
}

/// One possible interpretation of a secret's name or ARN.
///
/// An ARN that ends in something like `-abc123` has two: the ending may be the random suffix that AWS adds, or part of
/// the name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretId {
    pub name: String,
    /// The random suffix from the secret's ARN. With `None`, the id matches any secret with this name.
    pub suffix: Option<String>,
}

/// A secret's plaintext value, in the form in which the client sent it.
#[derive(Clone, Debug)]
pub enum SecretValue {
    Text(Bytes),
    Binary(Bytes),
}

impl SecretValue {
    /// Returns the bytes to encrypt: `t` for text or `b` for binary, followed by the value.
    pub fn to_plaintext(&self) -> Bytes {
        let (form, bytes) = match self {
            Self::Text(bytes) => (b't', bytes),
            Self::Binary(bytes) => (b'b', bytes),
        };
        Bytes::new([&[form], bytes.expose()].concat())
    }

    /// Parses the output of [`SecretValue::to_plaintext`]. Returns `None` for anything else.
    pub fn from_plaintext(plaintext: &Bytes) -> Option<Self> {
        let (form, bytes) = plaintext.expose().split_first()?;
        match form {
            b't' => Some(Self::Text(Bytes::new(bytes))),
            b'b' => Some(Self::Binary(Bytes::new(bytes))),
            _ => None,
        }
    }

    pub fn bytes(&self) -> &Bytes {
        match self {
            Self::Text(bytes) | Self::Binary(bytes) => bytes,
        }
    }
}

impl Secret {
    /// Adds a version to the secret. Each stage label of the new version is taken away from the version that had it
    /// before. A secret's first version always gets the label `AWSCURRENT`.
    ///
    /// Returns `false` if the secret would exceed [`MAX_BYTES`].
    #[must_use]
    pub fn add(&mut self, version: SecretVersion) -> bool {
        let mut stages = version.stages.clone();
        if self.current().is_none() {
            stages.insert(CURRENT.to_owned());
        }
        let id = version.id.clone();
        self.versions.push(SecretVersion { stages: BTreeSet::new(), ..version });
        for stage in &stages {
            self.move_stage(stage, &id);
        }
        self.prune_versions()
    }

    /// Moves the label `stage` to the existing version `id`. If the label is [`CURRENT`], the version that had it
    /// before is labelled [`PREVIOUS`].
    pub fn move_stage(&mut self, stage: &str, id: &str) {
        if stage == CURRENT
            && let Some(left) = self.current().map(|version| version.id.clone()).filter(|left| left != id)
        {
            self.move_stage(PREVIOUS, &left);
        }
        for version in &mut self.versions {
            if version.id == id {
                version.stages.insert(stage.to_owned());
            } else {
                version.stages.remove(stage);
            }
        }
    }

    fn prune_versions(&mut self) -> bool {
        while self.versions.len() > MAX_VERSIONS || self.len_bytes() > MAX_BYTES {
            // Drop the oldest version that has no stage label, such as `AWSCURRENT`. The newest version is always kept.
            let older = self.versions.len().saturating_sub(1);
            let Some(at) = self.versions.iter().take(older).position(|version| version.stages.is_empty()) else {
                return false;
            };
            self.versions.remove(at);
        }
        true
    }

    /// Returns an upper estimate of the secret's size as a stored row.
    pub fn len_bytes(&self) -> usize {
        const FIELD_OVERHEAD: usize = 16;
        let text = |text: &str| text.len() + FIELD_OVERHEAD;
        let optional = |value: &Option<String>| value.as_deref().map_or(FIELD_OVERHEAD, text);
        let versions = self.versions.iter().map(|version| {
            let stages: usize = version.stages.iter().map(|stage| text(stage)).sum();
            text(&version.id) + stages + version.value.bytes.len() + 3 * FIELD_OVERHEAD
        });
        let tags = self.tags.iter().map(|(key, value)| text(key) + text(value));
        let own = text(&self.name) + optional(&self.description) + optional(&self.kms_key_id);
        own + optional(&self.pinned_host) + versions.sum::<usize>() + tags.sum::<usize>() + 8 * FIELD_OVERHEAD
    }

    pub fn version(&self, stage: &str) -> Option<&SecretVersion> {
        self.versions.iter().find(|version| version.stages.contains(stage))
    }

    pub fn current(&self) -> Option<&SecretVersion> {
        self.version(CURRENT)
    }

    pub fn is_deleted(&self) -> bool {
        self.deletion.is_some()
    }

    /// Returns `arn:aws:secretsmanager:<region>:<account>:secret:<name>-<suffix>`.
    pub fn arn(&self, region: &str, account_id: &str) -> String {
        format!("arn:aws:secretsmanager:{region}:{account_id}:secret:{}-{}", self.name, self.suffix)
    }
}

impl SecretId {
    /// Parses `id`, which is a secret's name or ARN. An ARN's partition, region and account are ignored.
    ///
    /// An ARN can give two results. If it ends in `db-AbC123`, it probably means the secret `db` with a random suffix,
    /// but could also mean the secret `db-AbC123`. The more likely result comes first.
    pub fn candidates(id: &str) -> Vec<Self> {
        let text = match id.strip_prefix("arn:") {
            Some(arn) => match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
                [_, "secretsmanager", _, _, "secret", name] => name,
                _ => return Vec::new(),
            },
            None => return vec![Self { name: id.to_owned(), suffix: None }],
        };
        let mut candidates = Vec::with_capacity(2);
        if let Some((name, suffix)) = text.rsplit_once('-')
            && suffix.len() == SUFFIX_LEN
            && suffix.bytes().all(|c| c.is_ascii_alphanumeric())
        {
            candidates.push(Self { name: name.to_owned(), suffix: Some(suffix.to_owned()) });
        }
        candidates.push(Self { name: text.to_owned(), suffix: None });
        candidates
    }

    pub fn matches(&self, secret: &Secret) -> bool {
        self.name == secret.name && self.suffix.as_ref().is_none_or(|suffix| *suffix == secret.suffix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret() -> Secret {
        Secret {
            name: "ecr-pullthroughcache/hub".into(),
            suffix: "AbCd12".into(),
            description: None,
            kms_key_id: None,
            tags: BTreeMap::new(),
            versions: Vec::new(),
            created_at: Timestamp(0),
            changed_at: Timestamp(0),
            deletion: None,
            pinned_host: None,
            revision: 0,
        }
    }

    fn version(id: &str, stages: &[&str], len: usize) -> SecretVersion {
        let value = Encrypted { key_id: 1, bytes: vec![0; len] };
        let stages = stages.iter().map(|stage| (*stage).to_owned()).collect();
        SecretVersion { id: id.into(), stages, value, created_at: Timestamp(0) }
    }

    fn at(secret: &Secret, stage: &str) -> String {
        secret.version(stage).map(|version| version.id.clone()).unwrap_or_default()
    }

    #[test]
    fn a_stage_labels_one_version_and_the_former_current_becomes_previous() {
        let mut secret = secret();
        assert!(secret.add(version("1", &["mine"], 1)));
        assert_eq!(
            (at(&secret, CURRENT), at(&secret, "mine"), at(&secret, PREVIOUS)),
            ("1".into(), "1".into(), "".into())
        );
        assert!(secret.add(version("2", &[CURRENT, "mine"], 1)));
        assert_eq!(
            (at(&secret, CURRENT), at(&secret, "mine"), at(&secret, PREVIOUS)),
            ("2".into(), "2".into(), "1".into())
        );
        assert!(secret.add(version("3", &["AWSPENDING"], 1)));
        assert_eq!((at(&secret, CURRENT), at(&secret, PREVIOUS)), ("2".into(), "1".into()));
        secret.move_stage(CURRENT, "1");
        assert_eq!((at(&secret, CURRENT), at(&secret, PREVIOUS)), ("1".into(), "2".into()));
        secret.move_stage(CURRENT, "1");
        assert_eq!(at(&secret, PREVIOUS), "2", "moving a stage to the version that has it must change nothing");
    }

    #[test]
    fn only_versions_without_a_stage_are_pruned() {
        let mut secret = secret();
        for number in 0..150 {
            assert!(secret.add(version(&number.to_string(), &[CURRENT], 100)));
        }
        assert_eq!(
            (secret.versions.len(), at(&secret, CURRENT), at(&secret, PREVIOUS)),
            (100, "149".into(), "148".into())
        );
        assert!(secret.add(version("large", &[CURRENT], MAX_VALUE_BYTES)));
        assert!(secret.add(version("larger", &[CURRENT], MAX_VALUE_BYTES)));
        assert!(secret.len_bytes() <= MAX_BYTES && at(&secret, PREVIOUS) == "large");
        assert!(secret.add(version("a", &["a"], MAX_VALUE_BYTES)));
        assert!(
            !secret.add(version("b", &["b"], MAX_VALUE_BYTES)),
            "a version must be refused if the staged ones leave no room for it"
        );
    }

    #[test]
    fn text_and_binary_values_round_trip() {
        for value in [SecretValue::Text(Bytes::from("x".to_owned())), SecretValue::Binary(Bytes::new([]))] {
            let back = SecretValue::from_plaintext(&value.to_plaintext()).unwrap();
            assert_eq!(std::mem::discriminant(&back), std::mem::discriminant(&value));
            assert_eq!(back.bytes().expose(), value.bytes().expose());
        }
        assert!(SecretValue::from_plaintext(&Bytes::new([])).is_none());
        assert!(SecretValue::from_plaintext(&Bytes::new(*b"x1")).is_none());
    }

    #[test]
    fn names_and_arns_are_read() {
        let read = |id: &str| SecretId::candidates(id).into_iter().map(|r| (r.name, r.suffix)).collect::<Vec<_>>();
        let name = "ecr-pullthroughcache/hub";
        assert_eq!(read(name), [(name.to_owned(), None)]);
        let arn = |tail: &str| format!("arn:aws:secretsmanager:eu-west-1:000000000000:secret:{name}{tail}");
        let (bare, with_suffix, other) = (arn(""), arn("-AbCd12"), arn("-AbCd-1"));
        assert_eq!(read(&bare), [(name.to_owned(), None)]);
        let full = [(name.to_owned(), Some("AbCd12".to_owned())), (format!("{name}-AbCd12"), None)];
        assert_eq!(read(&with_suffix), full);
        assert_eq!(read(&other), [(format!("{name}-AbCd-1"), None)]);
        assert_eq!(read("arn:aws:s3:::bucket"), []);
    }
}
