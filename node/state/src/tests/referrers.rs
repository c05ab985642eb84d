//! Tests stored referrer lists, which exist only as long as their subject image does.

use flotilla_base::{ByteLen, Timestamp};
use flotilla_registry::{Refusal, image::ImageId};

use crate::{Op, RecordReferrers, format::REFERRER_LISTS, tests::support::*};

const APP: &str = "hub/app";

/// Returns a payload that records `list` as the referrers of `subject`, at the current time and rule version.
fn record(world: &World, subject: &Image, list: &Image) -> RecordReferrers {
    RecordReferrers {
        repository: name(APP),
        subject: subject.digest,
        rule_version: world.tables().covering_rule(&name(APP)).unwrap().unwrap().version,
        listed_at: world.tables().meta().unwrap().time,
        digest: list.digest,
        len: ByteLen(list.bytes.len() as u64),
        index: Some(list.bytes.clone()),
    }
}

fn op(record: RecordReferrers) -> Op {
    Op::RecordReferrers(Box::new(record))
}

#[test]
fn a_list_needs_its_subject_and_is_removed_with_it() {
    let (subject, list) = (image(&[1], None), index(&[]));
    let images = vec![ImageId { digest: Some(subject.digest), tag: None }];
    let deletions =
        [Op::DeleteImages { repository: name(APP), images }, Op::DeleteRepository { name: name(APP), force: true }];
    let mut world = World::new();
    for deletion in deletions {
        let record = record(&world, &subject, &list);
        assert_eq!(world.run(op(record.clone())), Err(Refusal::Moved));
        world.pull(APP, Some("v1"), &subject);
        world.ok(op(record));
        assert_eq!(world.replica.rows(REFERRER_LISTS).len(), 1);
        world.ok(deletion);
        assert!(world.replica.rows(REFERRER_LISTS).is_empty());
    }
}

#[test]
fn an_older_answer_or_one_under_another_rule_does_not_replace_the_list() {
    let subject = image(&[1], None);
    let (signed, empty) = (index(&[&image(&[2], Some(&subject))]), index(&[]));
    let mut world = World::new();
    world.pull(APP, Some("v1"), &subject);
    world.ok(op(record(&world, &subject, &signed)));
    let stored = |world: &World| world.tables().referrer_list(&name(APP), &subject.digest).unwrap().unwrap().index;

    let other = record(&world, &subject, &empty);
    world.ok(op(RecordReferrers { listed_at: Timestamp(1), ..other.clone() }));
    assert_eq!(world.run(op(RecordReferrers { rule_version: 99, ..other.clone() })), Err(Refusal::Moved));
    assert_eq!(stored(&world), signed.bytes);
    world.ok(op(other));
    assert_eq!(stored(&world), empty.bytes);
}
