//! Tests of the calls that a backup uses: a state snapshot, blobs by digest, and keys encrypted with a passphrase.

use flotilla_aws::{
    flotilla::{
        BackupBlobStatus, CreateBackup, CreateBackupInput, CreateRobot, CreateRobotInput, ListAuditRecords,
        ListAuditRecordsInput, ReadBackup, ReadBackupBlob, ReadBackupBlobInput, ReadBackupInput, STREAM_MEDIA_TYPE,
    },
    secretsmanager::Sensitive,
};
use flotilla_base::Secret;
use flotilla_consensus::StateRows;
use flotilla_oci::Digest;
use flotilla_service::ACCESS_KEY_PURPOSE;
use flotilla_state::BackupRow;
use flotilla_storage::ExportedKeys;
use serde_json::json;

use super::{
    push::{manifest, sha256},
    world::{KEY_ID, SECRET, World},
};

const PASSPHRASE: &str = "correct horse";

/// Reads the backup's state snapshot part by part and returns its bytes.
async fn state(world: &World, backup_id: &str, size_in_bytes: u64) -> Vec<u8> {
    let mut state = Vec::new();
    loop {
        let input = ReadBackupInput { backup_id: backup_id.to_owned(), first_byte: state.len() as u64 };
        let part = world.call::<ReadBackup>(&input).await.unwrap().part.0;
        if part.is_empty() {
            assert_eq!(state.len() as u64, size_in_bytes);
            return state;
        }
        state.extend(part);
    }
}

#[tokio::test]
async fn a_backup_exports_a_state_snapshot_blobs_and_encrypted_keys() {
    let world = World::for_pushes().await;
    // The layer is larger than one part of a read.
    let layer = vec![7; 5 << 19];
    for blob in [&b"{}"[..], &layer] {
        world.push_blob("own/app", blob).await;
    }
    assert_eq!(world.push_manifest("own/app", "v1", &manifest(&[b"{}", &layer], json!({}))).await.status, 201);

    let input = CreateBackupInput { passphrase: Some(Sensitive(PASSPHRASE.into())) };
    let made = world.call::<CreateBackup>(&input).await.unwrap();
    world.push_blob("own/later", b"later").await;
    let state = state(&world, &made.backup_id, made.size_in_bytes).await;
    let path = world.dir().join("state-of-backup");
    std::fs::write(&path, state).unwrap();
    let file = std::fs::File::open(&path).unwrap();
    let mut rows = StateRows::over(&file).unwrap();
    assert_eq!(rows.applied().0, made.log_index);
    let mut blobs: Vec<Digest> = Vec::new();
    while let Some(page) = rows.page().unwrap() {
        for (table, key, row) in page {
            if let BackupRow::Blob(digest, record) = BackupRow::read(table, &key, &row).unwrap() {
                assert!(record.is_durable() && record.is_referenced());
                blobs.push(digest);
            }
        }
    }
    let mut pushed: [Digest; 2] = [sha256(b"{}"), sha256(&layer)].map(|digest| digest.parse().unwrap());
    pushed.sort();
    assert_eq!(blobs, pushed, "the backup must not list blobs that were pushed after it began");

    let keys = made.keys.unwrap().0;
    let passphrase = |text: &str| Secret::from(text.to_owned());
    assert!(ExportedKeys::from_wrapped(&keys, &passphrase("another passphrase")).is_none());
    let keys = ExportedKeys::from_wrapped(&keys, &passphrase(PASSPHRASE)).unwrap();
    let root = world.consensus.view().load().tables().access_key(KEY_ID).unwrap().unwrap();
    assert!(keys.can_decrypt(ACCESS_KEY_PURPOSE, &root.secret));

    let read = async |digest: String, first_byte| {
        let input = ReadBackupBlobInput { layer_digest: digest, first_byte, ..ReadBackupBlobInput::default() };
        world.call::<ReadBackupBlob>(&input).await.unwrap()
    };
    let first = read(sha256(&layer), 0).await;
    let second = read(sha256(&layer), first.part.0.len() as u64).await;
    assert_eq!((first.status, first.size_in_bytes), (BackupBlobStatus::Held, layer.len() as u64));
    assert!(second.part.0.len() < first.part.0.len());
    assert!([first.part.0, second.part.0].concat() == layer);
    assert_eq!(read(sha256(b"nobody's"), 0).await.status, BackupBlobStatus::Gone);
}

