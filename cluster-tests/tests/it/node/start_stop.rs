//! Tests starting a node, stopping it, and restarting it on its existing data folder.

use std::{fs, os::unix::process::ExitStatusExt, process::Command, time::Duration};

use cluster_tests::{
    Image,
    aws::Aws,
    clients::required,
    process::Builder,
    upstream::{Fault, On, Times},
    wait_for,
};
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use serde_json::json;

use crate::support::common::{
    APP, MIB, WAIT_TIMEOUT, assert_complete, blob_path, client, manifest_path, pull, with_image,
};

#[test]
fn a_restart_keeps_images_keys_and_rules() {
    let image = Image::oci(200, &[MIB]);
    let (mut hub, mut flotilla) = with_image(&image);
    let aws = Aws::root(&flotilla);
    pull(&client(&flotilla), APP, "latest", &image);
    aws.ecr("CreateRepository", &json!({"repositoryName": "mine"}));
    aws.ecr("DeletePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "quay"}));
    assert!(flotilla.terminate().success());
    hub.off();
    flotilla.start_again();
    pull(&client(&flotilla), APP, "latest", &image);
    let again = Aws::root(&flotilla);
    assert_eq!(again.access_key_id, aws.access_key_id, "a restart must keep the keys");
    again.ecr("DescribeRepositories", &json!({"repositoryNames": ["mine", APP]}));
    let rules = again.ecr("DescribePullThroughCacheRules", &json!({}));
    let quay =
        rules["pullThroughCacheRules"].as_array().unwrap().iter().any(|rule| rule["ecrRepositoryPrefix"] == "quay");
    assert!(!quay, "a default rule that was deleted stays deleted");
}

#[test]
fn a_job_that_came_due_while_the_node_was_off_runs_at_its_start() {
    let mut flotilla = Builder::new(crate::FLOTILLA).start();
    let tasks = ["lifecycle", "retention", "key_rotation", "record_collection", "disk_collection"];
    let count_successes = |flotilla: &cluster_tests::Flotilla| {
        let text = flotilla.client().get("/metrics").text();
        let has_succeeded = |task: &&&str| {
            let series = format!("flotilla_job_last_success_timestamp_seconds{{task=\"{task}\"}} ");
            text.lines().any(|line| line.strip_prefix(&series).is_some_and(|at| at != "0"))
        };
        tasks.iter().filter(has_succeeded).count()
    };
    assert_eq!(count_successes(&flotilla), 0);
    assert!(flotilla.terminate().success());
    let file = flotilla.folder().join("n1/jobs.json");
    let saved: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let an_hour_earlier = saved["first_start"].as_u64().unwrap() - 3_600_000;
    fs::write(file, json!({"first_start": an_hour_earlier}).to_string()).unwrap();
    flotilla.start_again();
    wait_for("a success of each job", WAIT_TIMEOUT, || count_successes(&flotilla) == tasks.len());
    let expiry = || flotilla.metrics().sum("flotilla_job_last_success_timestamp_seconds", &["task=\"expiry\""]);
    wait_for("a success of the expiry", WAIT_TIMEOUT, || expiry() > Some(0.0));
}

#[test]
fn the_data_folder_has_endpoint_pid_and_credentials_files() {
    let (_hub, flotilla) = with_image(&Image::oci(201, &[1]));
    let read = |name: &str| fs::read_to_string(flotilla.folder().join(name)).unwrap();
    assert_eq!(read("endpoint").trim(), flotilla.endpoint());
    assert_eq!(read("n1/pid").trim(), flotilla.pid().to_string());
    assert!(read("credentials").starts_with("[default]"));
    let ready = flotilla.log().iter().filter(|line| **line == format!("ready {}", flotilla.endpoint())).count();
    assert_eq!(ready, 1);
}

#[test]
fn the_banner_and_the_console_command_print_links_that_are_not_logged() {
    let flotilla = Builder::new(crate::FLOTILLA).start();
    let link = format!("{}/console/link?token=", flotilla.endpoint());
    let folder = flotilla.folder().join("n1");
    for line in [&["console"][..], &["admin", "--data", folder.to_str().unwrap(), "console"]] {
        let output = flotilla.command(line).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(stdout.starts_with(&link) && stdout.split_whitespace().count() == 1, "{stdout}{stderr}");
        assert!(stderr.contains("valid for 15 minutes"), "{stderr}");
    }
    let with_token: Vec<String> = flotilla.log().into_iter().filter(|line| line.contains("token=")).collect();
    assert!(matches!(&with_token[..], [line] if line.starts_with(&format!("console {link}"))), "{with_token:?}");
}

#[test]
fn two_servers_do_not_share_a_folder() {
    let (_hub, flotilla) = with_image(&Image::oci(202, &[1]));
    let mut second = flotilla.command(&["dev", "--port", "0", "--data"]);
    let output = second.arg(flotilla.folder()).output().unwrap();
    assert!(!output.status.success(), "a second server started on the same folder");
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(printed.contains(&flotilla.folder().display().to_string()), "the error must name the folder: {printed}");
    assert_eq!(client(&flotilla).get("/healthz").status, 200);
}

#[test]
fn the_error_for_a_busy_port_names_the_port_and_the_flag() {
    let (_hub, flotilla) = with_image(&Image::oci(203, &[1]));
    let port = flotilla.client().address().port().to_string();
    let folder = tempfile::tempdir().unwrap();
    let mut second = flotilla.command(&["dev", "--port", &port, "--data"]);
    let output = second.arg(folder.path().join("data")).output().unwrap();
    assert!(!output.status.success());
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(printed.contains(&port) && printed.contains("--port"), "{printed}");
}

#[test]
fn metrics_are_well_formed_and_have_bounded_labels() {
    let image = Image::oci(210, &[1000]);
    let (_hub, flotilla) = with_image(&image);
    pull(&client(&flotilla), APP, "latest", &image);
    let answer = flotilla.client().get("/metrics");
    assert!(
        answer
            .header("content-type")
            .is_some_and(|kind| kind.contains("openmetrics-text") || kind.contains("text/plain"))
    );
    let text = answer.text();
    let mut series: Vec<_> = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.rsplit_once(' '))
        .map(|(name, _)| name)
        .collect();
    let all = series.len();
    series.sort_unstable();
    let twice: Vec<_> = series.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
    assert!(twice.is_empty(), "of {all} series these come twice: {twice:?}");
    for part in ["sha256:", "latest", "library/app"] {
        assert!(!text.contains(part), "labels are bounded: {part}");
    }
    assert!(text.ends_with("# EOF\n"));
}

