//! Runs the simulator over many seeds. Each seed runs in its own process, because tokio's wake-up order depends on how
//! many runtimes the process has created.
//!
//! To replay a seed, run `SEED=N cargo test --workspace --test seeds -- --ignored --exact one`. Add `BUG=…` to inject a bug.

mod crowd;

use std::{
    ops::Range,
    process::{Command, Output},
};

use cluster_sim::{
    Faults, World,
    bucket::BUCKET,
    damage::DISK_FAULTS,
    flaw::Flaw,
    regions::{LOST_REGION, TWO_REGIONS},
    run,
};
use flotilla_transfer::Bug;

/// Replaces the C library's `getrandom` with constant bytes. Otherwise hash maps and tokio would make two runs of one
/// seed differ. The standard library calls it through a weak symbol to allow this.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "there is no safe way to take randomness away from tokio")]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    // SAFETY: the caller guarantees that `buffer` has room for `length` bytes.
    unsafe { buffer.write_bytes(0x5a, length) };
    isize::try_from(length).unwrap_or(-1)
}

/// Runs the seed in the `SEED` environment variable. The other tests run this one in a child process.
#[test]
#[ignore = "needs SEED"]
fn one() {
    let seed = std::env::var("SEED").ok().and_then(|text| text.parse().ok()).expect("SEED must be a number");
    let result = match std::env::var("BUG").as_deref() {
        Err(_) => run::seed(seed),
        Ok("no-warming") => {
            let faults = Faults { processes: true, ..Faults::NONE };
            run::with(seed, faults, |world: &mut World| world.bug = Some(Bug::NoWarming))
        }
        Ok("reused-fill-id") => run::with(seed, Faults::ALL, |world: &mut World| world.bug = Some(Bug::ReusedFillId)),
        Ok(flaw) => {
            let flaw = Flaw::named(flaw).unwrap_or_else(|| panic!("no such bug: {flaw}"));
            let faults = Faults { disks: Faults::for_seed(seed).disks, ..Faults::ALL };
            run::with(seed, faults, |world: &mut World| world.flaw = Some(flaw))
        }
    };
    match result {
        #[expect(clippy::print_stdout, reason = "the parent process compares this output")]
        Ok(outcome) => println!("{}", outcome.lines.join("\n")),
        Err(failure) => panic!("{failure}"),
    }
}

fn world(seed: u64, bug: Option<&str>) -> Output {
    // Simulated time does not depend on the CPU, so give way to the tests that run in real time.
    let mut command = Command::new("nice");
    command.args(["-n", "19"]).arg(std::env::current_exe().expect("this program"));
    command.args(["one", "--exact", "--ignored", "--nocapture", "--test-threads=1"]).env("SEED", seed.to_string());
    command.env("RUST_BACKTRACE", "0");
    match bug {
        Some(bug) => command.env("BUG", bug),
        None => command.env_remove("BUG"),
    };
    command.output().expect("this program runs")
}

