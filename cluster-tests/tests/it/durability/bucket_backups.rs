//! Tests scheduled backups, and backups in a bucket.

use std::{
    fs,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use cluster_tests::{
    Client, Cluster, Content, Flotilla, Image,
    aws::Aws,
    clients::{ObjectServer, required},
    cluster::Builder,
    process::{self, ANY_DISK, files_below},
    wait_for, wait_for_some,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    encryption::fixture::{MARKER, create_plain_repository, create_repository, files_with, marked_image},
    support::{
        common::{MIB, WAIT_TIMEOUT, blob_path, client, pull},
        damage::{blob_file, start_accepting_pushes},
        push,
    },
};

const APP: &str = "own/app";
const SECRET: &str = "own/secret";
const DISK_SIZE: &str = "FLOTILLA_STORAGE_MAX_BYTES";

/// An object server, and a folder with a passphrase.
struct Site {
    server: ObjectServer,
    folder: TempDir,
}

impl Site {
    fn new(server: ObjectServer) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("passphrase"), "correct horse battery staple\n").unwrap();
        Self { server, folder }
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    /// Runs a command with the usual AWS variables, and returns its report or else its error.
    #[track_caller]
    fn run(&self, line: &str, exit_code: i32) -> Value {
        let mut command = Command::new(crate::FLOTILLA);
        command.args(line.split(' ')).env_remove("AWS_PROFILE").envs(self.server.variables());
        report_of(command.current_dir(self.folder.path()), exit_code)
    }

    #[track_caller]
    fn back_up(&self, node: &Flotilla, to: &str) -> Value {
        self.run(
            &format!("backup --to {to} --data {} --passphrase-file passphrase --keep 1", node.folder().display()),
            0,
        )
    }

    #[track_caller]
    fn restore(&self, from: &str, name: &str) -> Value {
        self.run(&format!("restore --from {from} --data {name} --passphrase-file passphrase --if-empty"), 0)
    }

    /// Starts a standalone node in the folder `name`. Its cache is too small for a large layer.
    #[track_caller]
    fn serve(&self, name: &str, tables: &str) -> Flotilla {
        let (data, config) = (self.path(name), self.path(&format!("{name}.toml")));
        let http = "[http]\nlisten = [\"127.0.0.1:0\"]\ndrain_delay_seconds = 0\n";
        fs::write(&config, format!("[node]\ndata_dir = {data:?}\n{ANY_DISK}{http}{tables}")).unwrap();
        let builder = process::Builder::new(crate::FLOTILLA).env(DISK_SIZE, "2 MiB");
        builder.data(Path::new(&data)).serve(Path::new(&config)).start()
    }

    /// Returns the key of a blob's object.
    fn object(&self, blob: &Content) -> Option<String> {
        self.server.list(&format!("registry/blobs/{}/", blob.digest().replace(':', "/"))).pop().map(|(key, _)| key)
    }
}

#[track_caller]
fn report_of(command: &mut Command, exit_code: i32) -> Value {
    let output = command.arg("--json").output().unwrap();
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(exit_code), "{command:?}\n{out}\n{err}");
    serde_json::from_str(&out).unwrap_or_else(|_| err.into())
}

fn gauge(node: &Flotilla, name: &str) -> f64 {
    node.metrics().sum(&format!("flotilla_{name}"), &[]).unwrap()
}

/// Waits for a good backup whose state is newer than this call.
#[track_caller]
fn wait_for_backup(node: &Flotilla) {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    wait_for("a scheduled backup", WAIT_TIMEOUT, || gauge(node, "backup_last_good_timestamp_seconds") > now);
}

#[track_caller]
fn wait_until_stored(node: &Flotilla, blobs: usize) {
    wait_for("the bucket to have every blob", WAIT_TIMEOUT, || gauge(node, "bucket_blobs") >= blobs as f64);
}

/// Returns a client that signs in to a restored node with the old root key.
fn root(node: &Flotilla, old: &Aws) -> Client {
    push::signed_in(client(node), old)
}

