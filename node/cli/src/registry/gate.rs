//! `flotilla gate`: shows or changes the gates that refuse pulls of vulnerable or unsigned images.

mod signers;

use clap::{Args, Subcommand, ValueEnum};
use flotilla_aws::{
    ErrorCode,
    flotilla::{
        DeleteScanGate, DeleteScanGateInput, GateAcceptance, GateSignatures, GetScanGate, ListScanGates,
        ListScanGatesInput, PutScanGate, ScanGate, ScanGateInput,
    },
};
use flotilla_base::Timestamp;

use self::signers::SignerChanges;
use super::conflicts::repeat_on_conflict;
use crate::{
    error::CliError,
    names::{self, Purpose},
    output::{facts, plain, table, yes_no},
    session::{Report, Session, paged},
    time_arg,
};

#[derive(Subcommand, Clone, Debug)]
pub enum GateCommand {
    /// Create a gate; fails if the scope already has one
    #[command(after_long_help = "Examples:\n  \
        flotilla gate create docker-hub/ --severity high    # also covers repositories that do not exist yet\n  \
        flotilla gate create team/app --severity critical --refuse-unchecked --ignore-unfixed\n  \
        flotilla gate create team/ --signed-by-profile release --signed-by-key cosign.pub\n\n\
        A gate with a severity scans the images that it covers. An image must pass every gate that covers it.")]
    Create(GateSettings),
    /// Change a gate, or create a missing one; whatever the options do not name stays as it is
    #[command(after_long_help = "Examples:\n  \
        flotilla gate update team/app --accept CVE-2023-4911 --reason 'no setuid programs' --expires 30d\n  \
        flotilla gate update docker-hub/ --accept unsupported --in docker-hub/library/busybox\n  \
        flotilla gate update team/ --remove-signer release")]
    Update(GateSettings),
    /// List the gates
    List,
    /// Show a gate with its warnings
    Show(GateScope),
    /// Delete a gate, with its accepted vulnerabilities and its signers
    Delete(GateScope),
}

#[derive(Args, Clone, Debug)]
pub struct GateScope {
    /// A repository, a prefix such as shop/, or ROOT for all repositories
    #[arg(value_name = "SCOPE")]
    name: String,
}

#[derive(Args, Clone, Debug)]
pub struct GateSettings {
    #[command(flatten)]
    scope: GateScope,
    #[command(flatten)]
    changes: Option<GateChanges>,
    #[command(flatten)]
    signers: Box<SignerChanges>,
}

#[derive(Args, Clone, Debug, Default)]
pub struct GateOptions {
    /// A repository, a prefix that ends in /, or ROOT for all repositories
    name: Option<String>,
    #[command(flatten)]
    changes: Option<GateChanges>,
    /// Remove the gate, with its accepted vulnerabilities and its signers
    #[arg(long, requires = "name", conflicts_with_all = ["GateChanges", "SignerChanges"])]
    off: bool,
    #[command(flatten)]
    signers: Box<SignerChanges>,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Severity {
    Critical,
    High,
    Medium,
    Low,
    None,
}

#[derive(Args, Clone, Debug, Default)]
#[group(requires = "name")]
struct GateChanges {
    /// Refuse images with a finding of at least this severity; `none` leaves only the demand for a signature
    #[arg(long, ignore_case = true)]
    severity: Option<Severity>,
    /// Make a pull wait for the image's scan, and refuse it if that fails [default: true for a prefix, else false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    refuse_unchecked: Option<bool>,
    /// Do not count findings that have no fix
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    ignore_unfixed: Option<bool>,
    /// Let all pulls pass, and only report those that the gate would refuse
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    report_only: Option<bool>,
    /// Add vulnerabilities that do not count; `unsupported` accepts images that Trivy does not support
    #[arg(long, value_name = "ID", num_args = 1.., value_delimiter = ',')]
    accept: Vec<String>,
    /// Why they are accepted, which their findings show
    #[arg(long, value_name = "TEXT", requires = "accept")]
    reason: Option<String>,
    /// When they count again: after a duration such as 30d, or at a time such as 2027-01-31T12:00:00Z
    #[arg(long, value_name = "WHEN", requires = "accept")]
    expires: Option<String>,
    /// Accept or revoke them only in this repository
    #[arg(long = "in", value_name = "REPOSITORY")]
    only_in: Option<String>,
    /// Let accepted vulnerabilities count again
    #[arg(long, value_name = "ID", num_args = 1.., value_delimiter = ',')]
    revoke: Vec<String>,
}

paged!(ListScanGates, gates);

impl Severity {
    fn name(self) -> &'static str {
        ["CRITICAL", "HIGH", "MEDIUM", "LOW", ScanGate::NO_SEVERITY][self as usize]
    }
}

