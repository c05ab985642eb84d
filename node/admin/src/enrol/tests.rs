//! Tests of enrolment against a single-member Raft group, with real keys and certificates.

mod promotions;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ClusterId, Epoch, LogIndex, NodeId, RequestId, Timestamp};
use flotilla_consensus::{Consensus, ConsensusConfig, ProposeError, RestartReason};
use flotilla_peer::{ClusterAuthority, Enrol, FaultKind, NodeIdentity, NodeKey, ProvenIdentity, spki_pin};
use flotilla_registry::{
    Encrypted, NodeRecord, NodeState, Refusal,
    access::{AccessKey, Action, PrincipalArn},
};
use flotilla_runtime::{Clock, Host, MemoryDisk};
use flotilla_service::{Caller, Permit, test_machine::unchecked_permit};
use flotilla_state::{ClusterNode, Founding, JoinToken, MAX_LEVEL, Op, Promotion};
use flotilla_storage::Keyring;
use prometheus_client::registry::Registry;

use super::{
    Admitted, EnrolAnswer, EnrolRequest, EnrolledMember, Enrolment, IntroducedNodes, Introduction, JoinParams,
    Reapplication, RejoinParams, approve,
};
use crate::{Authorities, sha256::sha256};

const FOUNDER: NodeId = NodeId(700);
const NEWCOMER: NodeId = NodeId(800);
const ACCOUNT: &str = "123456789012";
const FROM: &str = "10.1.2.3:4000";

struct World {
    consensus: Arc<Consensus>,
    authorities: Authorities,
    keyring: Arc<Keyring>,
    enrolment: Enrolment,
    clock: Arc<AtomicU64>,
    registry: Registry,
    _dir: tempfile::TempDir,
}

impl World {
    /// Founds a cluster and issues the founder's certificate.
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let clock = Arc::new(AtomicU64::new(1_800_000_000_000));
        // Use an in-memory disk: a busy machine can take seconds to sync, and a proposal times out after five.
        let disk = Arc::new(MemoryDisk::default());
        let host = Host { clock: Clock::Simulated(clock.clone()), disk, ..Host::system() };
        let mut registry = Registry::default();
        let parts = flotilla_consensus::ConsensusParts::alone(
            FOUNDER,
            host.clone(),
            dir.path().join("consensus"),
            ConsensusConfig::default(),
        );
        let consensus = Consensus::start(parts, &mut registry).await.unwrap();
        consensus.found(founding(host.clock.now())).await.unwrap();
        let keyring = Arc::new(Keyring::open_or_create(&host, &dir.path().join("keyring")).unwrap());
        let authorities = Authorities::new(&host, &consensus, &keyring);
        authorities.create_first().await.unwrap();
        authorities.create_first().await.unwrap();
        let announce = Op::Announce {
            node: FOUNDER,
            peer_addresses: vec!["n1.example:7000".into()],
            http_addresses: Vec::new(),
            max_level: MAX_LEVEL,
        };
        consensus.propose(&PrincipalArn::system(), None, announce).await.unwrap();
        let key = NodeKey::generate().unwrap();
        authorities.certify(FOUNDER, &key.request().unwrap()).await.unwrap();
        let enrolment = Enrolment::new(authorities.clone(), &mut registry);
        Self { consensus, authorities, keyring, enrolment, clock, registry, _dir: dir }
    }

    async fn add_token(&self, secret: &[u8], change: impl FnOnce(JoinToken) -> JoinToken) {
        let now = Timestamp(self.clock.load(Ordering::Relaxed));
        let token = JoinToken {
            id: hex::encode(&sha256(secret)[..4]),
            hash: sha256(secret),
            created_at: now,
            expires_at: now.plus(Duration::from_secs(1800)),
            uses_left: 1,
            name: None,
            network: None,
            approve: false,
        };
        let op = Op::PutJoinToken(Box::new(change(token)));
        self.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    }

    async fn enrol(&self, request: &EnrolRequest, proven: ProvenIdentity) -> EnrolAnswer {
        let answer = self.enrolment.enrol(FROM.parse().unwrap(), proven, request.encode().unwrap()).await;
        EnrolAnswer::decode(&answer.unwrap()).unwrap()
    }

    async fn join(&self, key: &NodeKey, secret: &[u8]) -> EnrolAnswer {
        self.enrol(&EnrolRequest::Join(Box::new(join_params(key, secret))), non_member(key)).await
    }

    fn node(&self, id: NodeId) -> ClusterNode {
        self.consensus.view().load().cluster.get(id).unwrap().clone()
    }

    fn token_uses(&self, secret: &[u8]) -> u32 {
        self.consensus.view().load().tables().join_token(&sha256(secret)).unwrap().unwrap().uses_left
    }

    fn has_metric(&self, line: &str) -> bool {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        text.lines().any(|found| found == line)
    }
}

