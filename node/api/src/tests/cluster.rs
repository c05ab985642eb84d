//! Tests of the cluster administration operations. One node is enough, because the API is the same for larger clusters.

use flotilla_admin::{EnrolAnswer, EnrolRequest, JoinParams};
use flotilla_aws::{
    ecr::{CreateRepository, CreateRepositoryInput, GetAuthorizationToken, GetAuthorizationTokenInput},
    flotilla::{
        AbortPromotion, AbortPromotionInput, AdoptLayer, AdoptLayerInput, ApproveJoinRequest, ApproveJoinRequestInput,
        CancelHttpAuthorityRotation, CreateJoinToken, CreateJoinTokenInput, CreateRobot, CreateRobotInput, DrainNode,
        DrainNodeInput, ExportHttpAuthority, ExportHttpAuthorityInput, FinalizeUpgrade, FinalizeUpgradeInput,
        FindLayers, FindLayersInput, FinishHttpAuthorityRotation, GetRecoveryStatus, GetRecoveryStatusInput, GetStatus,
        GetStatusInput, GetUpgradeStatus, GetUpgradeStatusInput, HttpAuthorityRotationInput, JoinTokenText,
        ListJoinRequests, ListJoinRequestsInput, ListJoinTokens, ListJoinTokensInput, ListNodes, ListNodesInput,
        NodeRole, NodeState, PromoteNode, PromoteNodeInput, PutRecoverySettings, PutRecoverySettingsInput,
        RecoveryFence, RefuseJoinRequest, RefuseJoinRequestInput, RemoveNode, RemoveNodeInput, RevokeJoinToken,
        RevokeJoinTokenInput, ReweightNode, ReweightNodeInput, RotateAuthority, RotateAuthorityInput, RotateClusterKey,
        RotateClusterKeyInput, SetMaintenance, SetMaintenanceInput, StartHttpAuthorityRotation,
    },
    secretsmanager::{CreateSecret, CreateSecretInput, GetSecretValue, GetSecretValueInput, Sensitive},
};
use flotilla_base::NodeId;
use flotilla_peer::{Enrol, NodeKey, ProvenIdentity, fingerprint};
use flotilla_registry::access::PrincipalArn;
use flotilla_state::{MAX_LEVEL, Op};
use serde_json::json;

use super::{push::manifest, world::World};

const ID: &str = "0000000000000007";

#[tokio::test]
async fn a_single_node_lists_itself_as_leader_with_its_report() {
    let world = World::new(false).await;
    let nodes = world.call::<ListNodes>(&ListNodesInput::default()).await.unwrap().nodes;
    let [node] = nodes.as_slice() else { panic!("{nodes:?}") };
    assert_eq!((node.node_id.as_str(), node.node_name.as_str(), node.region.as_str()), (ID, "n1", "eu-central-1"));
    assert_eq!((node.state, node.role, node.ring_share), (NodeState::Active, NodeRole::Leader, 1.0));
    assert_eq!((node.suspect, node.drained, node.applied_lag), (false, false, Some(0)));
    let report = node.report.as_ref().unwrap();
    assert!(report.ready && report.last_applied > 0 && report.storage.max_bytes == 1 << 30, "{report:?}");
    let status = world.call::<GetStatus>(&GetStatusInput::default()).await.unwrap();
    assert_eq!(status.cluster.voters, [ID]);
    assert_eq!((status.cluster.learners.len(), status.cluster.isolated), (0, false));
    assert_eq!((status.cluster.level, status.cluster.ring_epoch), (MAX_LEVEL.into(), 1));
    assert!(status.cluster.unsettled_epochs.is_empty() && status.warnings.is_empty(), "{:?}", status.warnings);
    assert_eq!((status.nodes.len(), status.raft.state.as_str()), (1, "Leader"));
}

#[tokio::test]
async fn nodes_are_found_by_name_or_id_and_unknown_ones_are_rejected() {
    let world = World::new(false).await;
    let weight = |node: &str, weight| ReweightNodeInput { node: node.into(), weight: Some(weight) };
    for (node, w) in [("n1", 3), (ID, 2)] {
        let weighed = world.call::<ReweightNode>(&weight(node, w)).await.unwrap();
        assert_eq!((weighed.node.weight, weighed.node.ring_share), (w, 1.0), "{node}");
    }
    for node in ["n2", "0000000000000008", "7", "N1"] {
        let failure = world.call::<ReweightNode>(&weight(node, 1)).await.unwrap_err();
        assert_eq!((failure.status, failure.code.as_str()), (400, "ResourceNotFoundException"), "{node}");
        assert_eq!(failure.message, format!("no node is named '{node}'"));
    }
}