#[tokio::test]
async fn the_rest_of_a_blob_is_streamed_to_a_caller_that_accepts_it() {
    let world = World::for_pushes().await;
    let layer: Vec<u8> = (0..5 << 19).map(|at: u32| (at % 251) as u8).collect();
    world.push_blob("own/app", &layer).await;
    let input = |blob: &[u8], first_byte| ReadBackupBlobInput {
        layer_digest: sha256(blob),
        first_byte,
        encrypts: true,
        streams: true,
    };
    for first_byte in [0, 1001, layer.len() as u64, u64::MAX] {
        let body = flotilla_aws::json::encode(&input(&layer, first_byte));
        let reply = world.signed::<ReadBackupBlob>(&body, SECRET, "flotilla", &[]).await;
        assert_eq!((reply.status, reply.header("content-type")), (200, STREAM_MEDIA_TYPE));
        assert!(reply.body == layer.get(first_byte as usize..).unwrap_or_default(), "from {first_byte}");
    }
    assert_eq!(world.call::<ReadBackupBlob>(&input(b"other", 0)).await.unwrap().status, BackupBlobStatus::Gone);
}

#[tokio::test]
async fn a_new_export_takes_the_place_of_the_stalest() {
    let world = World::new(true).await;
    let create = async || world.call::<CreateBackup>(&CreateBackupInput::default()).await;
    let read =
        async |id: &str| world.call::<ReadBackup>(&ReadBackupInput { backup_id: id.into(), first_byte: 0 }).await;
    let mut ids = Vec::new();
    for _ in 0..5 {
        ids.push(create().await.unwrap().backup_id);
    }
    assert!(read(&ids[0]).await.is_err(), "the export that was idle longest must go");
    read(&ids[4]).await.unwrap();
    create().await.unwrap();
    assert!(read(&ids[4]).await.is_err() && read(&ids[1]).await.is_ok(), "a finished export must go first");
}

#[tokio::test]
async fn backups_are_denied_to_robots_and_audited() {
    let world = World::new(true).await;
    let robot = CreateRobotInput { robot_name: "ci".into(), ..CreateRobotInput::default() };
    let robot = world.call::<CreateRobot>(&robot).await.unwrap().access_key;
    let key = (robot.access_key_id.as_str(), robot.secret_access_key.as_str());
    let made = world.call::<CreateBackup>(&CreateBackupInput::default()).await.unwrap();
    assert_eq!(made.keys, None);
    let read = |backup_id: &str| ReadBackupInput { backup_id: backup_id.to_owned(), first_byte: 0 };
    let blob = ReadBackupBlobInput { layer_digest: sha256(b"x"), streams: true, ..ReadBackupBlobInput::default() };
    for refused in [
        world.call_as::<CreateBackup>(key, &CreateBackupInput::default()).await.unwrap_err(),
        world.call_as::<ReadBackup>(key, &read(&made.backup_id)).await.unwrap_err(),
        world.call_as::<ReadBackupBlob>(key, &blob).await.unwrap_err(),
    ] {
        assert_eq!(refused.code, "AccessDeniedException");
    }
    let unknown = world.call::<ReadBackup>(&read("0")).await.unwrap_err();
    assert!(unknown.code == "InvalidParameterException" && unknown.message.contains("backupId"), "{unknown:?}");

    let input = CreateBackupInput { passphrase: Some(Sensitive(PASSPHRASE.into())) };
    world.call::<CreateBackup>(&input).await.unwrap();
    let input = ListAuditRecordsInput { resource: Some("backup".into()), ..ListAuditRecordsInput::default() };
    let audited = world.call::<ListAuditRecords>(&input).await.unwrap().audit_records;
    let audited: Vec<_> = audited.into_iter().filter_map(|record| record.resource).collect();
    assert_eq!(audited, ["backup/with-keys", "backup"]);
    for file in std::fs::read_dir(world.dir().join("audit")).unwrap().map(Result::unwrap) {
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert!(!text.contains(PASSPHRASE) && !text.contains(SECRET));
    }
}