fn founding(now: Timestamp) -> Founding {
    Founding {
        cluster: ClusterId(1),
        account_id: ACCOUNT.into(),
        home_region: "eu".into(),
        node: NodeRecord {
            id: FOUNDER,
            name: "n1".into(),
            region: "eu".into(),
            zone: "a".into(),
            max_level: MAX_LEVEL,
            state: NodeState::Active,
            joined_at: now,
        },
        root_key: AccessKey {
            id: "AKIA0".into(),
            principal: PrincipalArn::root(ACCOUNT),
            secret: Encrypted { key_id: 1, bytes: Vec::new() },
            generation: 1,
            enabled: true,
            created_at: now,
        },
    }
}

fn join_params(key: &NodeKey, secret: &[u8]) -> JoinParams {
    JoinParams {
        secret: Bytes::copy_from_slice(secret),
        node: NEWCOMER,
        name: "n2".into(),
        region: "eu".into(),
        zone: "b".into(),
        certificate_request: key.request().unwrap().into(),
        peer_addresses: vec!["n2.example:7000".into()],
        http_addresses: vec!["http://n2.example:5000".into()],
        max_level: MAX_LEVEL,
        weight: 2,
        dr: false,
    }
}

fn non_member(key: &NodeKey) -> ProvenIdentity {
    ProvenIdentity { node: None, spki: key.pin() }
}

fn admitted(answer: EnrolAnswer) -> Box<Admitted> {
    match answer {
        EnrolAnswer::Admitted(admitted) => admitted,
        other => panic!("{other:?}"),
    }
}

/// Builds the identity that a joining node derives from the response.
fn identity(key: NodeKey, admitted: &Admitted) -> NodeIdentity {
    NodeIdentity::new(Arc::new(key), &admitted.certificate, &admitted.authorities).unwrap()
}

fn operator() -> Caller {
    Caller::internal(PrincipalArn::root(ACCOUNT), RequestId(1))
}

fn permit(caller: &Caller) -> Permit<'_> {
    unchecked_permit(caller, Action("flotilla:ApproveJoinRequest"))
}

/// A new node refuses every node that the response does not list, so it would never get the state from the leader.
#[tokio::test]
async fn the_response_lists_the_voters_even_if_it_has_no_room_for_all_members() {
    let world = World::new().await;
    world.add_token(b"secret", |token| JoinToken { uses_left: 100, ..token }).await;
    for id in 1..=EnrolledMember::MAX as u64 + 1 {
        let key = NodeKey::generate().unwrap();
        let (node, name, peer_addresses) = (NodeId(id), format!("new-{id}"), vec![format!("new-{id}.example:7000")]);
        let params = JoinParams { node, name, peer_addresses, ..join_params(&key, b"secret") };
        let answer = admitted(world.enrol(&EnrolRequest::Join(Box::new(params)), non_member(&key)).await);
        assert!(answer.members.len() <= EnrolledMember::MAX);
        assert!(
            answer.members.iter().any(|member| member.node == FOUNDER),
            "the response to node {id} must list the voter"
        );
    }
}