fn output_text(output: &Output) -> String {
    format!("{}\n{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[track_caller]
fn assert_seeds_pass(seeds: impl Iterator<Item = u64>) {
    let failed: Vec<(u64, String)> = seeds
        .map(|seed| (seed, world(seed, None)))
        .filter(|(_, output)| !output.status.success())
        .map(|(seed, output)| (seed, output_text(&output)))
        .collect();
    let seeds: Vec<u64> = failed.iter().map(|(seed, _)| *seed).collect();
    assert!(failed.is_empty(), "seeds {seeds:?} fail; the first:\n{}", failed[0].1);
}

/// Runs every eighth single-region seed, starting at `number`. The split lets the test runner use several cores.
fn run_every_eighth_seed(number: u64) {
    assert_seeds_pass((0..114).map(|i| i * 8 + number));
}

macro_rules! eighths {
    ($($name:ident = $number:literal),*) => {
        $(#[test]
        fn $name() {
            run_every_eighth_seed($number);
        })*
    };
}

// The seed modulo 8 selects the kinds of faults (`Faults::for_seed`).
eighths!(
    nothing_fails = 0,
    the_network_fails = 1,
    processes_fail = 2,
    the_upstream_fails = 3,
    the_ring_moves = 4,
    all_at_once = 5,
    all_at_once_again = 6,
    all_at_once_and_more = 7
);

/// In seed 1575 a node keeps the wrong start of a blob. In seed 1918 members of a lease miss a ring change.
#[test]
fn rare_races_pass() {
    assert_seeds_pass([1_575, 1_918].into_iter());
}

// These seeds cover all kinds of faults equally. Network faults include cutting off a whole region.

#[test]
fn two_regions() {
    assert_seeds_pass(TWO_REGIONS..TWO_REGIONS + 40);
}

#[test]
fn two_regions_again() {
    assert_seeds_pass(TWO_REGIONS + 40..TWO_REGIONS + 80);
}

#[test]
fn disks_fail() {
    assert_seeds_pass(DISK_FAULTS..DISK_FAULTS + 40);
}

#[test]
fn disks_fail_in_two_regions() {
    assert_seeds_pass(TWO_REGIONS + DISK_FAULTS..TWO_REGIONS + DISK_FAULTS + 16);
}

#[test]
fn a_region_is_lost() {
    assert_seeds_pass(LOST_REGION..LOST_REGION + 10);
}

/// Covers each plot once (`Plot::for_seed`).
#[test]
fn blobs_are_in_a_bucket() {
    assert_seeds_pass(BUCKET..BUCKET + 8);
}

#[test]
fn the_same_seed_produces_the_same_trace() {
    for seed in (0..14).chain(TWO_REGIONS + 5..TWO_REGIONS + 7).chain([BUCKET + 7]) {
        let [one, other] = [(); 2].map(|()| output_text(&world(seed, None)));
        // Ignore the test harness's summary line, which contains the elapsed time.
        let lines = |text: &str| text.lines().filter(|line| !line.contains("finished in")).map(str::to_owned).collect();
        let (one, other): (Vec<String>, Vec<String>) = (lines(&one), lines(&other));
        let differ = one.iter().zip(&other).find(|(one, other)| one != other);
        assert_eq!(differ, None, "seed {seed}");
        assert!(one.len() == other.len() && one.len() > 50, "seed {seed}");
    }
}

/// Asserts that `bug` makes one of `seeds` fail, and that the reason starts with one of the `expected` texts.
#[track_caller]
fn assert_bug_is_caught(bug: &str, seeds: Range<u64>, expected: &[&str]) {
    let failed = seeds.clone().map(|seed| (seed, world(seed, Some(bug)))).find(|(_, output)| !output.status.success());
    let (seed, output) = failed.unwrap_or_else(|| panic!("none of the seeds {seeds:?} catches {bug}"));
    let text = output_text(&output);
    // Match only the start of the reason: "3: " also occurs in "13: ", in "seed 3: " and in the trace.
    let reason = text.lines().find_map(|line| line.strip_prefix(&format!("seed {seed}: ")));
    assert!(reason.is_some_and(|reason| expected.iter().any(|start| reason.starts_with(start))), "{text}");
}

/// The injected bug makes a node answer "not found" from a stale state.
#[test]
fn a_skipped_barrier_is_caught() {
    assert_bug_is_caught("skips-barrier", 0..40, &["13: "]);
}

#[test]
fn granting_leases_right_after_a_restart_is_caught() {
    // Start at seed 24: the earlier seeds do not find this bug, and take a second each.
    assert_bug_is_caught("no-warming", 24..400, &["F1: ", "F2: "]);
}

#[test]
fn a_reused_fill_id_is_caught() {
    assert_bug_is_caught("reused-fill-id", 0..400, &["F1: ", "F2: "]);
}

#[test]
fn an_answer_before_the_commit_is_caught() {
    assert_bug_is_caught("answers-early", 0..40, &["3: "]);
}

#[test]
fn deleting_the_last_good_copy_is_caught() {
    assert_bug_is_caught("trusts-file-names", DISK_FAULTS..DISK_FAULTS + 40, &["3: the last good copy"]);
}

#[test]
fn requiring_a_quorum_to_serve_is_caught() {
    assert_bug_is_caught("asks-before-serving", 0..40, &["4: "]);
}

/// The bug shows when only one of two regions survives, so that there is no quorum.
#[test]
fn requiring_a_quorum_to_serve_is_caught_after_a_region_loss() {
    assert_bug_is_caught("asks-before-serving", LOST_REGION + 1..LOST_REGION + 2, &["4: "]);
}

#[test]
fn serving_a_blob_without_a_proof_is_caught() {
    assert_bug_is_caught("skips-proof", 0..40, &["6: "]);
}

#[test]
fn an_image_that_counts_as_complete_too_early_is_caught() {
    assert_bug_is_caught("completes-early", TWO_REGIONS..TWO_REGIONS + 100, &["7: "]);
}

#[test]
fn a_stale_link_to_a_recreated_repository_is_caught() {
    assert_bug_is_caught("forgets-incarnation", 0..40, &["16: "]);
}

#[test]
fn a_ring_change_that_never_settles_is_caught() {
    assert_bug_is_caught("owes-nothing", 0..40, &["17: "]);
}

#[test]
fn a_skipped_entry_is_caught() {
    assert_bug_is_caught("skips-unknown", 0..40, &["18: "]);
}

#[test]
fn reading_the_bucket_once_per_node_is_caught() {
    assert_bug_is_caught("reads-alone", BUCKET..BUCKET + 1, &["1: a rollout"]);
}

#[test]
fn evicting_a_blob_without_an_object_is_caught() {
    assert_bug_is_caught("evicts-early", BUCKET + 1..BUCKET + 40, &["7: "]);
}

#[test]
fn recording_an_unverified_object_is_caught() {
    assert_bug_is_caught("skips-read-back", BUCKET + 2..BUCKET + 40, &["7: the state counts on"]);
}

#[test]
fn a_late_deletion_of_a_new_object_is_caught() {
    assert_bug_is_caught("deletes-by-digest", BUCKET + 1..BUCKET + 40, &["8: "]);
}

#[test]
fn deleting_an_object_of_a_backup_is_caught() {
    assert_bug_is_caught("ignores-keep-lists", BUCKET..BUCKET + 2, &["8: keep/backup-"]);
}

#[test]
fn deleting_an_object_of_the_other_side_of_a_promotion_is_caught() {
    assert_bug_is_caught("ignores-keep-lists", BUCKET + 7..BUCKET + 8, &["8: the state"]);
}

#[test]
fn an_orphan_that_stays_is_caught() {
    assert_bug_is_caught("keeps-orphans", BUCKET..BUCKET + 1, &["17: the orphan"]);
}
