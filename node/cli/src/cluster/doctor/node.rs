//! Checks based on the status that a node reports for itself and its cluster.

use flotilla_aws::flotilla::{
    BackupStatus, ClusterNode, Concern, ConcernTopic, GetStatus, GetStatusInput, GetStatusOutput, ScanningStatus,
};

use super::{Check, CheckStatus};
use crate::{
    cluster::{
        durability::last_backup,
        status::{concerns, scanning_fact},
    },
    error::CliError,
    output::duration,
    session::Session,
};

/// Remaining certificate lifetime, in seconds, below which the check warns. Nodes renew about a month before expiry, so
/// less than this means that renewal has failed.
const CERTIFICATE_WARNING_S: f64 = 14.0 * 86_400.0;

/// The check warns if the nodes' clocks differ by more than this.
///
/// It fails if they differ by more than [`MAX_CLOCK_OFFSET_MS`]. A leader whose clock is that far off no longer trusts
/// it, so the cluster's recorded time stands still.
const CLOCK_WARNING_MS: f64 = 1_000.0;
const MAX_CLOCK_OFFSET_MS: f64 = 5_000.0;

pub(super) async fn examine(session: &Session) -> Vec<Check> {
    let status = match session.call::<GetStatus>(&GetStatusInput { largest: false, attention: true }).await {
        Ok(status) => status,
        // An unreachable node is not a failure, because a machine may be checked before its node runs.
        Err(error) if error.code() == 3 => return vec![Check::new("node", CheckStatus::Skipped, error.chain())],
        Err(error) => return vec![refused(&error)],
    };
    let now = session.now.seconds();
    let mut checks = vec![readiness(&status)];
    checks.extend(status.nodes.iter().filter_map(|node| certificate(node, now)));
    checks.extend(status.nodes.iter().filter_map(clock));
    checks.extend(status.scanning.iter().map(|status| scanning(status, session)));
    checks.extend(status.backups.iter().map(|status| backups(status, session)));
    // Backups have their own check, and findings are no fault of the cluster.
    let is_listed = |concern: &Concern| !matches!(concern.topic, ConcernTopic::Backups | ConcernTopic::Findings);
    let warnings = concerns(&status).into_iter().filter(is_listed);
    checks.extend(warnings.map(|concern| Check::new("cluster", CheckStatus::Warning, concern.message)));
    checks
}

/// Checks the cluster's scanners. Scanning is optional, so having none is no problem in itself.
fn scanning(status: &ScanningStatus, session: &Session) -> Check {
    let found = scanning_fact(status, session.now);
    let problem = status.scanners.iter().find_map(|scanner| scanner.problem.clone());
    match (&status.missing, problem) {
        (Some(missing), _) => Check::new("scanning", CheckStatus::Skipped, "images are not scanned").fix(missing),
        (None, Some(problem)) => Check::new("scanning", CheckStatus::Warning, found).fix(problem),
        (None, None) if status.scanners.iter().all(|scanner| scanner.landlock) => Check::ok("scanning", found),
        (None, None) => Check::new("scanning", CheckStatus::Warning, found).fix(
            "a kernel lacks Landlock, so Trivy can read that node's keys: use Linux 5.13 or later, with Landlock on",
        ),
    }
}

/// Checks the scheduled backups. Without a schedule, nothing says how old a backup may be.
fn backups(status: &BackupStatus, session: &Session) -> Check {
    let check = |verdict| Check::new("backup", verdict, last_backup(status, session.now));
    match (status.every_seconds, status.last_good_at) {
        (None, _) => check(CheckStatus::Skipped).fix("to let the cluster make backups by itself, set `backup.to`"),
        _ if status.overdue || status.failure.is_some() => {
            check(CheckStatus::Warning).fix("`flotilla status` shows the schedule and the last failure")
        }
        (Some(_), None) => check(CheckStatus::Skipped),
        (Some(_), Some(_)) => check(CheckStatus::Ok),
    }
}

fn refused(error: &CliError) -> Check {
    Check::new("node", CheckStatus::Failed, error.chain())
        .fix("the node's access keys are needed: `eval \"$(flotilla env)\"`")
}

fn readiness(status: &GetStatusOutput) -> Check {
    let name = format!("node {}", status.node_name);
    match status.ready {
        true => Check::ok(name, "ready"),
        false => {
            Check::new(name, CheckStatus::Failed, "not ready").fix("its log says why; so does GET /readyz?verbose")
        }
    }
}

fn certificate(node: &ClusterNode, now_s: f64) -> Option<Check> {
    let left_s = node.certificate_expires_at? - now_s;
    let name = format!("certificate of {}", node.node_name);
    let ends = format!("expires in {}", duration(left_s.max(0.0) as u64));
    Some(match left_s {
        left if left <= 0.0 => Check::new(name, CheckStatus::Failed, "has expired").fix(
            "start the node where it can reach another one: it renews its certificate up to 90 days \
                 after expiry",
        ),
        left if left < CERTIFICATE_WARNING_S => Check::new(name, CheckStatus::Warning, ends)
            .fix("it should have been renewed: the node's log says why it was not"),
        _ => Check::ok(name, ends),
    })
}

fn clock(node: &ClusterNode) -> Option<Check> {
    let offset_ms = node.clock_offset_milliseconds?;
    let name = format!("clock of {}", node.node_name);
    if node.suspect {
        return Some(Check::new(name, CheckStatus::Skipped, "the node does not answer"));
    }
    let found = match offset_ms.abs() {
        offset if offset < 50.0 => "same as on the node that was asked".to_owned(),
        _ => format!("{:+.1} s from the node that was asked", offset_ms / 1000.0),
    };
    let fix = "synchronize the clocks of all nodes with chrony or systemd-timesyncd";
    Some(match offset_ms.abs() {
        offset if offset > MAX_CLOCK_OFFSET_MS => Check::new(name, CheckStatus::Failed, found).fix(fix),
        offset if offset > CLOCK_WARNING_MS => Check::new(name, CheckStatus::Warning, found).fix(fix),
        _ => Check::ok(name, found),
    })
}