/// Returns how many scheduled backups each node has made.
fn made_by(cluster: &Cluster) -> [usize; 3] {
    [0, 1, 2].map(|node| cluster.node(node).log().iter().filter(|it| it.contains("made a scheduled backup")).count())
}

#[test]
fn a_scheduled_backup_restores_more_than_the_disks_hold_and_the_schedule_goes_on() {
    let Some(site) = required(ObjectServer::minio(), "minio").map(Site::new) else { return };
    let (server, url) = (&site.server, site.server.url("saved"));
    let tables = format!(
        "[bucket]\n{}[backup]\nto = {url:?}\nevery_seconds = 2\nkeep = 2\npassphrase_file = {:?}\n",
        server.section("registry"),
        site.path("passphrase")
    );
    let builder = Builder::new(crate::FLOTILLA, 3).env(DISK_SIZE, "8 MiB");
    let began = Instant::now();
    let mut cluster = start_accepting_pushes(builder.config(&tables));
    let aws = cluster.aws(0);
    create_repository(&cluster, SECRET, &aws.create_key());
    let mut images = vec![(SECRET, marked_image(4400, 2 * MIB))];
    images.extend((4401..4405).map(|seed| (APP, Image::oci(seed, &[3 * MIB]))));
    for (number, (repository, image)) in images.iter().enumerate() {
        push::image(&push::root(&cluster, 0), repository, &format!("v{number}"), image);
        wait_until_stored(cluster.node(0), 2 * (number + 1));
    }
    wait_for_backup(cluster.node(0));
    let made = made_by(&cluster);
    assert!(made.iter().sum::<usize>() as u64 <= began.elapsed().as_secs() / 2 + 1, "one for each interval: {made:?}");

    let mut victims = vec![cluster.leader(0), (0..3).max_by_key(|node| made[*node]).unwrap()];
    victims.dedup();
    for victim in victims {
        cluster.kill(victim);
        wait_for_backup(cluster.node((victim + 1) % 3));
        cluster.restart(victim);
    }
    cluster.wait_until_healthy();
    (0..3).for_each(|node| cluster.kill(node));

    let before = server.list("");
    let verified = site.run(&format!("backup verify {url}"), 0);
    assert_eq!(
        (verified["backups"].as_array().unwrap().len(), &verified["backups"][1]["blobs"]["inBucket"]),
        (2, &json!(10))
    );
    let drill = format!("dr drill --from {url} --passphrase-file passphrase --scratch .");
    let drilled = site.run(&drill, 0);
    assert_eq!((&drilled["images"]["whole"], &drilled["blobsInBucket"]), (&json!(5), &json!(10)), "{drilled}");
    assert_eq!(server.list(""), before, "a drill must not change the bucket");

    let restored = site.restore(&url, "new");
    assert_eq!((&restored["from"], &restored["bucket"]), (&verified["from"], &json!(server.url("registry"))));
    let on_disk: u64 =
        files_below(Path::new(&site.path("new/blobs"))).iter().map(|it| it.metadata().unwrap().len()).sum();
    assert!(on_disk < MIB, "the restore has copied {on_disk} bytes");
    assert_eq!(site.restore(&url, "new")["isSkipped"], true);
    let mut new = site.serve("new", &tables);
    for (number, (repository, image)) in images.iter().enumerate() {
        pull(&root(&new, &aws), repository, &format!("v{number}"), image);
    }
    (0..2).for_each(|_| wait_for_backup(&new));
    assert_eq!(site.back_up(&new, "copy")["blobs"], 10, "a folder must get the blobs for which the node has no room");
    assert!(new.terminate().success());
    let after = server.list("");
    let is_kept = |object: &(String, u64)| after.contains(object) || object.0.contains("/uploads/");
    assert!(before.iter().all(is_kept), "the old cluster's backups must stay:\n{before:?}\n{after:?}");
    let own = format!("{url}/cluster-{}", restored["clusterId"].as_str().unwrap());
    assert_eq!(site.run(&format!("backup verify {url}"), 0)["from"], own);

    for (_, image) in &images[..2] {
        let key = site.object(&image.layers()[0]).unwrap();
        let mut bytes = server.get(&key);
        bytes[MIB as usize] ^= 1;
        server.put(&key, &bytes);
    }
    let drilled = site.run(&drill, 1);
    assert_eq!((&drilled["images"]["incomplete"], &drilled["damagedInBucket"]), (&json!(2), &json!(2)), "{drilled}");
}

