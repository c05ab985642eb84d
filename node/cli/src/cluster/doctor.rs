//! `flotilla doctor`: checks this machine, its network and its node for problems, and suggests fixes.

mod machine;
mod node;

use std::path::PathBuf;

use clap::Args;
pub use machine::examine as examine_machine;
use serde::Serialize;

use crate::{
    error::CliError,
    options::ClientOptions,
    output::table,
    session::{Report, Session, json},
    settings::{DATA_FOLDER, Environment},
};

#[derive(Args, Clone, Debug, Default)]
#[command(after_help = "Example:\n  flotilla doctor --data /var/lib/flotilla --seed n1.example:5100")]
pub struct DoctorOptions {
    /// Data folder of the node, or another folder on the same disk; default: ./flotilla-data
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Address on which the node listens for other nodes, such as 0.0.0.0:5100; default: test any free port
    #[arg(long, value_name = "ADDRESS")]
    pub listen: Option<std::net::SocketAddr>,
    /// Address of another node's peer port, to check that its name resolves; repeatable
    #[arg(long, value_name = "HOST:PORT")]
    pub seed: Vec<String>,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Check {
    pub name: String,
    pub verdict: CheckStatus,
    /// The measured value or the observed problem.
    pub found: String,
    /// The suggested fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum CheckStatus {
    Ok,
    /// A node works, but not as well as it could.
    Warning,
    /// A node cannot work properly.
    Failed,
    /// The check could not be performed.
    Skipped,
}

impl Check {
    fn new(name: impl Into<String>, verdict: CheckStatus, found: impl Into<String>) -> Self {
        Self { name: name.into(), verdict, found: found.into(), fix: None }
    }

    fn ok(name: impl Into<String>, found: impl Into<String>) -> Self {
        Self::new(name, CheckStatus::Ok, found)
    }

    fn fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }
}

#[derive(Serialize)]
struct Checks {
    checks: Vec<Check>,
}

pub(crate) async fn run(
    options: &DoctorOptions,
    client: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    let data = options.data.clone().unwrap_or_else(|| DATA_FOLDER.into());
    let options = DoctorOptions { data: Some(environment.path(data)), ..options.clone() };
    let mut checks = examine_machine(&options).await;
    checks.extend(match Session::with(client.one_endpoint()?, client, environment) {
        Ok(session) => node::examine(&session).await,
        Err(error) => vec![Check::new("node", CheckStatus::Skipped, error.chain())],
    });
    let failed = checks.iter().filter(|check| check.verdict == CheckStatus::Failed).count();
    let checks = Checks { checks };
    let mut report = Report::of(if client.json { json(&checks) } else { text(&checks.checks) });
    if failed > 0 {
        report.outcome = Err(CliError::Outcome(format!("{failed} of {} checks failed", checks.checks.len())));
    }
    Ok(report)
}

fn text(checks: &[Check]) -> String {
    let label = |status| match status {
        CheckStatus::Ok => "ok",
        CheckStatus::Warning => "warning",
        CheckStatus::Failed => "FAILED",
        CheckStatus::Skipped => "skipped",
    };
    let rows = checks.iter().map(|check| [check.name.clone(), label(check.verdict).to_owned(), check.found.clone()]);
    let mut text = table(["CHECK", "VERDICT", "FOUND"], rows);
    let fixes: String = checks
        .iter()
        .filter_map(|check| Some(format!("{}: {}\n", check.name, check.fix.as_deref()?)))
        .map(|line| crate::output::plain_lines(&line) + "\n")
        .collect();
    if !fixes.is_empty() {
        text += &format!("\n{fixes}");
    }
    text
}

#[cfg(test)]
mod tests {
    use crate::{fake_node::FakeNode, run::tests::execute_line};

    const STATUS: &str = r#"{"nodeId": "01", "nodeName": "n1", "ready": true, "nodes": [
        {"nodeId": "01", "nodeName": "n1", "certificateExpiresAt": 99999999999.0},
        {"nodeId": "02", "nodeName": "n2", "certificateExpiresAt": 1.0, "clockOffsetMilliseconds": -7000.0}],
        "warnings": ["two nodes have one voter"]}"#;

    #[tokio::test]
    async fn a_failed_check_fails_the_command_but_still_prints_the_table() {
        let node = FakeNode::start(&[(200, STATUS), (200, STATUS)]).await;
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().to_str().unwrap();
        let line = ["doctor", "--data", data, "--seed", "localhost:7000", "--listen", "127.0.0.1:0"];
        let report = execute_line(&node, &line).await.unwrap();
        assert!(matches!(&report.outcome, Err(error) if error.code() == 1), "{}", report.text);
        for row in ["certificate of n2", "clock of n2", "fsync", "seed localhost:7000", "peer port", "open files"] {
            assert!(report.text.contains(row), "the report must contain {row}:\n{}", report.text);
        }
        assert!(report.text.contains("two nodes have one voter"), "{}", report.text);
        assert!(std::fs::read_dir(data).unwrap().next().is_none(), "the checks must leave no file in the data folder");
        let report = execute_line(&node, &["doctor", "--data", data, "--json"]).await.unwrap();
        let checks: serde_json::Value = serde_json::from_str(&report.text).unwrap();
        let failed = |check: &&serde_json::Value| check["verdict"] == "FAILED";
        let failed: Vec<_> = checks["checks"].as_array().unwrap().iter().filter(failed).collect();
        assert!(failed.iter().all(|check| check["fix"].is_string()), "{failed:?}");
    }

    #[tokio::test]
    async fn the_clock_of_a_silent_node_is_not_called_good() {
        let status = r#"{"nodes": [{"nodeName": "n2", "suspect": true, "clockOffsetMilliseconds": 0.0}]}"#;
        let (node, folder) = (FakeNode::start(&[(200, status)]).await, tempfile::tempdir().unwrap());
        let text = execute_line(&node, &["doctor", "--data", folder.path().to_str().unwrap()]).await.unwrap().text;
        assert!(text.lines().any(|line| line.starts_with("clock of n2") && line.contains("skipped")), "{text}");
    }

    #[tokio::test]
    async fn node_checks_are_skipped_if_no_node_answers() {
        let node = FakeNode::start(&[]).await;
        let folder = tempfile::tempdir().unwrap();
        let report = execute_line(&node, &["doctor", "--data", folder.path().to_str().unwrap()]).await.unwrap();
        assert!(report.text.contains("node ") && report.text.contains("skipped"), "{}", report.text);
    }
}