#[test]
fn health_readiness_and_metrics_answer() {
    let image = Image::oci(204, &[1000]);
    let (mut hub, flotilla) = with_image(&image);
    pull(&client(&flotilla), APP, "latest", &image);
    wait_for("the fills to end", WAIT_TIMEOUT, || flotilla.metrics().sum("flotilla_fills_in_flight", &[]) == Some(0.0));
    hub.off();
    assert_eq!(flotilla.client().get("/healthz").status, 200);
    assert_eq!(flotilla.client().get("/readyz").status, 200, "readiness must not depend on an upstream");
    pull(&client(&flotilla), APP, "latest", &image);
    for (name, labels) in [
        ("flotilla_pulls_total", vec!["result=\"miss\""]),
        ("flotilla_pulls_total", vec!["kind=\"blob\"", "result=\"hit\""]),
        ("flotilla_pulls_total", vec!["kind=\"manifest\"", "result=\"hit\""]),
        ("flotilla_pull_bytes_total", vec!["source=\"local\""]),
        ("flotilla_upstream_requests_total", vec!["code=\"200\""]),
        ("flotilla_upstream_bytes_total", vec![]),
        ("flotilla_storage_bytes", vec![]),
        ("flotilla_storage_free_bytes", vec![]),
        ("flotilla_pull_ttfb_seconds_count", vec![]),
    ] {
        // Poll, because a request is counted only after its response is sent, so the client may finish first.
        wait_for(&format!("{name} {labels:?}"), WAIT_TIMEOUT, || {
            flotilla.metrics().sum(name, &labels).is_some_and(|value| value > 0.0)
        });
    }
}

#[test]
fn each_request_is_one_line_of_the_log() {
    let image = Image::oci(205, &[1000]);
    let (_hub, flotilla) = with_image(&image);
    let answer = client(&flotilla).get(&manifest_path(APP, "latest"));
    let id = answer.header("x-request-id").expect("every reply carries a request id").to_owned();
    let lines = || flotilla.log().iter().filter(|line| line.contains(&id)).count();
    wait_for("the line of the request", WAIT_TIMEOUT, || lines() == 1);
    let log = flotilla.log();
    let line = log.iter().find(|line| line.contains(&id)).unwrap();
    for part in [APP, "GET", "200", "latest"] {
        assert!(line.contains(part), "{part} is missing: {line}");
    }
}

