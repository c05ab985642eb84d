use std::{os::unix::fs::PermissionsExt, path::Path};

use clap::Parser;
use tokio::time::{sleep, timeout};

use super::*;
use crate::control;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    dev: DevArguments,
}

/// A shell script that stands in for a node. It writes its process id, reports that it is ready, and runs until it gets
/// SIGTERM or its parent exits.
///
/// It polls with short sleeps, because a signal that arrives just before a `read` would only be handled after the next
/// line.
const NODE: &str = r#"#!/bin/sh
data=$(dirname "$3")
trap 'echo stopped >> "$data/../order"; basename "$data" >> "$data/../order"; exit 0' TERM
echo $$ > "$data/pid"
echo "a line of its log" >&2
echo "ready http://$(basename "$data")"
while kill -0 $PPID; do sleep 0.05; done
"#;

fn folder() -> (tempfile::TempDir, DevArguments, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("node.sh");
    fs::write(&program, NODE).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    let data = dir.path().join("data");
    for name in ["n1", "n2", "n3"] {
        fs::create_dir_all(data.join(name).join("identity")).unwrap();
        fs::write(data.join(name).join("identity/certificates.pem"), "").unwrap();
    }
    let text = data.display().to_string();
    let arguments = Line::parse_from(["dev", "--data", text.as_str(), "--port", "0"]).dev;
    (dir, arguments, program)
}

async fn eventually<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let found = timeout(Duration::from_secs(60), async {
        loop {
            if let Some(found) = poll() {
                break found;
            }
            sleep(Duration::from_millis(5)).await;
        }
    });
    found.await.unwrap_or_else(|_| panic!("{what} did not happen"))
}

fn pid(data: &Path, name: &str) -> Option<i32> {
    fs::read_to_string(data.join(name).join("pid")).ok()?.trim().parse().ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_node_can_be_restarted_and_all_nodes_stop_in_reverse_order() {
    let (_dir, arguments, program) = folder();
    let (host, data) = (Host::system(), arguments.data.clone());
    let (stops, stopped) = mpsc::channel(2);
    let scenario = async {
        eventually("the endpoints", || fs::read_to_string(data.join("endpoint")).ok()).await;
        let first = eventually("n2's start", || pid(&data, "n2")).await;
        let killed = rustix::process::Pid::from_raw(first).unwrap();
        // Wait until all nodes have been ready before killing one: an earlier exit counts as a failed start.
        let answer = loop {
            let asking = data.clone();
            match host.clone().blocking.run(move || control::send_request(&asking, "restart n9")).await {
                Some(Err(why)) if why.contains("no node") => break why,
                _ => sleep(Duration::from_millis(5)).await,
            }
        };
        assert!(answer.contains("n9"));
        eventually("all serving", || (1..=3).all(|n| pid(&data, &format!("n{n}")).is_some()).then_some(())).await;
        sleep_until_complete(&host, &data).await;
        fs::remove_file(data.join("n2/pid")).unwrap();
        rustix::process::kill_process(killed, rustix::process::Signal::KILL).unwrap();
        let asking = data.clone();
        let answer = host.clone().blocking.run(move || control::send_request(&asking, "restart n2")).await;
        assert_eq!(answer.unwrap(), Ok("http://n2".to_owned()));
        assert_ne!(eventually("n2's return", || pid(&data, "n2")).await, first);
        stops.send("test").await.unwrap();
    };
    let (outcome, ()) = tokio::join!(supervise(&host, &arguments, 3, program, stopped), scenario);
    outcome.unwrap();
    let order = fs::read_to_string(data.join("order")).unwrap();
    let names: Vec<&str> = order.lines().filter(|line| *line != "stopped").collect();
    // n2 may also have been stopped by its restart, so only the last three entries belong to the shutdown.
    assert_eq!(names[names.len() - 3..], ["n3", "n2", "n1"]);
    assert!(!data.join("endpoint").exists() && !data.join("control").exists());
}

/// Waits until all nodes have been ready. Until then the supervisor refuses restarts, so this retries one.
async fn sleep_until_complete(host: &Host, data: &Path) {
    let done = timeout(Duration::from_secs(60), async {
        loop {
            let asking = data.to_owned();
            match host.clone().blocking.run(move || control::send_request(&asking, "restart n3")).await {
                Some(Ok(_)) => break,
                _ => sleep(Duration::from_millis(5)).await,
            }
        }
    });
    done.await.expect("all nodes must become ready");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_exits_before_all_are_ready_fails_the_start() {
    let (_dir, arguments, program) = folder();
    fs::write(&program, "#!/bin/sh\ncase $3 in */n2/*) exit 3;; esac\nread -r line\n").unwrap();
    let (_stops, stopped) = mpsc::channel(2);
    let error = supervise(&Host::system(), &arguments, 3, program, stopped).await.unwrap_err();
    assert!(error.to_string().contains("n2 ended before all nodes served: exit status: 3"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_other_nodes_keep_running_without_a_removed_node() {
    let (_dir, arguments, program) = folder();
    fs::write(&program, NODE.replacen('\n', "\ncase $3 in */n2/*) exit 64;; esac\n", 1)).unwrap();
    let (host, data) = (Host::system(), arguments.data.clone());
    let (stops, stopped) = mpsc::channel(2);
    let scenario = async {
        sleep_until_complete(&host, &data).await;
        stops.send("test").await.unwrap();
    };
    let (outcome, ()) = tokio::join!(supervise(&host, &arguments, 3, program, stopped), scenario);
    outcome.unwrap();
}

/// n1 was removed from the cluster and its folder deleted. Starting it as the founder again would create a second
/// cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_node_without_a_folder_tries_to_join_the_others() {
    let (_dir, arguments, program) = folder();
    fs::remove_dir_all(arguments.data.join("n1")).unwrap();
    let (_stops, stopped) = mpsc::channel(2);
    let host = Host::system();
    let supervised = timeout(Duration::from_secs(60), supervise(&host, &arguments, 3, program, stopped));
    // The fake nodes have no access keys, so creating the join token fails.
    let error = supervised.await.expect("the supervisor must ask for a token once one node serves").unwrap_err();
    assert!(error.to_string().contains("n1 cannot join"), "{error}");
    assert!(!arguments.data.join("n1/pid").exists(), "n1 must not be started");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_cannot_be_started_fails_immediately() {
    let (_dir, arguments, program) = folder();
    fs::remove_file(&program).unwrap();
    let (_stops, stopped) = mpsc::channel(2);
    let host = Host::system();
    let supervised = timeout(Duration::from_secs(60), supervise(&host, &arguments, 3, program, stopped));
    let error = supervised.await.expect("the supervisor must fail without waiting").unwrap_err();
    assert!(error.to_string().contains("cannot start n1"), "{error}");
}
