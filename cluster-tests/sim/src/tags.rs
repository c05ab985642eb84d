//! Simulates tag validation with the steps that `service` takes: claim the lease, pass a barrier, read the tag, ask the
//! upstream, and propose a conditional import. [`TagChecker`] verifies how each log entry changes the tag.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{
    ByteLen, LogIndex, codec,
    store::{InMemoryStore, Store},
};
use flotilla_oci::{Digest, MediaType, Name, Tag};
use flotilla_registry::{cache_rule::Origin, image::ImageId, repository::Mutability};
use flotilla_state::{CommandBatch, ImportImage, Op, Overlay, Tables, TagUpdate, apply};
use flotilla_transfer::LeaseKey;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::{fake_raft::FakeRaft, node::Process, world::digest_of};

const REPOSITORY: &str = "hub/tagged";
const TAG: &str = "latest";
/// The blob that every simulated manifest refers to. No upstream has proven it, so it must never be linked.
pub const NAMED: Digest = Digest::Sha256([7; 32]);

/// Applies each entry to its own copy of the state, and checks invariants 5 and 14 on the tag. Clones share the state.
#[derive(Clone, Default)]
pub struct TagChecker(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    store: InMemoryStore,
    applied: u64,
    moves: usize,
    violation: Option<String>,
}

impl TagChecker {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    /// Reads the state after the last committed entry.
    pub fn read<T>(&self, read: impl FnOnce(Tables<'_>) -> T) -> T {
        read(Tables::of(&self.state().store))
    }

    /// Returns how often the tag has moved.
    pub fn moves(&self) -> usize {
        self.state().moves
    }

    /// Applies a committed entry, and records a violation if it moves the tag illegally.
    ///
    /// # Panics
    /// If the entry cannot be applied.
    pub fn check_entry(&self, entry: &Bytes) {
        let (repository, tag) = names();
        let mut state = self.state();
        let read = |store: &InMemoryStore| {
            let tables = Tables::of(store);
            let stored = tables.tag(&repository, &tag).expect("a store in memory");
            let frozen = tables.repository(&repository).expect("a store in memory");
            (stored, frozen.is_some_and(|repository| repository.settings.mutability == Mutability::Immutable))
        };
        let (before, frozen) = read(&state.store);
        state.applied += 1;
        let batch = {
            let mut overlay = Overlay::over(&state.store).expect("a store in memory");
            apply(&mut overlay, entry).expect("a committed entry applies");
            overlay.finish(LogIndex(state.applied), None).0
        };
        state.store.write(batch).expect("a store in memory");
        let (after, _) = read(&state.store);
        let (Some(now), index) = (&after, state.applied) else { return };
        if before.as_ref().is_some_and(|before| before.digest == now.digest && before.version == now.version) {
            return;
        }
        state.moves += 1;
        let expected = expected_version(entry);
        let stored = before.as_ref().map_or(0, |before| before.version);
        let violation = if frozen && before.as_ref().is_some_and(|before| before.digest != now.digest) {
            Some(format!("5: entry {index} moved a frozen tag"))
        } else if expected != Some(stored) {
            Some(format!("14: entry {index} moved the tag from version {stored}, and had read {expected:?}"))
        } else if now.version <= stored {
            Some(format!("14: entry {index} took the tag's version back"))
        } else {
            None
        };
        if let Some(violation) = violation {
            state.violation.get_or_insert(violation);
        }
    }
}

/// Returns the tag version that the import in `entry` expects, if the entry has an import.
fn expected_version(entry: &Bytes) -> Option<u64> {
    // There is only one entry format, version 1.
    let batch: CommandBatch = codec::decode_version(1, ByteLen::kib(64), entry).ok()?;
    batch.commands.iter().find_map(|command| match &command.op {
        Op::ImportImage(import) => import.tag.as_ref().map(|tag| tag.expect_version),
        _ => None,
    })
}

pub fn repository() -> Name {
    REPOSITORY.parse().expect("a name")
}

fn names() -> (Name, Tag) {
    (repository(), TAG.parse().expect("a tag"))
}

/// The upstream's tag, as a counter that selects the manifest. Clones share the counter.
#[derive(Clone, Default)]
pub struct UpstreamTag(Arc<Mutex<u64>>);

impl UpstreamTag {
    pub fn advance(&self) {
        *self.0.lock() += 1;
    }

    fn current(&self) -> u64 {
        *self.0.lock()
    }
}

/// Validates the tag through a node, as a pull does. `upstream_delay` is how long the upstream takes to answer.
pub async fn validate(process: Process, raft: FakeRaft, upstream: UpstreamTag, upstream_delay: Duration) {
    let (repository, tag) = names();
    let key = LeaseKey::Tag(repository.clone(), tag.clone());
    let Ok(_lease) = process.transfer.lease().claim(&key).await else { return };
    if raft.barrier(&process.replica).await.is_err() {
        return;
    }
    let (expect_version, expect_incarnation, rule) = {
        let view = process.replica.view.load();
        let tables = view.tables();
        let stored = tables.tag(&repository, &tag).expect("a store in memory");
        let known = tables.repository(&repository).expect("a store in memory");
        let rule = view.rules.rule_of(&repository).map(|rule| (rule.prefix.clone(), rule.version));
        (stored.map_or(0, |stored| stored.version), known.map(|known| known.incarnation), rule)
    };
    let Some((prefix, expect_rule_version)) = rule else { return };
    let number = upstream.current();
    sleep(upstream_delay).await;
    let (bytes, digest) = manifest(number);
    let import = ImportImage {
        repository: repository.clone(),
        expect_incarnation,
        origin: Origin { rule: prefix, name: "some/image".parse().expect("a name") },
        expect_rule_version,
        tag: Some(TagUpdate { tag, expect_version }),
        digest,
        media_type: MediaType(MediaType::OCI_MANIFEST.into()),
        len: ByteLen(bytes.len() as u64),
        bytes: Some(bytes),
    };
    let _ = raft.propose(&process.replica, Op::ImportImage(Box::new(import))).await;
}

/// Returns a user's change, selected by `number`: delete the tag, make it immutable, or make it mutable.
pub fn change(number: usize) -> Op {
    let (repository, tag) = names();
    match number % 3 {
        0 => Op::DeleteImages { repository, images: vec![ImageId { tag: Some(tag), digest: None }] },
        1 => Op::PutMutability { name: repository, mutability: Mutability::Immutable },
        _ => Op::PutMutability { name: repository, mutability: Mutability::Mutable },
    }
}

fn manifest(number: u64) -> (Bytes, Digest) {
    let text = format!(
        r#"{{"schemaVersion":2,"mediaType":"{}","config":{{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"{NAMED}","size":10}},"layers":[],"annotations":{{"number":"{number}"}}}}"#,
        MediaType::OCI_MANIFEST
    );
    let digest = digest_of(text.as_bytes());
    (text.into(), digest)
}
