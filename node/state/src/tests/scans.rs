//! Tests the queue of scans, and the lifetime of their results.

use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::Digest;
use flotilla_registry::{
    Refusal,
    document::{Gate, ScanGate, ScanType},
    image::ImageId,
    repository::RepositorySettings,
    scan::{Coverage, Severity, SeverityCounts},
};

use super::recount;
use crate::{
    FinishScan, ImageScan, Op, Reply, ScanBlob, ScanFailure, ScanFiles, ScanResult, ScannerRecord, UsageReport,
    tests::support::*,
};

/// Returns a result whose SBOM is blob 100 and whose report is the blob `report`.
pub(super) fn result(report: u8) -> ScanResult {
    ScanResult {
        sbom: ScanBlob { digest: blob(100), len: ByteLen(1) },
        sbom_maker: "v".into(),
        report: ScanBlob { digest: blob(report), len: ByteLen(2) },
        completed_at: START,
        database: START,
        coverage: Coverage::EndOfLife,
        os_counts: SeverityCounts([0, 0, 0, 0, 1]),
        all_counts: SeverityCounts([0, 0, 0, 2, 1]),
        details: None,
    }
}

pub(super) fn finish(digest: Digest, attempts: u32, result: Option<ScanResult>, repositories: &[&str]) -> Op {
    let blobs = result.iter().flat_map(|result| [result.sbom, result.report]);
    let copies = blobs.map(|blob| (blob.digest, vec![NodeId(1)])).collect();
    let repositories = repositories.iter().map(|text| (name(text), None)).collect();
    let (database, home) = (Some(START), "local".into());
    Op::FinishScan(Box::new(FinishScan { digest, attempts, database, result, home, copies, repositories }))
}

/// Returns a state with a scanner, in which cached repositories scan on push.
fn world() -> World {
    let mut world = World::new();
    let settings = RepositorySettings { scan_on_push: true, ..RepositorySettings::default() };
    world.ok(Op::CreateTemplate(Box::new(template("hub", settings))));
    world.ok(Op::PutScanner { node: NodeId(1), scanner: Some(ScannerRecord::default()) });
    world
}

fn run(world: &mut World, op: Op) -> Reply {
    let reply = world.run(op);
    recount::check(&world.replica);
    reply
}

fn queue(world: &World) -> Vec<Digest> {
    world.tables().scan_queue(10).unwrap()
}

#[test]
fn one_task_serves_all_repositories_and_its_blobs_go_with_the_last_image() {
    let (mut world, app) = (world(), image(&[1], None));
    world.ok(replicate(0, "hub/b", &["far"]));
    world.pull("hub/a", Some("v1"), &app);
    world.pull("hub/b", Some("v1"), &app);
    assert_eq!(queue(&world), [app.digest]);
    let claim = |node| Op::ClaimScan { digest: app.digest, node: NodeId(node), attempts: 0 };
    assert!(run(&mut world, claim(1)).is_ok());
    assert_eq!(run(&mut world, claim(2)), Err(Refusal::Moved));
    assert_eq!(run(&mut world, finish(app.digest, 0, None, &["hub/a"])), Err(Refusal::Moved));
    run(&mut world, finish(app.digest, 1, Some(result(101)), &["hub/a"])).unwrap();
    assert_eq!(queue(&world), [app.digest], "hub/b still waits");
    run(&mut world, finish(app.digest, 0, Some(result(102)), &["hub/b"])).unwrap();
    assert_eq!(queue(&world), []);

    let record = |world: &World, byte| world.tables().blob(&blob(byte)).unwrap().unwrap();
    let referenced = |world: &World| [100, 101, 102].map(|byte| record(world, byte).is_referenced());
    assert_eq!(referenced(&world), [true, false, true]);
    assert_eq!(record(&world, 102).homes, ["local", "far"]);
    let images = vec![ImageId { digest: Some(app.digest), tag: None }];
    run(&mut world, Op::DeleteImages { repository: name("hub/a"), images }).unwrap();
    assert_eq!(referenced(&world), [true, false, true]);
    run(&mut world, Op::DeleteRepository { name: name("hub/b"), force: true }).unwrap();
    assert_eq!(referenced(&world), [false; 3]);
}

#[test]
fn an_image_is_scanned_on_request_once_a_day() {
    let (mut world, app) = (world(), image(&[1], None));
    world.pull("hub/a", Some("v1"), &app);
    world.ok(finish(app.digest, 0, Some(result(101)), &["hub/a"]));
    for hour in 1..=24 {
        let start = Op::StartScan { repository: name("hub/a"), digest: app.digest };
        world.now = Timestamp(START.0 + hour * 60 * MINUTE);
        assert_eq!(run(&mut world, start).err(), (hour < 24).then_some(Refusal::ScanQuota));
    }
    assert_eq!(queue(&world), [app.digest]);
}