#[test]
fn a_sweep_spares_what_a_kept_backup_or_a_restored_cluster_needs() {
    let Some(site) = required(ObjectServer::minio(), "minio").map(Site::new) else { return };
    let server = &site.server;
    let tables = format!(
        "[collection]\ngrace_seconds = 10\nobject_grace_seconds = 10\nevery_seconds = 1\n[bucket]\n{}",
        server.section("registry")
    );
    let old = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1).config(&tables));
    let (node, aws) = (old.node(0), old.aws(0));
    let [shared, kept, unneeded] = [4410, 4411, 4412].map(|seed| Image::oci(seed, &[5000]));
    let push = |tag: &str, image: &Image, blobs| {
        push::image(&push::root(&old, 0), APP, tag, image);
        wait_until_stored(node, blobs);
    };
    push("shared", &shared, 2);
    site.back_up(node, &server.url("saved"));
    site.restore(&server.url("saved"), "beside");
    let beside = site.serve("beside", &tables);
    push("kept", &kept, 4);
    assert_eq!(site.back_up(node, &server.url("saved"))["blobsInBucket"], 4);
    push("unneeded", &unneeded, 6);
    // Take the shared layer out of the backup's list, so that only the restored cluster's list names it.
    let [(list, _)] = &server.list("registry/keep/backup-")[..] else { panic!("one backup must have one list") };
    let object = site.object(&shared.layers()[0]).unwrap();
    let text = String::from_utf8(server.get(list)).unwrap();
    server.put(list, text.replace(object.rsplit('-').next().unwrap(), "").as_bytes());

    aws.ecr("DeleteRepository", &json!({"repositoryName": APP, "force": true}));
    aws.ecr("CreateRepository", &json!({"repositoryName": SECRET}));
    wait_for("the sweep", WAIT_TIMEOUT, || {
        // State time advances only once a minute while nothing changes.
        thread::sleep(Duration::from_millis(300));
        aws.ecr("PutImageTagMutability", &json!({"repositoryName": SECRET, "imageTagMutability": "MUTABLE"}));
        unneeded.blobs.iter().all(|blob| site.object(blob).is_none())
    });
    pull(&root(&beside, &aws), APP, "shared", &shared);
    site.restore(&server.url("saved"), "later");
    pull(&root(&site.serve("later", &tables), &aws), APP, "kept", &kept);
}

#[test]
fn a_push_repairs_the_encrypted_images_of_a_restore_without_the_passphrase() {
    let Some(site) = required(ObjectServer::minio(), "minio").map(Site::new) else { return };
    let (url, tables) = (site.server.url("saved"), format!("[bucket]\n{}", site.server.section("registry")));
    let old = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1).config(&tables));
    let (aws, image) = (old.aws(0), marked_image(4415, 5000));
    create_repository(&old, SECRET, &aws.create_key());
    push::image(&push::root(&old, 0), SECRET, "v1", &image);
    wait_until_stored(old.node(0), 2);
    assert_eq!(site.back_up(old.node(0), &url)["blobsInBucket"], 2);
    let line = format!("restore --from {url} --data new --credentials {}", old.node(0).credentials().display());
    assert_eq!(site.run(&line, 1)["blobs"]["missing"], 2);
    let new = site.serve("new", &tables);
    let client = root(&new, &aws);
    // A client uploads only what a lookup does not find.
    let lookup = || client.request("HEAD", &blob_path(SECRET, &image.layers()[0]), &[], b"").status;
    wait_for("the lookup to miss the layer", WAIT_TIMEOUT, || lookup() == 404);
    push::image(&client, SECRET, "v1", &image);
    pull(&client, SECRET, "v1", &image);
    assert_eq!(files_with(MARKER, site.folder.path()), [""; 0]);
}

