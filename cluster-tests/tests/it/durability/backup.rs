//! Tests backup and restore. A backup is taken while images are being pushed, then restored as a new cluster that must
//! serve every image pushed before the backup began.

use std::{
    fs,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{
    Client, Image, Upstream,
    aws::Aws,
    image::ACCEPT_ALL,
    process::{ANY_DISK, Builder},
    wait_for,
};
use serde_json::{Value, json};

use crate::support::{
    common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, pull, with_image},
    push::image as push_image,
};

const OWN: &str = "own/app";
const LOAD: &str = "own/load";
/// Maximum number of background pushes, in case the backup never finishes.
const MAX_LOAD_PUSHES: usize = 1_000;

fn with_login(client: &Client, user: &str, password: &str) -> Client {
    let basic = BASE64_STANDARD.encode(format!("{user}:{password}"));
    client.clone().with("Accept", ACCEPT_ALL).with("Authorization", &format!("Basic {basic}"))
}

fn load_image(n: usize) -> Image {
    Image::artifact(830 + n as u64)
}

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command.output().expect("the binary runs");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{out}\n{err}", output.status);
    out.into_owned()
}

fn json_of(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Writes the restored node's configuration. It includes a peer port, so that the node needs its own node credentials.
fn configure(file: &Path, data: &Path, hub: &Upstream) {
    let text = format!(
        "[node]\ndata_dir = \"{}\"\n{ANY_DISK}[peer]\nlisten = [\"127.0.0.1:0\"]\n[upstream.hosts.\"{DOCKER_HUB}\"]\nbase_url = \"{}\"\n\
         [http]\nlisten = [\"127.0.0.1:0\"]\ndrain_delay_seconds = 0\n",
        data.display(),
        hub.url()
    );
    fs::write(file, text).unwrap();
}

#[test]
fn a_backup_taken_under_load_restores_every_image() {
    let (cached, own) = (Image::oci(820, &[MIB]), Image::oci(821, &[3 * MIB, 1000]));
    let (hub, mut flotilla) = with_image(&cached);
    let aws = Aws::root(&flotilla);
    let template = json!({"prefix": "ROOT", "appliedFor": ["CREATE_ON_PUSH"]});
    aws.ecr("CreateRepositoryCreationTemplate", &template);
    let root = with_login(&flotilla.client(), &aws.access_key_id, &aws.secret);
    push_image(&root, OWN, "v1", &own);
    pull(&root, APP, "latest", &cached);
    let password = flotilla.run(&["login-password"]);

    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let (backup, passphrase, data) = (path("backup"), path("passphrase"), path("data"));
    fs::write(&passphrase, "correct horse battery staple\n").unwrap();
    let node = flotilla.folder().join("n1").display().to_string();
    let arguments = ["backup", "--to", &backup, "--passphrase-file", &passphrase, "--data", &node, "--json"];
    let (pushed, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let (before, output) = thread::scope(|scope| {
        scope.spawn(|| {
            for n in (0..MAX_LOAD_PUSHES).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                push_image(&root, LOAD, &format!("t{n}"), &load_image(n));
                pushed.fetch_add(1, Ordering::Relaxed);
            }
        });
        wait_for("the first images", WAIT_TIMEOUT, || pushed.load(Ordering::Relaxed) >= 3);
        let before = pushed.load(Ordering::Relaxed);
        let output = flotilla.command(&arguments).output();
        is_over.store(true, Ordering::Relaxed);
        (before, output.expect("the binary runs"))
    });
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}\n{}", String::from_utf8_lossy(&output.stderr));
    let taken = json_of(&printed);
    assert!(taken["blobs"].as_u64() >= Some(3) && taken["hasKeys"] == true, "{taken}");
    run(flotilla.command(&["backup", "verify", &backup]).arg("--json"));
    // Run a restore drill against the running node, through its API.
    let drill = json_of(&flotilla.run(&["dr", "drill", "--scratch", &path(""), "--json"]));
    assert!(drill["images"]["whole"].as_u64() > Some(before as u64), "{drill}");
    assert_eq!((&drill["images"]["incomplete"], &drill["images"]["ofUpstream"]), (&json!(0), &json!(1)), "{drill}");
    let (first, last) = (drill["rtoFirstImageSeconds"].as_f64(), drill["rtoSeconds"].as_f64());
    assert!(first.is_some() && first <= last, "{drill}");
    let left = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name());
    let left: Vec<_> = left.filter(|name| name.to_string_lossy().starts_with("flotilla-drill")).collect();
    assert!(left.is_empty(), "{left:?}");
    assert!(flotilla.terminate().success());

    let restore = ["restore", "--from", &backup, "--passphrase-file", &passphrase, "--data", &data];
    run(Command::new(crate::FLOTILLA).args(restore));
    let again = Command::new(crate::FLOTILLA).args(restore).output().unwrap();
    assert!(!again.status.success(), "a folder that is not empty must be refused");
    let config = folder.path().join("flotilla.toml");
    configure(&config, Path::new(&data), &hub);
    let restored = Builder::new(crate::FLOTILLA).data(Path::new(&data)).serve(&config).start();
    let root = with_login(&restored.client(), &aws.access_key_id, &aws.secret);
    pull(&root, OWN, "v1", &own);
    pull(&root, APP, "latest", &cached);
    for n in 0..before {
        pull(&root, LOAD, &format!("t{n}"), &load_image(n));
    }
    push_image(&root, OWN, "v2", &load_image(MAX_LOAD_PUSHES));
    let old_token_client = with_login(&restored.client(), "AWS", password.trim());
    assert_eq!(old_token_client.get("/v2/").status, 401, "a token of the old cluster must be refused");
}
