//! The banner's line for the web console.

use std::{path::Path, time::Duration};

use flotilla_aws::{ecr::NoInput, flotilla::CreateConsoleLink};
use flotilla_cli::CallError;
use tokio::time::timeout;

use super::voters::root_client;

/// How long the banner waits for a link.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a line with a link that signs in as root, or else with the console's plain URL. Returns an empty string if
/// the console is off.
pub(super) async fn banner_line(url: &str, credentials: &Path) -> String {
    let link = async { Some(root_client(url, credentials)?.call::<CreateConsoleLink>(&NoInput {}).await) };
    match timeout(TIMEOUT, link).await {
        Ok(Some(Ok(link))) => format!(
            "The web console; this link signs in once within 15 minutes, and `flotilla console` prints another:\n\
             console {}\n",
            link.url.0
        ),
        Ok(Some(Err(CallError::Service { message, .. }))) if message.contains("http.console") => String::new(),
        _ => format!("console {url}/console\n"),
    }
}