#[tokio::test]
async fn a_valid_token_admits_one_node_which_may_retry() {
    let world = World::new().await;
    world.add_token(b"secret", |token| token).await;
    let key = NodeKey::generate().unwrap();
    let first = admitted(world.join(&key, b"secret").await);
    assert_eq!((first.node, first.cluster, first.account_id.as_str()), (NEWCOMER, ClusterId(1), ACCOUNT));
    let node = world.node(NEWCOMER);
    assert_eq!((node.record.state, node.record.name.as_str()), (NodeState::Joining, "n2"));
    let member = node.member.unwrap();
    assert_eq!((member.spki, member.weight), (key.pin(), 2));
    assert_eq!(spki_pin(&first.certificate).unwrap(), member.spki);
    let met: Vec<_> = first.members.iter().map(|member| (member.node, member.peer_addresses.clone())).collect();
    assert_eq!(met, [(FOUNDER, vec!["n1.example:7000".into()]), (NEWCOMER, vec!["n2.example:7000".into()])]);
    assert_eq!(first.keys, world.keyring.export(), "the new node must get the cluster's keys");
    assert_eq!(world.token_uses(b"secret"), 0);
    // The node repeats its request, as it would if the response had been lost.
    let second = admitted(world.join(&key, b"secret").await);
    assert_eq!(second.node, NEWCOMER);
    let identity = identity(key, &second);
    assert_eq!((identity.node, identity.cluster), (NEWCOMER, ClusterId(1)));
    let recorded = world.node(NEWCOMER).member.unwrap().certificate_not_after;
    assert_eq!(identity.not_after(), recorded);
    // The token is used up for any other node.
    let other = NodeKey::generate().unwrap();
    let mut ask = join_params(&other, b"secret");
    (ask.node, ask.name) = (NodeId(9), "n3".into());
    let refused = world.enrol(&EnrolRequest::Join(Box::new(ask)), non_member(&other)).await;
    assert_eq!(refused, EnrolAnswer::Refused(Refusal::JoinTokenUsedUp));
    assert!(world.has_metric("flotilla_enrolments_total{answer=\"admitted\"} 2"));
    assert!(world.has_metric("flotilla_enrolments_total{answer=\"refused\"} 1"));
}

#[tokio::test]
async fn unknown_mismatched_and_expired_tokens_are_refused() {
    let world = World::new().await;
    let key = NodeKey::generate().unwrap();
    assert_eq!(world.join(&key, b"guess").await, EnrolAnswer::Refused(Refusal::NoJoinToken));
    assert!(world.has_metric("flotilla_enrolments_total{answer=\"unknown_token\"} 1"));
    world.add_token(b"name", |token| JoinToken { name: Some("n9".into()), ..token }).await;
    world.add_token(b"network", |token| JoinToken { network: Some("192.0.2.0/24".into()), ..token }).await;
    for secret in [b"name".as_slice(), b"network"] {
        assert_eq!(world.join(&key, secret).await, EnrolAnswer::Refused(Refusal::JoinTokenOfAnother));
        assert_eq!(world.token_uses(secret), 1, "a refused join must not use up the token");
    }
    world.add_token(b"late", |token| token).await;
    world.clock.fetch_add(31 * 60 * 1000, Ordering::Relaxed);
    assert_eq!(world.join(&key, b"late").await, EnrolAnswer::Refused(Refusal::JoinTokenExpired));
    world
        .add_token(b"here", |token| JoinToken { network: Some("10.0.0.0/8".into()), name: Some("n2".into()), ..token })
        .await;
    admitted(world.join(&key, b"here").await);
}

#[tokio::test]
async fn a_token_expires_even_if_state_time_does_not_advance() {
    let mut world = World::new().await;
    world.add_token(b"secret", |token| token).await;
    let later = AtomicU64::new(world.clock.load(Ordering::Relaxed) + 31 * 60 * 1000);
    let host = Host { clock: Clock::Simulated(Arc::new(later)), ..world.authorities.host.clone() };
    let authorities = Authorities::new(&host, &world.consensus, &world.keyring);
    world.enrolment = Enrolment::new(authorities, &mut Registry::default());
    let key = NodeKey::generate().unwrap();
    assert_eq!(world.join(&key, b"secret").await, EnrolAnswer::Refused(Refusal::JoinTokenExpired));
}

#[tokio::test]
async fn a_node_with_a_slow_clock_issues_no_expired_certificate() {
    let world = World::new().await;
    let now = world.clock.load(Ordering::Relaxed);
    let last_year = AtomicU64::new(now - 365 * 24 * 3_600_000);
    let host = Host { clock: Clock::Simulated(Arc::new(last_year)), ..world.authorities.host.clone() };
    let authorities = Authorities::new(&host, &world.consensus, &world.keyring);
    let (_, issued) = authorities.issue(NodeId(2), &NodeKey::generate().unwrap().request().unwrap()).unwrap();
    assert!(issued.not_after > Timestamp(now));
}

