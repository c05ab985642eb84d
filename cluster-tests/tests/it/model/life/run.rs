//! Runs one plan beside the clients. The run goes on after a broken promise, unless the cluster is stuck.

use std::{
    collections::BTreeMap,
    fmt, fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use cluster_tests::{
    Rng,
    clients::{Docker, find, required},
};
use flotilla_base::Timestamp;
use rustix::process::Signal;

use super::{
    ledger::{Counts, Promise},
    operator::EXPIRING,
    plan::{Plan, Region, Step},
    timers::{IN_THE_END, PROMPTLY},
    world::World,
};
use crate::{
    model::{client::Attempt, site::Tools},
    support::common::StopOnDrop,
};

pub struct Outcome {
    seed: u64,
    regions: Vec<Region>,
    /// The steps that ran, each with the time that the nodes' logs show.
    steps: Vec<String>,
    pub findings: BTreeMap<Promise, (usize, String)>,
    pub counts: Counts,
}

impl fmt::Display for Outcome {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, regions, steps, findings, counts } = self;
        let (verdict, [pushes, pulls]) =
            (if findings.is_empty() { "passed" } else { "failed" }, ["pushes", "pulls"].map(|kind| counts.get(kind)));
        write!(to, "seed {seed} {verdict}: {} steps, {pushes} pushes, {pulls} pulls", steps.len())?;
        if findings.is_empty() {
            return Ok(());
        }
        writeln!(to, "\nmachine 0 runs n1; the regions of the machines are {regions:?}")?;
        steps.iter().try_for_each(|step| writeln!(to, "{step}"))?;
        for (promise, (step, breach)) in findings {
            writeln!(to, "seed {seed} broke {promise:?} in step {step}: {breach}")?;
        }
        write!(to, "the logs are in {}", log_folder(*seed).display())
    }
}

/// Returns `None` if the test is skipped for lack of a tool or a right.
pub fn run(tools: &Tools, plan: &Plan, docker: Option<&Docker>) -> Option<Outcome> {
    required(find("iptables-restore"), "iptables")?;
    let mut world = required(World::start(tools, plan), "the right to create network namespaces")?;
    let (clients, mut steps) = (world.clients.clone(), Vec::new());
    let lived = catch_unwind(AssertUnwindSafe(|| {
        let prepared = world.await_whole().and_then(|()| world.prepare(plan)).and_then(|()| world.audit(false));
        prepared.map_err(|breach| (Promise::ProcedureEnds, breach))?;
        thread::scope(|scope| {
            let (_stop, clients) = (StopOnDrop(&clients.has_ended), &clients);
            let mut seeds = Rng::new(!plan.seed);
            let mut rng = || Rng::new(seeds.draw());
            for region in Region::ALL.into_iter().filter(|region| plan.regions.contains(region)) {
                let rng = rng();
                scope.spawn(move || clients.build(region, rng));
            }
            let [importing, deploying, pulling] = [rng(), rng(), rng()];
            scope.spawn(|| clients.import(importing));
            scope.spawn(|| clients.deploy(deploying));
            scope.spawn(|| docker.map(|docker| clients.run_docker(docker, pulling)));
            live(&mut world, plan, &mut steps)
        })
    }));
    let stuck = lived.unwrap_or_else(|_| Err((Promise::ProcedureEnds, "the test has panicked; see above".to_owned())));
    world.tend();
    let mut ledger = clients.ledger.lock();
    stuck.unwrap_or_else(|(promise, breach)| ledger.report(promise, breach));
    let (findings, counts) = (ledger.findings.clone(), ledger.counts.clone());
    drop(ledger);
    keep_logs_of_findings(&world, plan, &steps);
    Some(Outcome { seed: plan.seed, regions: plan.regions.clone(), steps, findings, counts })
}

fn log_folder(seed: u64) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("life-{seed}-{}", std::process::id()))
}

/// Writes the steps and the nodes' logs if a promise is broken. They can then be read while the run goes on.
fn keep_logs_of_findings(world: &World<'_>, plan: &Plan, steps: &[String]) {
    if world.clients.ledger.lock().findings.is_empty() {
        return;
    }
    let folder = log_folder(plan.seed);
    fs::create_dir_all(&folder).unwrap();
    let logs = world.logs.iter().enumerate().map(|(node, lines)| (world.name(node), lines.as_slice()));
    for (name, lines) in logs.chain([("steps", steps)]) {
        fs::write(folder.join(format!("{name}.log")), lines.join("\n") + "\n").unwrap();
    }
}

