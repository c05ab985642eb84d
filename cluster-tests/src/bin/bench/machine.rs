use std::{fs, process::Command};

/// Returns a one-line description of this machine.
pub fn describe() -> String {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or("\t: unknown");
    let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib =
        memory.lines().find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let model = model.trim_start_matches(['\t', ':', ' ']);
    format!("{cores} cores ({model}), {} GiB, Linux {}, loopback", kib.unwrap_or(0).div_ceil(1 << 20), kernel.trim())
}

/// Flushes dirty pages to disk, so that their writeback does not disturb the next measurement.
pub fn sync_disks() {
    let _ = Command::new("sync").status();
}

/// Writes to `bytes` of memory and frees it, so that the next measurement finds that much memory ready for use.
///
/// A virtual machine may return its free memory to the host. The first write to such a page then costs many times more
/// than usual, and chance would decide which of the compared servers pays for that.
pub fn warm_free_memory(bytes: u64) {
    std::hint::black_box(vec![1_u8; bytes as usize]);
}

/// Returns the CPU seconds that the process and its running children have used so far.
pub fn cpu_seconds(pid: u32) -> f64 {
    // USER_HZ is 100 on every Linux that Rust runs on.
    const TICKS_PER_SECOND: f64 = 100.0;
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let ticks: u64 =
        pids.filter_map(stat).filter(|stat| stat.pid == pid || stat.parent == pid).map(|stat| stat.ticks).sum();
    ticks as f64 / TICKS_PER_SECOND
}

/// The processor time of the whole machine since it started.
pub struct CpuTicks {
    idle: u64,
    stolen: u64,
    all: u64,
}

/// Percentages of the time of all cores.
pub struct CpuUse {
    pub busy: f64,
    /// The time in which the host of this virtual machine did not run it.
    pub stolen: f64,
}

impl CpuTicks {
    pub fn now() -> Self {
        let text = fs::read_to_string("/proc/stat").unwrap_or_default();
        // The columns are user, nice, system, idle, iowait, irq, softirq and steal. See proc(5).
        let ticks: Vec<u64> = text.split_whitespace().skip(1).take(8).filter_map(|word| word.parse().ok()).collect();
        Self { idle: ticks.iter().skip(3).take(2).sum(), stolen: ticks.iter().skip(7).sum(), all: ticks.iter().sum() }
    }

    /// Returns the use of the processor since this sample.
    pub fn use_since(&self) -> CpuUse {
        let now = Self::now();
        let all = now.all.saturating_sub(self.all).max(1) as f64;
        let percent = |now: u64, before: u64| now.saturating_sub(before) as f64 * 100.0 / all;
        let stolen = percent(now.stolen, self.stolen);
        CpuUse { busy: 100.0 - percent(now.idle, self.idle) - stolen, stolen }
    }
}

struct Stat {
    pid: u32,
    parent: u32,
    ticks: u64,
}

fn stat(pid: u32) -> Option<Stat> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Split after the command name, which is in parentheses and may contain any character. See proc(5).
    let fields: Vec<_> = text.rsplit_once(") ")?.1.split(' ').collect();
    let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
    Some(Stat { pid, parent: u32::try_from(number(1)?).ok()?, ticks: number(11)? + number(12)? })
}