#[tokio::test]
async fn maintenance_has_a_deadline_and_can_be_ended_early() {
    let world = World::new(false).await;
    let input = |for_seconds| SetMaintenanceInput { node: "n1".into(), for_seconds };
    let begun = world.call::<SetMaintenance>(&input(Some(1800))).await.unwrap().node;
    let until = begun.maintenance_until.unwrap();
    let left = until - world.host.clock.now().seconds();
    assert!((1700.0..=1800.0).contains(&left), "{left}");
    assert_eq!(begun.state, NodeState::Active, "a node in maintenance must stay active");
    let ended = world.call::<SetMaintenance>(&input(None)).await.unwrap().node;
    assert_eq!(ended.maintenance_until, None);
}

#[tokio::test]
async fn the_last_node_cannot_be_drained_or_removed() {
    let world = World::new(false).await;
    let failure = world.call::<DrainNode>(&DrainNodeInput { node: "n1".into() }).await.unwrap_err();
    assert_eq!((failure.status, failure.code.as_str()), (400, "ConflictException"), "{failure:?}");
    for compromised in [false, true] {
        let input = RemoveNodeInput { node: "n1".into(), compromised };
        let failure = world.call::<RemoveNode>(&input).await.unwrap_err();
        assert_eq!(failure.code, "ConflictException");
        assert!(failure.message.contains("send the request to another node"), "{}", failure.message);
    }
    let nodes = world.call::<ListNodes>(&ListNodesInput::default()).await.unwrap().nodes;
    assert_eq!(nodes[0].state, NodeState::Active);
}

#[tokio::test]
async fn finalizing_an_upgrade_at_the_highest_level_changes_nothing() {
    let world = World::new(false).await;
    let status = world.call::<GetUpgradeStatus>(&GetUpgradeStatusInput {}).await.unwrap();
    let level = u64::from(MAX_LEVEL);
    assert_eq!((status.level, status.possible, status.highest), (level, level, level));
    assert_eq!((status.nodes[0].node_name.as_str(), status.nodes[0].speaks), ("n1", level));
    let done = world.call::<FinalizeUpgrade>(&FinalizeUpgradeInput {}).await.unwrap();
    assert_eq!((done.previous, done.level), (level, level));
}

#[tokio::test]
async fn a_single_node_is_safe_and_promotion_and_replay_require_the_admin_socket() {
    let world = World::new(false).await;
    let status = world.call::<GetRecoveryStatus>(&GetRecoveryStatusInput::default()).await.unwrap();
    assert!(status.has_leader && status.complete, "{status:?}");
    assert_eq!((status.cluster_epoch, status.missing_changes, status.promotion.as_ref()), (1, 0, None));
    let [region] = status.regions.as_slice() else { panic!("{status:?}") };
    assert_eq!((region.region.as_str(), region.nodes, region.answering), ("eu-central-1", 1, 1));
    assert!(region.safe, "{region:?}");
    let promoted = world.call::<PromoteNode>(&PromoteNodeInput::default()).await.unwrap_err();
    let aborted = world.call::<AbortPromotion>(&AbortPromotionInput {}).await.unwrap_err();
    let digest = format!("sha256:{}", "00".repeat(32));
    let find = FindLayersInput { layer_digests: vec![digest.clone()] };
    let found = world.call::<FindLayers>(&find).await.unwrap_err();
    let adopt = AdoptLayerInput { repository_name: "own/app".into(), layer_digest: digest };
    let adopted = world.call::<AdoptLayer>(&adopt).await.unwrap_err();
    for failure in [promoted, aborted, found, adopted] {
        assert_eq!(failure.code, "AccessDeniedException");
        assert!(failure.message.contains("socket"), "{}", failure.message);
    }
}

