//! Caches successful sign-ins. One image pull makes about forty requests, and only the first has to decrypt and verify
//! the credential.
//!
//! Invariant: all cached sign-ins become invalid whenever the node applies another Raft log entry. Disabling, changing
//! or deleting an access key is such an entry, and it is applied before the change is acknowledged. So the cache never
//! accepts a revoked key.

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, Timestamp};
use flotilla_runtime::{Entropy, TtlCache};

use super::{Credential, Scope, SignedIn};

/// Capacity of the cache, more than the number of clients that pull from one node within a minute.
const MAX_ENTRIES: usize = 4096;

/// How long a sign-in is cached. A longer time would not help, because every change to the replicated state invalidates
/// the cache. Even in an idle cluster, that happens about once a minute.
const ENTRY_TTL: Duration = Duration::from_secs(60);

/// Tokens with more grants (repository scopes) than this are not cached. They are rare, and their repository names
/// would take a lot of memory.
const MAX_CACHED_GRANTS: usize = 2;

type CacheKey = [u8; 32];

pub(super) struct SignInCache {
    /// The random key with which credentials are hashed into cache keys. It never leaves this process. So a cache key
    /// reveals nothing about its credential, and an attacker cannot craft two credentials with the same cache key.
    hash_key: [u8; 32],
    entries: TtlCache<CacheKey, Arc<CachedSignIn>>,
}

struct CachedSignIn {
    applied: LogIndex,
    ends_at: Option<Timestamp>,
    signed_in: SignedIn,
}

impl SignInCache {
    pub(super) fn new(entropy: &Entropy) -> Self {
        Self { hash_key: entropy.bytes(), entries: TtlCache::new(MAX_ENTRIES) }
    }

    /// Returns the cache key for a credential, or `None` if there is no credential to verify.
    pub(super) fn cache_key(&self, credential: Credential<'_>) -> Option<CacheKey> {
        let (kind, first, second) = match credential {
            Credential::None => return None,
            Credential::Basic { user, password } => (1, user, password),
            Credential::Bearer(token) => (2, token, ""),
        };
        let mut hasher = blake3::Hasher::new_keyed(&self.hash_key);
        // Include the length of `first`. Otherwise user `ab` with password `c` would get the same hash as user `a` with
        // password `bc`.
        hasher.update(&[kind]).update(&(first.len() as u64).to_be_bytes());
        hasher.update(first.as_bytes()).update(second.as_bytes());
        Some(*hasher.finalize().as_bytes())
    }

    pub(super) fn get(&self, cache_key: &CacheKey, applied: LogIndex, now: Timestamp) -> Option<SignedIn> {
        let entry = self.entries.get(cache_key)?;
        let is_valid = entry.applied == applied && entry.ends_at.is_none_or(|ends_at| now < ends_at);
        is_valid.then(|| entry.signed_in.clone())
    }

    /// Caches a sign-in as valid at log index `applied`.
    ///
    /// The caller must read that index before it verifies the credential. Otherwise a key that is revoked during the
    /// verification could be cached as valid.
    pub(super) fn put(&self, cache_key: CacheKey, applied: LogIndex, signed_in: &SignedIn) {
        if matches!(&signed_in.scope, Scope::Only(grants) if grants.len() > MAX_CACHED_GRANTS) {
            return;
        }
        let entry = CachedSignIn { applied, ends_at: signed_in.ends_at, signed_in: signed_in.clone() };
        self.entries.put(cache_key, Arc::new(entry), ENTRY_TTL);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_registry::access::PrincipalArn;

    use super::*;

    #[tokio::test]
    async fn a_cached_sign_in_is_valid_until_the_state_changes_or_it_expires() {
        let verified = SignInCache::new(&Entropy::System);
        let basic = |user, password| verified.cache_key(Credential::Basic { user, password }).unwrap();
        let marks = [
            basic("a", "bc"),
            basic("ab", "c"),
            basic("a", "b"),
            verified.cache_key(Credential::Bearer("abc")).unwrap(),
        ];
        let principal = PrincipalArn::user("0", "ci");
        let ends_at = Some(Timestamp(10));
        let signed_in = SignedIn { principal, ends_at, ..SignedIn::anonymous(Scope::Everything) };
        verified.put(marks[0], LogIndex(5), &signed_in);
        assert!(verified.get(&marks[0], LogIndex(5), Timestamp(9)).is_some());
        assert!(
            verified.get(&marks[0], LogIndex(6), Timestamp(9)).is_none(),
            "a change of the state must invalidate the sign-in"
        );
        assert!(verified.get(&marks[0], LogIndex(5), Timestamp(10)).is_none(), "an expired sign-in must be invalid");
        for other in &marks[1..] {
            assert!(verified.get(other, LogIndex(5), Timestamp(9)).is_none());
        }
        assert!(verified.cache_key(Credential::None).is_none());
    }
}
