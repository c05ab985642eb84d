//! `flotilla ready`: asks one node's `/readyz`, for health checks on machines that have no other HTTP client.

use http::StatusCode;
use serde_json::json;

use crate::{
    client::{self, CallError, transport::Transport},
    error::CliError,
    options::ClientOptions,
    output,
    session::{self, Report},
    settings::{self, Environment},
};

/// Maximum characters shown of the node's reason. A proxy in front of the node may answer with a whole page instead.
const MAX_REASON_CHARS: usize = 200;

pub(crate) async fn run(options: &ClientOptions, environment: &Environment) -> Result<Report, CliError> {
    let transport = match &options.socket {
        Some(socket) => Transport::by_socket(socket),
        None => Transport::new(
            settings::find_local_endpoint(options.one_endpoint()?, environment)?,
            environment.ca_file(options.ca_file.as_deref()).as_ref(),
        )?,
    };
    let reply = client::readiness(&transport).await?;
    let reason = match reply.status() {
        StatusCode::OK => None,
        StatusCode::SERVICE_UNAVAILABLE => {
            let text = String::from_utf8_lossy(reply.body());
            Some(text.lines().next().unwrap_or("no reason given").chars().take(MAX_REASON_CHARS).collect::<String>())
        }
        status => return Err(CallError::unexpected(transport.endpoint(), status, reply.body()).into()),
    };
    let text = match (options.json, &reason) {
        (true, _) => session::json(&json!({"ready": reason.is_none(), "reason": reason})),
        (false, None) => "ready\n".to_owned(),
        (false, Some(_)) => String::new(),
    };
    let not_ready = |reason: String| Err(CliError::Outcome(format!("not ready: {}", output::plain(&reason))));
    Ok(Report { outcome: reason.map_or(Ok(()), not_ready), ..Report::of(text) })
}
