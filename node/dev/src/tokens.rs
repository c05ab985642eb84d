//! Obtains join tokens for the nodes of a development cluster from a running node.

use std::{path::Path, time::Duration};

use flotilla_aws::flotilla::{
    CreateJoinToken, CreateJoinTokenInput, ListNodes, ListNodesInput, RemoveNode, RemoveNodeInput,
};
use flotilla_cli::{CliError, Client, read_credentials};
use tokio::time::{Instant, sleep};

/// How long to retry. A cluster from an earlier run must regain its majority before it can issue a token.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Creates a join token for the node named `node`, using root's keys. If `is_new` is set, first removes any existing
/// member with that name.
///
/// # Errors
/// Returns the reason as text. Transient errors are retried for a minute.
pub(super) async fn issue(url: &str, credentials: &Path, node: &str, is_new: bool) -> Result<String, String> {
    let keys = read_credentials(credentials, "default").map_err(|error| error.to_string())?;
    let keys = keys.ok_or_else(|| format!("{} has no keys", credentials.display()))?;
    let endpoint = url.parse().map_err(|error| format!("{url}: {error}"))?;
    let client = Client::new(endpoint, keys, "us-east-1", None).map_err(|error| error.to_string())?;
    let deadline = Instant::now() + ISSUE_TIMEOUT;
    loop {
        match request_token(&client, node, is_new).await {
            Ok(token) => return Ok(token),
            // Retrying is safe even if the failed call did create a token. Nobody has received that token, so it just
            // expires.
            Err(error) if (error.is_transient() || is_too_early(&error)) && Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await;
            }
            Err(error) => return Err(error.chain()),
        }
    }
}

async fn request_token(client: &Client, node: &str, is_new: bool) -> Result<String, CliError> {
    // This node is new, so any member with its name is an earlier node whose folder was deleted. That member can never
    // return, so remove it to free the name.
    if is_new {
        let nodes = client.call::<ListNodes>(&ListNodesInput::default()).await?.nodes;
        if nodes.iter().any(|former| former.node_name == node) {
            client.call::<RemoveNode>(&RemoveNodeInput { node: node.to_owned(), compromised: false }).await?;
        }
    }
    let input = CreateJoinTokenInput { node_name: Some(node.to_owned()), ..CreateJoinTokenInput::default() };
    Ok(client.call::<CreateJoinToken>(&input).await?.token)
}

/// Returns whether the removal of an old member was refused only for now, and is worth retrying. The cluster may not
/// have noticed yet that the member is down, or some nodes may not be serving yet.
fn is_too_early(error: &CliError) -> bool {
    matches!(error, CliError::Call(error) if error.code() == Some("ConflictException"))
}
