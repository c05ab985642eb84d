//! Keeps a proof of each retired cluster key, for nodes that return from a snapshot with that key.
//!
//! A proof opens nothing. It counts only at a node whose active key it names, and only the current key reveals it. A
//! node that a rotation has locked out can therefore make no proof that the others accept.

use flotilla_base::{ByteLen, codec};
use flotilla_registry::{
    Encrypted, Refusal,
    document::{DocumentId, RETIRED_KEYS_PURPOSE, RetiredKeys},
};
use flotilla_service::ServiceError;
use flotilla_state::Op;

use super::Authorities;

/// The purpose label of a single proof.
const PURPOSE: &str = "retired-key";
const FORMAT: u8 = 1;
/// Maximum number of proofs. All of them fit into one enrolment message.
const MAX_PROOFS: usize = 500;
const MAX_SIZE: ByteLen = ByteLen::kib(32);

impl Authorities {
    /// Returns the proofs, or none while this node lacks the current key.
    pub fn retired_key_proofs(&self) -> Vec<Encrypted> {
        self.view.load().documents.only().and_then(|retired| self.open_proofs(retired)).unwrap_or_default()
    }

    /// Returns whether one of `proofs` shows that the cluster has retired this node's active key.
    pub(crate) fn is_own_key_retired(&self, proofs: &[Encrypted]) -> bool {
        let own = proofs.iter().find(|proof| proof.key_id == self.keyring.active_key_id());
        own.is_some_and(|proof| self.keyring.decrypt(PURPOSE, proof).is_ok())
    }

    /// Adds a proof of each key that is older than the active one. Call it before those keys are dropped.
    pub(crate) async fn record_retired_keys(&self) -> Result<(), ServiceError> {
        let view = self.view.load();
        if !view.meta.remembers_retired_keys() {
            return Ok(());
        }
        let mut proofs = view.documents.only().and_then(|retired| self.open_proofs(retired)).unwrap_or_default();
        proofs.extend(self.keyring.encrypt_with_older_keys(PURPOSE, &[]));
        proofs.sort_by_key(|proof| proof.key_id);
        proofs.dedup_by_key(|proof| proof.key_id);
        proofs.drain(..proofs.len().saturating_sub(MAX_PROOFS));
        let list = codec::encode(FORMAT, &proofs).map_err(|_| ServiceError::Unexpected("encoding retired keys"))?;
        let document = Box::new(RetiredKeys { proofs: self.keyring.encrypt(RETIRED_KEYS_PURPOSE, &list) }.into());
        let expect_revision = view.documents.record(&DocumentId::of::<RetiredKeys>("")).map_or(0, |it| it.revision);
        drop(view);
        match self.proposer.propose_as_node(Op::PutDocument { expect_revision, document }).await {
            // Another node rotates at the same time, and records the same keys.
            Ok(_) | Err(ServiceError::Refused(Refusal::Moved | Refusal::DocumentExists(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn open_proofs(&self, retired: &RetiredKeys) -> Option<Vec<Encrypted>> {
        let list = self.keyring.decrypt(RETIRED_KEYS_PURPOSE, &retired.proofs).ok()?;
        codec::decode_version(FORMAT, MAX_SIZE, list.expose()).ok()
    }
}
