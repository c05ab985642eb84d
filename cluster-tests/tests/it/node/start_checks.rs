//! Tests what a node accepts at its start: the configuration, inherited variables and the limit of open files.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::{PermissionsExt, chown},
    process::Command,
};

use cluster_tests::{
    aws::Aws,
    clients::{is_root, required},
    process::Builder,
    wait_for,
};
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::json;

use crate::{
    node::{listeners::address, serve::ServeFixture},
    support::{
        common::{WAIT_TIMEOUT, client},
        push,
    },
};

#[test]
fn config_check_finds_data_that_belongs_to_another_user() {
    const NOBODY: u32 = 65534;
    let Some(()) = required(is_root().then_some(()), "the right to change the user") else { return };
    let folder = tempfile::tempdir().unwrap();
    let (file, data) = (folder.path().join("n.toml"), folder.path().join("data"));
    fs::write(&file, "[node]\ndata_dir = '/proc/self/cwd/data'").unwrap();
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
    // The user may be unable to enter the folders above the program and the data.
    let program = fs::File::open(crate::FLOTILLA).unwrap();
    let check = || {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "/dev/stdin", "config", "check", "n.toml"]);
        let output = command.stdin(program.try_clone().unwrap()).current_dir(folder.path()).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, said) = check();
    assert!(code == Some(0) && said.contains("this user cannot create it"), "{code:?}: {said}");
    for name in ["state", "lost+found"] {
        fs::create_dir_all(data.join(name)).unwrap();
    }
    chown(&data, Some(NOBODY), None).unwrap();
    let (code, said) = check();
    assert!(code == Some(64) && said.contains("data/state") && said.contains("chown"), "{code:?}: {said}");
    chown(data.join("state"), Some(NOBODY), None).unwrap();
    assert_eq!(check(), (Some(0), String::new()));
}

#[test]
fn config_check_refuses_what_serve_refuses() {
    let folder = tempfile::tempdir().unwrap();
    let (file, data, pipe) = (folder.path().join("n.toml"), folder.path().join("data"), folder.path().join("pipe"));
    mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    let any_port = "[http]\nlisten = ['127.0.0.1:0']";
    for (text, log_level, named) in [
        (format!("{any_port}\npublic_url = 'https://a.example/registry'"), "info", "public_url"),
        (format!("{any_port}\nallowed_hosts = ['https://a.example']"), "info", "allowed_hosts"),
        (format!("{any_port}\necr_hosts = ['a/b']"), "info", "ecr_hosts"),
        (format!("{any_port}\nmax_connections = 1"), "info", "max_connections"),
        (format!("{any_port}\n[mirror]\nhosts = ['a b']"), "info", "mirror.hosts"),
        (format!("{any_port}\n[upstream]\nca_file = '/nowhere'"), "info", "ca_file"),
        (format!("{any_port}\n[events]\nfile = '{}'", pipe.display()), "info", "events.file"),
        (any_port.to_owned(), "loud,,=", "FLOTILLA_LOG"),
        ("[http]\nlisten = []".to_owned(), "info", "listen"),
        ("[http]\nlisten = ['192.0.2.1:0']".to_owned(), "info", "192.0.2.1"),
        ("[http]\nlisten = ['127.0.0.1:1']\n[admin]\nlisten = ['0.0.0.0:1']".to_owned(), "info", "same port"),
        (format!("{any_port}\n[peer]\nlisten = ['127.0.0.1:1', '127.0.0.1:1']"), "info", "same port"),
    ] {
        fs::write(&file, format!("[node]\ndata_dir = '{}'\n{text}", data.display())).unwrap();
        let mut check = Command::new(crate::FLOTILLA);
        let check = check.args(["config", "check"]).arg(&file).env("FLOTILLA_LOG", log_level).output().unwrap();
        let said = String::from_utf8_lossy(&check.stderr);
        assert!(check.status.code() == Some(64) && said.contains(named), "config check with {text}: {said}");
        let serve = Builder::new(crate::FLOTILLA).serve(&file).arg("--init").env("FLOTILLA_LOG", log_level);
        let said = serve.try_start().err().unwrap_or_else(|| panic!("serve accepted {text}"));
        assert!(said.contains(named), "serve with {text}: {said}");
        assert!(!data.exists(), "serve created the data folder with {text}");
    }
}

#[test]
fn roots_keys_can_go_to_a_bare_file_name() {
    let (fixture, folder) = (ServeFixture::new(""), tempfile::tempdir().unwrap());
    let mut init = Command::new(crate::FLOTILLA);
    init.args(["cluster", "init", "--credentials", "keys", "--config"]).arg(fixture.config());
    let output = init.current_dir(folder.path()).output().unwrap();
    assert!(output.status.success() && folder.path().join("keys").is_file(), "{output:?}");

    let (flotilla, backups) = (fixture.builder().start(), folder.path().join("backups"));
    flotilla.run(&[
        "backup",
        "create",
        "--to",
        backups.to_str().unwrap(),
        "--data",
        flotilla.folder().to_str().unwrap(),
    ]);
    let mut restore = Command::new(crate::FLOTILLA);
    restore.args(["restore", "--from", "backups", "--data", "restored", "--credentials", "new-keys"]);
    let output = restore.current_dir(folder.path()).output().unwrap();
    assert!(output.status.success() && folder.path().join("new-keys").is_file(), "{output:?}");
}

