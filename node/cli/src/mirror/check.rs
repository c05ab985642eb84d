//! `flotilla mirror check`: checks containerd's configuration on this machine, and tries a pull from each configured
//! node.

mod config;
mod config_path;
mod pull;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::{config::Target, config_path::Found};
use crate::{
    error::CliError,
    options::ClientOptions,
    output::plain,
    session::{self, Report},
    settings::{self, Environment},
};

const CONTAINERD_CONFIG: &str = "/etc/containerd/config.toml";

#[derive(Args, Clone, Debug)]
pub struct CheckOptions {
    /// containerd's configuration file; default: /etc/containerd/config.toml, if it exists
    #[arg(long, value_name = "FILE")]
    pub containerd_config: Option<PathBuf>,
    /// Folder with containerd's hosts.toml files; default: the config_path in containerd's configuration
    #[arg(long, value_name = "DIR")]
    pub certs_dir: Option<PathBuf>,
    /// Image to use for the test pull
    #[arg(long, value_name = "NAME", default_value = "docker.io/library/busybox:latest")]
    pub image: String,
}

/// The status and message of each check performed so far.
#[derive(Debug, Default)]
pub(super) struct CheckResults(Vec<(MirrorCheckStatus, String)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MirrorCheckStatus {
    Ok,
    Skipped,
    Failed,
}

impl MirrorCheckStatus {
    const fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Skipped => "skipped",
            Self::Failed => "FAILED",
        }
    }
}

impl CheckResults {
    pub(super) fn record(&mut self, status: MirrorCheckStatus, text: impl Into<String>) {
        self.0.push((status, text.into()));
    }

    fn failures(&self) -> usize {
        self.0.iter().filter(|(status, _)| *status == MirrorCheckStatus::Failed).count()
    }
}

pub(super) async fn run(
    check: &CheckOptions,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    let image = pull::Image::parse(&check.image)?;
    let mut results = CheckResults::default();
    let ca_file = environment.ca_file(options.ca_file.as_deref());
    let mut targets = Vec::new();
    for text in &options.endpoint {
        let endpoint = settings::parse_endpoint_option(text)?;
        targets.push(Target { endpoint, ca_file: ca_file.clone(), authorization: None });
    }
    let found = containerd(check, environment, &image.host, &mut results);
    if targets.is_empty() {
        targets = found;
    } else if !found.is_empty() {
        // For each `--endpoint`, use the certificate and login from hosts.toml, as containerd would.
        for target in &mut targets {
            match found.iter().find(|found| found.endpoint == target.endpoint) {
                Some(found) => {
                    *target = Target { ca_file: found.ca_file.clone().or(target.ca_file.take()), ..found.clone() }
                }
                None => results
                    .record(MirrorCheckStatus::Failed, format!("{} is not among containerd's hosts", target.endpoint)),
            }
        }
    }
    if targets.is_empty() && results.failures() == 0 {
        results.record(MirrorCheckStatus::Failed, "there is no node to ask: give --endpoint");
    }
    for target in &targets {
        pull::attempt(target, &image, &mut results).await;
    }
    let text = if options.json {
        let lines: Vec<_> =
            results.0.iter().map(|(status, text)| json!({ "verdict": status.word(), "text": text })).collect();
        session::json(&json!({ "checks": lines }))
    } else {
        results.0.iter().map(|(status, text)| format!("{:7} {}\n", status.word(), plain(text))).collect()
    };
    let outcome = match results.failures() {
        0 => Ok(()),
        1 => Err(CliError::Outcome("one check failed".into())),
        n => Err(CliError::Outcome(format!("{n} checks failed"))),
    };
    Ok(Report { text, notes: Vec::new(), outcome })
}

/// Checks containerd's configuration and returns the nodes that containerd would use for images of `host`.
fn containerd(check: &CheckOptions, environment: &Environment, host: &str, results: &mut CheckResults) -> Vec<Target> {
    let default = PathBuf::from(CONTAINERD_CONFIG);
    let file = match &check.containerd_config {
        Some(file) => Some(environment.path(file)),
        None if check.certs_dir.is_none() => Some(default).filter(|file| file.exists()),
        None => None,
    };
    let configured = match &file {
        Some(file) => {
            let (status, text, folders) = match config_path::find(file, config_path::installed) {
                Ok(Found { folders, doubt: None }) => {
                    (MirrorCheckStatus::Ok, format!("config_path is '{folders}'"), Some(folders))
                }
                Ok(Found { folders, doubt: Some(doubt) }) => (MirrorCheckStatus::Skipped, doubt, Some(folders)),
                Err(why) => (MirrorCheckStatus::Failed, why, None),
            };
            results.record(status, format!("{}: {text}", file.display()));
            folders
        }
        None => None,
    };
    let folders: Vec<PathBuf> = match (&check.certs_dir, configured) {
        (Some(folder), _) => vec![environment.path(folder)],
        (None, Some(folders)) => std::env::split_paths(&folders).collect(),
        (None, None) => {
            if file.is_none() {
                results.record(MirrorCheckStatus::Skipped, format!("containerd: {CONTAINERD_CONFIG} does not exist"));
            }
            return Vec::new();
        }
    };
    match config::targets(&folders, host) {
        Ok((file, targets)) => {
            let named: Vec<String> = targets.iter().map(|target| target.endpoint.to_string()).collect();
            results.record(
                MirrorCheckStatus::Ok,
                format!("{}: {host} is pulled through {}", file.display(), named.join(", ")),
            );
            targets
        }
        Err(why) => {
            results.record(MirrorCheckStatus::Failed, why);
            Vec::new()
        }
    }
}
