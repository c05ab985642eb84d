//! Tests that failed backups and operators' mistakes cost nothing that a good backup has, in a bucket or a folder.

use std::fs;

use flotilla_aws::ecr::{CreatePullThroughCacheRule, CreatePullThroughCacheRuleInput};
use flotilla_base::{ByteLen, Glob, Timestamp};
use flotilla_cli::Progress;
use flotilla_oci::Digest;
use flotilla_registry::{
    Prefix, Settings,
    cache_rule::{CacheRuleOptions, Origin},
    document::CacheRuleContent,
};
use flotilla_runtime::Host;
use flotilla_state::{LinkBlob, MAX_LEVEL, ObjectChange, Op, PushBlob, Refounding};
use flotilla_storage::{Passphrase, data_folder::DataFolder};

use super::{
    fixture::{Fixture, URL, digest, json, options},
    test_server::Server,
};
use crate::{
    backup::{
        BackupError, Report,
        arguments::BlobChoice,
        choice,
        create::{self, BackupOptions},
        drill,
        index::{BackupEntry, INDEX},
        lineage::Ancestry,
        restore::{self, OpenBackup},
        tests::target,
        turn::Turn,
    },
    test_node,
};

const KEPT: &str = "the passphrase that the operator keeps";
/// A blob that no node has.
const ABSENT: Digest = Digest::Sha256([7; 32]);

/// Starts a node, and returns it with the path of a folder for its backups.
async fn start() -> (Fixture, String) {
    let fixture = Fixture::new(Server::default()).await;
    let folder = fixture.dir.path().join("saved").display().to_string();
    (fixture, folder)
}

fn with_passphrase(text: &str, keep: u32) -> BackupOptions {
    BackupOptions { passphrase: Some(text.to_owned().into()), ..options(keep) }
}

async fn push_absent(fixture: &Fixture) {
    fixture.propose(Op::PushBlob(Box::new(PushBlob { digest: ABSENT, ..fixture.push_op(0) }))).await;
}

#[tokio::test]
async fn another_passphrase_or_none_pushes_out_no_backup_until_it_is_confirmed() {
    let (fixture, folder) = start().await;
    for (to, other) in [(URL, options(1)), (&folder, with_passphrase("the passphrase of another node", 1))] {
        assert_eq!(fixture.back_up_with(to, &with_passphrase(KEPT, 1)).await.unwrap().warning, None);
        for _ in 0..2 {
            let report = fixture.back_up_with(to, &other).await.unwrap();
            assert!(report.warning.is_some() && report.has_later_passphrase, "{report:?}");
        }
        let (set, kept) = (fixture.set(to).await.unwrap(), Passphrase::of(KEPT.as_bytes()));
        let error = restore::decrypt_keys(&set, set.find(None).unwrap(), Some(&kept)).await.unwrap_err();
        assert!(set.backups().len() == 2 && matches!(error, BackupError::OtherPassphrase { .. }), "{error}");

        let report = fixture.back_up_with(to, &BackupOptions { replaces_passphrase: true, ..other }).await.unwrap();
        assert!(report.warning.is_none() && !report.has_later_passphrase, "{report:?}");
        assert_eq!(json(&report)["olderRemoved"], 2);
    }
    fs::write(format!("{folder}/{}", fixture.set(&folder).await.unwrap().backups()[0].keys()), "damaged").unwrap();
    assert!(fixture.verify(&folder).await.1.is_some());
}

#[tokio::test]
async fn a_backup_pushes_out_none_that_restores_more() {
    let (fixture, folder) = start().await;
    fixture.back_up_with(&folder, &options(1)).await.unwrap();
    push_absent(&fixture).await;
    for blobs in [BlobChoice::Pushed, BlobChoice::None, BlobChoice::None] {
        fixture.back_up_with(&folder, &BackupOptions { blobs, ..options(1) }).await.unwrap();
    }
    let set = fixture.set(&folder).await.unwrap();
    let kept = Vec::from_iter(set.backups().iter().map(|backup| (backup.is_good(), backup.has_blobs())));
    assert_eq!(kept, [(true, true), (false, true), (false, false)]);
    assert!(fixture.verify(&folder).await.1.is_some(), "a backup without blobs must not hide what the others lack");
}