#[test]
fn shutdown_finishes_running_responses_and_refuses_new_connections() {
    let image = Image::oci(206, &[4 * MIB]);
    let (hub, mut flotilla) = with_image(&image);
    let layer = &image.layers()[0];
    let step = Fault::Trickle { step_bytes: 128 << 10, every: Duration::from_millis(40) };
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, step);
    let client = client(&flotilla);
    std::thread::scope(|scope| {
        let pull = scope.spawn(|| client.fetch(&blob_path(APP, layer), &[]));
        wait_for("the body to be under way", WAIT_TIMEOUT, || hub.blob_bytes_sent(layer.digest()) > MIB);
        flotilla.signal(Signal::TERM);
        wait_for("the port to close", WAIT_TIMEOUT, || client.connect().is_err());
        assert_complete(&pull.join().unwrap(), layer);
    });
    assert!(flotilla.wait_for_exit().success());
}

#[test]
fn sigint_stops_an_idle_node_without_waiting_for_idle_connections() {
    let image = Image::oci(207, &[1000]);
    let (_hub, mut flotilla) = with_image(&image);
    pull(&client(&flotilla), APP, "latest", &image);
    // An idle client connection must not delay the shutdown.
    let _idle = flotilla.client().connect().unwrap();
    flotilla.signal(Signal::INT);
    assert!(flotilla.wait_for_exit().success());
    // If the drain had waited for the idle connection and timed out, the node would log "aborting responses" before its
    // final line.
    let printed = |words: &str| flotilla.log().iter().any(|line| line.contains(words));
    wait_for("the last word", WAIT_TIMEOUT, || printed("all_tasks_ended"));
    assert!(!printed("aborting responses"), "an idle connection must not delay the stop");
}

#[test]
fn a_download_continues_after_the_process_is_paused() {
    let image = Image::oci(208, &[8 * MIB]);
    let (hub, flotilla) = with_image(&image);
    let layer = &image.layers()[0];
    let step = Fault::Trickle { step_bytes: 256 << 10, every: Duration::from_millis(20) };
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, step);
    let client = client(&flotilla);
    std::thread::scope(|scope| {
        let pull = scope.spawn(|| client.fetch(&blob_path(APP, layer), &[]));
        wait_for("the body to be under way", WAIT_TIMEOUT, || hub.blob_bytes_sent(layer.digest()) > MIB);
        flotilla.freeze();
        std::thread::sleep(Duration::from_millis(500));
        flotilla.thaw();
        assert_complete(&pull.join().unwrap(), layer);
    });
}

#[test]
fn a_bad_configuration_exits_with_64_and_names_the_problem() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("flotilla.toml");
    let cases = [
        ("no_such_key = 1\n", "no_such_key"),
        ("[storage]\nmax_bytes = \"a lot\"\n", "max_bytes"),
        ("[pull\n", "flotilla.toml"),
    ];
    for (text, reason) in cases {
        fs::write(&file, text).unwrap();
        for arguments in [vec!["serve", "--config"], vec!["config", "check"]] {
            let mut command = Command::new(crate::FLOTILLA);
            let output = command.args(&arguments).arg(&file).output().unwrap();
            assert_eq!(output.status.code(), Some(64), "{arguments:?} {text}");
            let printed = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(printed.contains("flotilla.toml") && printed.contains(reason), "{printed}");
        }
    }
    let missing = Command::new(crate::FLOTILLA).args(["serve", "--config", "/nowhere.toml"]).output().unwrap();
    assert_eq!(missing.status.code(), Some(64));
    assert!(String::from_utf8_lossy(&missing.stderr).contains("/nowhere.toml"));
}

#[test]
fn giving_no_configuration_at_all_is_a_usage_error() {
    for arguments in [&["serve"][..], &["cluster", "init"], &["config", "check"]] {
        let mut command = Command::new(crate::FLOTILLA);
        let output = command.args(arguments).env_clear().output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("FLOTILLA_NODE_DATA_DIR"), "{output:?}");
        let incomplete = command.env("FLOTILLA_NODE_NAME", "n1").output().unwrap();
        assert_eq!(incomplete.status.code(), Some(64), "{arguments:?}");
    }
}

#[test]
fn config_check_names_every_file_that_is_missing() {
    let folder = tempfile::tempdir().unwrap();
    let text = "[node]\ndata_dir = 'data'\n[upstream]\nca_file = 'no-ca.pem'\n\
                [http]\ntls = { cert_file = 'no-cert.pem', key_file = 'no-key.pem' }\n";
    fs::write(folder.path().join("flotilla.toml"), text).unwrap();
    let mut command = Command::new(crate::FLOTILLA);
    let output = command.args(["config", "check", "flotilla.toml"]).current_dir(folder.path()).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(64) && printed.contains("no-ca.pem") && printed.contains("no-cert.pem"),
        "{printed}"
    );
}

