//! Tests that image events are recorded in order, and that the oldest ones are dropped.

use flotilla_base::Timestamp;
use flotilla_registry::{
    Refusal,
    document::DocumentId,
    event::{BusRule, BusTarget, EventKind, EventRule, FindingEvent, ImageAction},
    image::ImageId,
};

use crate::{EventRange, Op, tests::support::*};

fn event_rule(name: &str) -> EventRule {
    EventRule {
        name: name.into(),
        detail_types: vec![],
        repository_prefixes: vec![],
        severities: vec![],
        url: "https://hooks.example".into(),
        secret: None,
        enabled: true,
    }
}

fn recorded_events(world: &World) -> Vec<EventKind> {
    world.tables().events(0, 100).unwrap().into_iter().map(|(_, event)| event.what).collect()
}

#[test]
fn imports_and_deletions_emit_events() {
    let mut world = World::new();
    let app = image(&[1], None);
    world.pull("hub/a", Some("latest"), &app);
    world.pull("hub/a", Some("v1"), &app);
    world.ok(Op::DeleteImages {
        repository: name("hub/a"),
        images: vec![ImageId { digest: Some(app.digest), tag: None }],
    });
    let events = recorded_events(&world);
    assert!(matches!(&events[0], EventKind::PullThrough { tag: Some(t), failure: None, .. } if *t == tag("latest")));
    let deleted = events[2..].iter().map(|event| match event {
        EventKind::Image { action: ImageAction::Delete, tag: Some(tag), .. } => tag.to_string(),
        other => panic!("{other:?}"),
    });
    assert_eq!(deleted.collect::<Vec<_>>(), ["latest", "v1"]);
}

#[test]
fn the_forced_deletion_of_a_repository_reports_each_tag_and_untagged_image() {
    let mut world = World::new();
    let (tagged, untagged) = (image(&[1], None), image(&[2], None));
    for (tag, image) in [(Some("latest"), &tagged), (Some("v1"), &tagged), (None, &untagged)] {
        world.pull("hub/a", tag, image);
    }
    world.ok(Op::DeleteRepository { name: name("hub/a"), force: true });
    let mut deleted = Vec::from_iter(recorded_events(&world).into_iter().filter_map(|event| match event {
        EventKind::Image { action: ImageAction::Delete, tag, digest, .. } => Some((tag, digest)),
        _ => None,
    }));
    deleted.sort();
    let expected = [(None, untagged.digest), (Some(tag("latest")), tagged.digest), (Some(tag("v1")), tagged.digest)];
    assert_eq!(deleted, expected);
}

#[test]
fn the_delivery_position_of_a_rule_starts_at_its_creation_and_never_goes_back() {
    let mut world = World::new();
    world.pull("hub/a", Some("latest"), &image(&[1], None));
    world.ok(Op::PutDocument { expect_revision: 0, document: Box::new(event_rule("ops").into()) });
    let position = |world: &World| world.tables().event_position("ops").unwrap();
    assert_eq!(position(&world), Some(1));
    world.pull("hub/a", Some("v1"), &image(&[2], None));
    let deliver = |below| Op::DeliverEvents { rule: "ops".into(), below };
    world.ok(deliver(2));
    world.ok(deliver(1));
    assert_eq!(position(&world), Some(2));
    world.ok(deliver(u64::MAX));
    assert_eq!(position(&world), Some(2), "the position must not pass the last event");
    let id = DocumentId::of::<EventRule>("ops");
    let expect_revision = world.tables().document(&id).unwrap().unwrap().revision;
    world.ok(Op::DeleteDocument { id: id.clone(), expect_revision });
    assert_eq!(world.run(deliver(2)), Err(Refusal::NoDocument(id)));
}

