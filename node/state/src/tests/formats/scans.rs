//! Samples of the records and operations that level 8 added.

use flotilla_base::NodeId;
use flotilla_registry::{
    Encrypted, Refusal,
    document::{Document, ScanGate, ScanType},
    event::{ApiDestination, BusRule, BusTarget, Connection, ConnectionAuth, EventKind, FindingEvent, ScanEvent},
    scan::{Cvss, Finding, Package, Report, Severity, SeverityCounts},
};

use super::Fixtures;
use crate::{
    ImageScan, Op, PendingScan, Reply, ScanFailure, ScanPriority, ScanRecord, ScanTask, ScannerRecord,
    records::EventCounts,
    tests::{
        scans::{finish, result},
        support::*,
    },
};

pub(super) fn scan_ops() -> Vec<Op> {
    let scanner = ScannerRecord { has_landlock: true, database: Some(START), problem: Some("p".into()) };
    vec![
        Op::StartScan { repository: name("a"), digest: blob(1) },
        Op::RescanImages(vec![(name("a"), blob(1))]),
        Op::ClaimScan { digest: blob(1), node: NodeId(2), attempts: 300 },
        finish(blob(1), 1, Some(result(9)), &["a"]),
        Op::PutScanner { node: NodeId(2), scanner: Some(scanner) },
        Op::PutTemplateScanOnPush { prefix: prefix("hub"), scan_on_push: true },
    ]
}

pub(super) fn scan_records(fixtures: &mut Fixtures) {
    let text = |text: &str| Some(text.to_owned());
    let task = ScanTask {
        priority: ScanPriority::Background(300),
        queued_at: START,
        attempts: 2,
        claim: Some((NodeId(2), START)),
    };
    fixtures.record("scan", &ScanRecord { result: Some(result(9)), task: Some(task) });
    let scan = ImageScan {
        requested_at: [None, Some(START)],
        pending: Some(PendingScan::Requested(ScanType::Enhanced)),
        has_result: true,
        database: Some(START),
        failure: Some(ScanFailure::new("f", true)),
        failures: 2,
    };
    fixtures.record("image-scan", &scan);
    fixtures.record("event-counts", &EventCounts { findings: 1, others: 300 });
    fixtures.record::<Reply>("refused-scan", &Err(Refusal::ScanQuota));
    let finding = Finding {
        id: "CVE-1".into(),
        severity: Severity::High,
        source: "nvd".into(),
        description: "d".into(),
        url: text("u"),
        references: vec!["r".into()],
        published_at: Some(START),
        modified_at: None,
        cvss: vec![Cvss { source: "nvd".into(), version: "3.1".into(), tenths: 78, vector: "v".into() }],
        package: Package {
            name: "n".into(),
            source_name: text("s"),
            version: "1".into(),
            fixed_version: text("2"),
            arch: text("a"),
            manager: "OS".into(),
            path: text("p"),
            layer: text("l"),
        },
        first_seen_at: START,
    };
    let report = Report { os: text("debian 12"), findings: vec![finding.clone()], ..Report::default() };
    fixtures.written.push(("report", serde_json::to_string(&report).unwrap()));
    let (repository, digest, tags) = (name("a"), blob(1), vec![tag("v1")]);
    let (scan_type, counts) = (ScanType::Enhanced, SeverityCounts([1, 2, 3, 4, 5]));
    let scan =
        ScanEvent { repository: repository.clone(), digest, tags: tags.clone(), scan_type, counts, failure: text("f") };
    fixtures.record("event-scan", &EventKind::Scan(Box::new(scan)));
    let finding = FindingEvent { repository, digest, tags, os: report.os, pushed_at: START, finding, is_closed: true };
    fixtures.record("event-finding", &EventKind::Finding(Box::new(finding)));
    let header_value: Encrypted = access_key().secret;
    let targets = [("t".into(), BusTarget { destination_arn: "d".into(), role_arn: text("r") })].into();
    let (name, arn, description) = ("n".to_owned(), "a".to_owned(), text("d"));
    let documents: Vec<Document> = vec![
        ScanGate { repository: self::name("a"), severity: Severity::Low, accepted: ["CVE-1".into()].into() }.into(),
        BusRule { name: name.clone(), pattern: "{}".into(), enabled: true, targets, ..BusRule::default() }.into(),
        ApiDestination {
            name: name.clone(),
            arn: arn.clone(),
            description: None,
            connection_arn: "c".into(),
            url: "u".into(),
            rate_limit: 300,
        }
        .into(),
        Connection { name, arn, description, auth: ConnectionAuth::ApiKey { header: "h".into() }, header_value }.into(),
    ];
    fixtures.record("scan-documents", &documents);
    for document in documents {
        assert_eq!(Op::PutDocument { expect_revision: 0, document: Box::new(document) }.properties().level, 8);
    }
    scan_ops().iter().for_each(|op| fixtures.operation(op));
}