#[tokio::test]
async fn cluster_operations_are_denied_to_robots() {
    let world = World::new(true).await;
    let input = CreateRobotInput { robot_name: "ci".into(), ..CreateRobotInput::default() };
    let made = world.call::<CreateRobot>(&input).await.unwrap().access_key;
    let key = (made.access_key_id.as_str(), made.secret_access_key.as_str());
    macro_rules! denied {
        ($($operation:ty: $input:expr),* $(,)?) => {
            $(
                let failure = world.call_as::<$operation>(key, &$input).await.unwrap_err();
                assert_eq!(failure.code, "AccessDeniedException", "{}", stringify!($operation));
            )*
        };
    }
    let digits = || "0123456789abcdef".to_owned();
    denied!(
        ListNodes: ListNodesInput::default(),
        SetMaintenance: SetMaintenanceInput { node: "n1".into(), for_seconds: None },
        DrainNode: DrainNodeInput { node: "n1".into() },
        RemoveNode: RemoveNodeInput { node: "n1".into(), compromised: true },
        ReweightNode: ReweightNodeInput { node: "n1".into(), weight: Some(1) },
        CreateJoinToken: CreateJoinTokenInput::default(),
        ListJoinTokens: ListJoinTokensInput {},
        RevokeJoinToken: RevokeJoinTokenInput { token_id: "x".into() },
        ListJoinRequests: ListJoinRequestsInput {},
        ApproveJoinRequest: ApproveJoinRequestInput { fingerprint: digits() },
        RefuseJoinRequest: RefuseJoinRequestInput { fingerprint: digits() },
        RotateAuthority: RotateAuthorityInput {},
        RotateClusterKey: RotateClusterKeyInput {},
        ExportHttpAuthority: ExportHttpAuthorityInput {},
        StartHttpAuthorityRotation: HttpAuthorityRotationInput {},
        FinishHttpAuthorityRotation: HttpAuthorityRotationInput {},
        CancelHttpAuthorityRotation: HttpAuthorityRotationInput {},
        GetUpgradeStatus: GetUpgradeStatusInput {},
        FinalizeUpgrade: FinalizeUpgradeInput {},
        PutRecoverySettings: PutRecoverySettingsInput::default(),
    );
}

#[tokio::test]
async fn join_tokens_require_a_peer_port() {
    let world = World::new(false).await;
    let failure = world.call::<CreateJoinToken>(&CreateJoinTokenInput::default()).await.unwrap_err();
    assert_eq!(failure.code, "ConflictException");
    assert!(failure.message.contains("[peer]"), "{}", failure.message);
    assert!(world.call::<ListJoinTokens>(&ListJoinTokensInput {}).await.unwrap().join_tokens.is_empty());
    let failure = world.call::<RevokeJoinToken>(&RevokeJoinTokenInput { token_id: "x".into() }).await.unwrap_err();
    assert_eq!(failure.code, "ResourceNotFoundException");
}

/// Creates the cluster's certificate authority and certifies this node, as a node with a peer port does at startup.
async fn found_authority(world: &World) {
    world.admin.authorities.create_first().await.unwrap();
    let node = world.admin.local.node().node;
    let (peer_addresses, http_addresses) = (vec!["n1.example:7000".to_owned()], Vec::new());
    let announce = Op::Announce { node, peer_addresses, http_addresses, max_level: MAX_LEVEL };
    world.consensus.propose(&PrincipalArn::system(), None, announce).await.unwrap();
    let key = NodeKey::generate().unwrap();
    world.admin.authorities.certify(node, &key.request().unwrap()).await.unwrap();
}

#[tokio::test]
async fn peer_certificate_expiry_is_exported_as_a_metric() {
    let world = World::new(false).await;
    let shown = async || {
        let metrics = world.get("/metrics", &[]).await;
        let mut lines = metrics.text().lines();
        let name = "flotilla_certificate_expiry_seconds{purpose=\"peer\"} ";
        lines.find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
    };
    assert_eq!(shown().await, None, "a node without a certificate must report no expiry");
    found_authority(&world).await;
    let node = world.admin.local.node().node;
    let ends_at =
        world.consensus.view().load().cluster.get(node).unwrap().member.as_ref().unwrap().certificate_not_after;
    assert_eq!(shown().await, Some(ends_at.0 / 1000));
}

/// Sends a join request as a new node and returns the response.
async fn join(world: &World, key: &NodeKey, name: &str, node: u64, token: &JoinTokenText) -> EnrolAnswer {
    join_for(world, key, name, node, token, false).await
}

