//! Generates random actions, and turns each into the operations that perform it on the current state.

use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::{
    Glob, Member, NodeRecord, NodeState, ReplicationFailure,
    cache_rule::CacheRule,
    document::Replication,
    image::ImageId,
    repository::{Mutability, RepositorySettings},
};
use proptest::prelude::*;

use super::remotes::{HOST, remote, replica, rule_for_remote, to};
use crate::{
    Arrival, ImportImage, JoinToken, Op, PushBlob, ReplicationOutcome, ReplicationReport, TagUpdate, UsageReport,
    WaitingImage, tests::support::*,
};

pub(super) const REPOSITORIES: [&str; 3] = ["hub/a", "hub/a/b", "quay/c"];
pub(super) const TAGS: [&str; 2] = ["latest", "v1"];
/// A replication destination that has no nodes.
const FAR: &str = "far";
const PREFIXES: [&str; 4] = ["hub", "hub/a", "quay", "ROOT"];

/// An abstract change to the state. Most numbers are indexes into small fixed lists, such as [`REPOSITORIES`] and
/// [`TAGS`].
#[derive(Clone, Debug)]
pub(super) enum Action {
    Import {
        repository: usize,
        tag: Option<usize>,
        image: usize,
        staged: bool,
        stale: bool,
    },
    Link {
        repository: usize,
        blob: u8,
        size: u64,
        stale: bool,
    },
    DeleteImages {
        repository: usize,
        ids: Vec<(Option<usize>, Option<usize>)>,
    },
    CreateRepository {
        repository: usize,
        mutability: usize,
    },
    DeleteRepository {
        repository: usize,
        force: bool,
    },
    PutMutability {
        repository: usize,
        mutability: usize,
    },
    CreateRule {
        prefix: usize,
        is_default: bool,
    },
    DeleteRule {
        prefix: usize,
    },
    CreateTemplate {
        prefix: usize,
        mutability: usize,
    },
    DeleteTemplate {
        prefix: usize,
    },
    Use {
        repository: usize,
        tag: usize,
        image: usize,
        version: u64,
    },
    Tick,
    Join {
        node: u64,
        token: u8,
    },
    Rejoin {
        old: u64,
        node: u64,
    },
    SetState {
        node: u64,
        state: usize,
    },
    Weight {
        node: u64,
        weight: u32,
    },
    /// Reports `Placed` for the epoch that is `behind` epochs before the current one.
    Placed {
        node: u64,
        behind: u64,
    },
    Voters {
        nodes: Vec<u64>,
        stale: bool,
    },
    Roots {
        blob: u8,
        root: u8,
    },
    Collect {
        blob: u8,
        kind: usize,
    },
    PushBlob {
        repository: usize,
        blob: u8,
        from: Option<usize>,
    },
    PushImage {
        repository: usize,
        tag: Option<usize>,
        image: usize,
    },
    Archive {
        repository: usize,
        image: usize,
        archived: bool,
    },
    /// Restores an image, which may or may not have been deleted.
    Restore {
        repository: usize,
        image: usize,
        tag: Option<usize>,
    },
    /// Reports a replication outcome for an image, which may or may not be queued.
    Report {
        repository: usize,
        image: usize,
        outcome: usize,
        is_remote: bool,
    },
    Receive {
        repository: usize,
        tag: Option<usize>,
        image: usize,
        is_replica: bool,
    },
    /// Adds or removes the remote.
    Remote {
        exists: bool,
    },
    /// Replaces the rule for the remote.
    RemoteRule {
        filters_tags: bool,
        deletes: bool,
    },
    /// Reports on the oldest deletion that waits for the remote.
    FinishDeletion {
        is_done: bool,
    },
    /// Sends an earlier command again.
    Repeat {
        earlier: usize,
    },
}