#[test]
fn a_lost_keyring_is_replaced_only_on_request_and_a_wrong_one_is_not_backed_up() {
    for peer in ["", "[peer]\nlisten = ['127.0.0.1:0']"] {
        let fixture = ServeFixture::new(peer);
        let mut flotilla = fixture.builder().arg_once("--init").start();
        let old_id = Aws::root(&flotilla).access_key_id;
        assert!(flotilla.terminate().success());
        let (data, backups) = (flotilla.folder().to_owned(), tempfile::tempdir().unwrap());
        fs::remove_dir_all(data.join("keyring")).unwrap();
        let refusal = flotilla.try_start_again().expect_err("the node must not start without its keyring");
        assert!(refusal.contains("no keyring/keys") && !data.join("keyring").exists(), "{refusal}");

        fs::write(data.join("keyring-lost"), "").unwrap();
        flotilla.start_again();
        assert!(!data.join("keyring-lost").exists());
        fs::write(backups.path().join("phrase"), "a passphrase that is long enough").unwrap();
        let (data, folder) = (data.display(), backups.path().display());
        let run = |line: String| flotilla.command(&Vec::from_iter(line.split(' '))).output().unwrap();
        let back_up =
            || run(format!("backup create --data {data} --to {folder}/backups --passphrase-file {folder}/phrase"));
        let refused = back_up();
        assert!(String::from_utf8_lossy(&refused.stderr).contains("keyring opens none"), "{refused:?}");
        for output in [run(format!("admin --data {data} key rotate {old_id}")), back_up()] {
            assert!(output.status.success(), "{output:?}");
        }
    }
}

#[test]
fn a_node_that_lost_its_keyring_gets_the_keys_from_another() {
    let mut cluster = cluster_tests::cluster::Builder::new(crate::FLOTILLA, 2).start();
    assert!(cluster.node_mut(1).terminate().success());
    fs::remove_dir_all(cluster.node(1).folder().join("keyring")).unwrap();
    cluster.restart(1);
    wait_for("a signed call", WAIT_TIMEOUT, || cluster.aws(1).try_ecr("DescribeRepositories", &json!({})).is_ok());
}

#[test]
fn unusable_proxy_variables_are_skipped_with_a_warning() {
    let fixture = ServeFixture::new("");
    // The builder removes proxy variables, so `env` sets them.
    let launcher = ["env", "no_proxy=localhost,10.*,<local>", "https_proxy=socks5://me:hunter2@127.0.0.1:1"];
    let flotilla = fixture.builder().with_launcher(&launcher.map(str::to_owned)).arg("--init").start();
    for skipped in ["10.*", "<local>", "HTTPS_PROXY"] {
        wait_for(skipped, WAIT_TIMEOUT, || flotilla.log().iter().any(|line| line.contains(skipped)));
    }
    assert!(!flotilla.log().concat().contains("hunter2"));
}

#[test]
fn connections_leave_open_files_for_blobs_and_the_audit_log() {
    let fixture = ServeFixture::new("");
    let launcher = ["sh", "-c", r#"ulimit -n 256 && exec "$0" "$@""#].map(str::to_owned);
    let flotilla = fixture.builder().with_launcher(&launcher).arg("--init").start();
    let root = Aws::root(&flotilla);
    root.ecr("CreateRepository", &json!({ "repositoryName": "own/app" }));
    let login = push::authorization(&root);
    let mut connected = client(&flotilla).connect().unwrap();
    let mut begin_upload = || {
        let head = connected.send("POST", "/v2/own/app/blobs/uploads/", &[("Authorization", &login)], b"");
        assert_eq!(head.unwrap().status, 202);
    };
    begin_upload();

    let mut crowd: Vec<_> = (0..300).map(|_| TcpStream::connect(address(flotilla.endpoint())).unwrap()).collect();
    // Each upload opens a file and syncs a folder, so the node has long accepted what it will when the last begins.
    (0..20).for_each(|_| begin_upload());
    let data = flotilla.folder().to_str().unwrap();
    flotilla.run(&["admin", "--data", data, "user", "create", "in-the-crowd"]);
    assert!(flotilla.run(&["admin", "--data", data, "audit"]).contains("CreateUser"));

    let mut waiting = crowd.pop().unwrap();
    drop(crowd);
    waiting.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    waiting.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "a waiting client must be served once there is room: {answer}");
}