/// Like [`join`], but `dr` says whether the new node is in a disaster recovery region.
async fn join_for(world: &World, key: &NodeKey, name: &str, node: u64, token: &JoinTokenText, dr: bool) -> EnrolAnswer {
    let ask = JoinParams {
        secret: token.secret().expose().to_vec().into(),
        node: NodeId(node),
        name: name.into(),
        region: "eu-central-1".into(),
        zone: "b".into(),
        certificate_request: key.request().unwrap().into(),
        peer_addresses: vec![format!("{name}.example:7000")],
        http_addresses: Vec::new(),
        max_level: MAX_LEVEL,
        weight: 1,
        dr,
    };
    let request = EnrolRequest::Join(Box::new(ask)).encode().unwrap();
    let proven = ProvenIdentity { node: None, spki: key.pin() };
    let answer = world.admin.enrolment.enrol("10.0.0.9:4000".parse().unwrap(), proven, request).await.unwrap();
    EnrolAnswer::decode(&answer).unwrap()
}

async fn login(world: &World) -> String {
    let data = world.call::<GetAuthorizationToken>(&GetAuthorizationTokenInput::default()).await.unwrap();
    format!("Authorization: Basic {}", data.authorization_data[0].authorization_token)
}

async fn token(world: &World, approve: bool) -> (JoinTokenText, String) {
    let input = CreateJoinTokenInput { approve, ..CreateJoinTokenInput::default() };
    let made = world.call::<CreateJoinToken>(&input).await.unwrap();
    assert_eq!(made.peer_addresses, ["n1.example:7000"]);
    (made.token.parse().unwrap(), made.join_token.token_id)
}

#[tokio::test]
async fn a_join_token_from_the_api_admits_a_node() {
    let world = World::new(false).await;
    found_authority(&world).await;
    let (text, id) = token(&world, false).await;
    let view = world.consensus.view().load();
    let authority = view.cluster.trusted().next().unwrap();
    assert_eq!(text.authority, fingerprint(&authority.certificate));
    let listed = world.call::<ListJoinTokens>(&ListJoinTokensInput {}).await.unwrap().join_tokens;
    assert_eq!((listed[0].token_id.as_str(), listed[0].uses_left, listed[0].expired), (id.as_str(), 1, false));
    let left = listed[0].expires_at - world.host.clock.now().seconds();
    assert!((1700.0..=1800.0).contains(&left), "the token must expire in half an hour, not in {left} s");
    let key = NodeKey::generate().unwrap();
    let answer = join(&world, &key, "n2", 8, &text).await;
    assert!(matches!(answer, EnrolAnswer::Admitted(_)), "{answer:?}");
    let nodes = world.call::<ListNodes>(&ListNodesInput::default()).await.unwrap().nodes;
    let shown: Vec<_> = nodes.iter().map(|node| (node.node_name.as_str(), node.state)).collect();
    assert_eq!(shown, [("n1", NodeState::Active), ("n2", NodeState::Joining)]);
    assert!(nodes[1].report.is_none() && nodes[1].report_failure.is_some(), "{:?}", nodes[1]);
    assert!(nodes[1].certificate_expires_at.unwrap() > world.host.clock.now().seconds());
    let revoke = RevokeJoinTokenInput { token_id: id };
    world.call::<RevokeJoinToken>(&revoke).await.unwrap();
    assert!(world.call::<ListJoinTokens>(&ListJoinTokensInput {}).await.unwrap().join_tokens.is_empty());
    let removed = world.call::<RemoveNode>(&RemoveNodeInput { node: "n2".into(), compromised: false }).await.unwrap();
    assert_eq!(removed.node.state, NodeState::Removed);
    let input = ListNodesInput { include_gone: true };
    assert_eq!(world.call::<ListNodes>(&input).await.unwrap().nodes.len(), 2);
    assert_eq!(world.call::<ListNodes>(&ListNodesInput::default()).await.unwrap().nodes.len(), 1);
}

#[tokio::test]
async fn removing_a_compromised_node_names_the_exposed_signing_profiles() {
    let world = World::new(false).await;
    found_authority(&world).await;
    let profile = serde_json::json!({ "profileName": "release", "platformId": flotilla_aws::signer::PLATFORM_ID });
    world.json(flotilla_aws::Service::Signer, "PutSigningProfile", profile).await;
    let (text, _) = token(&world, false).await;
    join(&world, &NodeKey::generate().unwrap(), "n2", 8, &text).await;
    let removed = world.call::<RemoveNode>(&RemoveNodeInput { node: "n2".into(), compromised: true }).await.unwrap();
    assert!(removed.warnings.iter().any(|warning| warning.contains("signing profiles: release;")), "{removed:?}");
}