pub(super) fn any_action() -> impl Strategy<Value = Action> {
    let (repository, image, mutability, prefix) = (0..3usize, 0..images().len(), 0..4usize, 0..4usize);
    let tag = || 0..2usize;
    let id = (prop::option::of(image.clone()), prop::option::of(tag()));
    prop_oneof![
        8 => (repository.clone(), prop::option::of(tag()), image.clone(), any::<bool>(), prop::bool::weighted(0.1))
            .prop_map(|(repository, tag, image, staged, stale)| Action::Import { repository, tag, image, staged, stale }),
        3 => (repository.clone(), 0u8..6, prop::bool::weighted(0.1), prop::bool::weighted(0.1)).prop_map(
            |(repository, blob, other, stale)| {
                Action::Link { repository, blob, size: 100 + u64::from(other), stale }
            }
        ),
        3 => (repository.clone(), prop::collection::vec(id, 0..4))
            .prop_map(|(repository, ids)| Action::DeleteImages { repository, ids }),
        1 => (repository.clone(), mutability.clone())
            .prop_map(|(repository, mutability)| Action::CreateRepository { repository, mutability }),
        1 => (repository.clone(), any::<bool>())
            .prop_map(|(repository, force)| Action::DeleteRepository { repository, force }),
        2 => (repository.clone(), mutability.clone())
            .prop_map(|(repository, mutability)| Action::PutMutability { repository, mutability }),
        1 => (prefix.clone(), any::<bool>()).prop_map(|(prefix, is_default)| Action::CreateRule { prefix, is_default }),
        1 => prefix.clone().prop_map(|prefix| Action::DeleteRule { prefix }),
        1 => (prefix.clone(), mutability)
            .prop_map(|(prefix, mutability)| Action::CreateTemplate { prefix, mutability }),
        1 => prefix.prop_map(|prefix| Action::DeleteTemplate { prefix }),
        1 => (repository, tag(), image, 0u64..9)
            .prop_map(|(repository, tag, image, version)| Action::Use { repository, tag, image, version }),
        1 => Just(Action::Tick),
        8 => push_action(),
        5 => remote_action(),
        10 => cluster_action(),
        2 => any::<prop::sample::Index>().prop_map(|index| Action::Repeat { earlier: index.index(1_000) }),
    ]
}

fn push_action() -> impl Strategy<Value = Action> {
    let (repository, image) = (|| 0..3usize, || 0..images().len());
    prop_oneof![
        4 => (repository(), 0u8..6, prop::option::weighted(0.3, repository()))
            .prop_map(|(repository, blob, from)| Action::PushBlob { repository, blob, from }),
        4 => (repository(), prop::option::of(0..2usize), image())
            .prop_map(|(repository, tag, image)| Action::PushImage { repository, tag, image }),
        1 => (repository(), image(), any::<bool>())
            .prop_map(|(repository, image, archived)| Action::Archive { repository, image, archived }),
        3 => (repository(), image(), prop::option::weighted(0.3, 0..2usize))
            .prop_map(|(repository, image, tag)| Action::Restore { repository, image, tag }),
        3 => (repository(), image(), 0usize..4, any::<bool>())
            .prop_map(|(repository, image, outcome, is_remote)| {
                Action::Report { repository, image, outcome, is_remote }
            }),
    ]
}

fn remote_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        4 => (0..3usize, prop::option::of(0..2usize), 0..images().len(), any::<bool>())
            .prop_map(|(repository, tag, image, is_replica)| Action::Receive { repository, tag, image, is_replica }),
        1 => prop::bool::weighted(0.6).prop_map(|exists| Action::Remote { exists }),
        1 => (any::<bool>(), prop::bool::weighted(0.8))
            .prop_map(|(filters_tags, deletes)| Action::RemoteRule { filters_tags, deletes }),
        1 => any::<bool>().prop_map(|is_done| Action::FinishDeletion { is_done }),
    ]
}

fn cluster_action() -> impl Strategy<Value = Action> {
    let node = || 1u64..7;
    prop_oneof![
        4 => (node(), 1u8..4).prop_map(|(node, token)| Action::Join { node, token }),
        1 => (node(), 7u64..9).prop_map(|(old, node)| Action::Rejoin { old, node }),
        6 => (1u64..9, prop::sample::select(vec![1usize, 1, 1, 2, 3, 4]))
            .prop_map(|(node, state)| Action::SetState { node, state }),
        1 => (node(), 0u32..4).prop_map(|(node, weight)| Action::Weight { node, weight }),
        3 => (node(), 0u64..3).prop_map(|(node, behind)| Action::Placed { node, behind }),
        1 => (prop::collection::vec(node(), 1..4), any::<bool>())
            .prop_map(|(nodes, stale)| Action::Voters { nodes, stale }),
        2 => (0u8..6, 0u8..2).prop_map(|(blob, root)| Action::Roots { blob, root }),
        4 => (0u8..6, 0usize..3).prop_map(|(blob, kind)| Action::Collect { blob, kind }),
    ]
}

fn state(n: usize) -> NodeState {
    [NodeState::Joining, NodeState::Active, NodeState::Draining, NodeState::Removed, NodeState::Lost][n]
}

/// Returns images that share blobs, an index of them, a nested index, a signature, and images with foreign layers.
pub(super) fn images() -> Vec<Image> {
    let (a, b, c) = (image(&[1, 2], None), image(&[2, 3, 3], None), image(&[], None));
    let list = index(&[&a, &b, &b]);
    let lists = index(&[&list, &c]);
    let signature = image(&[4], Some(&a));
    vec![a, b, c, list, lists, signature, foreign_image(&[5]), foreign_image(&[1, 5])]
}

