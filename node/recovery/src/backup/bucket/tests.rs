//! Tests of backups in a bucket, whose requests fail or arrive late.

use std::{fs, time::Duration};

use flotilla_aws::flotilla::{FinishBackup, FinishBackupInput, HoldBackupTurn, HoldBackupTurnInput};
use flotilla_cli::{Client, Progress};
use flotilla_registry::document::BackupHistory;
use flotilla_runtime::{BucketError, Host};
use flotilla_state::MAX_LEVEL;
use flotilla_storage::data_folder::DataFolder;
use flotilla_transfer::keep_lists;

use super::{
    fixture::{Fixture, URL, digest, json, options},
    test_server::Server,
};
use crate::backup::lineage::Ancestry;
use crate::backup::{
    BackupError, Report,
    arguments::BlobChoice,
    choice,
    create::{self, BackupOptions},
    restore::{self, OpenBackup},
    turn::Turn,
};

async fn start() -> Fixture {
    Fixture::new(Server::default()).await
}

async fn ask_for_turn(node: &Client, turn_id: u64) -> bool {
    node.call::<HoldBackupTurn>(&HoldBackupTurnInput { turn_id, seconds: 120, extends: false }).await.unwrap().is_held
}

async fn end_turn(node: &Client, turn_id: u64) {
    node.call::<FinishBackup>(&FinishBackupInput { turn_id: Some(turn_id), ..Default::default() }).await.unwrap();
}

fn history(fixture: &Fixture) -> BackupHistory {
    fixture.node.consensus.view().load().documents.only().cloned().unwrap_or_default()
}

#[tokio::test]
async fn backups_share_their_copies_and_retention_removes_the_rest() {
    let fixture = start().await;
    assert_eq!(fixture.back_up(2).await["blobs"], 2);
    let second = fixture.back_up(2).await;
    assert_eq!((&second["blobs"], &second["blobsHeld"]), (&0.into(), &2.into()));
    assert_eq!(fixture.restore(&fixture.set(URL).await.unwrap(), "new").await.unwrap().blobs.held, 2);

    fixture.server.memory.objects().insert("saved/backups/notes/state".into(), "the operator's".into());
    fixture.delete(1).await;
    assert_eq!(fixture.back_up(2).await["olderRemoved"], 1);
    assert_eq!(fixture.server.names("saved/copies").len(), 2, "the kept older backup needs both");
    fixture.back_up(2).await;
    assert_eq!((fixture.server.names("saved/copies").len(), fixture.count_complete().await), (1, 2));
    assert_eq!(fixture.server.names("saved/backups").len(), 7, "two states, lists and indexes, and the notes");
}

#[tokio::test]
async fn a_run_may_fail_at_any_write_and_that_write_may_arrive_after_the_next_backup() {
    let fixture = start().await;
    for writes in 0.. {
        // The first backup ends up without the second blob, so that the failing run has to copy it.
        fixture.delete(1).await;
        fixture.back_up(1).await;
        fixture.push(1).await;
        fixture.server.faults.lock().writes_left = Some(writes);
        let outcome = fixture.back_up_with(URL, &options(1)).await;
        fixture.server.faults.lock().writes_left = None;
        assert_eq!(fixture.count_complete().await, 1, "after {writes} writes");
        let newest = fixture.back_up(1).await["logIndex"].clone();
        let late = fixture.server.deliver_late();
        assert_eq!(fixture.count_complete().await, 1, "after {writes} writes");
        assert_eq!(fixture.verify(URL).await.0["backups"][0]["logIndex"], newest, "after {writes} writes");
        assert_eq!(late == 0, outcome.is_ok_and(|report| report.problem().is_none()), "after {writes} writes");
        if late == 0 {
            assert!(writes > 4, "the run must have written a copy, a state, a list and an index, and deleted");
            break;
        }
    }
    assert_eq!(fixture.server.names("saved").len(), 6, "{:?}", fixture.server.names("saved"));
}

#[tokio::test]
async fn losing_the_newest_index_loses_only_the_newest_backup() {
    let fixture = start().await;
    for _ in 0..3 {
        fixture.back_up(9).await;
    }
    let newest = fixture.server.names("saved/").into_iter().rfind(|name| name.ends_with("backup.json")).unwrap();
    fixture.server.memory.objects().remove(&newest);
    fixture.back_up(9).await;
    assert_eq!(fixture.count_complete().await, 3);
}

