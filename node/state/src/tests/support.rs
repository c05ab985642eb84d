//! Test fixtures: an in-memory state that applies commands as a node would, and sample records.

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use flotilla_base::{
    BootId, ByteLen, ClusterId, Epoch, LogIndex, NodeId, OpId, Timestamp,
    store::{InMemoryStore, PAGE_ROWS, Row, Rows, Store},
};
use flotilla_oci::{Algorithm, Digest, Manifest, MediaType, Name, Tag};
use flotilla_registry::{
    Encrypted, Glob, Member, NodeRecord, NodeState,
    access::{AccessKey, PrincipalArn, Robot},
    cache_rule::{CacheRule, Origin},
    document::{Destination, Replication, ReplicationRule},
    kms::{KeyId, KeyManager, KeyVersion, KmsKey, PrivateKeys},
    repository::{Encryption, EncryptionKind, RepositorySettings},
    secret::{self, Secret, SecretVersion},
    template::{Scenario, Template},
};

use crate::*;

pub(crate) const MINUTE: u64 = 60_000;
pub(crate) const START: Timestamp = Timestamp(1_800_000_000_000);

/// One copy of the state: its store and the index of the last applied entry.
#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) store: InMemoryStore,
    pub(crate) applied: u64,
}

impl Replica {
    /// Applies the entries in a single write batch, and returns the replies of each entry.
    pub(crate) fn apply(&mut self, entries: &[Bytes]) -> Vec<Vec<Reply>> {
        let (batch, replies) = {
            let mut overlay = Overlay::over(&self.store).unwrap();
            let replies = entries.iter().map(|entry| apply(&mut overlay, entry).unwrap()).collect();
            self.applied += entries.len() as u64;
            (overlay.finish(LogIndex(self.applied), None).0, replies)
        };
        self.store.write(batch).unwrap();
        replies
    }

    pub(crate) fn tables(&self) -> Tables<'_> {
        Tables::of(&self.store)
    }

    pub(crate) fn rows(&self, table: flotilla_base::store::Table) -> Vec<Row> {
        let rows = self.store.page(table, &[], PAGE_ROWS).unwrap();
        assert!(rows.len() < PAGE_ROWS, "the test outgrew one page");
        rows
    }
}

/// A replica together with a simulated proposer. [`World::new`] starts with a founded cluster and the cache rule `hub`.
pub(crate) struct World {
    pub(crate) replica: Replica,
    pub(crate) now: Timestamp,
    pub(crate) next_seq: u64,
    pub(crate) last: Option<Bytes>,
}

impl World {
    pub(crate) fn new() -> Self {
        let mut world = Self::unfounded();
        world.ok(Op::Found(Box::new(founding())));
        world.ok(Op::CreateCacheRule(Box::new(rule("hub"))));
        world
    }

    /// Like [`World::new`], but with a certificate authority and a join token for 100 nodes.
    pub(crate) fn with_join_token() -> Self {
        let mut world = Self::new();
        world.ok(Op::PutAuthority(Box::new(authority(1))));
        world.ok(Op::PutJoinToken(Box::new(JoinToken { uses_left: 100, ..join_token(1) })));
        world
    }

    /// Like [`World::with_join_token`], but at an older level, which all nodes would let it leave.
    pub(crate) fn with_join_token_at(level: u16) -> Self {
        let mut world = Self::unfounded();
        world.ok(Op::Found(Box::new(Founding { node: NodeRecord { max_level: level, ..node(1) }, ..founding() })));
        world.ok(Op::PutNode(Box::new(node(1))));
        world.ok(Op::PutAuthority(Box::new(authority(1))));
        world.ok(Op::PutJoinToken(Box::new(JoinToken { uses_left: 100, ..join_token(1) })));
        world
    }

    pub(crate) fn join(&mut self, id: u64) {
        self.ok(Op::Join(Box::new(join(id, 1))));
    }

    pub(crate) fn set_node_state(&mut self, id: u64, state: NodeState) -> Reply {
        self.run(Op::SetNodeState { node: NodeId(id), state })
    }

    /// Joins the node and makes it active, which gives it a share of the ring.
    pub(crate) fn activate(&mut self, id: u64) {
        self.join(id);
        self.set_node_state(id, NodeState::Active).unwrap();
    }

    pub(crate) fn placed(&mut self, id: u64, epoch: u64) -> Reply {
        self.run(Op::Placed { node: NodeId(id), epoch })
    }

    pub(crate) fn cluster(&self) -> Cluster {
        self.tables().cluster(&Cluster::default()).unwrap()
    }

