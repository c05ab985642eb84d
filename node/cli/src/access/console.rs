//! `flotilla console`: prints a link that signs a browser in to the web console.

use flotilla_aws::{ecr::NoInput, flotilla::CreateConsoleLink};

use crate::{
    error::CliError,
    output::plain,
    session::{Report, Session},
};

pub(crate) async fn run(session: &Session) -> Result<Report, CliError> {
    let link = session.call::<CreateConsoleLink>(&NoInput {}).await?;
    let mut report = session.report(&link, || plain(&link.url.0) + "\n");
    let minutes = ((link.expires_at - session.now.seconds()) / 60.0).round().max(1.0);
    let unit = if minutes > 1.0 { "minutes" } else { "minute" };
    report.notes.push(format!("the link signs one browser in as you, and is valid for {minutes} {unit}"));
    Ok(report)
}