#[tokio::test]
async fn incomplete_backups_do_not_push_out_the_last_complete_one() {
    let fixture = start().await;
    let complete = fixture.back_up(1).await["logIndex"].clone();
    fixture.delete(1).await;
    for _ in 0..3 {
        fixture.back_up_with(URL, &BackupOptions { blobs: BlobChoice::None, ..options(1) }).await.unwrap();
    }
    assert_eq!(
        (fixture.count_complete().await, &fixture.verify(URL).await.0["backups"][0]["logIndex"]),
        (2, &complete)
    );
    assert_eq!(fixture.back_up(1).await["olderRemoved"], 2);
    assert_eq!(fixture.server.names("saved/copies").len(), 1);
}

#[tokio::test]
async fn a_late_deletion_spares_a_blob_that_was_pushed_again() {
    let fixture = start().await;
    fixture.back_up(1).await;
    let before = fixture.server.memory.objects().clone();
    fixture.delete(1).await;
    fixture.back_up(1).await;
    // Put the deleted copy back, as if its deletion were still on its way.
    let is_copy = |name: &String| name.contains(&digest(1).hex());
    let (name, bytes) = before.into_iter().find(|(name, _)| is_copy(name)).unwrap();
    assert!(fixture.server.memory.objects().insert(name.clone(), bytes).is_none());
    fixture.push(1).await;
    fixture.back_up(1).await;
    fixture.server.memory.objects().remove(&name);
    assert_eq!(fixture.count_complete().await, 1);
}

#[tokio::test]
async fn a_run_that_lost_its_turn_neither_commits_nor_deletes() {
    let fixture = start().await;
    fixture.back_up(1).await;
    let (node, to) = (&fixture.client, fixture.storage(URL));
    for (lost_after, is_committed) in [("/state", false), ("/backup.json", true)] {
        let (before, newest) = (fixture.server.names(""), fixture.verify(URL).await.0["backups"].clone());
        assert!(ask_for_turn(node, 1).await && !ask_for_turn(node, 2).await, "there is one turn at a time");
        let other = node.clone();
        let take_over = async move {
            end_turn(&other, 1).await;
            assert!(ask_for_turn(&other, 2).await);
            end_turn(&other, 2).await;
        };
        fixture.server.faults.lock().after_put = Some((lost_after, Box::pin(take_over)));
        let turn = Turn { node, id: 1, length: Duration::from_secs(120) };
        let error = create::create(node, &to, &options(1), Some(&turn), &mut Progress::hidden()).await.unwrap_err();
        assert!(matches!(error, BackupError::LostTurn), "{error}");
        assert_eq!(fixture.verify(URL).await.0["backups"] != newest, is_committed);
        assert!(before.iter().all(|name| fixture.server.names("").contains(name)), "nothing may be deleted");
    }
}

#[tokio::test]
async fn a_keep_list_lasts_as_long_as_its_backup_is_listed() {
    let fixture = start().await;
    fixture.use_bucket([None, None]).await;
    let lists = || fixture.server.names("registry/keep/");
    fixture.back_up_with("s3://images/elsewhere", &options(1)).await.unwrap();
    let report = fixture.back_up(1).await;
    assert_eq!((&report["blobs"], &report["blobsInBucket"]), (&0.into(), &2.into()));
    assert_eq!(fixture.server.names("saved/copies"), [""; 0]);
    let first = lists();
    assert_eq!(first.len(), 2);
    assert_eq!(keep_lists::read(&fixture.server.memory, &first[0]).await.unwrap().len(), 2);

    // This run fails after its keep list, and the next one at its index.
    for writes in [1, 3] {
        fixture.server.faults.lock().writes_left = Some(writes);
        fixture.back_up_with(URL, &options(1)).await.unwrap_err();
    }
    assert!(lists().len() == 4 && fixture.count_complete().await == 1);
    fixture.server.faults.lock().writes_left = None;
    fixture.back_up(1).await;
    assert_eq!((lists().len(), fixture.count_complete().await), (2, 1));
    assert_eq!(fixture.verify("s3://images/elsewhere").await.1, None, "another location keeps its list");

    let other_bucket = json(&fixture.back_up_with("s3://other/copied", &options(1)).await.unwrap());
    assert_eq!((&other_bucket["blobs"], lists().len()), (&2.into(), 2));
}