#[tokio::test]
async fn failed_attempts_leave_no_states_and_no_keep_lists() {
    let (fixture, folder) = start().await;
    fs::create_dir(&folder).unwrap();
    fs::write(format!("{folder}/blobs"), "a file is in the way").unwrap();
    fixture.back_up_with(&folder, &options(1)).await.unwrap_err();
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 2, "only the lock may be added");

    fixture.use_bucket([None, None]).await;
    let (node, before) = (&fixture.client, fixture.server.names(""));
    let lost = Turn { node, id: 1, length: std::time::Duration::from_secs(9) };
    create::create(node, &fixture.storage(URL), &options(1), Some(&lost), &mut Progress::hidden()).await.unwrap_err();
    assert_eq!(fixture.server.names(""), before);
}

#[tokio::test]
async fn a_lost_object_costs_only_its_blob_and_fails_the_drill() {
    let (fixture, folder) = start().await;
    fixture.use_bucket([None, None]).await;
    push_absent(&fixture).await;
    let object = fixture.node.consensus.view().load().tables().blob(&digest(0)).unwrap().unwrap().object().copied();
    fixture.propose(Op::ChangeObject(Box::new(ObjectChange { digest: ABSENT, expected: None, object }))).await;
    let report = json(&fixture.back_up_with(&folder, &options(1)).await.unwrap());
    assert!(report["blobs"] == 2 && report["missingBlobs"][0] == ABSENT.to_string(), "{report}");

    // No pull asks for the blob, as with the layer of an archived image.
    let (machine, mut scratch) = (fixture.storage(URL).machine, drill::Scratch::default());
    let DrillLine { options, client } = clap::Parser::parse_from(["drill", "--from", &folder]);
    let drilled =
        drill::drill(&machine, &options, &client, MAX_LEVEL, test_node::start, &mut scratch, &mut Progress::hidden())
            .await
            .unwrap();
    scratch.stop_node().await;
    assert!(drilled.problem().is_some() && drilled.text().contains(&ABSENT.to_string()), "{drilled:?}");
}

#[derive(clap::Parser)]
struct DrillLine {
    #[command(flatten)]
    options: flotilla_cli::DrillOptions,
    #[command(flatten)]
    client: flotilla_cli::ClientOptions,
}

