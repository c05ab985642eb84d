use super::*;
use crate::Key;

fn request(number: u16, zone: &str) -> PlaceRequest {
    let mut secret = [0; 32];
    secret[..2].copy_from_slice(&number.to_le_bytes());
    let client = IpAddr::from([10, 0, (number >> 8) as u8, number as u8]);
    let contact = Contact {
        secret: Key(secret),
        address: SocketAddr::new(client, 5002),
        fingerprint: Key([0; 32]),
        zone: zone.to_owned(),
        version: "1".to_owned(),
        uptime_ms: 1_000,
    };
    PlaceRequest {
        digest: Digest::Sha256([1; 32]),
        len: ByteLen::mib(64),
        repository: "team/app".to_owned(),
        is_proven: true,
        client,
        contact,
        keeps_rank: false,
        skipped: Vec::new(),
    }
}

fn id(number: u16) -> NodeId {
    request(number, "").contact.id()
}

fn parents(tracker: &mut Tracker, request: &PlaceRequest) -> Vec<NodeId> {
    tracker.place(request).0.parents.iter().map(|parent| parent.id).collect()
}

fn reporting(number: u16, parent: u16, reason: SkipReason) -> PlaceRequest {
    PlaceRequest { keeps_rank: true, skipped: vec![Skip { agent: id(parent), reason }], ..request(number, "a") }
}

fn chain(agents: u16) -> Tracker {
    let mut tracker = Tracker::default();
    for number in 1..=agents {
        tracker.place(&request(number, "a"));
    }
    tracker
}

#[tokio::test(start_paused = true)]
async fn agents_follow_the_last_one_of_their_zone() {
    let mut tracker = Tracker::default();
    assert_eq!(parents(&mut tracker, &request(1, "a")), []);
    assert_eq!(parents(&mut tracker, &request(2, "b")), [id(1)]);
    assert_eq!(parents(&mut tracker, &request(3, "a")), [id(1)]);
    assert_eq!(parents(&mut tracker, &PlaceRequest { keeps_rank: true, ..request(2, "b") }), [id(3), id(1)]);
    tokio::time::advance(Duration::from_secs(600)).await;
    assert_eq!(parents(&mut tracker, &request(4, "a"))[0], id(3));
}

#[tokio::test(start_paused = true)]
async fn a_ticket_opens_only_at_its_parent_and_expires_by_that_agents_clock() {
    let mut tracker = chain(2);
    tokio::time::advance(Duration::from_secs(5)).await;
    let ticket = &tracker.place(&request(3, "a")).0.parents[0].ticket;
    let terms = ticket.open(&request(2, "a").contact.secret).unwrap();
    assert_eq!((terms.child.node, terms.expires_ms), (id(3), 66_000));
    assert_eq!(ticket.open(&request(1, "a").contact.secret), None);
    let changed = serde_json::to_string(ticket).unwrap().replace("sha256:01", "sha256:02");
    assert_eq!(serde_json::from_str::<Ticket>(&changed).unwrap().open(&request(2, "a").contact.secret), None);
}

#[tokio::test(start_paused = true)]
async fn an_unproven_pull_meets_only_agents_of_its_own_repository() {
    let mut tracker = chain(2);
    let of = |number, repository: &str, is_proven| PlaceRequest {
        repository: repository.to_owned(),
        is_proven,
        ..request(number, "a")
    };
    assert_eq!(parents(&mut tracker, &of(3, "added/app", false)), []);
    assert_eq!(parents(&mut tracker, &of(4, "added/other", false)), []);
    assert_eq!(parents(&mut tracker, &of(5, "added/app", false)), [id(3)]);
    assert_eq!(parents(&mut tracker, &of(6, "added/app", true)), [id(5), id(3)], "the proof has ended");
}

#[tokio::test(start_paused = true)]
async fn a_reported_machine_comes_last_even_after_a_restart_but_a_stopped_one_does_not() {
    let mut tracker = chain(5);
    assert_eq!(parents(&mut tracker, &reporting(3, 2, SkipReason::Gone)), [id(1)]);
    assert_eq!(tracker.avoided.machines().count(), 0);
    assert_eq!(tracker.place(&reporting(5, 4, SkipReason::Wrong)).1.len(), 1);
    let mut restarted = request(4, "a");
    restarted.contact.secret.0[31] = 1;
    assert!(tracker.place(&restarted).0.rank.is_background);
    assert_eq!(parents(&mut tracker, &request(6, "a")), [id(5), id(3)]);
}

#[tokio::test(start_paused = true)]
async fn one_machine_cannot_get_many_avoided() {
    let mut tracker = chain(20);
    tracker.place(&reporting(1, 20, SkipReason::Wrong));
    assert_eq!(tracker.avoided.machines().count(), 0, "a later agent was never its parent");
    for parent in 1..20 {
        tracker.place(&reporting(20, parent, SkipReason::Wrong));
    }
    assert_eq!(tracker.avoided.machines().count(), 4);
}

#[tokio::test(start_paused = true)]
async fn the_least_recently_used_rollout_is_forgotten() {
    let mut tracker = Tracker::default();
    let of = |blob: usize, number| {
        let digest = Digest::Sha256(blake3::hash(&blob.to_le_bytes()).into());
        PlaceRequest { digest, ..request(number, "a") }
    };
    for blob in 0..MAX_ROLLOUTS + 10 {
        tracker.place(&of(blob, 1));
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    assert!(tracker.rollouts.len() <= MAX_ROLLOUTS);
    assert_eq!(parents(&mut tracker, &of(MAX_ROLLOUTS, 2)), [id(1)]);
    assert_eq!(parents(&mut tracker, &of(0, 2)), []);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_replaces_its_former_self() {
    let mut tracker = chain(2);
    let mut restarted = request(2, "a");
    restarted.contact.secret.0[31] = 1;
    assert_eq!(parents(&mut tracker, &restarted), [id(1)]);
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_keeps_changing_its_name_is_avoided_under_all_of_them() {
    let mut tracker = chain(1);
    let fake = |number| PlaceRequest { client: request(999, "a").client, ..request(number, "a") };
    for round in 0..8 {
        assert!(!tracker.place(&fake(100 + round)).0.rank.is_background);
        tracker.place(&request(200 + round, "a"));
        tracker.place(&reporting(200 + round, 100 + round, SkipReason::Slow));
        let mut other_port = fake(100 + round);
        other_port.contact.address.set_port(1);
        assert!(tracker.place(&other_port).0.rank.is_background);
    }
    assert!(tracker.place(&fake(300)).0.rank.is_background);
}