#[test]
fn commands_copy_everything_to_a_server_without_conditional_writes() {
    let Some(site) = required(ObjectServer::garage(), "garage").map(Site::new) else { return };
    let cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1));
    let (aws, url) = (cluster.aws(0), site.server.url("saved"));
    create_repository(&cluster, SECRET, &aws.create_key());
    let (large, secret) = (Image::oci(4420, &[9 * MIB, 1000]), marked_image(4421, 3 * MIB / 2));
    push::image(&push::root(&cluster, 0), APP, "v1", &large);
    push::image(&push::root(&cluster, 0), SECRET, "v1", &secret);
    // The AWS variables belong to Flotilla here, as after `flotilla env`.
    let back_up = || {
        let arguments = ["backup", "--to", &url, "--passphrase-file", &site.path("passphrase"), "--keep", "2"];
        let mut command = cluster.node(0).command(&arguments);
        command.env("AWS_ENDPOINT_URL", cluster.node(0).endpoint()).envs(site.server.variables_apart());
        report_of(&mut command, 0)["blobs"].as_u64().unwrap()
    };
    let copied = thread::scope(|scope| [(); 3].map(|()| scope.spawn(back_up)).map(|run| run.join().unwrap()));
    assert_eq!(copied.iter().sum::<u64>(), 5, "backups must take turns, and share their copies: {copied:?}");
    let verified = site.run(&format!("backup verify {url}"), 0);
    assert_eq!((verified["backups"].as_array().unwrap().len(), &verified["blobs"]), (2, &json!(5)), "{verified}");
    for (key, _) in site.server.list("saved/").iter().filter(|(key, _)| key.contains(".enc")) {
        assert!(!String::from_utf8_lossy(&site.server.get(key)).contains(MARKER), "{key}");
    }
    assert_eq!(site.restore(&url, "new")["bucket"], Value::Null);
    assert_eq!(files_with(MARKER, site.folder.path()), [""; 0]);
    let new = site.serve("new", "");
    pull(&root(&new, &aws), APP, "v1", &large);
    pull(&root(&new, &aws), SECRET, "v1", &secret);
    assert!(site.run("dr drill --data none --passphrase-file passphrase", 2).to_string().contains("--passphrase-file"));
    assert!(site.run(&format!("restore --from {url}/x --data none"), 2).to_string().contains("holds no backup"));
}

#[test]
fn a_schedule_reports_its_failure_recovers_and_ends_with_its_setting() {
    let folder = tempfile::tempdir().unwrap();
    let (to, data) = (folder.path().join("saved"), folder.path().join("data"));
    fs::write(&to, "a file is in the way").unwrap();
    let config = data.with_extension("toml");
    let plain = format!("[node]\ndata_dir = {data:?}\n{ANY_DISK}[http]\nlisten = [\"127.0.0.1:0\"]\n");
    fs::write(&config, format!("{plain}[backup]\nto = {to:?}\nevery_seconds = 1\nkeep = 1\n")).unwrap();
    let mut node = process::Builder::new(crate::FLOTILLA).data(&data).serve(&config).arg_once("--init").start();
    let status = |node: &Flotilla| report_of(&mut node.command(&["dr", "status"]), 0)["backups"].take();
    let failure = wait_for_some("the failure", WAIT_TIMEOUT, || status(&node)["failure"].as_str().map(str::to_owned));
    assert!(failure.contains(to.to_str().unwrap()), "{failure}");
    fs::remove_file(&to).unwrap();
    wait_for_backup(&node);
    assert_eq!(status(&node)["failure"], Value::Null);

    node.kill();
    fs::write(&config, plain).unwrap();
    node.start_again();
    wait_for("the schedule to end", WAIT_TIMEOUT, || status(&node)["scheduledTo"].is_null());
    let verified = report_of(node.command(&["backup", "verify"]).arg(&to), 0);
    assert_eq!(verified["from"], status(&node)["lastGoodTo"]);
}