#[tokio::test]
async fn a_cached_blob_is_backed_up_once_it_has_no_upstream() {
    let cached: Digest = "sha256:2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881".parse().unwrap();
    for way in ["deleted", "replaced by a broader rule", "filtered", "offline", "all offline"] {
        let ((fixture, _), prefix) = (start().await, "quay".parse::<Prefix>().unwrap());
        let rule = CreatePullThroughCacheRuleInput {
            ecr_repository_prefix: "quay".into(),
            upstream_registry_url: "quay.io".into(),
            ..Default::default()
        };
        fixture.client.call::<CreatePullThroughCacheRule>(&rule).await.unwrap();
        let mut writer = fixture.node.blobs.begin(&cached, ByteLen(1)).await.unwrap();
        writer.write("x".into()).await.unwrap();
        writer.publish().await.unwrap();
        for digest in [cached, ABSENT] {
            let origin = Some(Origin { rule: prefix.clone(), name: "a/b".parse().unwrap() });
            let (repository, size) = ("quay/a/b".parse().unwrap(), ByteLen(1));
            let link = LinkBlob { repository, expect_incarnation: None, origin, digest, size, copies: Vec::new() };
            fixture.propose(Op::LinkBlob(link)).await;
        }
        assert_eq!(fixture.back_up(1).await["blobs"], 2);
        let op = match way {
            "deleted" => Op::DeleteCacheRule { prefix },
            "replaced by a broader rule" => {
                let root = CreatePullThroughCacheRuleInput { ecr_repository_prefix: "ROOT".into(), ..rule };
                fixture.client.call::<CreatePullThroughCacheRule>(&root).await.unwrap();
                Op::DeleteCacheRule { prefix }
            }
            "filtered" => Op::PutCacheRuleOptions {
                expect_version: fixture.node.consensus.view().load().rules.get(&prefix).unwrap().version,
                prefix,
                options: Box::new(CacheRuleOptions { deny: vec![Glob("a/b".into())], ..Default::default() }),
                revalidate_after: None,
            },
            "offline" => {
                let content = CacheRuleContent { offline: true, ..CacheRuleContent::defaults(prefix) };
                Op::PutDocument { expect_revision: 0, document: Box::new(content.into()) }
            }
            _ => Op::PutAccountSetting { name: Settings::OFFLINE.into(), value: "ENABLED".into() },
        };
        fixture.propose(op).await;
        let report = fixture.back_up(1).await;
        assert!(report["blobs"] == 1 && report["blobsLostBefore"] == 1, "{way}: {report}");
        assert_eq!(fixture.count_complete().await, 1, "{way}");
        fixture.server.memory.objects().retain(|name, _| !name.contains(&cached.hex()));
        assert!(fixture.verify(URL).await.1.is_some(), "{way}");
    }
}

#[tokio::test]
async fn only_a_restore_that_took_everything_continues_the_old_cluster() {
    let (fixture, _) = start().await;
    let cluster = fixture.node.consensus.view().load().meta.cluster.unwrap().to_string();
    let scheduled = format!("{URL}/{}", choice::subfolder(&cluster));
    fixture.back_up_with("s3://images/manual", &options(1)).await.unwrap();
    for _ in 0..2 {
        fixture.back_up_with(&scheduled, &with_passphrase(KEPT, 2)).await.unwrap();
    }
    let kept = Passphrase::of(KEPT.as_bytes());
    let continues = async |name: &str, from: &str, position: usize, passphrase| {
        let set = fixture.set(from).await.unwrap();
        let (host, data, progress) = (Host::system(), fixture.dir.path().join(name), &mut Progress::hidden());
        let backup = OpenBackup::open(&set, &set.backups()[position], progress).await.unwrap();
        restore::restore(&backup, Timestamp(0), passphrase, &target(&data), progress).await.unwrap();
        let consensus = restore::start(&host, &DataFolder::acquire(&host, &data).unwrap(), MAX_LEVEL).await.unwrap();
        let view = consensus.view().load();
        consensus.stop().await;
        Refounding::recorded_time(&view.settings) == Some(backup.entry.taken_at_ms)
    };
    assert!(continues("whole", URL, 1, Some(&kept)).await);
    assert!(!continues("without-keys", URL, 1, None).await);
    assert!(!continues("manual", "s3://images/manual", 0, None).await);
    assert!(!continues("older", URL, 0, Some(&kept)).await);
    fixture.server.memory.objects().retain(|name, _| !name.contains(&digest(0).hex()));
    assert!(!continues("without-a-blob", URL, 1, Some(&kept)).await);
}

#[tokio::test]
async fn a_restore_needs_no_write_access() {
    let (fixture, _) = start().await;
    fixture.use_bucket([None, None]).await;
    fixture.back_up(1).await;
    fixture.server.faults.lock().writes_left = Some(0);
    let restored = fixture.restore(&fixture.set(URL).await.unwrap(), "new").await.unwrap();
    assert_eq!((restored.blobs.in_bucket, restored.problem()), (2, None));
    assert!(restored.text().contains("Start the node soon"), "{}", restored.text());
    fixture.server.memory.deny_reads(Some("registry/blobs/"));
    assert!(fixture.restore(&fixture.set(URL).await.unwrap(), "unreadable").await.unwrap().problem().is_some());
}