#[tokio::test]
async fn a_replayed_request_and_a_retry_after_expiry_are_refused() {
    let world = World::new().await;
    world.add_token(b"secret", |token| token).await;
    let (key, thief) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
    admitted(world.join(&key, b"secret").await);
    let seen = EnrolRequest::Join(Box::new(join_params(&key, b"secret")));
    assert_eq!(world.enrol(&seen, non_member(&thief)).await, EnrolAnswer::Unproven);
    world.clock.fetch_add(31 * 60 * 1000, Ordering::Relaxed);
    assert_eq!(world.join(&key, b"secret").await, EnrolAnswer::Refused(Refusal::JoinTokenExpired));
}

#[tokio::test]
async fn a_node_that_needs_approval_waits_until_an_operator_approves() {
    let world = World::new().await;
    world.add_token(b"ask", |token| JoinToken { approve: true, ..token }).await;
    let key = NodeKey::generate().unwrap();
    for _ in 0..2 {
        assert_eq!(world.join(&key, b"ask").await, EnrolAnswer::Waiting { fingerprint: key.pin() });
    }
    let requests = world.consensus.view().load().tables().join_requests().unwrap();
    let [request] = requests.as_slice() else { panic!("{requests:?}") };
    assert_eq!((request.name.as_str(), request.source.as_str()), ("n2", "10.1.2.3"));
    let caller = operator();
    let node = approve(&world.authorities, permit(&caller), request.clone()).await.unwrap();
    assert_eq!(node.record.name, "n2");
    let answer = admitted(world.join(&key, b"ask").await);
    assert_eq!(answer.node, node.id(), "the node must get the id under which it was approved");
    assert_eq!(identity(key, &answer).node, node.id());
}

#[tokio::test]
async fn a_refused_node_cannot_reuse_its_token() {
    let world = World::new().await;
    world.add_token(b"ask", |token| JoinToken { approve: true, ..token }).await;
    let key = NodeKey::generate().unwrap();
    world.join(&key, b"ask").await;
    let refuse = Op::RefuseJoin { spki: key.pin() };
    world.consensus.propose(&PrincipalArn::system(), None, refuse).await.unwrap();
    assert_eq!(world.join(&key, b"ask").await, EnrolAnswer::Refused(Refusal::JoinTokenUsedUp));
}

#[tokio::test]
async fn only_members_can_renew_and_a_new_key_replaces_the_old_one() {
    let world = World::new().await;
    world.add_token(b"secret", |token| token).await;
    let old = NodeKey::generate().unwrap();
    admitted(world.join(&old, b"secret").await);
    let new = NodeKey::generate().unwrap();
    let renew = EnrolRequest::Renew { certificate_request: new.request().unwrap().into() };
    assert_eq!(world.enrol(&renew, non_member(&old)).await, EnrolAnswer::Unproven);
    let proven = ProvenIdentity { node: Some(NEWCOMER), spki: old.pin() };
    let answer = admitted(world.enrol(&renew, proven).await);
    assert_eq!(world.node(NEWCOMER).member.unwrap().spki, new.pin());
    assert_eq!(identity(new, &answer).node, NEWCOMER);
}

#[tokio::test]
async fn a_node_that_lost_its_log_rejoins_under_a_new_id() {
    let world = World::new().await;
    world.add_token(b"secret", |token| token).await;
    let key = NodeKey::generate().unwrap();
    admitted(world.join(&key, b"secret").await);
    let ask = |key: &NodeKey| RejoinParams {
        node: NodeId(9),
        certificate_request: key.request().unwrap().into(),
        peer_addresses: vec!["n2.example:7001".into()],
        http_addresses: Vec::new(),
        max_level: MAX_LEVEL,
    };
    let proven = ProvenIdentity { node: Some(NEWCOMER), spki: key.pin() };
    let other = NodeKey::generate().unwrap();
    let refused = world.enrol(&EnrolRequest::Rejoin(Box::new(ask(&other))), proven).await;
    assert_eq!(refused, EnrolAnswer::Refused(Refusal::OtherKeyPair(NEWCOMER)));
    let answer = admitted(world.enrol(&EnrolRequest::Rejoin(Box::new(ask(&key))), proven).await);
    assert_eq!(answer.node, NodeId(9));
    assert_eq!(world.node(NEWCOMER).record.state, NodeState::Removed);
    let node = world.node(NodeId(9));
    assert_eq!((node.record.name.as_str(), node.record.zone.as_str()), ("n2", "b"));
    assert_eq!(node.member.unwrap().weight, 2);
    let original = EnrolRequest::Return(Box::new(RejoinParams { node: NodeId(10), ..ask(&key) }));
    assert_eq!(admitted(world.enrol(&original, proven).await).node, NodeId(10), "a copy must not lock the node out");
    assert_eq!(world.node(NodeId(9)).record.state, NodeState::Removed);
    assert_eq!(identity(key, &answer).node, NodeId(9));
}

