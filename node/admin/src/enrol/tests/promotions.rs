//! Tests of the nodes that a promotion or a rollback has left behind.

use super::*;

#[tokio::test]
async fn an_unknown_node_is_admitted_only_from_an_earlier_epoch_and_with_the_cluster_key() {
    let (world, other_cluster) = (World::new().await, World::new().await);
    let [key, other_key] = [(); 2].map(|()| NodeKey::generate().unwrap());
    let reapplication = |world: &World| {
        let (params, certificate_request) = (join_params(&key, b"random"), key.request().unwrap().into());
        let (peer_addresses, http_addresses) = (Vec::new(), Vec::new());
        let place = RejoinParams { node: NEWCOMER, certificate_request, peer_addresses, http_addresses, max_level: 0 };
        Reapplication { params, ..world.authorities.reapplication(FOUNDER, &key, place).unwrap() }
    };
    let (own, foreign) = (reapplication(&world), reapplication(&other_cluster));
    let answer = async |key: &NodeKey, sender: &Reapplication| {
        world.enrolment.reapply(FROM.parse().unwrap(), key.pin(), sender.clone()).await
    };
    let inquire = |epoch| world.enrolment.answer_inquiry(ClusterId(1), Epoch(epoch)).unwrap();
    assert!(answer(&key, &Reapplication { epoch: Epoch(0), ..own.clone() }).await.is_err(), "nobody was promoted");
    assert_eq!(inquire(0), EnrolAnswer::Promotion(None));

    let promotion = Box::new(promotion_of(FOUNDER, 2));
    world.consensus.propose(&PrincipalArn::system(), None, Op::Promote(promotion.clone())).await.unwrap();
    assert_eq!([inquire(1), inquire(2)], [Some(promotion), None].map(EnrolAnswer::Promotion));
    assert!(answer(&key, &Reapplication { epoch: Epoch(2), ..own.clone() }).await.is_err());
    let for_other_key = Reapplication { params: join_params(&other_key, b"random"), ..own.clone() };
    for (key, sender) in [(&key, &foreign), (&other_key, &for_other_key), (&key, &for_other_key)] {
        assert_eq!(answer(key, sender).await.unwrap(), EnrolAnswer::Unproven);
    }
    for _ in 0..2 {
        assert_eq!(admitted(answer(&key, &own).await.unwrap()).node, NEWCOMER);
    }
    assert_eq!(world.consensus.view().load().tables().join_tokens().unwrap(), []);

    let removal = Op::SetNodeState { node: NEWCOMER, state: NodeState::Removed };
    world.consensus.propose(&PrincipalArn::system(), None, removal).await.unwrap();
    let again = Reapplication { params: JoinParams { node: NodeId(9), ..own.params.clone() }, ..own };
    let refused = world.enrol(&EnrolRequest::Reapply(Box::new(again)), non_member(&key)).await;
    assert_eq!(refused, EnrolAnswer::Refused(Refusal::NodeGone(NEWCOMER)));
}

/// Returns an unsigned promotion.
pub(super) fn promotion_of(node: NodeId, epoch: u64) -> Promotion {
    Promotion {
        cluster: ClusterId(1),
        epoch: Epoch(epoch),
        node,
        last: LogIndex(1),
        last_made: (1, node),
        at: Timestamp(0),
        authority: 1,
        signature: Bytes::new(),
    }
}