fn cluster_of(fixture: &Fixture) -> String {
    fixture.node.consensus.view().load().meta.cluster.unwrap().to_string()
}

fn scheduled(fixture: &Fixture) -> String {
    format!("{URL}/{}", choice::subfolder(&cluster_of(fixture)))
}

#[tokio::test]
async fn a_restored_cluster_hides_neither_newer_backups_nor_another_passphrase() {
    let (old, _) = start().await;
    let new = Fixture::new(old.server.clone()).await;
    let newest = old.back_up_with(&scheduled(&old), &with_passphrase(KEPT, 1)).await.unwrap().taken_at;
    let taken_at = Some(Timestamp(newest.0 - 1));
    let ancestry = Some(Ancestry { cluster: cluster_of(&old), taken_at, storage: old.storage(URL) });
    let other = || with_passphrase("the passphrase of the new machine", 1);
    let (to, schedule) = (scheduled(&new), BackupOptions { ancestry, ..other() });
    assert!(new.back_up_with(&to, &schedule).await.unwrap().has_later_passphrase);
    new.back_up_with(&to, &BackupOptions { replaces_passphrase: true, ..other() }).await.unwrap();
    assert_eq!(new.back_up_with(&to, &schedule).await.unwrap().warning, None);
    assert!(matches!(old.set(URL).await, Err(BackupError::Ambiguous { .. })));
}

#[tokio::test]
async fn a_backup_without_blobs_does_not_hide_the_scheduled_ones() {
    let (fixture, _) = start().await;
    fixture.back_up_with(&scheduled(&fixture), &options(1)).await.unwrap();
    fixture.propose(Op::Tick).await;
    fixture.back_up_with(URL, &BackupOptions { blobs: BlobChoice::None, ..options(1) }).await.unwrap();
    assert!(matches!(fixture.set(URL).await, Err(BackupError::Ambiguous { .. })));
}

#[tokio::test]
async fn a_deleted_file_of_a_folder_costs_at_most_its_own_backup() {
    let (fixture, folder) = start().await;
    let back_up = async |keep| {
        let report = fixture.back_up_with(&folder, &with_passphrase(KEPT, keep)).await.unwrap();
        assert_eq!((report.problem(), &report.warning, fixture.verify(&folder).await.1), (None, &None, None));
        fixture.set(&folder).await.unwrap().backups().to_vec()
    };
    fs::remove_file(format!("{folder}/{}", back_up(1).await[0].keys())).unwrap();
    fs::remove_file(format!("{folder}/{}", back_up(1).await[0].state())).unwrap();
    assert_eq!(back_up(9).await.len(), 1);
    fs::remove_file(format!("{folder}/backup.json")).unwrap();
    assert_eq!(fixture.restore(&fixture.set(&folder).await.unwrap(), "new").await.unwrap().blobs.held, 2);
    assert_eq!(back_up(9).await.len(), 2);

    let other = with_passphrase("the passphrase of another node", 1);
    fixture.back_up_with(&folder, &other).await.unwrap();
    fs::remove_file(format!("{folder}/backup.json")).unwrap();
    assert!(fixture.back_up_with(&folder, &other).await.unwrap().has_later_passphrase);
}

#[tokio::test]
async fn a_rebuilt_list_remembers_the_passphrases_and_their_confirmation() {
    let (fixture, folder) = start().await;
    let back_up = async |options: BackupOptions, loses_index: bool| {
        fixture.propose(Op::Tick).await;
        assert!(!loses_index || fs::remove_file(format!("{folder}/{INDEX}")).is_ok());
        fixture.back_up_with(&folder, &options).await.unwrap()
    };
    let other = || with_passphrase("the passphrase of another node", 9);
    back_up(with_passphrase(KEPT, 9), false).await;
    back_up(other(), false).await;
    assert_eq!(json(&back_up(options(1), true).await)["olderRemoved"], 0, "each passphrase must keep a backup");
    back_up(BackupOptions { replaces_passphrase: true, ..other() }, false).await;
    assert_eq!(back_up(other(), true).await.warning, None);

    back_up(with_passphrase("a second mistaken passphrase", 1), false).await;
    for loses_index in [false, true] {
        back_up(with_passphrase("a third mistaken passphrase", 1), loses_index).await;
    }
    assert_eq!(fixture.set(&folder).await.unwrap().backups().len(), 3, "each passphrase must keep a backup");
}

