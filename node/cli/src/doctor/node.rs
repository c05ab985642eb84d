//! What a node says of itself and its cluster.

use flotilla_aws::flotilla::{ClusterNode, GetStatus, GetStatusInput, GetStatusOutput};

use super::{Check, Verdict};
use crate::{error::CliError, output::duration, session::Session};

/// Nodes renew a third of their time before the end, which is a month; what is closer did not work.
const CERTIFICATE_GOOD_S: f64 = 14.0 * 86_400.0;

/// A leader that is further off than the second does not stamp time any more.
const CLOCK_GOOD_MS: f64 = 1_000.0;
const CLOCK_MOST_MS: f64 = 5_000.0;

pub(super) async fn examine(session: &Session) -> Vec<Check> {
    let status = match session.call::<GetStatus>(&GetStatusInput::default()).await {
        Ok(status) => status,
        // A machine is examined before its node runs, too.
        Err(error) if error.code() == 3 => return vec![Check::new("node", Verdict::Skipped, error.chain())],
        Err(error) => return vec![refused(&error)],
    };
    let now = session.now.seconds();
    let mut checks = vec![readiness(&status)];
    checks.extend(status.nodes.iter().filter_map(|node| certificate(node, now)));
    checks.extend(status.nodes.iter().filter_map(clock));
    let warnings = status.warnings.iter();
    checks.extend(warnings.map(|warning| Check::new("cluster", Verdict::Warning, warning.clone())));
    checks
}

fn refused(error: &CliError) -> Check {
    Check::new("node", Verdict::Failed, error.chain()).fix("its keys are needed: `eval \"$(flotilla env)\"`")
}

fn readiness(status: &GetStatusOutput) -> Check {
    let name = format!("node {}", status.node_name);
    match status.ready {
        true => Check::ok(name, "ready"),
        false => Check::new(name, Verdict::Failed, "not ready").fix("its log says why; so does GET /readyz?verbose"),
    }
}

fn certificate(node: &ClusterNode, now_s: f64) -> Option<Check> {
    let left_s = node.certificate_expires_at? - now_s;
    let name = format!("certificate of {}", node.node_name);
    let ends = format!("ends in {}", duration(left_s.max(0.0) as u64));
    Some(match left_s {
        left if left <= 0.0 => Check::new(name, Verdict::Failed, "has ended")
            .fix("start the node where it can reach another one: it renews by itself, up to 90 days late"),
        left if left < CERTIFICATE_GOOD_S => Check::new(name, Verdict::Warning, ends)
            .fix("it should have been renewed: the node's log says why it was not"),
        _ => Check::ok(name, ends),
    })
}

fn clock(node: &ClusterNode) -> Option<Check> {
    let offset_ms = node.clock_offset_milliseconds?;
    let name = format!("clock of {}", node.node_name);
    let found = match offset_ms.abs() {
        offset if offset < 50.0 => "same as on the node that was asked".to_owned(),
        _ => format!("{:+.1} s from the node that was asked", offset_ms / 1000.0),
    };
    let fix = "keep the clocks of all nodes with chrony or systemd-timesyncd";
    Some(match offset_ms.abs() {
        offset if offset > CLOCK_MOST_MS => Check::new(name, Verdict::Failed, found).fix(fix),
        offset if offset > CLOCK_GOOD_MS => Check::new(name, Verdict::Warning, found).fix(fix),
        _ => Check::ok(name, found),
    })
}