pub(crate) async fn run(command: GateCommand, session: &Session) -> Result<Report, CliError> {
    let must_be_new = matches!(command, GateCommand::Create(_));
    let (scope, mut options) = match command {
        GateCommand::List => return list(session).await,
        GateCommand::Show(scope) => (scope, GateOptions::default()),
        GateCommand::Delete(scope) => (scope, GateOptions { off: true, ..GateOptions::default() }),
        GateCommand::Create(settings) | GateCommand::Update(settings) => {
            let GateSettings { scope, changes, signers } = settings;
            if changes.is_none() && signers.is_empty() {
                let why = "nothing to set: give an option such as --severity or --signed-by-key";
                return Err(CliError::Usage(why.into()));
            }
            (scope, GateOptions { changes, signers, ..GateOptions::default() })
        }
    };
    if let Some(name) = options.changes.as_mut().and_then(|changes| changes.only_in.as_mut()) {
        *name = names::repository_for(Purpose::Change, name, session).await?;
    }
    let name = find_scope(&scope.name, session).await?;
    if options.off {
        let deleted = session.call::<DeleteScanGate>(&DeleteScanGateInput::whole(&name)).await?;
        return Ok(session.report(&deleted, || format!("deleted the gate of {}\n", scope_in_words(&name))));
    }
    options.name = Some(name.clone());
    let mut report = repeat_on_conflict(|| run_once(options.clone(), must_be_new, session)).await?;
    if !session.json {
        report.text = format!("gate of {}:\n{}", scope_in_words(&name), report.text);
    }
    Ok(report)
}

/// Resolves a scope. A name that is no repository also means a prefix that has a gate, but no repository yet.
async fn find_scope(text: &str, session: &Session) -> Result<String, CliError> {
    let name = names::scope(text, session).await?;
    let get = async |name: &str| session.call::<GetScanGate>(&ScanGateInput { repository_name: name.into() }).await;
    let is_unknown = |error: CliError| error.service_code() == Some(ErrorCode::REPOSITORY_NOT_FOUND.0);
    let prefix = format!("{name}/");
    let is_prefix =
        !ScanGate::is_prefix(&name) && get(&name).await.is_err_and(is_unknown) && get(&prefix).await.is_ok();
    Ok(if is_prefix { prefix } else { name })
}

fn scope_in_words(name: &str) -> String {
    match name {
        "ROOT" => "all repositories".to_owned(),
        _ if ScanGate::is_prefix(name) => format!("all repositories below {name}"),
        _ => format!("the one repository {name}"),
    }
}

/// Lists, shows, changes or deletes gates, depending on which options are given.
pub(super) async fn run_options(options: GateOptions, session: &Session) -> Result<Report, CliError> {
    repeat_on_conflict(|| run_once(options.clone(), false, session)).await
}