#[tokio::test]
async fn a_backup_that_retention_has_deleted_can_be_restored_once_its_files_are_back() {
    let (fixture, _) = start().await;
    let entry = fixture.back_up(1).await["logIndex"].to_string().parse().ok();
    let deleted = fixture.server.memory.objects().clone();
    fixture.delete(0).await;
    fixture.back_up(1).await;
    assert!(matches!(choice::choose(&fixture.storage(URL), entry).await, Err(BackupError::NoEntry(_))));
    fixture.back_up(1).await;
    fixture.server.memory.objects().extend(deleted);
    let set = choice::choose(&fixture.storage(URL), entry).await.unwrap();
    assert_eq!(fixture.restore(&set, "new").await.unwrap().problem(), None);
}

#[tokio::test]
async fn verify_reads_the_backups_that_a_restore_would_pass_over() {
    let (fixture, _) = start().await;
    fixture.back_up_with(&scheduled(&fixture), &options(1)).await.unwrap();
    let [copy, _] =
        &fixture.server.names("saved/cluster-").extract_if(.., |it| it.contains("/sha256/")).collect::<Vec<_>>()[..]
    else {
        panic!("the backup must have two copies")
    };
    fixture.back_up_with(URL, &options(1)).await.unwrap();
    assert_eq!(fixture.verify(URL).await.1, None);
    fixture.server.memory.objects().insert(copy.clone(), "damaged".into());
    let (report, problem) = fixture.verify(URL).await;
    assert!(report["from"] == URL && problem.is_some_and(|it| it.contains(&scheduled(&fixture))), "{report}");
}

#[tokio::test]
async fn a_copy_that_relies_on_the_keep_list_of_its_original_restores_but_is_not_called_safe() {
    let (fixture, _) = start().await;
    fixture.use_bucket([None, None]).await;
    fixture.back_up(1).await;
    for name in fixture.server.names("saved/") {
        let bytes = fixture.server.memory.objects()[&name].clone();
        fixture.server.memory.objects().insert(name.replacen("saved/", "archive/", 1), bytes);
    }
    let (report, problem) = fixture.verify("s3://images/archive").await;
    assert!(problem.is_some() && report["backups"][0]["damage"].to_string().contains("is a copy"), "{report}");
    let copy = fixture.set("s3://images/archive").await.unwrap();
    assert_eq!(fixture.restore(&copy, "new").await.unwrap().problem(), None);
    assert_eq!(fixture.verify(&format!("{URL}/")).await.1, None);
}

#[tokio::test]
async fn backups_that_return_to_a_bucket_stay_and_can_be_restored() {
    let (fixture, _) = start().await;
    let entry = fixture.back_up(1).await["logIndex"].to_string().parse().ok();
    let deleted = std::mem::take(&mut *fixture.server.memory.objects());
    fixture.delete(0).await;
    fixture.back_up(1).await;
    fixture.server.memory.objects().extend(deleted);
    fixture.back_up(1).await;
    let set = choice::choose(&fixture.storage(URL), entry).await.unwrap();
    assert_eq!(fixture.restore(&set, "new").await.unwrap().problem(), None);
}