#[test]
fn an_incomplete_scheduled_backup_is_repeated_once_its_blob_is_back_even_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let schedule = format!("[backup]\nto = {:?}\nevery_seconds = 86400", folder.path());
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1).config(&schedule));
    wait_for("the first backup", WAIT_TIMEOUT, || gauge(cluster.node(0), "backup_last_good_timestamp_seconds") > 0.0);
    let image = Image::oci(7_310, &[1_000]);
    push::image(&push::root(&cluster, 0), APP, "v1", &image);
    cluster.node_mut(0).kill();
    fs::remove_file(blob_file(&cluster, 0, &image.layers()[0])).unwrap();
    cluster.node_mut(0).start_again();

    cluster.node(0).run(&["backup", "create"]);
    let failure =
        |cluster: &Cluster| report_of(&mut cluster.node(0).command(&["dr", "status"]), 0)["backups"]["failure"].take();
    wait_for("the incomplete backup", WAIT_TIMEOUT, || failure(&cluster).to_string().contains("not in the backup"));
    cluster.node_mut(0).kill();
    cluster.node_mut(0).start_again();
    push::blob(&push::root(&cluster, 0), APP, &image.layers()[0]);
    wait_for("a complete backup", WAIT_TIMEOUT, || failure(&cluster).is_null());
}

#[test]
fn a_backup_without_a_majority_says_why_it_is_not_good() {
    let (folder, mut cluster) = (tempfile::tempdir().unwrap(), Builder::new(crate::FLOTILLA, 3).start());
    let line = ["backup", "create", "--to", folder.path().to_str().unwrap()];
    wait_for("a good backup", WAIT_TIMEOUT, || !cluster.node(0).run(&line).contains("not good"));
    [1, 2].into_iter().for_each(|node| cluster.kill(node));
    let text = cluster.node(0).run(&line);
    assert!(text.contains("not good") && text.contains("no majority"), "{text}");
}

#[test]
fn the_last_backup_before_a_rollback_stays_until_the_operator_deletes_it() {
    let Some(site) = required(ObjectServer::minio(), "minio").map(Site::new) else { return };
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1));
    let (data, snapshot) = (cluster.node(0).folder().to_owned(), site.path("snapshot"));
    let places = [site.path("folder"), site.server.url("saved")];
    cluster.node_mut(0).kill();
    assert!(Command::new("cp").arg("-a").arg(&data).arg(&snapshot).status().unwrap().success());
    cluster.node_mut(0).start_again();
    push::image(&push::root(&cluster, 0), APP, "v1", &Image::oci(7_320, &[1_000]));
    let [early, late] = places.each_ref().map(|to| site.back_up(cluster.node(0), to)["logIndex"].as_u64().unwrap());
    cluster.node_mut(0).kill();
    fs::remove_dir_all(&data).unwrap();
    assert!(Command::new("cp").arg("-a").arg(&snapshot).arg(&data).status().unwrap().success());
    cluster.node_mut(0).start_again();

    for (to, entry, repositories) in [(&places[0], early, 0), (&places[1], late, late)] {
        // In the second case, the log has grown past the backup's index.
        (0..repositories).for_each(|number| create_plain_repository(&cluster, &format!("own/other{number}")));
        site.back_up(cluster.node(0), to);
        let _only_a_folder_has_it = fs::remove_file(format!("{to}/backup.json"));
        let warning = site.back_up(cluster.node(0), to)["warning"].as_str().unwrap_or_default().to_owned();
        let (_, advice) = warning.split_once("delete the file ").expect("a warning of the rollback");
        assert!(site.restore(to, &format!("newest{repositories}"))["rolledBackEntry"].is_string());
        let restored = site.run(&format!("restore --from {to} --data earlier{repositories} --at {entry}"), 0);
        assert_eq!(restored["images"], 1);

        let file = advice.split(' ').next().unwrap();
        match file.strip_prefix(&format!("s3://{}/", ObjectServer::BUCKET)) {
            Some(key) => site.server.delete(key),
            None => fs::remove_file(file).unwrap(),
        }
        assert_eq!(site.back_up(cluster.node(0), to)["warning"], Value::Null);
    }
}
