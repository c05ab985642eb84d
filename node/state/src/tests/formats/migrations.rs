//! Samples of the records and operations about migrations.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_registry::{
    Glob,
    access::PrincipalArn,
    document::{
        Document, GlobFilter, Login, Migration, MigrationRun, MigrationSettings, Requester, RunCounts, RunMode,
        RunNote, RunNoteKind,
    },
};

use super::{Fixtures, hex};
use crate::{Op, SaveMigration, migrations::note_key, tests::support::*};

fn run() -> MigrationRun {
    let counts = RunCounts {
        repositories: 1,
        finished_repositories: 2,
        images: 3,
        copied_images: 4,
        copied_blobs: 5,
        copied_bytes: 6,
        copied_settings: 7,
        failures: 8,
        differences: 9,
        not_brought: 10,
    };
    MigrationRun {
        number: 2,
        saves: 3,
        is_scheduled: true,
        started_at: Timestamp(4),
        begun_through: Some("b".into()),
        unfinished: vec!["a".into()],
        counts,
        unfinished_counts: RunCounts::default(),
        notes: 5,
        reason: Some("r".into()),
        ended_at: Some(Timestamp(6)),
        completed_at: Some(Timestamp(7)),
    }
}

fn note() -> RunNote {
    RunNote { kind: RunNoteKind::NotBrought, repository: Some(name("a")), subject: "s".into(), reason: "r".into() }
}

pub(super) fn migration_ops() -> Vec<Op> {
    let save = SaveMigration { id: "i".into(), expect_revision: 1, run: run(), first_note: 4, notes: vec![note()] };
    vec![Op::SaveMigration(Box::new(save)), Op::MakePrivate { repository: name("a") }]
}

pub(super) fn migration_records(fixtures: &mut Fixtures) {
    let principal = PrincipalArn("p".into());
    let by = Requester { principal, session_policy: None, source_ip: None, private: true, region: None };
    let settings = MigrationSettings {
        host: "h".into(),
        prefix: Some("p".into()),
        mode: RunMode::Compare,
        login: Login::Secret("s".into()),
        repositories: vec!["a".into()],
        names: GlobFilter { include: vec![Glob("a".into())], exclude: Vec::new() },
        tags: GlobFilter { include: Vec::new(), exclude: vec![Glob("b".into())] },
        anonymous_allowed: true,
        interval: Some(Duration::from_secs(60)),
    };
    let migration = Document::from(Migration { id: "i".into(), by, settings, run: Box::new(run()) });
    fixtures.record("migration", &migration);
    assert_eq!(Op::PutDocument { expect_revision: 0, document: Box::new(migration) }.properties().level, 15);
    fixtures.record("migration-note", &note());
    let kinds = (RunMode::Copy, RunMode::DryRun, RunNoteKind::Failure, RunNoteKind::Difference);
    fixtures.record("migration-kinds", &kinds);
    migration_ops().iter().for_each(|op| fixtures.operation(op));
    assert_eq!(hex(&note_key("i", 258)), "690000000102");
}