#[tokio::test]
async fn a_copy_that_the_bucket_refuses_costs_only_its_blob() {
    let (fixture, _) = start().await;
    fixture.back_up(1).await;
    let (set, memory) = (fixture.set(URL).await.unwrap(), &fixture.server.memory);
    memory.deny_reads(Some("saved/copies/"));
    assert!(matches!(fixture.restore(&set, "new").await, Err(BackupError::NoBlobDelivered(_))));
    let copy = memory.objects().keys().find(|name| name.contains(&digest(0).hex())).cloned();
    memory.deny_reads(copy.as_deref());
    let restored = fixture.restore(&set, "new").await.unwrap();
    assert_eq!((restored.blobs.held, restored.blobs.missing), (1, 1));
    assert_eq!(fixture.verify(URL).await.1.unwrap(), "the bucket does not deliver 1 file");
}

#[tokio::test]
async fn a_copy_of_a_blob_that_the_cluster_has_lost_outlives_its_backup() {
    let (fixture, _) = start().await;
    fixture.back_up(1).await;
    fixture.node.blobs.remove(&digest(0)).await.unwrap();
    fixture.server.memory.objects().retain(|name, _| !name.ends_with("/state"));
    assert!(!fixture.back_up_with(URL, &options(1)).await.unwrap().is_good());
    assert_eq!(fixture.restore(&fixture.set(URL).await.unwrap(), "new").await.unwrap().blobs.held, 2);
}

#[tokio::test]
async fn a_failed_backup_without_a_passphrase_confirms_nothing() {
    let (fixture, _) = start().await;
    fixture.back_up_with(URL, &with_passphrase(KEPT, 1)).await.unwrap();
    push_absent(&fixture).await;
    let report = fixture.back_up_with(URL, &BackupOptions { replaces_passphrase: true, ..options(1) }).await.unwrap();
    assert!(report.problem().is_some() && report.has_later_passphrase, "{report:?}");
}

#[tokio::test]
async fn a_passphrase_that_was_confirmed_without_blobs_is_remembered() {
    let (fixture, _) = start().await;
    let confirmed = BackupOptions { replaces_passphrase: true, blobs: BlobChoice::None, ..with_passphrase(KEPT, 1) };
    fixture.back_up_with(URL, &confirmed).await.unwrap();
    for _ in 0..2 {
        assert!(fixture.back_up_with(URL, &options(1)).await.unwrap().has_later_passphrase);
    }
}

#[tokio::test]
async fn a_foreign_object_does_not_hide_the_scheduled_backups() {
    let (fixture, _) = start().await;
    fixture.back_up(1).await;
    fixture.propose(Op::Tick).await;
    fixture.back_up_with(&scheduled(&fixture), &options(1)).await.unwrap();
    fixture.server.memory.objects().insert("saved/logs//today".into(), "text".into());
    assert_eq!(fixture.set(URL).await.unwrap().storage.location.to_string(), scheduled(&fixture));
}

/// Returns the name and the content of the newest index after a change.
async fn changed_index(fixture: &Fixture, change: impl FnOnce(&mut Vec<BackupEntry>)) -> (String, bytes::Bytes) {
    let mut index = fixture.set(URL).await.unwrap().index;
    change(&mut index.backups);
    (format!("saved/{}", index.backups.last().unwrap().run.unwrap().file(INDEX)), index.encode().into())
}

#[tokio::test]
async fn verify_reports_a_needed_copy_that_vanishes_while_an_older_backup_is_dropped() {
    let (fixture, _) = start().await;
    fixture.back_up(2).await;
    fixture.back_up(2).await;
    let index = changed_index(&fixture, |backups| drop(backups.remove(0))).await;
    let memory = fixture.server.memory.clone();
    let meanwhile = async move {
        memory.objects().extend([index]);
        memory.objects().retain(|name, _| !name.contains(&digest(0).hex()));
    };
    fixture.server.faults.lock().before_get = Some(("copies/", Box::pin(meanwhile)));
    assert_eq!(fixture.verify(URL).await.1.unwrap(), "1 needed blob is not in the newest backup");
}

