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
        from: 0,
        skipped: Vec::new(),
    }
}

fn id(number: u16) -> NodeId {
    request(number, "").contact.id()
}

/// Returns the numbers of the agent's partners.
fn partners(tracker: &mut Tracker, request: &PlaceRequest) -> Vec<u16> {
    let place = tracker.place(request).0;
    (0..100).filter(|number| place.partners.iter().any(|it| it.member.id == id(*number))).collect()
}

fn is_avoided(tracker: &mut Tracker, request: &PlaceRequest) -> bool {
    tracker.place(request);
    tracker.avoided.contains(&Machine { seen: request.client, advertised: request.contact.address })
}

fn reporting(number: u16, partner: u16, reason: SkipReason) -> PlaceRequest {
    PlaceRequest { skipped: vec![Skip { agent: id(partner), reason }], ..request(number, "a") }
}

fn crowd(agents: u16) -> Tracker {
    let mut tracker = Tracker::default();
    for number in 1..=agents {
        tracker.place(&request(number, "a"));
    }
    tracker
}

#[tokio::test(start_paused = true)]
async fn only_the_first_agents_of_a_zone_import_and_meet_other_zones() {
    let mut tracker = crowd(40);
    assert_eq!(partners(&mut tracker, &request(41, "b")), [1, 2, 3, 4, 5, 6, 7, 8]);
    assert_eq!(partners(&mut tracker, &request(42, "c")), [41]);
    let place = tracker.place(&request(43, "a")).0;
    assert!(!place.member.is_importer && (4..=8).contains(&place.partners.len()));
    assert!(place.partners.iter().all(|it| it.member.zone == 0 && it.may_take));
    assert!(tracker.place(&PlaceRequest { from: 1 << 20, ..request(43, "a") }).0.member.is_importer);
    tokio::time::advance(TICKET_LIFETIME).await;
    let place = tracker.place(&request(44, "a")).0;
    assert!(place.member.is_importer && place.partners.iter().all(|it| !it.may_take));
}

#[tokio::test(start_paused = true)]
async fn an_agent_leaves_once_two_others_have_missed_it() {
    let mut tracker = crowd(4);
    for (reporter, offered) in [(2, true), (2, true), (3, false)] {
        tracker.place(&reporting(reporter, 1, SkipReason::Gone));
        assert_eq!(partners(&mut tracker, &request(4, "a")).contains(&1), offered);
    }
}

#[tokio::test(start_paused = true)]
async fn a_ticket_opens_only_at_its_partner_and_expires_by_that_agents_clock() {
    let mut tracker = crowd(2);
    tokio::time::advance(Duration::from_secs(5)).await;
    let ticket = &tracker.place(&request(3, "a")).0.partners[1].ticket;
    let terms = ticket.open(&request(2, "a").contact.secret).unwrap();
    assert_eq!((terms.holder.id, terms.expires_ms), (id(3), 66_000));
    assert_eq!(ticket.open(&request(1, "a").contact.secret), None);
    let changed = serde_json::to_string(ticket).unwrap().replace("sha256:01", "sha256:02");
    assert_eq!(serde_json::from_str::<Ticket>(&changed).unwrap().open(&request(2, "a").contact.secret), None);
}

#[tokio::test(start_paused = true)]
async fn an_unproven_pull_meets_only_agents_of_its_own_repository() {
    let mut tracker = crowd(2);
    let of = |number, repository: &str, is_proven| PlaceRequest {
        repository: repository.to_owned(),
        is_proven,
        ..request(number, "a")
    };
    assert_eq!(partners(&mut tracker, &of(3, "added/app", false)), [0; 0]);
    assert_eq!(partners(&mut tracker, &of(4, "added/other", false)), [0; 0]);
    assert_eq!(partners(&mut tracker, &of(5, "added/app", false)), [3]);
    assert_eq!(partners(&mut tracker, &of(6, "added/app", true)), [3, 5], "the proof has ended");
}

#[tokio::test(start_paused = true)]
async fn a_reported_machine_is_avoided_even_after_a_restart_but_a_stopped_one_does_not() {
    let mut tracker = crowd(5);
    assert_eq!(partners(&mut tracker, &reporting(3, 2, SkipReason::Gone)), [1, 4, 5]);
    assert_eq!(tracker.avoided.machines().count(), 0);
    assert_eq!(tracker.place(&reporting(5, 4, SkipReason::Wrong)).1.len(), 1);
    let mut restarted = request(4, "a");
    restarted.contact.secret.0[31] = 1;
    assert!(is_avoided(&mut tracker, &restarted));
    assert_eq!(partners(&mut tracker, &request(6, "a")), [1, 2, 3, 5]);
}

#[tokio::test(start_paused = true)]
async fn one_machine_cannot_get_many_avoided() {
    let mut tracker = crowd(20);
    tracker.place(&reporting(21, 20, SkipReason::Wrong));
    assert_eq!(tracker.avoided.machines().count(), 0, "a newcomer has had no partner");
    for partner in 1..20 {
        tracker.place(&reporting(20, partner, SkipReason::Wrong));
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
    assert_eq!(partners(&mut tracker, &of(MAX_ROLLOUTS, 2)), [1]);
    assert_eq!(partners(&mut tracker, &of(0, 2)), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_replaces_its_former_self() {
    let mut tracker = crowd(2);
    let mut restarted = request(2, "a");
    restarted.contact.secret.0[31] = 1;
    assert_eq!(partners(&mut tracker, &restarted), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_keeps_changing_its_name_is_avoided_under_all_of_them() {
    let mut tracker = crowd(1);
    let fake = |number| PlaceRequest { client: request(999, "a").client, ..request(number, "a") };
    for round in 0..8 {
        assert!(!is_avoided(&mut tracker, &fake(100 + round)));
        tracker.place(&request(200 + round, "a"));
        tracker.place(&reporting(200 + round, 100 + round, SkipReason::Slow));
        let mut other_port = fake(100 + round);
        other_port.contact.address.set_port(1);
        assert!(is_avoided(&mut tracker, &other_port));
    }
    assert!(is_avoided(&mut tracker, &fake(300)));
}