async fn run_once(options: GateOptions, must_be_new: bool, session: &Session) -> Result<Report, CliError> {
    let GateOptions { name: Some(name), changes, off, signers } = options else { return list(session).await };
    let stored = match off {
        true => session.call::<DeleteScanGate>(&DeleteScanGateInput::whole(&name)).await,
        false => session.call::<GetScanGate>(&ScanGateInput { repository_name: name.clone() }).await,
    };
    let mut gate = match stored {
        Ok(_) if must_be_new => {
            let why = format!("'{name}' already has a gate: `flotilla gate update {name}` changes it");
            return Err(CliError::Outcome(why));
        }
        Ok(gate) => (!off).then_some(gate),
        Err(error) if error.service_code() == Some(ErrorCode::RESOURCE_NOT_FOUND.0) => None,
        Err(error) if error.is_not_found() && name == "list" && !off && changes.is_none() && signers.is_empty() => {
            return list(session).await;
        }
        Err(error) => return Err(error),
    };
    if changes.is_some() || !signers.is_empty() {
        let changes = changes.unwrap_or_default();
        if changes.has_new_settings() || !signers.is_empty() {
            // A node of release 0.2.0 would ignore them silently. It does not know this operation either.
            match session.call::<ListScanGates>(&ListScanGatesInput::default()).await {
                Err(error) if error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => {
                    return Err(CliError::Outcome("the node must be upgraded before it knows these options".into()));
                }
                _ => {}
            }
        }
        let stored_signers = gate.as_ref().map_or(&[][..], ScanGate::signers);
        // The node lets a gate with signers stop refusing only if the request repeats them.
        let sends_signers = !signers.is_empty() || (changes.report_only == Some(true) && !stored_signers.is_empty());
        let signatures = sends_signers.then(|| signers.apply(stored_signers)).transpose()?;
        let wanted = changes.apply(name, gate, signatures, session.now)?;
        let stored = session.call::<PutScanGate>(&wanted).await?;
        if stored.signers().is_empty() && !wanted.signers().is_empty() {
            return Err(CliError::Outcome("the node has stored the gate without its signers: upgrade the node".into()));
        }
        gate = Some(stored);
    }
    let mut report = session.report(&gate, || match &gate {
        None => "no gate of its own; `flotilla gate list` lists the others\n".to_owned(),
        Some(gate) => describe(gate, session.now),
    });
    report.notes.extend(gate.iter().flat_map(|gate| gate.warnings.iter().flatten()).map(|warning| plain(warning)));
    Ok(report)
}

impl GateChanges {
    fn has_new_settings(&self) -> bool {
        [self.refuse_unchecked, self.ignore_unfixed, self.report_only].contains(&Some(true))
            || [&self.reason, &self.expires, &self.only_in].iter().any(|text| text.is_some())
    }

    fn apply(
        self,
        name: String,
        stored: Option<ScanGate>,
        signatures: Option<GateSignatures>,
        now: Timestamp,
    ) -> Result<ScanGate, CliError> {
        let Self { severity, refuse_unchecked, ignore_unfixed, report_only, accept, reason, expires, only_in, revoke } =
            self;
        if only_in.is_some() && accept.is_empty() && revoke.is_empty() {
            return Err(CliError::Usage("--in needs --accept or --revoke".into()));
        }
        let expires_at = expires.map(|when| time_arg::parse(&when, now)).transpose()?;
        if expires_at.is_some_and(|at| at <= now) {
            return Err(CliError::Usage("--expires must be in the future".into()));
        }
        let severity = severity.map(Severity::name).or(stored.as_ref().map(|gate| gate.severity.as_str()));
        let severity = severity.unwrap_or(ScanGate::NO_SEVERITY).to_owned();
        let demand = signatures.as_ref().or(stored.as_ref().and_then(|gate| gate.signatures.as_ref()));
        if severity == ScanGate::NO_SEVERITY && demand.is_none_or(|demand| demand.signers.is_empty()) {
            return Err(CliError::Usage(match stored {
                None => format!("'{name}' has no gate yet: give --severity, or a signer such as --signed-by-key"),
                Some(_) => {
                    format!("the gate of '{name}' would have no condition left: `flotilla gate delete` removes it")
                }
            }));
        }
        let expected_version = stored.as_ref().map_or(Some(String::new()), |gate| gate.version.clone());
        let stored = stored.filter(|_| severity != ScanGate::NO_SEVERITY);
        let mut accepted = stored.as_ref().map(acceptances).unwrap_or_default();
        for id in accept {
            accepted.retain(|old| !old.id.eq_ignore_ascii_case(&id) || old.repository_name != only_in);
            let (reason, expires_at) = (reason.clone(), expires_at.map(Timestamp::to_rfc3339));
            accepted.push(GateAcceptance { id, reason, expires_at, repository_name: only_in.clone() });
        }
        for id in revoke {
            accepted
                .retain(|old| !old.id.eq_ignore_ascii_case(&id) || only_in.is_some() && old.repository_name != only_in);
        }
        Ok(ScanGate {
            repository_name: name,
            severity,
            accepted_vulnerabilities: Some(accepted.iter().map(|acceptance| acceptance.id.clone()).collect()),
            acceptances: Some(accepted),
            refuse_unchecked,
            ignore_unfixed,
            report_only,
            signatures,
            expected_version,
            ..ScanGate::default()
        })
    }
}

