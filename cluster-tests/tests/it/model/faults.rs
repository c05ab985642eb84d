//! Causes and ends faults from outside the nodes: with signals, a shrunken file system, copied folders, libfaketime,
//! and strace, which makes system calls fail or wait.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use cluster_tests::{
    clients::run,
    ports,
    process::files_below,
    upstream::{self, On, Times},
};
use rustix::process::{Pid, Signal};
use serde_json::json;

use super::{
    bucket::Bucket,
    client::{done_if, ensure},
    plan::{Fault, Outage, Target},
    site::{DISK_SIZE, Site, eventually, program},
};

const READS: &str = "pread64,preadv2";
const WRITES: &str = "pwrite64,fdatasync,fsync";

/// A fault that has begun.
pub struct Trouble {
    fault: Fault,
    /// The nodes that suffer from it.
    pub nodes: Vec<usize>,
    /// Tracers and cloned nodes.
    processes: Vec<Process>,
}

/// A process that is stopped on drop.
struct Process(Child, Signal);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = rustix::process::kill_process(Pid::from_child(&self.0), self.1);
        let _ = self.0.wait();
    }
}

impl Trouble {
    pub fn begin(site: &mut Site<'_>, fault: Fault) -> Self {
        let nodes = match fault {
            Fault::Kill(target)
            | Fault::ReadErrors(target)
            | Fault::WriteErrors(target)
            | Fault::FullDisk(target)
            | Fault::HungDisk(target)
            | Fault::DamagedBlobs(target)
            | Fault::RollBack(target)
            | Fault::ClonedVolume(target)
            | Fault::ClockJump { target, .. } => match target {
                Target::Node(node) => vec![node],
                Target::Leader => vec![site.leader()],
                Target::AllNodes => site.all_nodes(),
            },
            Fault::DeadDisk(node) | Fault::Promotion(node) => vec![node],
            Fault::BucketOutage => {
                site.bucket.iter_mut().for_each(|bucket| bucket.server.stop());
                Vec::new()
            }
            Fault::DamagedObjects => {
                site.bucket.iter().for_each(Bucket::damage_objects);
                Vec::new()
            }
            Fault::Outage(outage) => {
                site.upstreams.iter_mut().for_each(|upstream| match outage {
                    Outage::Off => upstream.off(),
                    Outage::Status(status) => upstream.fault(On::any(), Times::Always, upstream::Fault::status(status)),
                    Outage::Silent => upstream.fault(On::any(), Times::Always, upstream::Fault::HoldHead),
                });
                Vec::new()
            }
        };
        let processes = nodes.iter().filter_map(|node| afflict(site, *node, fault)).collect();
        Self { fault, nodes, processes }
    }

    /// Returns the nodes that must keep working.
    pub fn healthy_nodes(&self, site: &Site<'_>) -> Vec<usize> {
        // Until a volume is rolled back, nothing is wrong with its node.
        let is_healthy = |node: &usize| matches!(self.fault, Fault::RollBack(_)) || !self.nodes.contains(node);
        site.all_nodes().into_iter().filter(is_healthy).collect()
    }

    /// Ends the fault, and waits until the cluster has recovered.
    pub fn end(self, site: &mut Site<'_>) {
        let Self { fault, nodes, processes } = self;
        if let Fault::DeadDisk(node) = fault {
            kill(site, node);
        }
        drop(processes);
        for &node in &nodes {
            match fault {
                Fault::FullDisk(_) => site.machines[node].disk.resize(DISK_SIZE),
                Fault::DeadDisk(_) => site.replace(node),
                Fault::DamagedBlobs(_) => _ = eventually(|| site.node(node).run("scrub --wait")),
                Fault::RollBack(_) => {
                    site.settle();
                    kill(site, node);
                    copy(&site.path("snapshot"), &site.machines[node].data());
                }
                Fault::ClockJump { .. } => site.set_clock(node, 0),
                Fault::Promotion(_) => promote(site, node),
                _ => {}
            }
        }
        match fault {
            Fault::Outage(Outage::Off) => site.upstreams.iter_mut().for_each(upstream::Upstream::on),
            Fault::BucketOutage => site.bucket.iter_mut().for_each(|bucket| bucket.server.start()),
            Fault::DamagedObjects => {
                site.all_nodes().into_iter().for_each(|node| _ = eventually(|| site.node(node).run("scrub --wait")));
            }
            _ => site.upstreams.iter().for_each(upstream::Upstream::heal),
        }
        site.settle();
    }
}

