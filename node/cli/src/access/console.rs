//! `flotilla console`: prints a link that signs a browser in to the web console.

use flotilla_aws::{ecr::NoInput, flotilla::CreateConsoleLink};

use crate::{
    error::CliError,
    output::plain,
    session::{Report, Session},
    settings::Environment,
};

pub(crate) async fn run(session: &Session, environment: &Environment) -> Result<Report, CliError> {
    let link = session.call::<CreateConsoleLink>(&NoInput {}).await?;
    // A pod's own name resolves only inside Kubernetes, where the browser is not.
    let forwarded = link.loopback_url.as_ref().filter(|_| environment.get("KUBERNETES_SERVICE_HOST").is_some());
    let mut report = session.report(&link, || plain(&forwarded.unwrap_or(&link.url).0) + "\n");
    let minutes = ((link.expires_at - session.now.seconds()) / 60.0).round().max(1.0);
    let unit = if minutes > 1.0 { "minutes" } else { "minute" };
    report.notes.push(format!("the link signs one browser in as you, and is valid for {minutes} {unit}"));
    if let Some(port) = forwarded.and_then(|link| link.0.parse::<http::Uri>().ok()?.port_u16()) {
        let pod = plain(environment.get("HOSTNAME").unwrap_or("NAME"));
        report.notes.push(format!("on the browser's machine, run `kubectl port-forward pod/{pod} {port}` first"));
    }
    Ok(report)
}
