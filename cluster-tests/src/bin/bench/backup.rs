//! Measures the backup of one large layer, relative to `dd` writing the same bytes to the same disk.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use cluster_tests::{Content, Flotilla, Image, aws::Aws, process::Builder};
use serde_json::json;
use tempfile::TempDir;

use crate::{
    Case, Effort,
    machine::{cpu_seconds, sync_disks, warm_free_memory},
    push::{Pusher, REPOSITORY},
    servers::{FLOTILLA, RELEASE},
    table::{Bound, Row, Table, median},
};

pub const CASES: &[(&str, Case)] = &[
    ("plain", |program, effort, table| measure(program, effort, false, table)),
    ("encrypted", |program, effort, table| measure(program, effort, true, table)),
];

const DD: &str = "dd";
const MAX_RATIO: f64 = 2.0;

/// One way of copying the layer into the output folder.
struct Copier {
    name: &'static str,
    command: Command,
    node: Option<Flotilla>,
    seconds: Vec<f64>,
    cpu_seconds: Vec<f64>,
}

fn measure(program: &Path, effort: Effort, is_encrypted: bool, table: &mut Table) {
    let len = 2 * effort.blob_bytes;
    let image = Image::oci(1, &[len]);
    let dir = TempDir::new().expect("a temporary folder");
    let [layer, passphrase, output] = ["layer", "passphrase", "output"].map(|name| dir.path().join(name));
    write_file(&layer, &image.layers()[0]);
    fs::write(&passphrase, "correct horse battery staple").expect("a passphrase file");

    let mut copiers = Vec::new();
    let released = std::env::var_os("FLOTILLA_RELEASED").map(|program| (RELEASE, PathBuf::from(program)));
    for (name, program) in [(FLOTILLA, program.to_owned())].into_iter().chain(released) {
        let node = start_with_image(&program, &image, is_encrypted);
        let mut command = node.command(&["backup", "--to"]);
        command.arg(&output).arg("--data").arg(node.folder().join("n1")).arg("--passphrase-file").arg(&passphrase);
        copiers.push(Copier::new(name, command, Some(node)));
    }
    let mut dd = Command::new("dd");
    dd.arg(format!("if={}", layer.display())).arg(format!("of={}/layer", output.display()));
    dd.args(["bs=1M", "conv=fsync"]);
    copiers.push(Copier::new(DD, dd, None));

    for round in 0..effort.rounds {
        for copier in &mut copiers {
            fs::create_dir(&output).expect("an output folder");
            sync_disks();
            warm_free_memory(len);
            copier.run();
            if let (0, Some(node)) = (round, &copier.node) {
                verify(node, &output, len, is_encrypted);
            }
            fs::remove_dir_all(&output).expect("the output folder is removable");
        }
    }
    let form = if is_encrypted { "encrypted" } else { "plain" };
    let mut row = Row::new(format!("backup of a layer of {} MiB, {form}", len >> 20), "s");
    for copier in &copiers {
        let (seconds, cost) = (median(&copier.seconds), median(&copier.cpu_seconds));
        row.figure(copier.name, seconds, 2, format!("{:.0} MB/s, {cost:.1} CPU s", len as f64 / 1e6 / seconds));
    }
    row.check_relative(FLOTILLA, DD, Bound::MaxRatio(MAX_RATIO));
    row.compare(RELEASE, DD);
    table.add(row);
    table.note(
        "Backups: `flotilla backup --data` with a passphrase, into an empty folder. `dd bs=1M conv=fsync` copies the \
         same bytes there. Both read from the page cache. CPU times are of the command and its node together."
            .to_owned(),
    );
}

impl Copier {
    fn new(name: &'static str, command: Command, node: Option<Flotilla>) -> Self {
        Self { name, command, node, seconds: Vec::new(), cpu_seconds: Vec::new() }
    }

    fn run(&mut self) {
        let cpu = || ended_children_cpu_seconds() + self.node.as_ref().map_or(0.0, |node| cpu_seconds(node.pid()));
        let (before, started) = (cpu(), Instant::now());
        let output = self.command.output().expect("the command starts");
        let seconds = started.elapsed().as_secs_f64();
        assert!(output.status.success(), "{}: {}", self.name, String::from_utf8_lossy(&output.stderr));
        self.seconds.push(seconds);
        self.cpu_seconds.push(cpu() - before);
        // Print progress, because all rounds together take minutes.
        println!("{}: {seconds:.1} s", self.name);
    }
}

fn start_with_image(program: &Path, image: &Image, is_encrypted: bool) -> Flotilla {
    let node = Builder::new(program).arg("--no-default-rules").start();
    let aws = Aws::root(&node);
    let mut repository = json!({"repositoryName": REPOSITORY});
    if is_encrypted {
        repository["encryptionConfiguration"] = json!({"encryptionType": "KMS", "kmsKey": aws.create_key()});
    }
    aws.ecr("CreateRepository", &repository);
    let login = aws.ecr("GetAuthorizationToken", &json!({}));
    let login = login["authorizationData"][0]["authorizationToken"].as_str().map(|token| format!("Basic {token}"));
    Pusher::new(&node.client(), login).and_then(|mut pusher| pusher.image("v1", image)).expect("the push succeeds");
    node
}

/// Checks that the backup is intact, and that it has the layer in the expected form.
fn verify(node: &Flotilla, backup: &Path, len: u64, is_encrypted: bool) {
    node.run(&["backup", "verify", &backup.display().to_string()]);
    let files = cluster_tests::process::files_below(backup);
    let layer = files.iter().find(|file| fs::metadata(file).is_ok_and(|found| found.len() >= len));
    assert_eq!(layer.map(|file| file.extension().is_some()), Some(is_encrypted), "{files:?}");
}

fn write_file(path: &Path, content: &Content) {
    let mut file = fs::File::create(path).expect("a file");
    let (mut offset, mut buffer) = (0, vec![0; 1 << 20]);
    while offset < content.len() {
        let read = content.read_at(offset, &mut buffer);
        file.write_all(&buffer[..read]).expect("room for the layer");
        offset += read as u64;
    }
}

/// Returns the CPU seconds of all children that this process has waited for.
fn ended_children_cpu_seconds() -> f64 {
    let text = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // `cutime` and `cstime` count hundredths of a second. See proc(5).
    let fields = text.rsplit(") ").next().unwrap_or_default().split(' ');
    fields.skip(13).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0
}