/// Returns a gate's acceptances. A node of release 0.2.0 sends only their ids.
fn acceptances(gate: &ScanGate) -> Vec<GateAcceptance> {
    let bare = |id: &String| GateAcceptance { id: id.clone(), ..GateAcceptance::default() };
    gate.acceptances.clone().unwrap_or_else(|| gate.accepted_vulnerabilities.iter().flatten().map(bare).collect())
}

fn describe(gate: &ScanGate, now: Timestamp) -> String {
    let verb = if gate.report_only == Some(true) { "reports" } else { "refuses" };
    let fix = if gate.ignore_unfixed == Some(true) { " that have a fix" } else { "" };
    let unchecked = match gate.refuse_unchecked {
        Some(true) => (verb, "images that no scan has checked"),
        _ => ("passes", "images that no scan has checked; --refuse-unchecked changes that"),
    };
    let accepted = acceptances(gate).into_iter().map(|acceptance| {
        let mut text = acceptance.id;
        text.extend(acceptance.repository_name.map(|name| format!(" in {name}")));
        text.extend(acceptance.expires_at.as_ref().map(|at| format!(" until {at}")));
        text.extend(acceptance.reason.map(|reason| format!(": {reason}")));
        let expires_at = acceptance.expires_at.as_deref().and_then(Timestamp::from_rfc3339);
        (if expires_at.is_some_and(|at| at <= now) { "expired" } else { "accepts" }, Some(text))
    });
    let settings = [
        (verb, Some(format!("images with findings of severity {} or higher{fix}", gate.severity))),
        (unchecked.0, Some(unchecked.1.to_owned())),
    ];
    let findings = settings.into_iter().chain(accepted).filter(|_| gate.checks_findings());
    let demand = unsigned_verb(gate).map(|verb| (verb, Some("images without a trusted signature".to_owned())));
    let signers = gate.signers().iter().map(|signer| ("trusts", Some(signers::description(signer).to_owned())));
    facts(findings.chain(demand).chain(signers))
}

/// Returns what the gate does with an unsigned image, if it demands a signature.
fn unsigned_verb(gate: &ScanGate) -> Option<&'static str> {
    let only_reports = [gate.report_only, gate.signatures.as_ref()?.report_only].contains(&Some(true));
    Some(if only_reports { "reports" } else { "refuses" })
}

async fn list(session: &Session) -> Result<Report, CliError> {
    let output = session.call_all::<ListScanGates>(ListScanGatesInput::default()).await?;
    let row = |gate: &ScanGate| {
        let [unchecked, unfixed, reports] =
            [gate.refuse_unchecked, gate.ignore_unfixed, gate.report_only].map(|is_on| yes_no(is_on == Some(true)));
        let accepted = acceptances(gate).len().to_string();
        let (signers, unsigned) = (gate.signers().len().to_string(), unsigned_verb(gate).unwrap_or("passes").into());
        [gate.repository_name.clone(), gate.severity.clone(), unchecked, unfixed, reports, accepted, signers, unsigned]
    };
    let header =
        ["SCOPE", "SEVERITY", "REFUSE UNCHECKED", "IGNORE UNFIXED", "REPORT ONLY", "ACCEPTED", "SIGNERS", "UNSIGNED"];
    Ok(session.report(&output, || table(header, output.gates.iter().map(row))))
}