    pub(crate) fn unfounded() -> Self {
        Self { replica: Replica::default(), now: START, next_seq: 0, last: None }
    }

    pub(crate) fn tables(&self) -> Tables<'_> {
        self.replica.tables()
    }

    pub(crate) fn command(&mut self, op: Op) -> Command {
        let id = OpId { node: NodeId(1), boot: BootId(1), seq: self.next_seq };
        self.next_seq += 1;
        Command { id, acked_below: 0, by: PrincipalArn::root("000000000000"), idempotency: None, op }
    }

    pub(crate) fn entry(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        let entry = CommandBatch { at: self.now, commands }.encode().unwrap();
        self.last = Some(entry.clone());
        self.replica.apply(&[entry]).remove(0)
    }

    pub(crate) fn send(&mut self, command: Command) -> Reply {
        self.entry(vec![command]).remove(0)
    }

    pub(crate) fn run(&mut self, op: Op) -> Reply {
        let command = self.command(op);
        self.send(command)
    }

    pub(crate) fn ok(&mut self, op: Op) -> Outcome {
        self.run(op).unwrap()
    }

    /// Builds an import as a pull would, with the expected versions read from the current state.
    pub(crate) fn import(&self, repository: &str, tag: Option<&str>, image: &Image) -> ImportImage {
        let name = name(repository);
        let tag = tag.map(|text| {
            let stored = self.tables().tag(&name, &self::tag(text)).unwrap();
            TagUpdate { tag: self::tag(text), expect_version: stored.map_or(0, |stored| stored.version) }
        });
        let rule = self.tables().covering_rule(&name).unwrap();
        ImportImage {
            expect_incarnation: self.tables().repository(&name).unwrap().map(|repository| repository.incarnation),
            origin: Origin { rule: rule.as_ref().map_or(prefix("hub"), |r| r.prefix.clone()), name: self::name("x") },
            expect_rule_version: rule.map_or(0, |rule| rule.version),
            repository: name,
            tag,
            digest: image.digest,
            media_type: image.manifest().media_type,
            len: ByteLen(image.bytes.len() as u64),
            bytes: Some(image.bytes.clone()),
        }
    }

    pub(crate) fn pull(&mut self, repository: &str, tag: Option<&str>, image: &Image) -> Outcome {
        let import = self.import(repository, tag, image);
        self.ok(self.import_op(import))
    }

    /// Returns a stored image as a lifecycle run would propose it now.
    pub(crate) fn due(&self, repository: &str, digest: Digest, archive: bool) -> DueImage {
        let (tables, name) = (self.tables(), name(repository));
        let image = tables.image(&name, &digest).unwrap().unwrap();
        DueImage { digest, hash: tables.standing(&name, &image).unwrap().hash(&tables.meta().unwrap()), archive }
    }

    /// Wraps `import` in the operation that a pull would propose: `ImportNewTag` for a new tag, otherwise
    /// `ImportImage`.
    pub(crate) fn import_op(&self, import: ImportImage) -> Op {
        let new = import.tag.as_ref().filter(|update| update.expect_version == 0);
        match new.map(|update| self.tables().deletions(&import.repository, &update.tag).unwrap()) {
            Some(expect_deletions) => Op::ImportNewTag { import: Box::new(import), expect_deletions },
            None => Op::ImportImage(Box::new(import)),
        }
    }

    pub(crate) fn link(&self, repository: &str, blob: Digest, size: u64) -> LinkBlob {
        let import = self.import(repository, None, &image(&[0], None));
        LinkBlob {
            repository: import.repository,
            expect_incarnation: import.expect_incarnation,
            origin: Some(import.origin),
            digest: blob,
            size: ByteLen(size),
            copies: Vec::new(),
        }
    }
}

impl World {
    fn incarnation(&self, repository: &str) -> u64 {
        self.tables().repository(&name(repository)).unwrap().map_or(0, |repository| repository.incarnation)
    }

    /// Builds the payload that a node proposes once a pushed blob has reached the write quorum.
    pub(crate) fn push_blob(&self, repository: &str, digest: Digest, size: u64) -> PushBlob {
        PushBlob {
            repository: name(repository),
            incarnation: self.incarnation(repository),
            digest,
            size: ByteLen(size),
            home: "local".into(),
            copies: vec![NodeId(1)],
            from: None,
        }
    }

