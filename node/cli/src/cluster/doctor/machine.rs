//! Checks of this machine that need no running node.

use std::{
    fs::OpenOptions,
    io::{self, Write},
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use flotilla_base::{ByteLen, Timestamp};

use super::{Check, CheckStatus, DoctorOptions};
use crate::client;

/// Minimum open-file limit, below which a busy node fails. Each connection and each blob that is being read or written
/// needs a file descriptor.
const MIN_OPEN_FILES: u64 = 4_096;
const RECOMMENDED_OPEN_FILES: u64 = 65_536;

/// The socket buffer size that peer connections request. With less, the kernel drops packets on fast links.
const SOCKET_BUFFER: ByteLen = ByteLen::mib(4);

/// A fixed date, 2026-11-01, that lies before this program's release. A clock that shows an earlier time is wrong.
const EARLIEST_PLAUSIBLE_TIME: Timestamp = Timestamp(1_793_491_200_000);

/// Median fsync time above which the check warns. Every write waits for an fsync on a majority of the nodes.
const FSYNC_WARNING_THRESHOLD: Duration = Duration::from_millis(20);
/// Median fsync time above which the check fails. This is the Raft heartbeat interval with `raft.profile = "lan"`. A
/// node that takes longer than that to answer is considered dead.
const FSYNC_FAILURE_THRESHOLD: Duration = Duration::from_millis(200);
const FSYNC_ROUNDS: usize = 16;
/// Time limit for all fsync measurements together. If a disk is slow enough to reach this limit, a few measurements
/// suffice to judge it.
const FSYNC_TIME_LIMIT: Duration = Duration::from_secs(5);

const DNS_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the machine's limits, clock, disk and network. Writes a small file in the data folder and removes it again.
/// Blocks for at most a few seconds.
pub async fn examine(options: &DoctorOptions) -> Vec<Check> {
    let proc = Path::new("/proc");
    let mut checks = vec![open_files(proc)];
    checks.extend(["rmem_max", "wmem_max"].map(|name| socket_buffer(proc, name)));
    checks.push(clock(client::now()));
    if let Some(data) = &options.data {
        checks.push(fsync(data));
    }
    checks.push(udp(options.listen));
    for seed in &options.seed {
        checks.push(resolves(seed).await);
    }
    checks
}

fn open_files(proc: &Path) -> Check {
    const NAME: &str = "open files";
    let limits = std::fs::read_to_string(proc.join("self/limits")).unwrap_or_default();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    // Check the hard limit (the second column), because a node raises its soft limit to the hard limit.
    let hard = line.and_then(|line| line.split_whitespace().nth(1));
    let limit = match hard {
        Some("unlimited") => u64::MAX,
        Some(number) => match number.parse() {
            Ok(limit) => limit,
            Err(_) => return Check::new(NAME, CheckStatus::Skipped, "the limit cannot be read"),
        },
        None => return Check::new(NAME, CheckStatus::Skipped, "the limit cannot be read"),
    };
    let found = if limit == u64::MAX { "unlimited".to_owned() } else { limit.to_string() };
    let fix =
        format!("ulimit -n {RECOMMENDED_OPEN_FILES}, or LimitNOFILE={RECOMMENDED_OPEN_FILES} in the unit of systemd");
    match limit {
        RECOMMENDED_OPEN_FILES.. => Check::ok(NAME, found),
        MIN_OPEN_FILES.. => Check::new(NAME, CheckStatus::Warning, found).fix(fix),
        _ => Check::new(NAME, CheckStatus::Failed, found).fix(fix),
    }
}

fn socket_buffer(proc: &Path, name: &'static str) -> Check {
    let value = std::fs::read_to_string(proc.join("sys/net/core").join(name)).ok();
    let Some(bytes) = value.and_then(|value| value.trim().parse::<u64>().ok()) else {
        return Check::new(name, CheckStatus::Skipped, "the limit cannot be read; is this a container?");
    };
    match ByteLen(bytes) >= SOCKET_BUFFER {
        true => Check::ok(name, ByteLen(bytes).to_string()),
        false => Check::new(name, CheckStatus::Warning, ByteLen(bytes).to_string())
            .fix(format!("sysctl -w net.core.{name}={}", SOCKET_BUFFER.0)),
    }
}

fn clock(now: Timestamp) -> Check {
    const NAME: &str = "clock";
    if now < EARLIEST_PLAUSIBLE_TIME {
        return Check::new(NAME, CheckStatus::Failed, "the clock is years behind").fix(
            "set the clock, and synchronize it with chrony or systemd-timesyncd: signatures and \
                 certificates depend on it",
        );
    }
    Check::ok(NAME, "plausible; the nodes' clocks are compared below if a node answers")
}

fn fsync(data: &Path) -> Check {
    const NAME: &str = "fsync";
    if !data.is_dir() {
        let found = format!("{} is not a folder", data.display());
        return Check::new(NAME, CheckStatus::Skipped, found).fix("name one with --data");
    }
    match fsync_times(data) {
        Ok(times) => evaluate_fsync(&times),
        Err(error) => Check::new(NAME, CheckStatus::Failed, format!("{}: {error}", data.display()))
            .fix("the node's user must be able to write there"),
    }
}

/// Measures the duration of several fsyncs in the folder `data`, and returns the durations in ascending order.
fn fsync_times(data: &Path) -> io::Result<Vec<Duration>> {
    /// Removes the test file on drop, however the measurement ends.
    struct TempFile(PathBuf);

    impl Drop for TempFile {
        fn drop(&mut self) {
            // Ignore errors: a small leftover file is harmless, and `drop` cannot report them.
            let _ = std::fs::remove_file(&self.0);
        }
    }

    let path = data.join(format!(".flotilla-doctor-{}", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).open(&path)?;
    let _trial = TempFile(path);
    let begun = Instant::now();
    let mut times = Vec::with_capacity(FSYNC_ROUNDS);
    while times.len() < FSYNC_ROUNDS && begun.elapsed() < FSYNC_TIME_LIMIT {
        let round = Instant::now();
        file.write_all(&[0x5a; 4096])?;
        file.sync_data()?;
        times.push(round.elapsed());
    }
    times.sort_unstable();
    Ok(times)
}

/// Rates the median of `times`, which must be sorted.
fn evaluate_fsync(times: &[Duration]) -> Check {
    const NAME: &str = "fsync";
    let (Some(middle), Some(worst)) = (times.get(times.len() / 2), times.last()) else {
        return Check::new(NAME, CheckStatus::Skipped, "nothing was measured");
    };
    let ms = |time: &Duration| format!("{:.1} ms", time.as_secs_f64() * 1000.0);
    let found = format!("median {}, worst {}", ms(middle), ms(worst));
    let fix = "put the node's raft folder on a disk of its own, or on an SSD";
    match *middle {
        middle if middle > FSYNC_FAILURE_THRESHOLD => Check::new(NAME, CheckStatus::Failed, found).fix(fix),
        middle if middle > FSYNC_WARNING_THRESHOLD => Check::new(NAME, CheckStatus::Warning, found).fix(fix),
        _ => Check::ok(NAME, found),
    }
}

/// Checks that the UDP peer port can be bound. For a loopback address, also checks that a packet sent to it arrives.
fn udp(listen: Option<SocketAddr>) -> Check {
    const NAME: &str = "peer port";
    let address = listen.unwrap_or_else(|| (Ipv4Addr::LOCALHOST, 0).into());
    let socket = match UdpSocket::bind(address) {
        Ok(socket) => socket,
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            return Check::new(NAME, CheckStatus::Warning, format!("UDP {address} is in use"))
                .fix("fine while the node runs; otherwise `ss -ulpn` shows which process uses it");
        }
        Err(error) => {
            return Check::new(NAME, CheckStatus::Failed, format!("UDP {address}: {error}"))
                .fix("choose an address of this machine, and a port above 1023");
        }
    };
    match loops_back(&socket) {
        Ok(()) => Check::ok(NAME, format!("UDP {address} can be bound")),
        Err(error) => {
            Check::new(NAME, CheckStatus::Failed, format!("a UDP packet sent to this machine did not arrive: {error}"))
                .fix("a packet filter drops UDP; nodes need it between all of them")
        }
    }
}

fn loops_back(socket: &UdpSocket) -> io::Result<()> {
    let to = socket.local_addr()?;
    if !to.ip().is_loopback() {
        return Ok(());
    }
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send_to(b"flotilla", to)?;
    socket.recv_from(&mut [0; 8]).map(|_| ())
}

async fn resolves(seed: &str) -> Check {
    let name = format!("seed {seed}");
    let fix = "nodes resolve this name for every connection: write HOST:PORT, and make sure that DNS knows the host";
    match tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host(seed)).await {
        Ok(Ok(found)) => {
            let addresses: Vec<String> = found.map(|address| address.ip().to_string()).collect();
            match addresses.is_empty() {
                true => Check::new(name, CheckStatus::Failed, "has no address").fix(fix),
                false => Check::ok(name, addresses.join(" ")),
            }
        }
        Ok(Err(error)) => Check::new(name, CheckStatus::Failed, error.to_string()).fix(fix),
        Err(_) => Check::new(name, CheckStatus::Failed, "DNS does not answer").fix(fix),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proc(files: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = folder.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        folder
    }

    #[test]
    fn limits_are_parsed_from_proc() {
        let limits = |hard: &str| {
            format!("Limit    Soft Limit  Hard Limit  Units\nMax open files            1024     {hard}     files\n")
        };
        for (hard, verdict) in [
            ("1024", CheckStatus::Failed),
            ("4096", CheckStatus::Warning),
            ("65536", CheckStatus::Ok),
            ("unlimited", CheckStatus::Ok),
            ("many", CheckStatus::Skipped),
        ] {
            let proc = proc(&[("self/limits", &limits(hard))]);
            assert_eq!(open_files(proc.path()).verdict, verdict, "{hard}");
        }
        assert_eq!(open_files(Path::new("/nowhere")).verdict, CheckStatus::Skipped);
        let proc = proc(&[("sys/net/core/rmem_max", "212992\n"), ("sys/net/core/wmem_max", "4194304\n")]);
        let small = socket_buffer(proc.path(), "rmem_max");
        assert_eq!(
            (small.verdict, small.fix.unwrap().as_str()),
            (CheckStatus::Warning, "sysctl -w net.core.rmem_max=4194304")
        );
        assert_eq!(socket_buffer(proc.path(), "wmem_max").verdict, CheckStatus::Ok);
    }

    #[test]
    fn a_clock_earlier_than_the_program_fails_the_check() {
        assert_eq!(clock(Timestamp(0)).verdict, CheckStatus::Failed);
        assert_eq!(clock(EARLIEST_PLAUSIBLE_TIME).verdict, CheckStatus::Ok);
    }

    #[test]
    fn disks_are_rated_by_their_median_fsync_time() {
        let judged = |ms: &[u64]| {
            let times: Vec<_> = ms.iter().map(|ms| Duration::from_millis(*ms)).collect();
            evaluate_fsync(&times).verdict
        };
        assert_eq!(judged(&[]), CheckStatus::Skipped);
        assert_eq!(judged(&[1, 2, 900]), CheckStatus::Ok);
        assert_eq!(judged(&[1, 30, 30]), CheckStatus::Warning);
        assert_eq!(judged(&[1, 300, 300]), CheckStatus::Failed);
        assert_eq!(fsync(Path::new("/nowhere")).verdict, CheckStatus::Skipped);
    }

    #[tokio::test]
    async fn a_busy_port_and_an_invalid_address_are_detected() {
        let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
        let in_use = udp(Some(taken.local_addr().unwrap()));
        assert_eq!(in_use.verdict, CheckStatus::Warning, "{in_use:?}");
        assert_eq!(udp(None).verdict, CheckStatus::Ok);
        // This address is reserved for documentation, so no machine can bind it.
        assert_eq!(udp(Some("192.0.2.1:0".parse().unwrap())).verdict, CheckStatus::Failed);
        assert_eq!(resolves("127.0.0.1:7000").await.verdict, CheckStatus::Ok);
        assert_eq!(resolves("no port").await.verdict, CheckStatus::Failed);
    }
}
