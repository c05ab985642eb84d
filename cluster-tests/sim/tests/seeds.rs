//! Many worlds, each in a process of its own: tokio counts its runtimes, and draws from the number which waiter it wakes
//! first. `SEED=N cargo nextest run -p cluster-sim one` shows the one of a seed again, with `BUG=…` the one of a bug.

use std::{
    ops::Range,
    process::{Command, Output},
};

use cluster_sim::{
    Faults, World,
    damage::DISK_FAULTS,
    flaw::Flaw,
    regions::{LOST_REGION, TWO_REGIONS},
    run,
};
use flotilla_transfer::Bug;

/// In the place of the C library's: hash maps draw from it, and tokio does, and would make two runs of one seed differ.
/// The standard library calls it by a weak symbol, for this very purpose.
///
/// # Safety
/// `buffer` has room for `length` bytes, as the caller promises.
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "there is no safe way to take randomness away from tokio")]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    // SAFETY: see above.
    unsafe { buffer.write_bytes(0x5a, length) };
    isize::try_from(length).unwrap_or(-1)
}

/// The world that the environment names; nothing when it names none.
#[test]
fn one() {
    let Some(seed) = std::env::var("SEED").ok().and_then(|text| text.parse().ok()) else { return };
    let lived = match std::env::var("BUG").as_deref() {
        Err(_) => run::seed(seed),
        Ok("no-warming") => {
            let faults = Faults { processes: true, ..Faults::NONE };
            run::with(seed, faults, |world: &mut World| world.bug = Some(Bug::NoWarming))
        }
        Ok("reused-fill-id") => run::with(seed, Faults::ALL, |world: &mut World| world.bug = Some(Bug::ReusedFillId)),
        Ok(flaw) => {
            let flaw = Flaw::named(flaw).unwrap_or_else(|| panic!("no such bug: {flaw}"));
            let faults = Faults { disks: Faults::of(seed).disks, ..Faults::ALL };
            run::with(seed, faults, |world: &mut World| world.flaw = Some(flaw))
        }
    };
    match lived {
        #[expect(clippy::print_stdout, reason = "what the process that started this one compares")]
        Ok(outcome) => println!("{}", outcome.lines.join("\n")),
        Err(failure) => panic!("{failure}"),
    }
}

fn world(seed: u64, bug: Option<&str>) -> Output {
    let mut command = Command::new(std::env::current_exe().expect("this program"));
    command.args(["one", "--exact", "--nocapture", "--test-threads=1"]).env("SEED", seed.to_string());
    command.env("RUST_BACKTRACE", "0");
    match bug {
        Some(bug) => command.env("BUG", bug),
        None => command.env_remove("BUG"),
    };
    command.output().expect("this program runs")
}

fn said(output: &Output) -> String {
    format!("{}\n{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[track_caller]
fn all_live(seeds: impl Iterator<Item = u64>) {
    let failed: Vec<(u64, String)> = seeds
        .map(|seed| (seed, world(seed, None)))
        .filter(|(_, output)| !output.status.success())
        .map(|(seed, output)| (seed, said(&output)))
        .collect();
    let seeds: Vec<u64> = failed.iter().map(|(seed, _)| *seed).collect();
    assert!(failed.is_empty(), "seeds {seeds:?} fail; the first:\n{}", failed[0].1);
}

/// An eighth of those of one region, so that a test runner has something to spread over its cores.
fn eighth(number: u64) {
    all_live((0..114).map(|i| i * 8 + number));
}

macro_rules! eighths {
    ($($name:ident = $number:literal),*) => {
        $(#[test]
        fn $name() {
            eighth($number);
        })*
    };
}

// By what can go wrong in them (`Faults::of`).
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

// Of each kind of `Faults::of` as many: a whole region is cut off in those that have a network that fails.

#[test]
fn two_regions() {
    all_live(TWO_REGIONS..TWO_REGIONS + 40);
}

#[test]
fn two_regions_again() {
    all_live(TWO_REGIONS + 40..TWO_REGIONS + 80);
}

#[test]
fn disks_fail() {
    all_live(DISK_FAULTS..DISK_FAULTS + 40);
}

#[test]
fn disks_fail_in_two_regions() {
    all_live(TWO_REGIONS + DISK_FAULTS..TWO_REGIONS + DISK_FAULTS + 16);
}

#[test]
fn a_region_is_lost() {
    all_live(LOST_REGION..LOST_REGION + 10);
}

#[test]
fn a_seed_repeats_itself() {
    for seed in (0..14).chain(TWO_REGIONS + 5..TWO_REGIONS + 7) {
        let [one, other] = [(); 2].map(|()| said(&world(seed, None)));
        // But for the last lines, which say how long it took.
        let lines = |text: &str| text.lines().filter(|line| !line.contains("finished in")).map(str::to_owned).collect();
        let (one, other): (Vec<String>, Vec<String>) = (lines(&one), lines(&other));
        let differ = one.iter().zip(&other).find(|(one, other)| one != other);
        assert_eq!(differ, None, "seed {seed}");
        assert!(one.len() == other.len() && one.len() > 50, "seed {seed}");
    }
}

/// A bug on purpose is found, by one of these seeds, and by the invariant that forbids it.
#[track_caller]
fn caught(bug: &str, seeds: Range<u64>, by: &[&str]) {
    let found = seeds.clone().map(|seed| world(seed, Some(bug))).find(|output| !output.status.success());
    let found = said(&found.unwrap_or_else(|| panic!("the worlds {seeds:?} with {bug} find nothing")));
    assert!(by.iter().any(|invariant| found.contains(invariant)), "{found}");
}

/// Who does not know something says that it is not there.
#[test]
fn a_skipped_barrier_is_caught() {
    caught("skips-barrier", 0..40, &["13: "]);
}

#[test]
fn a_member_that_does_not_warm_is_caught() {
    // The worlds before this one find nothing, a second each.
    caught("no-warming", 24..400, &["F1: ", "F2: "]);
}

#[test]
fn a_reused_fill_id_is_caught() {
    caught("reused-fill-id", 0..400, &["F1: ", "F2: "]);
}

#[test]
fn an_answer_before_the_commit_is_caught() {
    caught("answers-early", 0..40, &["3: "]);
}

#[test]
fn a_copy_that_is_given_up_for_damaged_ones_is_caught() {
    caught("trusts-file-names", DISK_FAULTS..DISK_FAULTS + 40, &["3: the last good copy"]);
}

#[test]
fn a_node_that_serves_by_a_quorum_only_is_caught() {
    caught("asks-before-serving", 0..40, &["4: "]);
}

/// By those whose region is all that is left.
#[test]
fn a_region_that_serves_by_a_quorum_only_is_caught() {
    caught("asks-before-serving", LOST_REGION + 1..LOST_REGION + 2, &["4: "]);
}

#[test]
fn a_blob_without_a_proof_is_caught() {
    caught("skips-proof", 0..40, &["6: "]);
}

#[test]
fn an_image_that_counts_as_complete_too_early_is_caught() {
    caught("completes-early", TWO_REGIONS..TWO_REGIONS + 100, &["is COMPLETE in"]);
}

#[test]
fn a_link_to_a_repository_that_was_made_anew_is_caught() {
    caught("forgets-incarnation", 0..40, &["16: "]);
}

#[test]
fn copies_that_nobody_fetches_are_caught() {
    caught("owes-nothing", 0..40, &["17: "]);
}

#[test]
fn a_skipped_entry_is_caught() {
    caught("skips-unknown", 0..40, &["18: "]);
}