    pub(crate) fn push_image(&self, repository: &str, tag: Option<&str>, image: &Image) -> PushImage {
        PushImage {
            repository: name(repository),
            incarnation: self.incarnation(repository),
            tag: tag.map(self::tag),
            digest: image.digest,
            media_type: image.manifest().media_type,
            len: ByteLen(image.bytes.len() as u64),
            bytes: Some(image.bytes.clone()),
        }
    }
}

/// Returns an operation that replicates the repositories starting with `prefix` to `regions`.
pub(crate) fn replicate(expect_revision: u64, prefix: &str, regions: &[&str]) -> Op {
    let rules = vec![rule_for_regions(prefix, regions)];
    Op::PutDocument { expect_revision, document: Box::new(Replication { rules }.into()) }
}

pub(crate) fn rule_for_regions(prefix: &str, regions: &[&str]) -> ReplicationRule {
    let to = |region: &&str| Destination { region: (*region).to_owned(), account_id: "000000000000".into() };
    ReplicationRule {
        destinations: regions.iter().map(to).collect(),
        prefixes: vec![prefix.into()],
        delete_replication: None,
    }
}

/// A manifest with its digest.
#[derive(Clone, Debug)]
pub(crate) struct Image {
    pub(crate) digest: Digest,
    pub(crate) bytes: Bytes,
}

impl Image {
    pub(crate) fn of(text: String) -> Self {
        let bytes = Bytes::from(text);
        let hash = digest(&SHA256, &bytes);
        Self { digest: Digest::from_hash(Algorithm::Sha256, hash.as_ref()).unwrap(), bytes }
    }

    pub(crate) fn manifest(&self) -> Manifest {
        Manifest::parse(None, &self.bytes).unwrap()
    }
}

pub(crate) fn blob(byte: u8) -> Digest {
    Digest::Sha256([byte; 32])
}