#[tokio::test]
async fn an_object_that_is_missing_short_or_under_other_keys_is_copied() {
    for (keys, content) in [(None, None), (None, Some("short")), (Some(7), Some("hello world"))] {
        let fixture = start().await;
        let [_, name] = fixture.use_bucket([None, keys]).await;
        fixture.server.memory.objects().remove(&name);
        fixture.server.memory.objects().extend(content.map(|content| (name, content.into())));
        let report = fixture.back_up(1).await;
        assert_eq!((&report["blobs"], &report["blobsInBucket"]), (&1.into(), &1.into()), "{keys:?} {content:?}");
        if content.is_some() {
            continue;
        }
        let restored = fixture.restore(&fixture.set(URL).await.unwrap(), "new").await.unwrap();
        assert_eq!((restored.blobs.held, restored.blobs.in_bucket, restored.problem()), (2, 1, None));
        let host = Host::system();
        let data = DataFolder::acquire(&host, &fixture.dir.path().join("new")).unwrap();
        let consensus = restore::start(&host, &data, MAX_LEVEL).await.unwrap();
        let is_in_bucket = [0, 1].map(|blob| consensus.view().load().is_in_bucket(&digest(blob)));
        assert_eq!(is_in_bucket, [true, false], "the only copy of a blob must not count as cache");
        consensus.stop().await;
    }
}

#[tokio::test]
async fn a_restore_adopts_the_objects_in_the_bucket_that_it_reads() {
    let fixture = start().await;
    let [first, second] = fixture.use_bucket([None, None]).await;
    fixture.back_up(1).await;
    let set = fixture.set("s3://replica/saved").await.unwrap();
    let restored = fixture.restore(&set, "new").await.unwrap();
    assert_eq!((restored.problem(), &json(&restored)["bucket"]), (None, &"s3://replica/registry".into()));
    let list = format!("registry/keep/cluster-{}-1", restored.cluster_id);
    assert_eq!(keep_lists::read(&fixture.server.memory, &list).await.unwrap().len(), 2);

    fixture.server.memory.objects().insert(first.clone(), "abd".into());
    assert_eq!(fixture.verify(URL).await.0["damagedBlobs"][0], format!("s3://images/{first}"));
    fixture.server.memory.objects().remove(&second);
    assert_eq!(fixture.restore(&set, "lacking").await.unwrap().blobs.missing, 1);

    // Retention drops the backup, and its keep list, after a restore has read it.
    let backup = OpenBackup::open(&set, set.find(None).unwrap(), &mut Progress::hidden()).await.unwrap();
    fixture.back_up(1).await;
    let dropped = crate::backup::objects::check_keep_list(&backup).await.unwrap_err();
    assert!(matches!(dropped, BackupError::Vanished(_)), "{dropped}");
    fixture.server.memory.objects().retain(|name, _| !name.contains("keep/backup-"));
    let problem = fixture.restore(&fixture.set(URL).await.unwrap(), "bare").await.unwrap().problem().unwrap();
    assert!(problem.contains("keep list"), "{problem}");
    assert!(fixture.verify(URL).await.0["backups"][0]["damage"].as_str().unwrap().contains("keep list"));
}

#[tokio::test]
async fn only_a_backup_that_lacks_nothing_is_recorded() {
    let fixture = start().await;
    let without_blobs = BackupOptions { blobs: BlobChoice::None, ..options(1) };
    fixture.back_up_with(URL, &without_blobs).await.unwrap();
    fixture.server.memory.fail_with(Some(BucketError::Denied("no".into())));
    let denied = fixture.back_up_with(URL, &options(1)).await.unwrap_err().chain();
    assert!(denied.contains(URL) && denied.contains("refuses access"), "{denied}");
    assert_eq!((history(&fixture).last_good, history(&fixture).turn), (None, None));
    fixture.server.memory.fail_with(None);

    let folder = fixture.dir.path().join("copy").display().to_string();
    assert_eq!(json(&fixture.back_up_with(&folder, &options(1)).await.unwrap())["isRecorded"], true);
    let good = history(&fixture).last_good.unwrap();
    assert_eq!(good.destination, folder);

    // No node has this blob.
    let mut push = fixture.push_op(0);
    push.digest = format!("sha256:{}", "ab".repeat(32)).parse().unwrap();
    fixture.propose(flotilla_state::Op::PushBlob(Box::new(push))).await;
    assert!(fixture.back_up_with(URL, &options(1)).await.unwrap().problem().is_some());
    assert_eq!(history(&fixture).last_good, Some(good));
}