#[tokio::test]
async fn a_damaged_copy_is_replaced_within_a_month() {
    let (fixture, _) = start().await;
    fixture.back_up(1).await;
    let index = changed_index(&fixture, |backups| backups[0].taken_at_ms.0 -= 31 * 24 * 3_600_000).await;
    fixture.server.memory.objects().extend([index]);
    let copy = fixture.server.names("saved/copies/").remove(0);
    fixture.server.memory.objects().entry(copy).and_modify(|content| *content = vec![0; content.len()].into());
    assert_eq!(fixture.back_up(1).await["blobs"], 1);
    assert_eq!(fixture.count_complete().await, 1);
}

#[tokio::test]
async fn a_changed_list_of_copies_costs_no_copy() {
    let (fixture, _) = start().await;
    fixture.back_up(2).await;
    let list = fixture.server.names("saved/backups/").into_iter().find(|name| name.ends_with("/copies")).unwrap();
    fixture.server.memory.objects().insert(list, "flotilla keep list 1\n01\n02\nend\n".into());
    fixture.delete(0).await;
    fixture.back_up(2).await;
    assert_eq!(fixture.count_complete().await, 2);
}

#[tokio::test]
async fn an_outdated_or_lost_index_hides_no_newer_backup() {
    let (fixture, folder) = start().await;
    let newest = async |from: &str| fixture.set(from).await.unwrap().backups().last().unwrap().log_index;
    let back_up = async |to: &str| {
        fixture.propose(Op::Tick).await;
        json(&fixture.back_up_with(to, &options(9)).await.unwrap())["logIndex"].as_u64().unwrap()
    };
    back_up(&folder).await;
    let (index, outdated) = (format!("{folder}/{INDEX}"), fs::read(format!("{folder}/{INDEX}")).unwrap());
    let second = back_up(&folder).await;
    fs::write(&index, &outdated).unwrap();
    assert_eq!(newest(&folder).await, second);
    back_up(&folder).await;
    assert_eq!(fixture.set(&folder).await.unwrap().backups().len(), 3);

    let in_bucket = back_up(URL).await;
    fixture.server.memory.objects().insert(format!("saved/{INDEX}"), outdated.into());
    assert_eq!(newest(URL).await, in_bucket);

    back_up(&scheduled(&fixture)).await;
    fixture.server.memory.objects().retain(|name, _| !(name.starts_with("saved/cluster-") && name.ends_with(INDEX)));
    assert!(matches!(fixture.set(URL).await, Err(BackupError::LostIndex { .. })));
}

#[tokio::test]
async fn a_backup_with_changes_that_a_promotion_has_lost_stays() {
    let (fixture, _) = start().await;
    fixture.back_up(1).await;
    let of_lost_side =
        |backups: &mut Vec<BackupEntry>| (backups[0].cluster_epoch, backups[0].log_index) = (Some(0), 999);
    let index = changed_index(&fixture, of_lost_side).await;
    fixture.server.memory.objects().extend([index]);
    assert!(fixture.back_up(1).await["warning"].to_string().contains("--at 999-1"));
    assert_eq!(fixture.count_complete().await, 2);
}

#[tokio::test]
async fn the_replacement_of_a_copy_stays_as_long_as_a_spared_backup() {
    let (fixture, _) = start().await;
    fixture.back_up_with(URL, &with_passphrase(KEPT, 1)).await.unwrap();
    fixture.server.memory.objects().retain(|name, _| !name.contains(&digest(0).hex()));
    fixture.back_up(1).await;
    fixture.delete(0).await;
    fixture.back_up(1).await;
    assert_eq!(fixture.count_complete().await, 2);
}

#[tokio::test]
async fn verify_reports_a_keep_list_that_omits_an_object() {
    let (fixture, _) = start().await;
    fixture.use_bucket([None, None]).await;
    fixture.back_up(1).await;
    let list = fixture.server.names("registry/keep/backup-").remove(0);
    fixture.server.memory.objects().insert(list, "flotilla keep list 1\n64\nend\n".into());
    assert_eq!(fixture.verify(URL).await.1.unwrap(), "1 file is damaged");
}