fn settings(n: usize) -> RepositorySettings {
    let encryption = if n == 0 { Default::default() } else { encryption(n as u128) };
    RepositorySettings { mutability: mutability(n), encryption, ..Default::default() }
}

fn mutability(n: usize) -> Mutability {
    let filters = vec![Glob("v*".into())];
    match n {
        0 => Mutability::Mutable,
        1 => Mutability::Immutable,
        2 => Mutability::ImmutableExcept(filters),
        _ => Mutability::MutableExcept(filters),
    }
}

/// Returns the operations that perform `action` on the current state.
pub(super) fn ops(world: &World, action: &Action) -> Vec<Op> {
    let repo = |n: usize| name(REPOSITORIES[n]);
    match action {
        Action::Import { repository, tag, image, staged, stale } => {
            let image = &images()[*image];
            let mut import = world.import(REPOSITORIES[*repository], tag.map(|n| TAGS[n]), image);
            if *stale {
                import.expect_incarnation = Some(1);
                import.tag = import.tag.map(|update| TagUpdate { expect_version: 1, ..update });
            }
            if !staged {
                return vec![world.import_op(import)];
            }
            let part = Op::PutManifestPart { digest: image.digest, index: 0, bytes: image.bytes.clone() };
            vec![part, world.import_op(ImportImage { bytes: None, ..import })]
        }
        Action::Link { repository, blob, size, stale } => {
            let mut link = world.link(REPOSITORIES[*repository], self::blob(*blob), *size);
            if *stale {
                link.expect_incarnation = Some(1);
            }
            vec![Op::LinkBlob(link)]
        }
        Action::DeleteImages { repository, ids } => {
            let id = |(digest, tag): &(Option<usize>, Option<usize>)| ImageId {
                digest: digest.map(|n| images()[n].digest),
                tag: tag.map(|n| self::tag(TAGS[n])),
            };
            vec![Op::DeleteImages { repository: repo(*repository), images: ids.iter().map(id).collect() }]
        }
        Action::CreateRepository { repository, mutability: n } => {
            let settings = settings(*n);
            vec![Op::CreateRepository { name: repo(*repository), settings: Box::new(settings) }]
        }
        Action::DeleteRepository { repository, force } => {
            vec![Op::DeleteRepository { name: repo(*repository), force: *force }]
        }
        Action::PutMutability { repository, mutability: n } => {
            vec![Op::PutMutability { name: repo(*repository), mutability: mutability(*n) }]
        }
        Action::CreateRule { prefix, is_default } => {
            vec![Op::CreateCacheRule(Box::new(CacheRule { is_default: *is_default, ..rule(PREFIXES[*prefix]) }))]
        }
        Action::DeleteRule { prefix } => vec![Op::DeleteCacheRule { prefix: self::prefix(PREFIXES[*prefix]) }],
        Action::CreateTemplate { prefix, mutability: n } => {
            let settings = settings(*n);
            vec![Op::CreateTemplate(Box::new(template(PREFIXES[*prefix], settings)))]
        }
        Action::DeleteTemplate { prefix } => vec![Op::DeleteTemplate { prefix: self::prefix(PREFIXES[*prefix]) }],
        Action::Use { repository, tag, image, version } => {
            let validated = vec![(repo(*repository), self::tag(TAGS[*tag]), *version, world.now)];
            let pulled = vec![(repo(*repository), images()[*image].digest, world.now)];
            vec![Op::RecordUse(UsageReport { validated, pulled })]
        }
        Action::Tick => vec![Op::Tick],
        Action::Join { node, token } => vec![Op::Join(Box::new(join(*node, *token)))],
        Action::Rejoin { old, node: id } => {
            let record = NodeRecord { name: format!("n{old}"), ..node(*id) };
            let member = Member { spki: [*old as u8; 32], ..member(*id) };
            vec![Op::Rejoin { old: NodeId(*old), record: Box::new(record), member: Box::new(member) }]
        }
        Action::SetState { node, state } => vec![Op::SetNodeState { node: NodeId(*node), state: self::state(*state) }],
        Action::Weight { node, weight } => vec![Op::SetWeight { node: NodeId(*node), weight: *weight }],
        Action::Placed { node, behind } => {
            let epoch = world.tables().meta().unwrap().ring_epoch.saturating_sub(*behind);
            let node = NodeId(*node);
            let is_partial = epoch % 3 == 0 && world.tables().meta().unwrap().settles_without_spare_copies();
            vec![if is_partial { Op::PlacedWithoutSpareCopies { node, epoch } } else { Op::Placed { node, epoch } }]
        }
        Action::Voters { nodes, stale } => {
            let base_version = world.tables().desired_voters().unwrap().version + u64::from(*stale);
            vec![Op::DesiredVoters { set: nodes.iter().copied().map(NodeId).collect(), base_version }]
        }
        Action::Roots { blob, root } => vec![Op::RecordRoots(vec![(self::blob(*blob), [*root; 32])])],
        Action::Collect { blob, kind } => {
            let blobs = vec![self::blob(*blob), self::blob(1)];
            vec![match kind {
                0 => Op::Condemn(blobs),
                1 => Op::ForgetCached(blobs),
                _ => Op::PlaceBlobs(blobs),
            }]
        }
        Action::PushBlob { repository, blob, from } => {
            let push = world.push_blob(REPOSITORIES[*repository], self::blob(*blob), 100);
            vec![Op::PushBlob(Box::new(PushBlob { from: from.map(repo), ..push }))]
        }
        Action::PushImage { repository, tag, image } => {
            let push = world.push_image(REPOSITORIES[*repository], tag.map(|n| TAGS[n]), &images()[*image]);
            vec![Op::PushImage(Box::new(push))]
        }
        Action::Archive { repository, image, archived } => {
            let digest = images()[*image].digest;
            vec![Op::ArchiveImage { repository: repo(*repository), digest, archived: *archived }]
        }
        Action::Restore { repository, image, tag } => {
            let (digest, tag) = (images()[*image].digest, tag.map(|n| self::tag(TAGS[n])));
            vec![Op::RestoreImage { repository: repo(*repository), digest, tag }]
        }
        Action::Receive { repository, tag, image, is_replica } => {
            let push = world.push_image(REPOSITORIES[*repository], tag.map(|n| TAGS[n]), &images()[*image]);
            let migrated = Arrival::Migrated { host: HOST.into(), pushed_at: Some(START), last_pulled_at: None };
            let arrival = if *is_replica { replica() } else { migrated };
            vec![Op::ReceiveImage { push: Box::new(push), arrival: Box::new(arrival) }]
        }
        Action::Remote { exists: true } => vec![world.storing(remote(HOST).into())],
        Action::Remote { exists: false } => vec![world.removing_remote()],
        Action::RemoteRule { filters_tags, deletes } => vec![world.storing(rules(*filters_tags, *deletes).into())],
        Action::FinishDeletion { is_done } => {
            let oldest = world.tables().remote_deletions(&to(), None, 1).unwrap();
            let (done, given_up) = oldest.iter().map(|deletion| deletion.number).partition(|_| *is_done);
            vec![Op::FinishRemoteDeletions { destination: to(), done, given_up }]
        }
        Action::Report { repository, image, outcome, is_remote } => {
            let region = if *is_remote { to().queue_name() } else { FAR.to_owned() };
            let (repository, digest) = (repo(*repository), images()[*image].digest);
            let stored = world.tables().replication(&repository, &digest, &region).unwrap();
            let incarnation = world.tables().repository(&repository).unwrap().map_or(0, |stored| stored.incarnation);
            let outcome = match outcome {
                0 => ReplicationOutcome::Complete,
                1 => ReplicationOutcome::Failed(ReplicationFailure::StorageFull),
                2 => ReplicationOutcome::NotYet,
                _ => ReplicationOutcome::Unwanted,
            };
            let wanted_at = stored.map_or(START, |stored| stored.wanted_at);
            let image = WaitingImage { wanted_at, repository, digest };
            vec![Op::RecordReplication(vec![ReplicationReport { region, image, incarnation, outcome }])]
        }
        Action::Repeat { .. } => Vec::new(),
    }
}

/// Returns a rule for two regions, and one for the remote.
fn rules(filters_tags: bool, deletes: bool) -> Replication {
    let for_remote = rule_for_remote(if filters_tags { &["hub", "tag:v*"] } else { &["hub"] }, deletes);
    Replication { rules: vec![rule_for_regions("hub", &["local", FAR]), for_remote] }
}

/// Returns the operations that add the remote and let deletions follow. [`first_ops`] also serve older levels.
pub(super) fn remote_ops(world: &World) -> [Op; 2] {
    [world.storing(remote(HOST).into()), world.storing(rules(false, true).into())]
}

pub(super) fn first_ops() -> [Op; 6] {
    let token = |id, uses_left| {
        let expires_at = Timestamp(START.0 + 6 * 60 * MINUTE);
        Op::PutJoinToken(Box::new(JoinToken { uses_left, expires_at, ..join_token(id) }))
    };
    [
        Op::Found(Box::new(founding())),
        Op::CreateCacheRule(Box::new(rule("hub"))),
        Op::PutAuthority(Box::new(authority(1))),
        token(1, 100),
        token(2, 2),
        Op::PutDocument { expect_revision: 0, document: Box::new(rules(false, false).into()) },
    ]
}
