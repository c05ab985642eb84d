//! Tests the saves and the notes of migrations.

use flotilla_registry::{Refusal, access::PrincipalArn, document::*};

use crate::{MAX_RUN_NOTES, Op, Outcome, Reply, SaveMigration, format::MIGRATION_NOTES, tests::support::*};

fn start(world: &mut World, expect_revision: u64) -> u64 {
    let principal = PrincipalArn::root("000000000000");
    let by = Requester { principal, session_policy: None, source_ip: None, private: true, region: None };
    let settings = MigrationSettings {
        host: "registry.example".into(),
        prefix: None,
        mode: RunMode::Copy,
        login: Login::Anonymous,
        repositories: Vec::new(),
        names: GlobFilter::default(),
        tags: GlobFilter::default(),
        anonymous_allowed: false,
        interval: None,
    };
    let run = Box::new(MigrationRun { number: 1, ..MigrationRun::default() });
    let document = Box::new(Migration { id: "m".into(), by, settings, run }.into());
    let Outcome::Document(record) = world.ok(Op::PutDocument { expect_revision, document }) else { panic!() };
    record.revision
}

/// Saves the run with the given number and count of saves, and two notes from the position `first_note` on.
fn save(world: &mut World, expect_revision: u64, (number, saves): (u64, u64), first_note: u32) -> Reply {
    let run = MigrationRun { number, saves, notes: first_note + 2, ..MigrationRun::default() };
    let note =
        |at: u32| RunNote { kind: RunNoteKind::Failure, repository: None, subject: at.to_string(), reason: "r".into() };
    let notes = vec![note(first_note), note(first_note + 1)];
    world.run(Op::SaveMigration(Box::new(SaveMigration { id: "m".into(), expect_revision, run, first_note, notes })))
}

fn subjects(world: &World, from: u32) -> Vec<String> {
    world.tables().migration_notes("m", from, 10).unwrap().into_iter().map(|note| note.subject).collect()
}

#[test]
fn a_save_counts_once_and_never_follows_a_newer_change() {
    let mut world = World::new();
    let revision = start(&mut world, 0);
    assert_eq!(save(&mut world, revision, (1, 1), 0), Ok(Outcome::Done));
    assert_eq!(save(&mut world, revision, (1, 1), 0), Ok(Outcome::Done), "a repeated save must succeed");
    assert_eq!(save(&mut world, revision, (1, 1), 2), Err(Refusal::Moved), "a former leader must not save");
    assert_eq!(save(&mut world, revision, (1, 2), 2), Ok(Outcome::Done));
    assert_eq!(subjects(&world, 1), ["1", "2", "3"]);
    start(&mut world, revision);
    assert_eq!(save(&mut world, revision, (1, 1), 0), Err(Refusal::Moved), "a replaced run must not save");
    assert!(subjects(&world, 0).is_empty());
}

#[test]
fn notes_are_bounded_and_go_with_their_run() {
    let mut world = World::new();
    let revision = start(&mut world, 0);
    save(&mut world, revision, (1, 1), MAX_RUN_NOTES - 1).unwrap();
    assert_eq!(subjects(&world, 0), ["9999"]);
    save(&mut world, revision, (2, 2), 0).unwrap();
    assert_eq!(subjects(&world, 0), ["0", "1"]);
    world.ok(Op::DeleteDocument { id: DocumentId::of::<Migration>("m"), expect_revision: revision });
    assert!(world.replica.rows(MIGRATION_NOTES).is_empty());
}