/// Performs the steps, and lists them in `done`. Fails if the cluster is stuck.
#[expect(clippy::print_stdout, reason = "--nocapture shows the progress")]
fn live(world: &mut World<'_>, plan: &Plan, done: &mut Vec<String>) -> Result<(), (Promise, String)> {
    let mut lines_before = Vec::new();
    for (at, step) in plan.steps.iter().enumerate() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(world.seconds_ahead);
        done.push(format!("{at:4} {} {step:?}", Timestamp(now.as_millis() as u64).to_rfc3339()));
        println!("seed {} {}", plan.seed, done[at]);
        world.clients.ledger.lock().step = at;
        world.clients.count("steps");
        world.clients.count(&format!("steps: {}", step.kind()));
        world.tend();
        let lines_now = world.logs.iter().map(Vec::len).collect();
        let promise = match step {
            Step::Heal | Step::Audit | Step::AwaitReady | Step::LoseDisk(_) => Promise::ClusterHeals,
            Step::Restore(_) => Promise::GoodBackupRestores,
            _ => Promise::ProcedureEnds,
        };
        perform(world, step, &lines_before, at + 1 == plan.steps.len()).map_err(|breach| (promise, breach))?;
        lines_before = lines_now;
        keep_logs_of_findings(world, plan, done);
    }
    Ok(())
}

/// `lines_before` has the length of each machine's log when the previous step began.
fn perform(world: &mut World<'_>, step: &Step, lines_before: &[usize], is_last: bool) -> Attempt {
    match step {
        Step::Begin(fault) => world.begin(fault),
        Step::Interrupt { node, messages, milliseconds, fault } => {
            world.await_messages(*node, lines_before[*node], *messages);
            thread::sleep(Duration::from_millis(*milliseconds));
            world.interrupt(*node, fault);
        }
        Step::End(fault) => world.end(fault),
        Step::Wait { milliseconds } => world.wait(Duration::from_millis(*milliseconds)),
        Step::Outlast(timer) => world.wait(timer.outlasted_after()),
        Step::Leap { minutes } => world.leap(*minutes),
        Step::Start(procedure) => world.start_procedure(procedure)?,
        Step::Finish => world.finish_procedure()?,
        Step::Replace(node) => world.replace(*node)?,
        Step::Exchange { old, new } => world.exchange(*old, *new)?,
        Step::Revert(node) => world.revert(*node)?,
        Step::StartReverted(node) => {
            // A push that has just been acknowledged is still looked for on this disk.
            let clients = world.clients.clone();
            let _paused = clients.pushes.write();
            world.start_reverted(*node);
        }
        Step::Remove(node) => world.remove(*node)?,
        Step::RotateAuthority => world.rotate_authority(),
        Step::RotateKey => world.rotate_key(),
        Step::LoseDisk(node) => world.lose_disk(*node)?,
        Step::Disaster { survivors, fault, destroys } => world.disaster(survivors, fault, *destroys),
        Step::PushSurplus => (0..3).try_for_each(|_| world.push_anew(world.running()[0], EXPIRING, 100, true))?,
        Step::ExpectExpiry => world.expect_expiry(),
        Step::Evict => world.evict(),
        Step::Encrypt => world.encrypt(),
        Step::ExpectWarning => {
            world.expect(Promise::MistakeIsReported, PROMPTLY, |world| world.reports_mistakes(world.running()[0]));
        }
        Step::Snapshot(nodes) => world.snapshot(nodes),
        Step::RollBack { survivor } => world.roll_back(*survivor)?,
        Step::Restore(how) => world.restore(*how)?,
        Step::DeleteObjects => world.delete_objects(),
        Step::Abandon(nodes) => nodes.iter().for_each(|node| world.destroy(*node, Signal::KILL)),
        Step::AwaitReady => {
            world.within(IN_THE_END, |world| world.running().into_iter().try_for_each(|node| world.is_ready(node)))?;
        }
        Step::Probe => world.probe(),
        Step::ExpectRefusals => world.expect_refusals(),
        Step::Heal => world.await_whole()?,
        Step::Audit => world.audit(is_last)?,
    }
    Ok(())
}