#[test]
fn config_check_warns_of_a_backup_folder_that_cannot_be_created() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("flotilla.toml");
    for (to, is_usable) in [(folder.path().join("new/backups"), true), (file.join("backups"), false)] {
        fs::write(&file, format!("[node]\ndata_dir = 'data'\n[backup]\nto = '{}'\n", to.display())).unwrap();
        let output = Command::new(crate::FLOTILLA).args(["config", "check"]).arg(&file).output().unwrap();
        let is_named = String::from_utf8_lossy(&output.stderr).contains("warning: backup.to");
        assert!(output.status.success() && is_named != is_usable, "{output:?}");
    }
}

#[test]
fn the_default_configuration_is_valid() {
    let text = Command::new(crate::FLOTILLA).args(["config", "default"]).output().unwrap();
    assert!(text.status.success());
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("flotilla.toml");
    fs::write(&file, text.stdout).unwrap();
    let check = Command::new(crate::FLOTILLA).args(["config", "check"]).arg(&file).output().unwrap();
    assert!(check.status.success(), "{}", String::from_utf8_lossy(&check.stderr));
}

#[test]
fn a_malformed_upstream_argument_is_refused() {
    for (bad, named) in [
        ("registry-1.docker.io", "registry-1.docker.io"),
        ("=http://127.0.0.1:1", "http://127.0.0.1:1"),
        ("a.example=ftp://127.0.0.1", "ftp://127.0.0.1"),
        ("a.example=http://", "a.example=http://"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new(crate::FLOTILLA);
        command.args(["dev", "--port", "0", "--upstream", bad, "--data"]).arg(folder.path().join("data"));
        let output = command.stdin(std::process::Stdio::null()).output().unwrap();
        assert_eq!(output.status.code(), Some(64), "{bad}");
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(printed.contains(named), "the error must say what is wrong with {bad}: {printed}");
        assert!(!folder.path().join("data/n1/raft").exists(), "a cluster was founded in spite of {bad}");
    }
}

#[test]
fn dev_creates_a_missing_data_folder() {
    let folder = tempfile::tempdir().unwrap();
    let deep = folder.path().join("not/there/yet");
    let flotilla = Builder::new(crate::FLOTILLA).data(&deep).start();
    assert!(deep.join("n1").is_dir());
    assert_eq!(flotilla.client().get("/readyz").status, 200);
}

/// A core dump would write decrypted secrets to disk in plain text.
#[test]
fn a_crash_leaves_no_core_dump() {
    let (_hub, mut flotilla) = with_image(&Image::oci(203, &[1]));
    let ended_by_abort = |pid: u32| {
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).unwrap();
        let unlimited = Rlimit { current: None, maximum: None };
        prlimit(Some(pid), Resource::Core, unlimited).unwrap();
        kill_process(pid, Signal::ABORT).unwrap();
    };
    let folder = tempfile::tempdir().unwrap();
    let mut other = Command::new("sleep").arg("60").current_dir(&folder).spawn().unwrap();
    ended_by_abort(other.id());
    let dumps = other.wait().unwrap().core_dumped().then_some(());
    let Some(()) = required(dumps, "a kernel that writes core dumps") else { return };
    ended_by_abort(flotilla.pid());
    let status = flotilla.wait_for_exit();
    assert!(status.signal() == Some(Signal::ABORT.as_raw()) && !status.core_dumped(), "{status:?}");
}

/// systemd stops restarting a node only for the exit code that the unit file names, never because of the number of
/// attempts.
#[test]
fn the_systemd_unit_retries_everything_but_a_bad_configuration() {
    let unit = include_str!("../../../../deploy/systemd/flotilla.service");
    let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    assert_eq!((value("StartLimitIntervalSec"), value("Restart")), (Some("0"), Some("on-failure")));
    assert!(
        value("ExecStartPre").is_none_or(|command| command.starts_with('-')),
        "a failure of ExecStartPre must be ignored, or systemd would retry it"
    );
    let is_retried = |text: &str| {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("flotilla.toml"), format!("[node]\ndata_dir = 'data'\n{text}")).unwrap();
        let mut serve = Command::new(crate::FLOTILLA);
        let output =
            serve.args(["serve", "--init", "--config", "flotilla.toml"]).current_dir(&folder).output().unwrap();
        assert!(!output.status.success());
        output.status.code().map(|code| code.to_string()).as_deref() != value("RestartPreventExitStatus")
    };
    assert!(!is_retried("no_such_key = 1"));
    assert!(!is_retried("[http]\nlisten = []"));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    assert!(is_retried(&format!("[http]\nlisten = ['{}']", taken.local_addr().unwrap())));
}
