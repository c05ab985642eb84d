//! Samples of the records and operations about images from other registries.

use flotilla_base::ByteLen;
use flotilla_oci::{MediaType, Reference};
use flotilla_registry::event::{Event, EventKind};

use super::{Fixtures, hex};
use crate::{Arrival, Op, PushImage, arrivals::migrated_key, tests::support::*};

pub(super) fn receive_image() -> Op {
    let push = PushImage {
        repository: name("a"),
        incarnation: 1,
        tag: None,
        digest: blob(1),
        media_type: MediaType("a/b".into()),
        len: ByteLen(2),
        bytes: None,
    };
    let arrival = Arrival::Replica { account_id: "1".into(), region: "r".into() };
    Op::ReceiveImage { push: Box::new(push), arrival: Box::new(arrival) }
}

pub(super) fn arrival_records(fixtures: &mut Fixtures) {
    fixtures.operation(&receive_image());
    fixtures.record("arrival", &Arrival::Migrated { host: "h".into(), pushed_at: Some(START), last_pulled_at: None });
    fixtures.record("migrated-count", &(300u64, vec![7u8]));
    let (account_id, region) = ("1".into(), "r".into());
    let what = EventKind::Received { repository: name("a"), digest: blob(1), tag: None, account_id, region };
    fixtures.record("event-received", &Event { at: START, what: what.clone() });
    assert_eq!(Op::RecordEvents(vec![what]).properties().level, 15);
    assert_eq!(hex(&migrated_key(&name("a"), &Reference::Tag(tag("v1")))), "61003a7631");
}
