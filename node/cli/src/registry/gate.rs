//! `flotilla repository gate`: shows or changes the setting that refuses pulls of vulnerable images.

use clap::Args;
use flotilla_aws::{
    ErrorCode,
    flotilla::{DeleteScanGate, GetScanGate, PutScanGate, ScanGate, ScanGateInput},
};

use crate::{
    error::CliError,
    image::Severity,
    output::facts,
    session::{Report, Session},
};

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla repository gate team/app --severity critical\n  \
    flotilla repository gate team/app --accept CVE-2023-4911\n  \
    flotilla repository gate team/app                       # show the setting\n\n\
    An image is refused once a scan has found such a vulnerability. Until its first scan has ended, it can be pulled.")]
pub struct GateOptions {
    /// Name of the repository
    name: String,
    /// Refuse images with a finding of at least this severity
    #[arg(long, ignore_case = true)]
    severity: Option<Severity>,
    /// Add vulnerabilities that do not count
    #[arg(long, value_name = "ID", num_args = 1.., value_delimiter = ',')]
    accept: Vec<String>,
    /// Let accepted vulnerabilities count again
    #[arg(long, value_name = "ID", num_args = 1.., value_delimiter = ',')]
    revoke: Vec<String>,
    /// Remove the gate and its accepted vulnerabilities
    #[arg(long, conflicts_with_all = ["severity", "accept", "revoke"])]
    off: bool,
}

pub(super) async fn run(options: GateOptions, session: &Session) -> Result<Report, CliError> {
    let GateOptions { name, severity, accept, revoke, off } = options;
    let input = ScanGateInput { repository_name: name.clone() };
    let stored =
        if off { session.call::<DeleteScanGate>(&input).await } else { session.call::<GetScanGate>(&input).await };
    let mut gate = match stored {
        Ok(gate) => Some(gate).filter(|_| !off),
        Err(error) if error.service_code() == Some(ErrorCode::RESOURCE_NOT_FOUND.0) => None,
        Err(error) => return Err(error),
    };
    if severity.is_some() || !accept.is_empty() || !revoke.is_empty() {
        let (stored_severity, mut accepted) =
            gate.map_or((None, Vec::new()), |gate| (Some(gate.severity), gate.accepted_vulnerabilities));
        let severity = severity.map(|severity| severity.name().to_owned()).or(stored_severity);
        let severity = severity.ok_or_else(|| CliError::Usage(format!("'{name}' has no gate yet: give --severity")))?;
        accepted.extend(accept);
        accepted.retain(|id| !revoke.iter().any(|revoked| revoked.eq_ignore_ascii_case(id)));
        let changed = ScanGate { repository_name: name, severity, accepted_vulnerabilities: accepted };
        gate = Some(session.call::<PutScanGate>(&changed).await?);
    }
    Ok(session.report(&gate, || match &gate {
        None => "no gate: findings do not keep images from being pulled\n".to_owned(),
        Some(gate) => facts([
            ("refuses", Some(format!("images with findings of severity {} or higher", gate.severity))),
            ("accepts", Some(gate.accepted_vulnerabilities.join(", ")).filter(|ids| !ids.is_empty())),
        ]),
    }))
}
