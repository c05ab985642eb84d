//! Builds a large replicated state quickly. Instead of sending a million requests, it runs the real `apply` directly on
//! the store of a stopped node, with hundreds of operations in each entry.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use cluster_tests::Rng;
use flotilla_base::{BootId, ByteLen, NodeId, OpId, Timestamp, store::Store};
use flotilla_registry::{access::PrincipalArn, cache_rule::Origin};
use flotilla_state::{Command, CommandBatch, HOUR_MS, ImportImage, Op, Overlay, PushBlob, TagUpdate, View};
use flotilla_storage::Sled;

/// The number of commands in one log entry, which is limited to 64 KiB.
const COMMANDS_PER_ENTRY: usize = 200;
/// The number of commands in one write to the store.
const COMMANDS_PER_WRITE: usize = 20_000;

/// Fake proposer ids, one for each kind of record. Each kind needs its own sequence numbers, because an operation whose
/// id was already applied is skipped.
const TAG_PROPOSER: NodeId = NodeId(u64::MAX);
const REPOSITORY_PROPOSER: NodeId = NodeId(u64::MAX - 1);
const BLOB_PROPOSER: NodeId = NodeId(u64::MAX - 2);
const PULL_PROPOSER: NodeId = NodeId(u64::MAX - 3);

struct StoppedNode {
    store: Arc<Sled>,
    view: View,
}

/// Adds the tags `t0`, `t1` and so on, which point to the same image as `tag`. `repository` must have been created by
/// the cache rule `rule`. `data` is the folder of a stopped node.
///
/// # Panics
/// If the node's state cannot be opened, or lacks the records that the benchmark should have created.
pub fn tags(data: &Path, rule: &str, repository: &str, tag: &str, numbers: Range<usize>) {
    let stopped = StoppedNode::open(data);
    let (name, rule) = (repository.parse().expect("a repository"), rule.parse().expect("a rule"));
    let tables = stopped.view.tables();
    let existing = tables.tag(&name, &tag.parse().expect("a tag")).expect("a read").expect("the tag");
    let image = tables.image(&name, &existing.digest).expect("a read").expect("its image");
    let manifest = tables.manifest_bytes(&existing.digest).expect("a read").expect("its manifest");
    let upstream_name = repository.split_once('/').expect("a name behind the rule's prefix").1.parse().expect("a name");
    let import = ImportImage {
        expect_incarnation: tables.repository(&name).expect("a read").map(|repository| repository.incarnation),
        expect_rule_version: stopped.view.rules.get(&rule).expect("the rule").version,
        repository: name,
        origin: Origin { rule, name: upstream_name },
        tag: None,
        digest: existing.digest,
        media_type: image.media_type,
        len: ByteLen(manifest.len() as u64),
        bytes: None,
    };
    stopped.apply(TAG_PROPOSER, numbers, |number| {
        let tag = TagUpdate { tag: format!("t{number}").parse().expect("a tag"), expect_version: 0 };
        Op::ImportImage(Box::new(ImportImage { tag: Some(tag), ..import.clone() }))
    });
}

/// Adds empty repositories that belong to no cache rule.
///
/// # Panics
/// See [`tags`].
pub fn repositories(data: &Path, numbers: Range<usize>) {
    StoppedNode::open(data).apply(REPOSITORY_PROPOSER, numbers, |number| Op::CreateRepository {
        name: format!("filled/r{number}").parse().expect("a repository"),
        settings: Box::default(),
    });
}

/// Gives each repository that [`repositories`] has added as many pulls as its number, spread over three days.
///
/// # Panics
/// See [`tags`].
pub fn pulls(data: &Path, numbers: Range<usize>) {
    let hour = now().0 / HOUR_MS;
    StoppedNode::open(data).apply(PULL_PROPOSER, numbers, |number| {
        let name = || format!("filled/r{number}").parse().expect("a repository");
        Op::CountPulls((0..3).map(|day| (name(), hour - 24 * day, (number as u64 + day) / 3)).collect())
    });
}