/// A node that learns of a later epoch acknowledges no further changes (invariant 15).
#[tokio::test]
async fn a_promotion_notice_needs_a_later_epoch_of_this_cluster_and_a_known_sender() {
    let world = World::new().await;
    let key = NodeKey::generate().unwrap();
    let promotion = |epoch| promotion_of(NEWCOMER, epoch);
    let signed = |epoch| world.authorities.sign(promotion(epoch)).unwrap();
    let foreign = Promotion { cluster: ClusterId(2), ..signed(2) };
    let known = ProvenIdentity { node: None, spki: world.node(FOUNDER).member.unwrap().spki };
    for void in [foreign, signed(1)] {
        let request = EnrolRequest::Promoted(Box::new(void));
        assert_eq!(world.enrol(&request, known).await, EnrolAnswer::Unproven);
    }
    // The promoted side has created an authority of which this node has never heard.
    let request = EnrolRequest::Promoted(Box::new(Promotion { authority: 3, ..signed(2) }));
    assert_eq!(
        world.enrol(&request, non_member(&key)).await,
        EnrolAnswer::Unproven,
        "a signed promotion from a non-member must be refused"
    );
    assert_eq!(world.consensus.restart_reason(), None);
    // The promoted node has missed a rotation.
    world.authorities.create().await.unwrap();
    world.consensus.propose(&PrincipalArn::system(), None, Op::RetireAuthority { id: 1 }).await.unwrap();
    assert_eq!(world.enrol(&request, known).await, EnrolAnswer::LeftBehind);
    assert_eq!(world.consensus.restart_reason(), Some(RestartReason::LeftBehind { by: NEWCOMER }));
    let late = world.consensus.propose(&PrincipalArn::system(), None, Op::Tick).await;
    assert_eq!(late, Err(ProposeError::Stopped));
}

#[tokio::test]
async fn an_unknown_sender_of_a_promotion_needs_the_cluster_key_and_a_silent_member() {
    let (world, other_cluster) = (World::new().await, World::new().await);
    let (key, introduced) = (NodeKey::generate().unwrap(), IntroducedNodes::default());
    world.enrolment.list_introductions_in(introduced.clone());
    let notify = async |keys_of: &World, promotion: Promotion| {
        let sender = keys_of.authorities.introduction(FOUNDER, &key, vec!["n9.example:7000".into()]).unwrap();
        let sender = Introduction { node: NodeId(9), ..sender };
        world.enrol(&EnrolRequest::PromotedAndIntroduce(Box::new(promotion), Box::new(sender)), non_member(&key)).await
    };
    let signed = |node| world.authorities.sign(promotion_of(node, 2)).unwrap();
    for promoted in [FOUNDER, NEWCOMER] {
        assert_eq!(notify(&world, signed(promoted)).await, EnrolAnswer::Unproven, "all members answer");
    }
    world.add_token(b"secret", |token| token).await;
    admitted(world.join(&NodeKey::generate().unwrap(), b"secret").await);
    assert_eq!(notify(&other_cluster, signed(NEWCOMER)).await, EnrolAnswer::Unproven);
    assert_eq!(notify(&world, promotion_of(NEWCOMER, 1)).await, EnrolAnswer::Unproven);
    assert_eq!((world.consensus.restart_reason(), introduced.get(NodeId(9))), (None, None));
    assert_eq!(notify(&world, signed(NEWCOMER)).await, EnrolAnswer::LeftBehind);
    assert_eq!(introduced.get(NodeId(9)).map(|sender| sender.spki), Some(key.pin()));
}

#[tokio::test]
async fn a_sole_voter_halts_for_a_majority_of_its_epoch_that_it_has_never_admitted() {
    let (world, other_cluster, key) = (World::new().await, World::new().await, NodeKey::generate().unwrap());
    let halts = async |keys_of: &World, node: NodeId, promotion: Option<Promotion>| {
        let sender = Introduction { node, ..keys_of.authorities.introduction(FOUNDER, &key, Vec::new()).unwrap() };
        assert!(world.enrolment.introduce_majority(key.pin(), &sender, promotion.as_ref(), &[]).await.is_err());
        world.consensus.is_forked()
    };
    assert!(!halts(&other_cluster, NEWCOMER, None).await, "the sender lacks the cluster key");
    assert!(!halts(&world, FOUNDER, None).await, "the sender is known");
    assert!(!halts(&world, NEWCOMER, Some(promotion_of(NEWCOMER, 1))).await, "the sender has another history");
    assert!(halts(&world, NEWCOMER, None).await);

    let sender = other_cluster.authorities.introduction(FOUNDER, &key, Vec::new()).unwrap();
    let (sender, later) = (Introduction { node: NEWCOMER, ..sender }, promotion_of(NEWCOMER, 2));
    let answer = other_cluster.enrolment.introduce_majority(key.pin(), &sender, Some(&later), &[]).await;
    assert_eq!(answer.unwrap(), EnrolAnswer::LeftBehind);
    assert_eq!(other_cluster.consensus.restart_reason(), Some(RestartReason::LeftBehind { by: NEWCOMER }));
}