#[test]
fn the_oldest_events_are_dropped_at_the_limit() {
    let mut world = World::new();
    let block = |n: u64| EventKind::Block { what: n.to_string(), reason: String::new(), lifted: false };
    for batch in 0..101 {
        world.ok(Op::RecordEvents((0..100).map(|n| block(batch * 100 + n)).collect()));
    }
    assert_eq!(world.tables().event_range().unwrap(), EventRange { first: 100, next: 10_100 });
    let (number, event) = world.tables().events(0, 1).unwrap().remove(0);
    assert_eq!((number, event.at, event.what), (100, Timestamp(START.0), block(100)));
    assert_eq!(world.tables().events(10_099, 5).unwrap().len(), 1);
    assert!(world.run(Op::RecordEvents(vec![block(0); 101])).is_err());
}

#[test]
fn a_flood_of_findings_displaces_only_findings() {
    let mut world = World::new();
    let block = EventKind::Block { what: "a".into(), reason: String::new(), lifted: false };
    let finding = EventKind::Finding(Box::new(FindingEvent {
        repository: name("a"),
        digest: blob(1),
        tags: Vec::new(),
        os: None,
        pushed_at: START,
        finding: Default::default(),
        is_closed: false,
    }));
    let record = |world: &mut World, event: &EventKind, hundreds| {
        (0..hundreds).for_each(|_| drop(world.ok(Op::RecordEvents(vec![event.clone(); 100]))));
    };
    let first_numbers =
        |world: &World, from| world.tables().events(from, 2).unwrap().iter().map(|it| it.0).collect::<Vec<_>>();
    record(&mut world, &block, 1);
    record(&mut world, &finding, 102);
    assert_eq!(world.tables().event_range().unwrap(), EventRange { first: 0, next: 10_300 });
    assert_eq!(first_numbers(&world, 99), [99, 300]);
    record(&mut world, &block, 100);
    assert_eq!(world.tables().event_range().unwrap().first, 300, "only the hundred oldest events must be dropped");
    record(&mut world, &block, 1);
    assert_eq!(world.tables().event_range().unwrap(), EventRange { first: 10_400, next: 20_400 });
    assert!(world.replica.rows(crate::format::FINDING_EVENTS).is_empty());
}

#[test]
fn the_target_of_an_eventbridge_rule_gets_no_events_from_while_the_rule_was_disabled() {
    let mut world = World::new();
    let target = BusTarget { destination_arn: "arn".into(), role_arn: None };
    let mut step = |enabled: bool, target_id: &str| {
        world.ok(Op::RecordEvents(vec![EventKind::Block { what: "a".into(), reason: String::new(), lifted: false }]));
        let rule = BusRule {
            name: "r".into(),
            enabled,
            targets: [(target_id.into(), target.clone())].into(),
            ..BusRule::default()
        };
        let stored = world.tables().document(&DocumentId::of::<BusRule>("r")).unwrap();
        world.ok(Op::PutDocument {
            expect_revision: stored.map_or(0, |it| it.revision),
            document: Box::new(rule.into()),
        });
        world.tables().event_position("r/a").unwrap()
    };
    let positions = [step(true, "a"), step(true, "a"), step(false, "a"), step(true, "a"), step(true, "b")];
    assert_eq!(positions, [Some(1), Some(1), Some(1), Some(4), None]);
}

#[test]
fn a_target_keeps_its_waiting_events_when_it_gets_another_destination() {
    for (level, position) in [(32, 1), (33, 0)] {
        let mut world = World::with_join_token_at(level);
        for destination in ["broken", "working"] {
            let target = BusTarget { destination_arn: destination.into(), role_arn: None };
            let targets = [("a".into(), target)].into();
            let rule = BusRule { name: "r".into(), enabled: true, targets, ..BusRule::default() };
            let stored = world.tables().document(&DocumentId::of::<BusRule>("r")).unwrap();
            let expect_revision = stored.map_or(0, |it| it.revision);
            world.ok(Op::PutDocument { expect_revision, document: Box::new(rule.into()) });
            let block = EventKind::Block { what: "a".into(), reason: String::new(), lifted: false };
            world.ok(Op::RecordEvents(vec![block]));
        }
        assert_eq!(world.tables().event_position("r/a").unwrap(), Some(position), "at level {level}");
    }
}
