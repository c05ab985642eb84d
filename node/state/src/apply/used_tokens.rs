//! Records the tokens that must not work again: console links that were opened, and sessions that were signed out.
//!
//! Invariant: no record is dropped before its token expires, because that would revive the token. A full table refuses
//! new records instead.

use std::time::Duration;

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_registry::Refusal;

use super::{Applier, OpError};
use crate::{
    Outcome,
    format::{KEY_TOTAL, USED_TOKEN_COUNTS, USED_TOKENS, decode_row, read_number, used_token_key},
};

/// Maximum number of records in total, and of one owner.
const MAX_USED_TOKENS: u64 = 100_000;
const MAX_USED_TOKENS_PER_OWNER: u64 = 1_000;
/// How long a record outlives its token. A node whose clock is behind accepts the token for longer.
const CLOCK_MARGIN: Duration = Duration::from_secs(10 * 60);

impl Applier<'_, '_> {
    pub(super) fn use_token(&mut self, id: u128, expires_at: Timestamp, owner: &str) -> Result<Outcome, OpError> {
        if self.may_forget(expires_at) || self.tables().is_token_used(id, expires_at)? {
            return Err(Refusal::Moved.into());
        }
        let owner = *blake3::hash(owner.as_bytes()).as_bytes();
        let limits =
            [(&owner[..], MAX_USED_TOKENS_PER_OWNER, "of one principal"), (KEY_TOTAL, MAX_USED_TOKENS, "in total")];
        for (key, limit, scope) in limits {
            if self.used_token_count(key)? >= limit {
                return Err(
                    Refusal::Limit { what: format!("recent console links and sign-outs {scope}"), limit }.into()
                );
            }
        }
        self.put(USED_TOKENS, used_token_key(expires_at, id), &owner)?;
        self.count_used_tokens(&owner, 1)?;
        Ok(Outcome::Done)
    }

    /// Deletes up to `limit` records of expired tokens, oldest first.
    pub(super) fn expire_used_tokens(&mut self, limit: usize) -> Result<(), StoreError> {
        for (key, row) in self.tables().scan_prefix(USED_TOKENS, &[], None, limit)? {
            if !self.may_forget(Timestamp(read_number(USED_TOKENS, &key)?)) {
                break;
            }
            self.remove(USED_TOKENS, key.to_vec())?;
            self.count_used_tokens(&decode_row(USED_TOKENS, &row)?, -1)?;
        }
        Ok(())
    }

    fn may_forget(&self, expires_at: Timestamp) -> bool {
        self.meta.time.since(expires_at) >= CLOCK_MARGIN
    }

    fn used_token_count(&self, key: &[u8]) -> Result<u64, StoreError> {
        Ok(self.tables().row(USED_TOKEN_COUNTS, key)?.unwrap_or_default())
    }

    fn count_used_tokens(&mut self, owner: &[u8; 32], change: i64) -> Result<(), StoreError> {
        for key in [owner, KEY_TOTAL] {
            match self.used_token_count(key)?.saturating_add_signed(change) {
                0 => self.remove(USED_TOKEN_COUNTS, key.to_vec())?,
                count => self.put(USED_TOKEN_COUNTS, key.to_vec(), &count)?,
            }
        }
        Ok(())
    }
}
