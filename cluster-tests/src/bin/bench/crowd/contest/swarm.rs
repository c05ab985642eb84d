//! A libtorrent peer on each machine of a fleet. The nodes' machines are the seeds.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread::sleep,
    time::Duration,
};

use cluster_tests::{
    Rng,
    clients::{Python, run},
};
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::{crowd::fleet::Fleet, table::Table};

const SCRIPT: &str = include_str!("peer.py");
/// The number of other pulling machines to which each one connects.
const NEIGHBOURS: usize = 4;
/// The number of machines that connect to each seed.
const MACHINES_PER_SEED: usize = 3;
/// libtorrent opens connections only once a second. That wait is kept out of the measured time.
const CONNECT_PAUSE: Duration = Duration::from_millis(1500);

pub struct Swarm {
    peers: Vec<Mutex<Peer>>,
    _folder: TempDir,
}

struct Peer {
    process: Child,
}

/// Returns a Python that has libtorrent, or adds a note to `table`.
pub fn find_python(table: &mut Table) -> Option<PathBuf> {
    let python = Python::find().map(|python| python.programs().join("python3")).filter(|python| {
        Command::new(python).args(["-c", "import libtorrent"]).output().is_ok_and(|output| output.status.success())
    });
    if python.is_none() {
        table.note("Skipped: libtorrent is missing. `cluster-tests/install-tools --bench` installs it.".to_owned());
    }
    python
}

impl Swarm {
    /// Starts the peers, and waits until they are connected. They download nothing yet.
    pub fn start(python: &Path, fleet: &Fleet, content: &[u8], mut rng: Rng) -> io::Result<Self> {
        let folder = TempDir::new()?;
        let [torrent, file] = ["torrent", "content"].map(|name| folder.path().join(name));
        fs::write(&file, content)?;
        run(Command::new(python).args(["-c", SCRIPT, "describe"]).args([&torrent, &file]));
        let mut peers = Vec::new();
        for machine in fleet.machines() {
            let is_seed = fleet.nodes().contains(&machine);
            let data = if is_seed { folder.path().to_owned() } else { folder.path().join(fleet.name(machine)) };
            let end = fleet.network.end(machine);
            let mut command = end.command(python);
            command.args(["-c", SCRIPT, "join"]).args([&torrent, &data]).arg(end.address.to_string());
            let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            peers.push(Mutex::new(Peer { process }));
        }
        peers.iter().try_for_each(|peer| peer.lock().wait_for("ready"))?;
        for machine in fleet.agents() {
            peers[machine].lock().send(&draw_neighbours(fleet, machine, &mut rng))?;
        }
        sleep(CONNECT_PAUSE);
        Ok(Self { peers, _folder: folder })
    }

    /// Starts the machine's download, and waits until its peer has verified all pieces.
    pub fn download(&self, machine: usize) -> io::Result<()> {
        let mut peer = self.peers[machine].lock();
        peer.send("start")?;
        peer.wait_for("complete")
    }

    pub fn pid(&self, machine: usize) -> u32 {
        self.peers[machine].lock().process.id()
    }
}

/// Returns the addresses to which the machine connects, separated by spaces.
fn draw_neighbours(fleet: &Fleet, machine: usize, rng: &mut Rng) -> String {
    let seeds = fleet.nodes().len();
    let seed = (machine - seeds < seeds * MACHINES_PER_SEED).then_some(machine % seeds);
    let mut others: Vec<_> = fleet.agents().filter(|other| *other != machine).collect();
    others.sort_by_cached_key(|_| rng.draw());
    others.truncate(NEIGHBOURS);
    seed.into_iter().chain(others).map(|other| format!("{} ", fleet.network.end(other).address)).collect()
}

impl Peer {
    fn send(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.process.stdin.as_mut().expect("a pipe"), "{line}")
    }

    fn wait_for(&mut self, state: &str) -> io::Result<()> {
        let mut line = String::new();
        BufReader::new(self.process.stdout.as_mut().expect("a pipe")).read_line(&mut line)?;
        if line.trim_end() == state { Ok(()) } else { Err(io::Error::other(format!("a peer did not become {state}"))) }
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
