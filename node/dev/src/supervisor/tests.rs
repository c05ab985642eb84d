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

/// Writes its process id, says that it serves, and lives until it is told to end or whoever started it is gone. Told when it
/// is about to `read`, a shell would hear of it after the next line only: it sleeps a little, again and again.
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

async fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let found = timeout(Duration::from_secs(60), async {
        loop {
            if let Some(found) = look() {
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
async fn one_that_dies_ends_no_other_and_comes_back_and_all_stop_in_order() {
    let (_dir, arguments, program) = folder();
    let (host, data) = (Host::system(), arguments.data.clone());
    let (stops, stopped) = mpsc::channel(2);
    let story = async {
        eventually("the endpoints", || fs::read_to_string(data.join("endpoint")).ok()).await;
        let first = eventually("n2's start", || pid(&data, "n2")).await;
        let killed = rustix::process::Pid::from_raw(first).unwrap();
        // Not before all have served: an earlier end is a failed start.
        let answer = loop {
            let asking = data.clone();
            match host.clone().blocking.run(move || control::ask(&asking, "restart n9")).await {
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
        let answer = host.clone().blocking.run(move || control::ask(&asking, "restart n2")).await;
        assert_eq!(answer.unwrap(), Ok("http://n2".to_owned()));
        assert_ne!(eventually("n2's return", || pid(&data, "n2")).await, first);
        stops.send("test").await.unwrap();
    };
    let (outcome, ()) = tokio::join!(supervise(&host, &arguments, 3, program, stopped), story);
    outcome.unwrap();
    let order = fs::read_to_string(data.join("order")).unwrap();
    let names: Vec<&str> = order.lines().filter(|line| *line != "stopped").collect();
    // n2's own restart may have stopped it before; the last three are the end.
    assert_eq!(names[names.len() - 3..], ["n3", "n2", "n1"]);
    assert!(!data.join("endpoint").exists() && !data.join("control").exists());
}

/// A restart is refused until all have served.
async fn sleep_until_complete(host: &Host, data: &Path) {
    let done = timeout(Duration::from_secs(60), async {
        loop {
            let asking = data.to_owned();
            match host.clone().blocking.run(move || control::ask(&asking, "restart n3")).await {
                Some(Ok(_)) => break,
                _ => sleep(Duration::from_millis(5)).await,
            }
        }
    });
    done.await.expect("all nodes serve");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_ends_before_all_serve_is_a_failed_start() {
    let (_dir, arguments, program) = folder();
    fs::write(&program, "#!/bin/sh\ncase $3 in */n2/*) exit 3;; esac\nread -r line\n").unwrap();
    let (_stops, stopped) = mpsc::channel(2);
    let error = supervise(&Host::system(), &arguments, 3, program, stopped).await.unwrap_err();
    assert!(error.to_string().contains("n2 ended before all nodes served: exit status: 3"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_others_go_on_without_a_node_that_was_removed() {
    let (_dir, arguments, program) = folder();
    fs::write(&program, NODE.replacen('\n', "\ncase $3 in */n2/*) exit 64;; esac\n", 1)).unwrap();
    let (host, data) = (Host::system(), arguments.data.clone());
    let (stops, stopped) = mpsc::channel(2);
    let story = async {
        sleep_until_complete(&host, &data).await;
        stops.send("test").await.unwrap();
    };
    let (outcome, ()) = tokio::join!(supervise(&host, &arguments, 3, program, stopped), story);
    outcome.unwrap();
}

/// Its folder was deleted after it had been removed from the cluster: were it started as it was at first, there would be two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_node_without_a_folder_asks_the_others_to_let_it_in() {
    let (_dir, arguments, program) = folder();
    fs::remove_dir_all(arguments.data.join("n1")).unwrap();
    let (_stops, stopped) = mpsc::channel(2);
    let host = Host::system();
    let supervised = timeout(Duration::from_secs(60), supervise(&host, &arguments, 3, program, stopped));
    // Nobody has keys here, without which there is no token.
    let error = supervised.await.expect("it asks as soon as one of them serves").unwrap_err();
    assert!(error.to_string().contains("n1 cannot join"), "{error}");
    assert!(!arguments.data.join("n1/pid").exists(), "it was not started");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_cannot_be_started_is_told_and_not_waited_for() {
    let (_dir, arguments, program) = folder();
    fs::remove_file(&program).unwrap();
    let (_stops, stopped) = mpsc::channel(2);
    let host = Host::system();
    let supervised = timeout(Duration::from_secs(60), supervise(&host, &arguments, 3, program, stopped));
    let error = supervised.await.expect("there is nobody to wait for").unwrap_err();
    assert!(error.to_string().contains("cannot start n1"), "{error}");
}
