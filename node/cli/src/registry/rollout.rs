//! Shows how images spread over nodes and agents.

use std::{
    io::{self, Write},
    time::Duration,
};

use clap::Subcommand;
use flotilla_aws::{
    ErrorCode,
    flotilla::{
        ListRollouts, ListRolloutsInput, ListRolloutsOutput, Rollout, RolloutMachines, RolloutState, Warming,
        WarmingStatus,
    },
    json,
};
use flotilla_base::ByteLen;

use crate::{
    error::CliError,
    names,
    output::{plain, short_digest, table, terminal},
    session::{Report, Session},
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

#[derive(Subcommand, Clone, Debug)]
pub enum RolloutCommand {
    /// Show what nodes and agents are downloading, or have downloaded in the last ten minutes
    List {
        /// Show only this repository, or this prefix
        repository: Option<String>,
        /// Keep the list up to date, until interrupted; with --json, print one line for each update
        #[arg(long, short)]
        follow: bool,
    },
}

pub(crate) async fn run(command: RolloutCommand, session: &Session) -> Result<Report, CliError> {
    let RolloutCommand::List { repository, follow } = command;
    let mut input = ListRolloutsInput::default();
    if let Some(repository) = repository {
        // A repository's name has at least two characters.
        input.repository_name = Some(match repository.ends_with(['/', '*']) || repository.len() == 1 {
            true => names::prefix(&repository).map_err(|why| CliError::Usage(format!("'{repository}': {why}")))?,
            false => names::repository_for(names::Purpose::Read, &repository, session).await?,
        });
    }
    let listed = session.call::<ListRollouts>(&input).await.map_err(|error| {
        let is_too_old = error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0);
        if is_too_old {
            CliError::Outcome("this node's release cannot list rollouts: upgrade it".into())
        } else {
            error
        }
    })?;
    if follow {
        return keep_showing(&input, listed, session).await.map(|()| Report::of(String::new()));
    }
    Ok(Report { notes: listed.gaps(), ..session.report(&listed, || text(&listed)) })
}