#[tokio::test]
async fn join_requests_are_approved_or_refused_by_fingerprint() {
    let world = World::new(false).await;
    found_authority(&world).await;
    let keys = [NodeKey::generate().unwrap(), NodeKey::generate().unwrap()];
    let mut tokens = Vec::new();
    for (n, key) in keys.iter().enumerate() {
        let (text, _) = token(&world, true).await;
        let answer = join(&world, key, &format!("w{n}"), 20 + n as u64, &text).await;
        assert_eq!(answer, EnrolAnswer::Waiting { fingerprint: key.pin() });
        tokens.push(text);
    }
    let listed = world.call::<ListJoinRequests>(&ListJoinRequestsInput {}).await.unwrap().join_requests;
    assert_eq!(listed.len(), 2);
    assert!(listed.iter().all(|request| request.source == "10.0.0.9" && request.fingerprint.len() == 64));
    let digits = |key: &NodeKey| hex::encode(key.pin())[..16].to_owned();
    let approved =
        world.call::<ApproveJoinRequest>(&ApproveJoinRequestInput { fingerprint: digits(&keys[0]) }).await.unwrap();
    assert_eq!(approved.node_name, "w0");
    let refused =
        world.call::<RefuseJoinRequest>(&RefuseJoinRequestInput { fingerprint: digits(&keys[1]) }).await.unwrap();
    assert_eq!(refused.node_name, "w1");
    let EnrolAnswer::Admitted(admitted) = join(&world, &keys[0], "w0", 20, &tokens[0]).await else {
        panic!("the approved node must be admitted")
    };
    assert_eq!(admitted.node.to_string(), approved.node_id);
    assert!(matches!(join(&world, &keys[1], "w1", 21, &tokens[1]).await, EnrolAnswer::Refused(_)));
    let input = ApproveJoinRequestInput { fingerprint: digits(&keys[1]) };
    let failure = world.call::<ApproveJoinRequest>(&input).await.unwrap_err();
    assert_eq!(failure.code, "ResourceNotFoundException");
}

