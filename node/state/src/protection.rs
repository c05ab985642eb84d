//! Decides which keys must encrypt a blob. A blob is stored once, however many repositories have it, so the answer
//! depends on all of them. See `docs/design/encryption.md`.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Settings,
    document::Documents,
    kms::{KeyId, KeyState, KmsKey, PublicKey},
};
use serde::{Deserialize, Serialize};

use crate::{BlobRecord, Meta, Tables, View, format::BLOB_KEYS};

/// The part of a blob's links and references that belongs to the repositories of one key. The rest of the counts in
/// [`BlobRecord`] belongs to repositories without a key. The share of [`KeyId::CLUSTER`] counts restorable images of
/// such repositories, whose layers have moved to an encrypted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyShare {
    pub key: KeyId,
    pub links: u64,
    pub references: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Protection<'a> {
    Plain,
    /// Each of these keys must be able to decrypt the blob. Enabled keys come first.
    Keys(Vec<&'a KmsKey>),
    /// Only repositories whose keys were deleted have the blob.
    Erased,
}

impl<'a> Protection<'a> {
    /// Returns the protection of the blob with this `record` and these `shares`.
    ///
    /// Once the blob has a link, only links count. A manifest can name any digest without proof, so a reference must
    /// not weaken the protection of someone else's blob.
    pub fn of(record: Option<&BlobRecord>, shares: &[KeyShare], documents: &'a Documents, settings: &Settings) -> Self {
        let Some(cluster_key) = documents.key(KeyId::CLUSTER) else { return Self::Plain };
        let is_linked = record.is_some_and(|record| record.links > 0);
        let count = |share: &KeyShare| if is_linked { share.links } else { share.references };
        let total = record.map_or(0, |record| match is_linked {
            true => record.links,
            false => record.cached_references.saturating_add(record.pushed_references),
        });
        let with_key = shares.iter().map(count).fold(0, u64::saturating_add);
        let has_others = total > with_key;
        if has_others && !settings.encrypts_aes256() && (is_linked || with_key == 0) {
            return Self::Plain;
        }
        let mut keys = Vec::from_iter((total == 0 || has_others && settings.encrypts_aes256()).then_some(cluster_key));
        keys.extend(shares.iter().filter(|share| count(share) > 0).filter_map(|share| documents.key(share.key)));
        keys.dedup_by_key(|key| key.id);
        keys.sort_by_key(|key| key.state != KeyState::Enabled);
        if keys.is_empty() { Self::Erased } else { Self::Keys(keys) }
    }

    /// Returns the recipients of a copy outside the cluster, in a backup or the bucket. They are the first version of
    /// each key, which every state that has the key can open, so a rotation needs no new copy.
    pub fn lasting_recipients(&self) -> Vec<PublicKey> {
        let Self::Keys(keys) = self else { return Vec::new() };
        keys.iter().filter_map(|key| key.versions.first()).map(|version| version.public_key).collect()
    }

    /// Returns a number that stands for the set of [`Protection::lasting_recipients`], or `None` for a plain blob.
    pub fn tag(&self) -> Option<u64> {
        let mut recipients = self.lasting_recipients();
        recipients.sort_unstable();
        let hash = (*self != Self::Plain).then(|| blake3::hash(recipients.as_flattened()))?;
        hash.as_bytes().first_chunk().copied().map(u64::from_be_bytes)
    }
}

impl Meta {
    /// Whether a repository loses a layer that only the images of other repositories have, if one of those has another
    /// key.
    pub fn unlinks_moved_layers(&self) -> bool {
        self.level >= 11
    }
}

impl Tables<'_> {
    /// Returns whether the blob has a share under a KMS key other than that of the repository `name`.
    pub fn has_other_key(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        let Some(shares) = self.row::<Vec<KeyShare>>(BLOB_KEYS, &digest.key())? else { return Ok(false) };
        let own = self.repository(name)?.and_then(|repository| repository.settings.encryption.key());
        Ok(shares.iter().any(|share| share.key != KeyId::CLUSTER && Some(share.key) != own))
    }
}

impl View {
    /// Returns how a blob must be stored.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn protection(&self, digest: &Digest) -> Result<Protection<'_>, StoreError> {
        if !self.documents.uses_encryption() {
            return Ok(Protection::Plain);
        }
        // The two rows are not read atomically. A link with a key that arrives in between must not count as one
        // without a key, and neither must one that leaves.
        let tables = self.tables();
        let shares = || tables.row::<Vec<KeyShare>>(BLOB_KEYS, &digest.key()).map(Option::unwrap_or_default);
        let (before, record, after) = (shares()?, tables.blob(digest)?, shares()?);
        let shares = if before == after { after } else { [before, after].concat() };
        Ok(Protection::of(record.as_ref(), &shares, &self.documents, &self.settings))
    }

    /// Returns whether only repositories whose keys were deleted have the blob. No copy of it can be read.
    pub fn is_erased(&self, digest: &Digest) -> bool {
        matches!(self.protection(digest), Ok(Protection::Erased))
    }
}
