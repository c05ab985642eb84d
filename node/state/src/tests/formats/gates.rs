//! Samples of the records and operations that level 12 added, and of a gate that demands a signature.

use flotilla_registry::{
    Glob,
    document::{
        Acceptance, Document, FindingsCondition, Gate, GateCondition, SignatureCondition, TrustedSigner, Vex,
        VexStatement,
    },
    event::{EventKind, FindingEvent},
    scan::{Finding, Package, Severity},
};

use super::Fixtures;
use crate::{
    Op, ScanDetails,
    payloads::scans::FormerCounts,
    tests::{
        scans::{add_files, finish_with_details, result},
        support::*,
    },
};

pub(super) fn gate_ops() -> Vec<Op> {
    vec![
        finish_with_details(blob(1), "a"),
        add_files(blob(1), START),
        Op::ExpediteScan { repository: name("a"), digest: blob(1) },
    ]
}

pub(super) fn gate_records(fixtures: &mut Fixtures) {
    let result = result(9);
    let details = ScanDetails {
        analysis: Some(result.report),
        has_unchecked_jars: true,
        is_truncated: false,
        vex_version: Some((2, 300)),
    };
    fixtures.record("scan-details", &details);
    fixtures.record::<Vec<FormerCounts>>("former-counts", &vec![(blob(1), [result.os_counts, result.all_counts])]);
    let accepted = vec![Acceptance {
        id: "CVE-1".into(),
        repository: Some(name("a/b")),
        reason: Some("r".into()),
        expires_at: Some(START),
    }];
    let condition =
        FindingsCondition { severity: Severity::High, refuses_unchecked: true, ignores_unfixed: false, accepted };
    let statement = VexStatement {
        ids: vec!["CVE-1".into()],
        products: vec![("p".into(), vec!["s".into()])],
        status: "fixed".into(),
        justification: Some("j".into()),
        at: START,
    };
    let documents: Vec<Document> = vec![
        Gate { scope: "a/".into(), is_report_only: true, conditions: vec![GateCondition::Findings(condition)] }.into(),
        Vex { name: "n".into(), statements: vec![statement] }.into(),
    ];
    fixtures.record("gate-documents", &documents);
    for document in documents {
        assert_eq!(Op::PutDocument { expect_revision: 0, document: Box::new(document) }.properties().level, 12);
    }
    let (repository, digest, finding) = (name("a"), blob(1), Finding::default());
    let event = FindingEvent { repository, digest, tags: vec![], os: None, pushed_at: START, finding, is_closed: true };
    fixtures.record("event-finding-group", &EventKind::FindingGroup(Box::new(event), vec![Package::default()]));
    gate_ops().iter().for_each(|op| fixtures.operation(op));
    signature_gate(fixtures);
}

fn signature_gate(fixtures: &mut Fixtures) {
    let signers = vec![
        TrustedSigner::Profile("p".into()),
        TrustedSigner::Key(vec![1]),
        TrustedSigner::Authority { certificates: vec![vec![2]], subject: Some(Glob("s".into())) },
        TrustedSigner::Keyless { issuer: "i".into(), subject: Glob("*".into()) },
    ];
    let condition = SignatureCondition { signers, trusted_root: Some("{}".into()), is_report_only: true };
    let conditions = vec![GateCondition::Signature(condition)];
    let document = Document::from(Gate { scope: "a/".into(), is_report_only: false, conditions });
    fixtures.record("signature-gate", &document);
    assert_eq!(Op::PutDocument { expect_revision: 0, document: Box::new(document) }.properties().level, 16);
}