/// Begins the fault on one node. Returns the process that keeps it up, if there is one.
fn afflict(site: &mut Site<'_>, node: usize, fault: Fault) -> Option<Process> {
    let data = site.machines[node].data();
    match fault {
        Fault::Kill(_) => kill(site, node),
        Fault::ReadErrors(_) => {
            let files = files_below(&data.join("blobs/sealed"));
            return (!files.is_empty()).then(|| trace(site, node, READS, "error=EIO", &files));
        }
        Fault::WriteErrors(_) => return Some(trace(site, node, WRITES, "error=EIO", &[])),
        Fault::HungDisk(_) => return Some(trace(site, node, WRITES, "delay_enter=1000s", &[])),
        Fault::DeadDisk(_) => return Some(trace(site, node, &format!("{READS},{WRITES}"), "error=EIO", &[])),
        Fault::FullDisk(_) => while_frozen(site, node, || site.machines[node].disk.shrink_to_leave(0)),
        Fault::DamagedBlobs(_) => blob_files(&data).iter().for_each(|file| _ = flip_last_byte(file)),
        Fault::RollBack(_) => while_frozen(site, node, || copy(&data, &site.path("snapshot"))),
        Fault::ClonedVolume(_) => {
            while_frozen(site, node, || copy(&data, &site.path("clone")));
            let config = site.configure(node, &site.path("clone"), ports::free(), ports::free());
            let mut command = Command::new(program());
            command.args(["serve", "--config"]).arg(config).stdout(Stdio::null()).stderr(Stdio::null());
            let mut clone = Process(command.spawn().unwrap(), Signal::KILL);
            let ask = format!("admin --data {} node list", site.path("clone").display());
            eventually(|| match clone.0.try_wait().unwrap() {
                Some(_) => Ok(()),
                None => site.node(node).run(&ask).map(drop),
            });
            return Some(clone);
        }
        Fault::ClockJump { days, .. } => {
            site.set_clock(node, i64::from(days) * 24 * 3600);
            let is_skewed = || site.node(node).flotilla("ListNodes", &json!({})).is_err();
            eventually(|| ensure(is_skewed(), || "the node's clock has not jumped".to_owned()));
        }
        Fault::Promotion(_) => {
            // Without its edge copies, the survivor depends on the lost nodes' files.
            eventually(|| site.node(node).run(&format!("cache evict --to 0% --node {}", site.machines[node].name)));
            kill(site, node);
        }
        Fault::Outage(_) | Fault::BucketOutage | Fault::DamagedObjects => {}
    }
    None
}

/// Switches all other nodes off, and promotes `survivor`.
fn promote(site: &mut Site<'_>, survivor: usize) {
    site.all_nodes().into_iter().for_each(|node| kill(site, node));
    site.start_stopped(&[survivor]);
    let machine = &site.machines[survivor];
    let line = format!("dr promote --yes --data {} --nodes {}", machine.data().display(), machine.name);
    eventually(|| done_if("no promotion is needed", site.node(survivor).run(&line)));
}

fn kill(site: &mut Site<'_>, node: usize) {
    site.machines[node].process.iter_mut().for_each(cluster_tests::Flotilla::kill);
}

/// Returns the data files of a node's complete blobs, plain or encrypted.
pub fn blob_files(data: &Path) -> Vec<PathBuf> {
    let mut files = files_below(&data.join("blobs/sealed"));
    files.retain(|file| file.extension().is_none_or(|extension| extension == "enc"));
    files
}

fn flip_last_byte(file: &Path) -> std::io::Result<()> {
    let (file, mut byte) = (fs::File::options().read(true).write(true).open(file)?, [0]);
    let at = file.metadata()?.len().saturating_sub(1);
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[!byte[0]], at)
}

pub fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    run(Command::new("cp").arg("-a").arg(from).arg(to));
}

pub fn while_frozen(site: &Site<'_>, node: usize, work: impl FnOnce()) {
    let process = site.machines[node].process.as_ref().unwrap();
    process.freeze();
    await_threads(process.pid(), |status| status.contains("State:\tT"));
    work();
    process.thaw();
}

/// Makes the node's `calls` have this `effect`: those on `files`, or all if there are none.
fn trace(site: &Site<'_>, node: usize, calls: &str, effect: &str, files: &[PathBuf]) -> Process {
    let pid = site.machines[node].process.as_ref().unwrap().pid();
    let mut command = Command::new(&site.tools.strace.0);
    command.args(["-f", "-qq", "-o", "/dev/null", "-p", &pid.to_string()]).stderr(Stdio::null());
    command.arg(format!("--trace={calls}")).arg(format!("--inject={calls}:{effect}"));
    command.args(files.iter().map(|file| format!("-P{}", file.display())));
    let tracer = Process(command.spawn().unwrap(), Signal::TERM);
    await_threads(pid, |status| !status.contains("TracerPid:\t0") || status.contains("State:\tZ"));
    tracer
}

/// Waits until the status of each of the process's threads meets the condition.
#[track_caller]
fn await_threads(pid: u32, is_met: impl Fn(&str) -> bool) {
    eventually(|| {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let mut statuses = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
        statuses.try_for_each(|status| ensure(is_met(&status), || format!("a thread has this status: {status}")))
    });
}
