//! Samples of the records about usage.

use flotilla_base::ByteLen;
use flotilla_registry::{ByteLimit, OverLimit, Refusal, document::Document, scan::Severity};

use super::{Fixtures, hex};
use crate::{
    Op, Reply, RepositoryUsage, Usage,
    tests::support::*,
    usage::{BlobUse, Grade, Grades, ImageHint, UseKind, prefix_key, use_key},
};

pub(super) fn usage_records(fixtures: &mut Fixtures) {
    let (bytes, graded) = (Usage { size: ByteLen(2), pushed: ByteLen(1) }, [[1, 2, 3, 4, 5, 6], [0; 6]]);
    fixtures.record("prefix-usage", &bytes);
    fixtures.record("repository-usage", &RepositoryUsage { bytes, last_pulled_at: Some(START), images: 3, graded });
    fixtures.record("blob-use", &(1u64, ByteLen(2)));
    for (latest, row) in [(None, "010102"), (Some(ImageHint::of(&blob(0xdd))), "01010201dddddddddddddd")] {
        let used = BlobUse { images: 1, size: ByteLen(2), latest };
        assert_eq!((hex(&used.encode()), BlobUse::decode(&used.encode()).unwrap()), (row.to_owned(), used));
    }
    fixtures.record::<Grades>("image-grades", &[Some(Grade::Clean), Some(Grade::Worst(Severity::High))]);
    let limit = Document::from(ByteLimit { prefix: prefix("a"), limit: ByteLen(3) });
    fixtures.record("byte-limit", &limit);
    assert_eq!(Op::PutDocument { expect_revision: 0, document: Box::new(limit) }.properties().level, 14);
    let over = OverLimit { prefix: prefix("a"), used: ByteLen(1), added: ByteLen(2), limit: ByteLen(3) };
    fixtures.record::<Reply>("refused-bytes", &Err(Refusal::OverLimit(Box::new(over))));
    assert_eq!(hex(&prefix_key(&prefix("a/b"))), "02612f622f");
    assert_eq!(hex(&use_key(UseKind::Unlinked, &blob(0xdd), "a")), format!("0201{}61", "dd".repeat(32)));
}