fn descriptor(media_type: &str, digest: &Digest, size: u64) -> String {
    format!(r#"{{"mediaType":"{media_type}","digest":"{digest}","size":{size}}}"#)
}

/// Returns an image manifest. Its config is blob 0 with 10 bytes, and layer `n` is blob `n` with `100 * n` bytes.
pub(crate) fn image(layers: &[u8], subject: Option<&Image>) -> Image {
    let layer = |n: &u8| descriptor("application/vnd.oci.image.layer.v1.tar", &blob(*n), u64::from(*n) * 100);
    let layers: Vec<String> = layers.iter().map(layer).collect();
    let subject = subject.map_or(String::new(), |subject| {
        format!(r#","subject":{}"#, descriptor(MediaType::OCI_MANIFEST, &subject.digest, 1))
    });
    Image::of(format!(
        r#"{{"schemaVersion":2,"mediaType":"{}","config":{},"layers":[{}]{subject}}}"#,
        MediaType::OCI_MANIFEST,
        descriptor("application/vnd.oci.image.config.v1+json", &blob(0), 10),
        layers.join(",")
    ))
}

/// Returns an image like [`image`], whose first layer has `urls`.
pub(crate) fn foreign_image(layers: &[u8]) -> Image {
    let text = String::from_utf8(image(layers, None).bytes.to_vec()).unwrap();
    Image::of(text.replacen(r#""layers":[{"#, r#""layers":[{"urls":["https://vendor.example.test/base"],"#, 1))
}

pub(crate) fn index(children: &[&Image]) -> Image {
    let children: Vec<String> =
        children.iter().map(|c| descriptor(&c.manifest().media_type.0, &c.digest, c.bytes.len() as u64)).collect();
    let media_type = MediaType::OCI_INDEX;
    Image::of(format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","manifests":[{}]}}"#, children.join(",")))
}

pub(crate) fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub(crate) fn tag(text: &str) -> Tag {
    text.parse().unwrap()
}

pub(crate) fn prefix(text: &str) -> flotilla_registry::Prefix {
    text.parse().unwrap()
}

pub(crate) fn node(id: u64) -> NodeRecord {
    NodeRecord {
        id: NodeId(id),
        name: format!("n{id}"),
        region: "local".into(),
        zone: "a".into(),
        max_level: MAX_LEVEL,
        state: NodeState::Active,
        joined_at: START,
    }
}

pub(crate) fn member(id: u64) -> Member {
    Member {
        node: NodeId(id),
        peer_addresses: vec![format!("n{id}.example:7100")],
        http_addresses: vec![format!("https://n{id}.example")],
        spki: [id as u8; 32],
        authority: 1,
        serial: id,
        certificate_not_after: Timestamp(START.0 + 90 * 24 * 60 * MINUTE),
        weight: 1,
        dr: false,
        maintenance_until: None,
        placed: 0,
    }
}

pub(crate) fn authority(id: u64) -> Authority {
    let key = Encrypted { key_id: 1, bytes: vec![6, 7] };
    let not_after = Timestamp(START.0 + 90 * 24 * 60 * MINUTE);
    Authority { id, certificate: Bytes::from_static(b"DER"), key, not_after, retired: false }
}

/// Returns a token that admits two nodes and expires after an hour.
pub(crate) fn join_token(id: u8) -> JoinToken {
    JoinToken {
        id: format!("t{id}"),
        hash: [id; 32],
        created_at: START,
        expires_at: Timestamp(START.0 + 60 * MINUTE),
        uses_left: 2,
        name: None,
        network: Some("10.0.0.0/8".into()),
        approve: false,
    }
}

pub(crate) fn join_request(id: u64) -> JoinRequest {
    let (record, member) = (node(id), member(id));
    JoinRequest {
        token: [9; 32],
        spki: member.spki,
        certificate_request: Bytes::from_static(b"CSR"),
        name: record.name,
        region: record.region,
        zone: record.zone,
        peer_addresses: member.peer_addresses,
        http_addresses: member.http_addresses,
        max_level: record.max_level,
        source: "10.0.0.7".into(),
        at: START,
    }
}

pub(crate) fn join(id: u64, token: u8) -> Join {
    Join { token: Some([token; 32]), record: node(id), member: member(id) }
}

/// Returns a promotion for the cluster that [`founding`] creates.
pub(crate) fn promotion(epoch: u64, node: u64) -> Promotion {
    Promotion {
        cluster: founding().cluster,
        epoch: Epoch(epoch),
        node: NodeId(node),
        last: LogIndex(300),
        last_made: (3, NodeId(2)),
        at: START,
        authority: 1,
        signature: Bytes::from_static(b"signed"),
    }
}

pub(crate) fn access_key() -> AccessKey {
    AccessKey {
        id: "FLOTILLA0001".into(),
        principal: PrincipalArn::root("000000000000"),
        secret: Encrypted { key_id: 1, bytes: vec![1, 2, 3] },
        generation: 1,
        enabled: true,
        created_at: START,
    }
}

pub(crate) fn key(id: u128, manager: KeyManager) -> KmsKey {
    let first = KeyVersion { public_key: [1; 32], created_at: START, is_on_demand: false };
    KmsKey::new(KeyId(id), manager, first, PrivateKeys::Local(access_key().secret))
}

pub(crate) fn encryption(id: u128) -> Encryption {
    Encryption { kind: EncryptionKind::Key { id: KeyId(id), is_dsse: false }, kms_key: Some("k".into()) }
}

pub(crate) fn robot(name: &str) -> Robot {
    Robot { name: name.into(), repositories: vec![Glob("hub/*".into())], expires_at: Some(START), created_at: START }
}

pub(crate) fn secret(name: &str) -> Secret {
    let value = Encrypted { key_id: 1, bytes: vec![4, 5] };
    let stages = [secret::CURRENT.to_owned()].into();
    Secret {
        name: name.into(),
        suffix: "AbCd12".into(),
        description: Some("of a test".into()),
        kms_key_id: None,
        tags: [("team".into(), "a".into())].into(),
        versions: vec![SecretVersion { id: "v1".into(), stages, value, created_at: START }],
        created_at: START,
        changed_at: START,
        deletion: None,
        pinned_host: None,
        revision: 0,
    }
}

pub(crate) fn founding() -> Founding {
    Founding {
        cluster: ClusterId(7),
        account_id: "000000000000".into(),
        home_region: "us-east-1".into(),
        node: node(1),
        root_key: access_key(),
    }
}

pub(crate) fn rule(prefix: &str) -> CacheRule {
    CacheRule {
        prefix: self::prefix(prefix),
        upstream_url: "registry-1.docker.io".into(),
        upstream_host: "registry-1.docker.io".into(),
        upstream_prefix: None,
        upstream_prefix_sent: None,
        upstream_registry: Some("docker-hub".into()),
        credential_arn: None,
        custom_role_arn: None,
        created_at: Timestamp(0),
        updated_at: Timestamp(0),
        version: 0,
        revalidate_after: None,
        is_default: false,
    }
}

pub(crate) fn template(prefix: &str, settings: RepositorySettings) -> Template {
    Template {
        prefix: self::prefix(prefix),
        description: None,
        settings,
        applied_for: vec![Scenario::PullThroughCache],
        custom_role_arn: None,
        created_at: Timestamp(0),
        updated_at: Timestamp(0),
    }
}