#[tokio::test]
async fn rotating_the_cluster_key_revokes_tokens_but_keeps_access_keys_and_secrets() {
    let world = World::new(false).await;
    found_authority(&world).await;
    let secret = CreateSecretInput {
        name: "ecr-pullthroughcache/x".into(),
        secret_string: Some(Sensitive(r#"{"username":"u","accessToken":"t"}"#.to_owned())),
        ..Default::default()
    };
    world.call::<CreateSecret>(&secret).await.unwrap();
    let before = login(&world).await;
    assert_eq!(world.get("/v2/", &[&before]).await.status, 200);
    let done = world.call::<RotateClusterKey>(&RotateClusterKeyInput {}).await.unwrap();
    // Two values were re-encrypted: root's access key and the secret.
    assert_eq!((done.key_id > 1, done.resealed, done.nodes_without.len()), (true, 2, 0));
    assert_eq!(world.get("/v2/", &[&before]).await.status, 401, "a token made with the old key must be refused");
    assert_eq!(world.get("/v2/", &[&login(&world).await]).await.status, 200);
    let value = GetSecretValueInput { secret_id: "ecr-pullthroughcache/x".into(), ..Default::default() };
    world.call::<GetSecretValue>(&value).await.unwrap();
    // The old authority's key can no longer be decrypted, so a new authority exists and the node must renew its
    // certificate.
    let rotated = world.call::<RotateAuthority>(&RotateAuthorityInput {}).await.unwrap();
    assert_eq!((rotated.retired, rotated.nodes_to_renew.as_slice()), (0, ["n1".to_owned()].as_slice()));
    let warnings = world.call::<GetStatus>(&GetStatusInput::default()).await.unwrap().warnings;
    assert_eq!(warnings, ["certificates of an old authority are still in use, by n1"]);
    let key = NodeKey::generate().unwrap();
    let node = world.admin.local.node().node;
    let credentials = world.admin.authorities.certify(node, &key.request().unwrap()).await.unwrap();
    assert_eq!(hex::encode(fingerprint(&credentials.authorities[0])), rotated.fingerprint);
    let rotated = world.call::<RotateAuthority>(&RotateAuthorityInput {}).await.unwrap();
    assert_eq!((rotated.retired, rotated.nodes_to_renew.len()), (1, 0));
    assert_eq!(world.consensus.view().load().cluster.trusted().count(), 1);
}

/// The region has two nodes, but the second one joins and then never responds.
#[tokio::test]
async fn a_region_with_one_copy_of_each_blob_is_reported_as_behind_and_unsafe() {
    let world = World::for_pushes().await;
    for blob in [&b"{}"[..], b"layer"] {
        world.push_blob("own/app", blob).await;
    }
    let image = manifest(&[b"{}", b"layer"], json!({}));
    assert_eq!(world.push_manifest("own/app", "v1", &image).await.status, 201);
    found_authority(&world).await;
    let (text, _) = token(&world, false).await;
    let answer = join_for(&world, &NodeKey::generate().unwrap(), "far", 8, &text, false).await;
    assert!(matches!(answer, EnrolAnswer::Admitted(_)), "{answer:?}");

    let status = world.call::<GetRecoveryStatus>(&GetRecoveryStatusInput::default()).await.unwrap();
    assert_eq!((status.blobs, status.missing_blobs), (2, 0), "{status:?}");
    let [region] = status.regions.as_slice() else { panic!("{status:?}") };
    assert_eq!((region.nodes, region.answering, region.changes_behind), (2, 1, None));
    assert_eq!((region.blobs_behind, region.bytes_behind, region.safe), (2, 7, false), "{region:?}");
}

/// The disaster recovery region consists of one node, which joins and then never responds.
#[tokio::test]
async fn fenced_changes_fail_with_an_explanation_while_the_recovery_region_is_silent() {
    let world = World::new(false).await;
    let put = |fence, lease_seconds| PutRecoverySettingsInput {
        fence: Some(fence),
        lease_seconds,
        force: true,
        ..PutRecoverySettingsInput::default()
    };
    let (lease, operator) = (put(RecoveryFence::Lease, Some(10)), put(RecoveryFence::Operator, None));
    let failure = world.call::<PutRecoverySettings>(&lease).await.unwrap_err();
    assert!(failure.message.contains("there is no disaster recovery region"), "{}", failure.message);
    for wrong in [put(RecoveryFence::Lease, None), put(RecoveryFence::Operator, Some(10))] {
        let failure = world.call::<PutRecoverySettings>(&wrong).await.unwrap_err();
        assert_eq!((failure.status, failure.code.as_str()), (400, "InvalidParameterException"));
    }
    found_authority(&world).await;
    let (text, _) = token(&world, false).await;
    let answer = join_for(&world, &NodeKey::generate().unwrap(), "far", 8, &text, true).await;
    assert!(matches!(answer, EnrolAnswer::Admitted(_)), "{answer:?}");
    let active = Op::SetNodeState { node: NodeId(8), state: flotilla_registry::NodeState::Active };
    world.consensus.propose(&PrincipalArn::system(), None, active).await.unwrap();

    let settings = world.call::<PutRecoverySettings>(&lease).await.unwrap().settings;
    assert_eq!((settings.fence, settings.lease_seconds, settings.sync), (RecoveryFence::Lease, Some(10), false));
    let repository = CreateRepositoryInput { repository_name: "own/app".into(), ..Default::default() };
    let failure = world.call::<CreateRepository>(&repository).await.unwrap_err();
    assert_eq!((failure.status, failure.code.as_str()), (503, "ServerException"));
    assert!(failure.message.contains("the disaster recovery regions are unreachable"), "{}", failure.message);
    let status = world.call::<GetRecoveryStatus>(&GetRecoveryStatusInput::default()).await.unwrap();
    assert_eq!((status.settings, status.lease_left_seconds), (settings, Some(0)));
    let warnings = world.call::<GetStatus>(&GetStatusInput::default()).await.unwrap().warnings;
    assert!(warnings.iter().any(|warning| warning.contains("acknowledges no changes")), "{warnings:?}");

    let unforced = PutRecoverySettingsInput { force: false, ..operator.clone() };
    let failure = world.call::<PutRecoverySettings>(&unforced).await.unwrap_err();
    assert!(failure.message.contains("use --force"), "{}", failure.message);
    assert!(
        !world.consensus.view().load().recovery().is_ending,
        "a refused change must leave the recovery lease in force"
    );
    world.call::<PutRecoverySettings>(&operator).await.unwrap();
    world.call::<CreateRepository>(&repository).await.unwrap();
}