#[tokio::test]
async fn a_location_means_the_cluster_that_continues_the_others_or_none() {
    let old = start().await;
    let new = Fixture::new(old.server.clone()).await;
    let id = |fixture: &Fixture| fixture.node.consensus.view().load().meta.cluster.unwrap().to_string();
    for parent in [URL.to_owned(), old.dir.path().join("saved").display().to_string()] {
        let place = |fixture: &Fixture| format!("{parent}/{}", choice::subfolder(&id(fixture)));
        let chosen = async || old.set(&parent).await.map(|set| set.storage.location.to_string());
        let tick = async |fixture: &Fixture| fixture.propose(flotilla_state::Op::Tick).await;
        old.back_up_with(&parent, &options(2)).await.unwrap();
        tick(&old).await;
        old.back_up_with(&place(&old), &options(2)).await.unwrap();
        assert_eq!(chosen().await.unwrap(), place(&old), "the schedule's backup is newer than the command's");

        new.back_up_with(&place(&new), &options(2)).await.unwrap();
        let choices = chosen().await.unwrap_err().to_string();
        assert!(choices.contains(&place(&old)) && choices.contains(&place(&new)), "{choices}");

        tick(&new).await;
        let ancestry = Ancestry { cluster: id(&old), taken_at: None, storage: old.storage(&parent) };
        let restored = BackupOptions { ancestry: Some(ancestry), ..options(2) };
        new.back_up_with(&place(&new), &restored).await.unwrap();
        assert_eq!(chosen().await.unwrap(), place(&new));
        tick(&old).await;
        old.back_up_with(&place(&old), &options(2)).await.unwrap();
        assert!(matches!(chosen().await, Err(BackupError::Ambiguous { .. })), "the old cluster is still running");
    }
}

#[tokio::test]
async fn backups_that_were_copied_to_the_other_medium_can_be_read_but_not_extended() {
    let fixture = start().await;
    fixture.back_up(1).await;
    let root = fixture.dir.path();
    for (name, bytes) in fixture.server.memory.objects().iter() {
        fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
        fs::write(root.join(name), bytes).unwrap();
    }
    let plain = fixture.storage(&root.join("plain").display().to_string());
    fixture.back_up_with(&plain.location.to_string(), &options(1)).await.unwrap();
    let state = fixture.set(&plain.location.to_string()).await.unwrap().backups()[0].state();
    let blobs = [0, 1].map(|blob| format!("blobs/sha256/{}/{}", &digest(blob).hex()[..2], digest(blob).hex()));
    for name in blobs.into_iter().chain([state, "backup.json".to_owned()]) {
        let bytes = plain.read_small(&name).await.unwrap().unwrap();
        fixture.server.memory.objects().insert(format!("plain/{name}"), bytes.into());
    }
    for copied in [&root.join("saved").display().to_string(), "s3://images/plain"] {
        let (report, problem) = fixture.verify(copied).await;
        assert_eq!((&report["backups"][0]["blobs"]["held"], problem), (&2.into(), None), "{copied}");
        assert!(matches!(fixture.back_up_with(copied, &options(1)).await, Err(BackupError::OtherLayout(_))));
    }
}

#[tokio::test]
async fn a_backup_that_the_other_side_of_a_promotion_overtakes_neither_hides_nor_is_hidden() {
    for (run, epoch, refusal) in
        [("0000000000001-00000000", 2, "of epoch 2"), ("99999999999999-00000000", 1, "began later")]
    {
        let fixture = start().await;
        fixture.back_up(1).await;
        let name = fixture.server.names("saved/backups").into_iter().find(|name| name.ends_with("/backup.json"));
        let (server, name) = (fixture.server.clone(), name.unwrap());
        let other_side = async move {
            let mut objects = server.memory.objects();
            let mut index: serde_json::Value = serde_json::from_slice(&objects[&name]).unwrap();
            (index["backups"][0]["clusterEpoch"], index["backups"][0]["run"]) = (epoch.into(), run.into());
            objects.insert(name, index.to_string().into());
        };
        fixture.server.faults.lock().after_put = Some(("/state", Box::pin(other_side)));
        let error = fixture.back_up_with(URL, &options(1)).await.unwrap_err();
        assert!(error.to_string().contains(refusal), "{error}");
    }
}