#[tokio::test]
async fn a_recovery_node_cannot_wait_for_an_approval_that_would_drop_its_mark() {
    let (world, key) = (World::new().await, NodeKey::generate().unwrap());
    world.add_token(b"secret", |token| JoinToken { approve: true, ..token }).await;
    let request = EnrolRequest::Join(Box::new(JoinParams { dr: true, ..join_params(&key, b"secret") }));
    assert!(matches!(world.enrol(&request, non_member(&key)).await, EnrolAnswer::Refused(Refusal::BadSetting(_))));
    assert_eq!(world.token_uses(b"secret"), 1);
}

#[tokio::test]
async fn an_introduction_needs_a_recorded_key_or_the_cluster_key() {
    let (world, other_cluster, nodes) = (World::new().await, World::new().await, IntroducedNodes::default());
    world.add_token(b"secret", |token| token).await;
    let [key, other_key] = [(); 2].map(|()| NodeKey::generate().unwrap());
    admitted(world.join(&key, b"secret").await);
    let member = world.authorities.introduction(NEWCOMER, &key, vec!["moved.example:7000".into()]).unwrap();
    let answer =
        |key: &NodeKey, sender: &Introduction| world.enrolment.accept_introduction(&nodes, key.pin(), sender, &[]);
    let later = Introduction { node: NodeId(9), joined_at: Timestamp(u64::MAX), ..member.clone() };
    let foreign_proof = other_cluster.authorities.introduction(FOUNDER, &key, Vec::new()).unwrap().proof;
    for (key, sender) in [
        (&other_key, member.clone()),
        (&other_key, later.clone()),
        (&key, Introduction { proof: foreign_proof, ..later.clone() }),
        (&key, Introduction { joined_at: Timestamp(0), ..later.clone() }),
    ] {
        assert_eq!(answer(key, &sender).unwrap(), EnrolAnswer::Unproven, "{sender:?}");
    }
    world.enrolment.list_introductions_in(nodes.clone());
    assert!(world.enrolment.introduce(key.pin(), &member, &[]).is_err(), "a node with a leader takes no introduction");
    assert_eq!(nodes.list(), []);

    assert_eq!(answer(&key, &member).unwrap(), EnrolAnswer::Introduced(None));
    assert_eq!(nodes.get(NEWCOMER).unwrap().peer_addresses, member.peer_addresses);
    world.authorities.create().await.unwrap();
    assert_eq!(answer(&key, &later).unwrap(), EnrolAnswer::Introduced(None), "an unknown node gets no certificate");
    assert_eq!(nodes.get(later.node).unwrap().spki, key.pin());
    let EnrolAnswer::Introduced(Some(renewed)) = answer(&key, &member).unwrap() else { panic!("no certificate") };
    assert_eq!((spki_pin(&renewed.certificate).unwrap(), renewed.authorities.len()), (key.pin(), 2));
    let for_other_key = Introduction { certificate_request: other_key.request().unwrap().into(), ..member.clone() };
    assert!(answer(&key, &for_other_key).is_err());

    let removal = Op::SetNodeState { node: NEWCOMER, state: NodeState::Removed };
    world.consensus.propose(&PrincipalArn::system(), None, removal).await.unwrap();
    assert_eq!(answer(&key, &member).unwrap(), EnrolAnswer::Unproven);
}