#[test]
fn requested_scans_come_first_and_then_the_most_recently_pulled_images() {
    let mut world = world();
    let [old, pulled, new, requested] = [1, 2, 3, 4].map(|layer| image(&[layer], None));
    for image in [&old, &pulled, &new] {
        world.now = Timestamp(world.now.0 + MINUTE);
        world.pull("hub/a", None, image);
        world.ok(finish(image.digest, 0, Some(result(101)), &["hub/a"]));
    }
    world.now = Timestamp(world.now.0 + MINUTE);
    world.ok(Op::RecordUse(UsageReport {
        validated: Vec::new(),
        pulled: vec![(name("hub/a"), pulled.digest, world.now)],
    }));
    world.ok(Op::RescanImages([&old, &pulled, &new].map(|image| (name("hub/a"), image.digest)).into()));
    world.pull("hub/a", None, &requested);
    assert_eq!(queue(&world), [requested.digest, pulled.digest, new.digest, old.digest]);
    run(&mut world, Op::DeleteRepository { name: name("hub/a"), force: true }).unwrap();
    assert_eq!(queue(&world), []);
}

#[test]
fn the_request_for_an_index_covers_the_images_that_are_imported_later() {
    let mut world = world();
    let (early, late, other) = (image(&[1], None), image(&[2], None), image(&[3], None));
    let list = index(&[&early, &late]);
    world.ok(Op::PutTemplateScanOnPush { prefix: prefix("hub"), scan_on_push: false });
    world.pull("hub/a", Some("v1"), &list);
    world.pull("hub/a", None, &early);
    assert_eq!(queue(&world), []);
    run(&mut world, Op::StartScan { repository: name("hub/a"), digest: list.digest }).unwrap();
    world.now = Timestamp(world.now.0 + MINUTE);
    world.pull("hub/a", None, &late);
    world.pull("hub/a", None, &other);
    assert_eq!(queue(&world), [early.digest, late.digest]);
}

/// Ends a scan as a node does from level 12 on: with the report 101, and without an SBOM.
pub(super) fn finish_with_details(digest: Digest, repository: &str) -> Op {
    let result = ScanResult { sbom: result(101).report, ..result(101) };
    let Op::FinishScan(finish) = finish(digest, 0, Some(result), &[repository]) else { unreachable!() };
    Op::FinishScanWithDetails(finish, Box::default())
}

/// Adds the SBOM 100 and the analysis 102.
pub(super) fn add_files(digest: Digest, completed_at: Timestamp) -> Op {
    let ScanResult { sbom, report: analysis, .. } = result(102);
    let copies = [sbom, analysis].map(|blob| (blob.digest, vec![NodeId(1)])).into();
    Op::AddScanFiles(Box::new(ScanFiles { digest, completed_at, sbom, analysis, home: "local".into(), copies }))
}

#[test]
fn the_files_that_follow_a_result_are_replicated_and_deleted_with_it() {
    let (mut world, app) = (world(), image(&[1], None));
    world.ok(replicate(0, "hub/a", &["far"]));
    world.pull("hub/a", Some("v1"), &app);
    run(&mut world, finish_with_details(app.digest, "hub/a")).unwrap();
    assert_eq!(run(&mut world, add_files(app.digest, Timestamp(1))), Err(Refusal::Moved));
    run(&mut world, add_files(app.digest, START)).unwrap();
    let records = |world: &World| [100, 101, 102].map(|byte| world.tables().blob(&blob(byte)).unwrap().unwrap());
    assert!(records(&world).iter().all(|it| it.is_referenced() && it.is_durable() && it.homes == ["local", "far"]));
    run(&mut world, Op::DeleteRepository { name: name("hub/a"), force: true }).unwrap();
    assert!(records(&world).iter().all(|record| !record.is_referenced()));
    assert_eq!(world.tables().scan_details(&app.digest).unwrap(), None);
    assert_eq!(run(&mut world, add_files(app.digest, START)), Err(Refusal::Moved));
}

#[test]
fn a_gate_queues_imports_under_both_spellings_and_remembers_the_counts_of_deleted_images() {
    let mut world = World::new();
    let gate = ScanGate { repository: name("hub/library/a"), severity: Severity::High, accepted: [].into() };
    world.ok(Op::PutDocument { expect_revision: 0, document: Box::new(Gate::from(&gate).into()) });
    let [gated, first, second] = [1, 2, 3].map(|layer| image(&[layer], None));
    for (repository, image) in [("hub/a", &gated), ("hub/b", &first), ("hub/b", &second)] {
        world.now = Timestamp(world.now.0 + MINUTE);
        world.pull(repository, None, image);
    }
    assert_eq!(queue(&world), [gated.digest]);
    world.ok(finish_with_details(gated.digest, "hub/a"));
    run(&mut world, Op::DeleteRepository { name: name("hub/a"), force: true }).unwrap();
    assert_eq!(world.tables().former_counts(&gated.digest, ScanType::Enhanced).unwrap(), Some(result(1).all_counts));

    world.ok(Op::RescanImages([&first, &second].map(|image| (name("hub/b"), image.digest)).into()));
    assert_eq!(queue(&world), [second.digest, first.digest]);
    run(&mut world, Op::ExpediteScan { repository: name("hub/b"), digest: first.digest }).unwrap();
    assert_eq!(queue(&world), [first.digest, second.digest]);
}

#[test]
fn a_failed_recheck_is_repeated_with_the_next_database_unless_the_image_never_had_a_result() {
    let failure = Some(ScanFailure::new("Trivy failed", false));
    let failed = ImageScan { failure, failures: 9, requested_at: [Some(START); 2], ..ImageScan::default() };
    let is_due = |has_result| ImageScan { has_result, ..failed.clone() }.is_due(Some(ScanType::Basic), Some(START));
    assert_eq!([true, false].map(is_due), [true, false]);
}