/// Prints the list whenever it has changed, until standard output is closed. It outlasts a restart of the node.
async fn keep_showing(input: &ListRolloutsInput, first: ListRolloutsOutput, session: &Session) -> Result<(), CliError> {
    let (mut answer, mut shown) = (Ok::<_, CliError>(first), String::new());
    loop {
        match answer {
            Ok(listed) => {
                let frame = frame(&listed, session.json);
                match if frame == shown { Ok(()) } else { show(&frame, session.json) } {
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                    written => written.map_err(CliError::Write)?,
                }
                shown = frame;
            }
            Err(error) if !error.is_transient() => return Err(error),
            Err(_) if shown.is_empty() => {}
            Err(error) => {
                shown.clear();
                // A failure to write a note must not fail the command.
                let _ = writeln!(terminal::stderr(), "note: {}; retrying", plain(&error.chain()));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        answer = session.call::<ListRollouts>(input).await;
    }
}

fn frame(listed: &ListRolloutsOutput, is_json: bool) -> String {
    match is_json {
        true => String::from_utf8_lossy(&json::encode(listed)).into_owned(),
        false => listed.gaps().iter().fold(text(listed), |text, gap| text + "note: " + &plain(gap) + "\n"),
    }
}

fn show(frame: &str, is_json: bool) -> io::Result<()> {
    if !is_json && terminal::stdout().is_terminal() {
        terminal::stdout().unescaped().write_all(CLEAR_SCREEN.as_bytes())?;
    }
    writeln!(terminal::stdout(), "{frame}")
}

fn text(listed: &ListRolloutsOutput) -> String {
    let rows = listed.rollouts.iter().flat_map(|rollout| {
        let lanes = [("nodes", &rollout.nodes), ("agents", &rollout.agents)].into_iter();
        lanes
            .filter(|(_, machines)| machines.count > 0)
            .map(move |(kind, machines)| row(listed, rollout, kind, machines))
    });
    let rollouts = match listed.rollouts.is_empty() {
        true => "no downloads are reported for the last ten minutes\n".to_owned(),
        false => table(["IMAGE", "ON", "STATE", "DONE", "PROGRESS", "RATE", "FROM", "SLOWEST"], rows),
    };
    if listed.warmings.is_empty() {
        return rollouts;
    }
    rollouts + "\n" + &table(["WARMING JOB", "STATE", "HELD", "FAILED", "SIZE"], listed.warmings.iter().map(job_row))
}

fn row(listed: &ListRolloutsOutput, rollout: &Rollout, kind: &str, machines: &RolloutMachines) -> [String; 8] {
    let name = match (&rollout.repository_name, &rollout.image_tag, &rollout.image_digest) {
        (Some(name), Some(tag), _) => format!("{name}:{tag}"),
        (Some(name), None, Some(digest)) => format!("{name}@{}", short_digest(digest)),
        (Some(name), None, None) => name.clone(),
        (None, ..) => "(other blobs)".to_owned(),
    };
    let mut state = listed.word_for(machines.state()).to_owned();
    for other in [RolloutState::Stalled, RolloutState::Stopped] {
        if other != machines.state() && machines.count_of(other) > 0 {
            state += &format!(", {} {}", machines.count_of(other), other.word());
        }
    }
    let sources = machines.sources().into_iter().filter(|(_, bytes, _)| *bytes > 0);
    let slowest = machines.slowest.first().map(|it| match (it.state, &it.failure) {
        (_, Some(failure)) => format!("{} ({failure})", it.name),
        (RolloutState::Done, _) => format!("{} ({:.1}s)", it.name, it.duration_ms as f64 / 1_000.0),
        (RolloutState::Moving, _) => format!("{} ({}%)", it.name, it.percent()),
        (state, _) => format!("{} ({} at {}%)", it.name, state.word(), it.percent()),
    });
    [
        name,
        kind.to_owned(),
        state,
        format!("{} of {}", machines.count_of(RolloutState::Done), machines.count),
        format!("{}% of {}", machines.percent(), ByteLen(machines.wanted_bytes)),
        format!("{}/s", ByteLen(machines.rate())),
        Vec::from_iter(sources.map(|(name, _, share)| format!("{name} {share:.0}%"))).join(", "),
        slowest.unwrap_or_default(),
    ]
}

fn job_row(job: &Warming) -> [String; 5] {
    let state = match job.status {
        WarmingStatus::InProgress => "in progress",
        WarmingStatus::Complete if job.failed_images.is_empty() => "complete",
        WarmingStatus::Complete => "failed",
        WarmingStatus::Cancelled => "cancelled",
    };
    let (held, failed) = (format!("{} of {}", job.held_image_count, job.image_count), job.failed_images.len());
    [job.warming_id.clone(), state.to_owned(), held, failed.to_string(), ByteLen(job.held_bytes).to_string()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moving_rollout_does_not_hide_its_stalled_machine_or_a_silent_node() {
        let listed = br#"{"silentNodes": ["n3"], "rollouts": [{"repositoryName": "app", "imageTag": "v2",
            "nodes": {"count": 2, "groups": [{"done": 2}]}, "agents": {
            "count": 4, "wantedBytes": 4096, "heldBytes": 3072, "bytesPerSecond": 1024, "bytesFromAgents": 2304,
            "bytesFromNodes": 768, "groups": [{"done": 2, "stalled": 1, "moving": [0,0,0,0,0,1,0,0,0,0]}],
            "slowest": [{"name": "10.0.0.7:5002", "state": "STALLED", "wantedBytes": 1024, "heldBytes": 512}]}}]}"#;
        let shown = frame(&json::decode(listed).unwrap(), false);
        let row = "app:v2  agents  moving, 1 stalled  2 of 4  75% of 4 KiB  1 KiB/s  nodes 25%, agents 75%  \
                   10.0.0.7:5002 (stalled at 50%)\n";
        assert!(shown.contains("nodes   done where known"), "{shown}");
        assert!(shown.contains(row) && shown.ends_with("older release: n3\n"), "{shown}");
    }
}