#[tokio::test]
async fn a_lost_node_gets_a_new_id_only_if_it_may_not_resume() {
    let world = World::new().await;
    world.add_token(b"secret", |token| token).await;
    let key = NodeKey::generate().unwrap();
    admitted(world.join(&key, b"secret").await);
    let request = EnrolRequest::Return(Box::new(RejoinParams {
        node: NodeId(9),
        certificate_request: key.request().unwrap().into(),
        peer_addresses: vec!["n2.example:7000".into()],
        http_addresses: Vec::new(),
        max_level: MAX_LEVEL,
    }));
    let proven = ProvenIdentity { node: Some(NEWCOMER), spki: key.pin() };
    let elsewhere = world.enrolment.enrol(FROM.parse().unwrap(), proven, request.encode().unwrap()).await.unwrap_err();
    assert_eq!(elsewhere.kind, FaultKind::Busy, "the node must be told to retry, as another node may list it as lost");
    let lost = Op::SetNodeState { node: NEWCOMER, state: NodeState::Lost };
    world.consensus.propose(&PrincipalArn::system(), None, lost).await.unwrap();
    let resumable = world.enrolment.enrol(FROM.parse().unwrap(), proven, request.encode().unwrap()).await.unwrap_err();
    assert_eq!(resumable.kind, FaultKind::Busy, "a void majority must not take back a node that a promotion has left");
    assert_eq!(admitted(world.join(&key, b"secret").await).node, NEWCOMER, "an interrupted join must resume");
    let EnrolRequest::Return(params) = request.clone() else { unreachable!() };
    let resume = EnrolRequest::Resume(params);
    assert_eq!(admitted(world.enrol(&resume, proven).await).node, NEWCOMER);
    assert_eq!(world.node(NEWCOMER).record.state, NodeState::Lost, "a node that does not answer must stay lost");

    let promotion = promotions::promotion_of(FOUNDER, 2);
    world.consensus.propose(&PrincipalArn::system(), None, Op::Promote(Box::new(promotion))).await.unwrap();
    assert_eq!(world.enrol(&resume, proven).await, EnrolAnswer::Refused(Refusal::NodeGone(NEWCOMER)));
    assert_eq!(admitted(world.enrol(&request, proven).await).node, NodeId(9));
}

#[tokio::test]
async fn the_new_authority_issues_certificates_while_the_old_one_stays_trusted() {
    let world = World::new().await;
    let before = world.authorities.credentials(Bytes::new()).authorities;
    assert_eq!(world.authorities.create().await.unwrap(), 2);
    let key = NodeKey::generate().unwrap();
    let credentials = world.authorities.certify(FOUNDER, &key.request().unwrap()).await.unwrap();
    assert_eq!(
        (credentials.authorities.len(), &credentials.authorities[1]),
        (2, &before[0]),
        "the newest authority must come first"
    );
    assert_eq!(world.node(FOUNDER).member.unwrap().authority, 2);
    let only_new = NodeIdentity::new(Arc::new(key), &credentials.certificate, &credentials.authorities[..1]);
    assert!(only_new.is_ok());
}

#[tokio::test]
async fn the_authority_key_is_stored_encrypted() {
    let world = World::new().await;
    let view = world.consensus.view().load();
    let authority = view.cluster.trusted().next().unwrap();
    let key = world.keyring.decrypt(crate::authorities::PURPOSE, &authority.key).unwrap();
    assert!(ClusterAuthority::open(&authority.certificate, &key).is_ok());
    let sealed = &authority.key.bytes;
    assert!(!sealed.windows(16).any(|window| key.expose().windows(16).any(|plain| plain == window)));
}

#[tokio::test]
async fn malformed_requests_are_rejected_and_counted() {
    let world = World::new().await;
    world.add_token(b"secret", |token| token).await;
    let key = NodeKey::generate().unwrap();
    let mut ask = join_params(&key, b"secret");
    ask.certificate_request = Bytes::from_static(b"no request");
    let bad_request = EnrolRequest::Join(Box::new(ask)).encode().unwrap();
    let large = Bytes::from(vec![1; 65 << 10]);
    for bytes in [Bytes::new(), Bytes::from_static(b"\x01garbage"), Bytes::from_static(b"\x09"), large, bad_request] {
        let fault = world.enrolment.enrol(FROM.parse().unwrap(), non_member(&key), bytes).await.unwrap_err();
        assert_eq!(fault.kind, FaultKind::Malformed, "{fault}");
    }
    assert!(world.has_metric("flotilla_enrolments_total{answer=\"malformed\"} 5"));
    assert_eq!(world.token_uses(b"secret"), 1);
}