/// Adds `count` one-byte blobs to `repository`, both as records and as files. Their contents do not match their
/// digests.
///
/// # Panics
/// See [`tags`].
pub fn blobs(data: &Path, repository: &str, count: usize) {
    let stopped = StoppedNode::open(data);
    let name = repository.parse().expect("a repository");
    let existing = stopped.view.tables().repository(&name).expect("a read").expect("the repository");
    let node = stopped.view.cluster.present().next().expect("the node itself").record.clone();
    let push = |hex: String| PushBlob {
        repository: name.clone(),
        incarnation: existing.incarnation,
        digest: format!("sha256:{hex}").parse().expect("a digest"),
        size: ByteLen(1),
        home: node.region.clone(),
        copies: vec![node.id],
        from: None,
    };
    stopped.apply(BLOB_PROPOSER, 0..count, |number| Op::PushBlob(Box::new(push(hash(number)))));
    let sealed = state_dir(data).ancestors().nth(2).expect("the folder of a node").join("blobs/sealed");
    for shard in 0..=u8::MAX {
        fs::create_dir_all(sealed.join(format!("{shard:02x}"))).expect("a folder");
    }
    for number in 0..count {
        let hex = hash(number);
        let file = sealed.join(&hex[..2]).join(format!("sha256-{hex}"));
        fs::File::create(file.with_extension("pieces")).expect("room for a name");
        // Create a sparse file, so that a million of them fit on the disk.
        fs::File::create(file).and_then(|file| file.set_len(1)).expect("room for a name");
    }
}

/// Returns 64 pseudo-random hexadecimal digits derived from `number`.
fn hash(number: usize) -> String {
    let mut rng = Rng::new((number as u64) << 2);
    (0..4).map(|_| format!("{:016x}", rng.draw())).collect()
}

impl StoppedNode {
    fn open(data: &Path) -> Self {
        let store = Arc::new(Sled::open(&state_dir(data)).expect("the state of a stopped node"));
        let view = View::load(store.clone()).expect("a state of this program");
        Self { store, view }
    }

    fn apply(&self, by: NodeId, numbers: Range<usize>, op: impl Fn(usize) -> Op) {
        let all: Vec<usize> = numbers.collect();
        for written in all.chunks(COMMANDS_PER_WRITE) {
            let mut overlay = Overlay::over(&*self.store).expect("a read");
            for entry in written.chunks(COMMANDS_PER_ENTRY) {
                let commands = entry.iter().map(|number| command(by, *number, op(*number))).collect();
                let entry = CommandBatch { at: now(), commands }.encode().expect("an entry");
                for reply in flotilla_state::apply(&mut overlay, &entry).expect("an entry that is applied") {
                    reply.expect("the state must accept the command");
                }
            }
            // Keep the applied index unchanged, so that the node has no log entries to replay at its next start.
            let (batch, ..) = overlay.finish(self.view.applied, None);
            self.store.write(batch).expect("a write");
        }
        self.store.make_durable().expect("a disk that keeps it");
    }
}

fn command(by: NodeId, number: usize, op: Op) -> Command {
    let seq = number as u64;
    let id = OpId { node: by, boot: BootId(1), seq };
    Command { id, acked_below: seq, by: PrincipalArn::system(), idempotency: None, op }
}

/// Returns the folder of the state's newest generation, which is the one in use.
fn state_dir(data: &Path) -> PathBuf {
    let all = cluster_tests::process::files_below(data);
    let pointer = all.iter().find(|file| file.ends_with("state/current") || file.ends_with("state/clean"));
    let folder = pointer.and_then(|file| file.parent()).expect("the folder of a node's state");
    let generations = fs::read_dir(folder).expect("a folder").flatten();
    let numbers = generations.filter_map(|entry| entry.file_name().to_str()?.parse::<u64>().ok());
    folder.join(numbers.max().expect("a generation").to_string())
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or_default())
}
