//! `flotilla dr update`: sets whether changes wait for the disaster recovery regions.

use clap::Args;
use flotilla_aws::flotilla::{PutRecoverySettings, PutRecoverySettingsInput, RecoveryFence, RecoverySettings};

use crate::{
    error::CliError,
    output::{facts, yes_no},
    session::{Report, Session, WARNING},
    time_arg,
};

#[derive(Args, Clone, Debug, Default)]
pub struct ConfigureOptions {
    /// How unreachable nodes are kept from accepting changes after `dr promote`. With `operator`, you shut them down
    /// yourself. With a time (10s to 10m), they stop accepting changes after that long without contact to the disaster
    /// recovery regions
    #[arg(long, value_name = "operator|TIME")]
    pub fence: Option<String>,
    /// Acknowledge a change only after the disaster recovery regions have it; for a push, they must also have the
    /// layers
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub sync: Option<bool>,
    /// Apply the setting even if too few disaster recovery nodes answer. Use this only if those nodes are shut down or
    /// will never take over the cluster
    #[arg(long)]
    pub force: bool,
}

pub(super) async fn run(options: &ConfigureOptions, session: &Session) -> Result<Report, CliError> {
    let (fence, lease_seconds) = match options.fence.as_deref() {
        None => (None, None),
        Some("operator") => (Some(RecoveryFence::Operator), None),
        Some(lease) => (Some(RecoveryFence::Lease), Some(time_arg::span(lease)?)),
    };
    let input = PutRecoverySettingsInput { fence, lease_seconds, sync: options.sync, force: options.force };
    let done = session.call::<PutRecoverySettings>(&input).await?;
    let mut report = session.report(&done, || {
        facts([("fence", Some(fence_text(&done.settings))), ("sync", Some(yes_no(done.settings.sync)))])
    });
    if options.force {
        report.notes.push(format!(
            "{WARNING}recovery nodes that are cut off still rely on the earlier settings. Before you promote one, \
             switch off the nodes on this side"
        ));
    }
    Ok(report)
}

pub(super) fn fence_text(settings: &RecoverySettings) -> String {
    settings.lease_seconds.map_or_else(|| "operator".to_owned(), |seconds| format!("lease of {seconds}s"))
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn only_the_given_settings_are_sent() {
        let lease = r#"{"settings": {"fence": "LEASE", "leaseSeconds": 30, "sync": true}}"#;
        let node = FakeNode::start(&[(200, lease), (200, r#"{"settings": {"fence": "OPERATOR"}}"#)]).await;
        let said = execute_line(&node, &["dr", "configure", "--fence", "30s", "--sync"]).await.unwrap().text;
        assert_eq!(said, "fence  lease of 30s\nsync   yes\n");
        let said = execute_line(&node, &["dr", "configure", "--fence", "operator", "--force"]).await.unwrap();
        assert!(said.notes[0].contains("Before you promote"), "{:?}", said.notes);
        assert_eq!(said.text, "fence  operator\nsync   no\n");
        let bodies: Vec<String> = calls(&node).into_iter().map(|(_, body)| body).collect();
        let first = r#"{"fence":"LEASE","leaseSeconds":30,"sync":true,"force":false}"#;
        assert_eq!(bodies, [first, r#"{"fence":"OPERATOR","force":true}"#]);
    }
}
