//! Tests the progress that long commands show on a pseudo-terminal, and what they print without one.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use cluster_tests::{Client, Image, Upstream, aws::Aws, process::Builder, shaper::Link};
use rustix::{
    pty::{self, OpenptFlags},
    termios::{Winsize, tcsetwinsize},
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{
    cluster::shaped_with_image,
    common::{APP, DOCKER_HUB, MIB, with_image},
};

const LAYER_BYTES: u64 = 64 * MIB;
const CLEAR_LINE: &str = "\r\u{1b}[K";

/// A TCP relay that passes at most 4 MiB a second until it is opened.
struct Valve {
    url: String,
    is_open: Arc<AtomicBool>,
}

impl Valve {
    fn before(url: &str) -> Self {
        let (listener, server) = (TcpListener::bind("127.0.0.1:0").unwrap(), Client::new(url).address());
        let valve = Self { url: format!("http://{}", listener.local_addr().unwrap()), is_open: Arc::default() };
        let is_open = valve.is_open.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(server) else { return };
                for (from, to) in [(&client, &server), (&server, &client)] {
                    let (from, to, is_open) = (from.try_clone().unwrap(), to.try_clone().unwrap(), is_open.clone());
                    thread::spawn(move || relay(from, to, &is_open));
                }
            }
        });
        valve
    }

    fn open(&self) {
        self.is_open.store(true, Ordering::Relaxed);
    }
}

fn relay(mut from: TcpStream, mut to: TcpStream, is_open: &AtomicBool) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..read]).is_ok()
    {
        if !is_open.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_secs_f64(read as f64 / (4 * MIB) as f64));
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}

/// Runs `command` with a terminal as its standard error, and returns its standard output. Asserts that the terminal
/// shows two amounts between `from_mib` and the end of the next layer, with a rate and the time left. Calls `speed_up`
/// from then on.
#[track_caller]
fn run_on_terminal(mut command: Command, columns: u16, from_mib: u64, speed_up: impl Fn()) -> String {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let mut terminal = File::from(pty::openpt(flags).unwrap());
    pty::unlockpt(&terminal).unwrap();
    tcsetwinsize(&terminal, Winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
    let stderr = pty::ioctl_tiocgptpeer(&terminal, flags).unwrap();
    let child = command.stdout(Stdio::piped()).stderr(stderr).spawn().unwrap();
    // Reading ends only when no process has the other end open, and `command` holds it.
    drop(command);
    let within_layer = from_mib + 1..from_mib + LAYER_BYTES / MIB - 1;
    let has_moved = |screen: &str| {
        let amounts = screen.split(CLEAR_LINE).filter_map(amount_with_rate);
        amounts.filter(|mib| within_layer.contains(mib)).collect::<BTreeSet<_>>().len() >= 2
    };
    let (mut screen, mut buffer) = (String::new(), [0; 4096]);
    while let Ok(read @ 1..) = terminal.read(&mut buffer) {
        screen += &String::from_utf8_lossy(&buffer[..read]);
        if has_moved(&screen) {
            speed_up();
        }
    }
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success() && has_moved(&screen), "{}: {screen:?}", output.status);
    assert!(screen.ends_with(CLEAR_LINE), "the line must be cleared at the end: {screen:?}");
    for line in screen.split(CLEAR_LINE) {
        assert!(line.len() < columns.into() && !line.contains(char::is_control), "{line:?}");
    }
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the whole MiB that a line reports as done, if it also has a rate and the time left.
fn amount_with_rate(line: &str) -> Option<u64> {
    let (before, after) = line.split_once(" MiB")?;
    let mib: f64 = before.rsplit(' ').next()?.parse().ok()?;
    (after.contains("B/s, ") && after.contains(" left")).then_some(mib as u64)
}

#[test]
fn warming_shows_progress_within_a_layer() {
    let hub = Upstream::start();
    hub.put("library/app", "latest", &Image::oci(2101, &[LAYER_BYTES]));
    let valve = Valve::before(&hub.url());
    let node = Builder::new(crate::FLOTILLA).upstream_url(DOCKER_HUB, &valve.url).start();
    let warm = ["cache", "warm", APP, "--json"];
    let report = run_on_terminal(node.command(&warm), 80, 0, || valve.open());
    assert_eq!(report, node.run(&warm), "a terminal must not change the report");
}

#[test]
fn warming_shows_progress_within_a_copy_to_another_node() {
    let (_hub, cluster) = shaped_with_image(&Image::oci(2102, &[LAYER_BYTES]), 2, 2102);
    cluster.shaper().set_all(Link::PERFECT.bits_per_second(16_000_000));
    let warm = cluster.node(0).command(&["cache", "warm", APP, "--all-nodes"]);
    let report = run_on_terminal(warm, 80, LAYER_BYTES / MIB, || cluster.shaper().set_all(Link::PERFECT));
    assert!(report.contains("2 of 2  held"), "{report}");
}

#[test]
fn export_import_and_backup_show_progress_within_a_layer() {
    let image = Image::oci(2103, &[LAYER_BYTES]);
    let (_hub, cache) = with_image(&image);
    let node = Builder::new(crate::FLOTILLA).start();
    Aws::root(&node).ecr("CreateRepository", &json!({"repositoryName": "team/app"}));
    let folder = TempDir::new().unwrap();
    let [file, backup, piped] =
        ["app.tar", "backup", "piped"].map(|name| folder.path().join(name).display().to_string());
    for (node, columns, arguments, expected) in [
        (&cache, 120, &["image", "export", APP, "-o", &file][..], "in 2 blobs"),
        (&node, 80, &["image", "import", &file, "--to", "team/app:v1"], "2 blobs sent"),
        (&node, 40, &["backup", "--to", &backup], "2 copied"),
    ] {
        let valve = Valve::before(node.endpoint());
        let command = node.command(&[arguments, &["--endpoint", &valve.url]].concat());
        let report = run_on_terminal(command, columns, 0, || valve.open());
        assert!(report.contains(expected), "{report}");
    }

    let output = node.command(&["backup", "--to", &piped, "--json"]).output().unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["blobs"], 2);
    let lines = String::from_utf8(output.stderr).unwrap();
    assert!(lines.ends_with("\n100 %, 2 blobs, 64.0 MiB\n") && !lines.contains(['\r', '\u{1b}', '/']), "{lines}");
}
