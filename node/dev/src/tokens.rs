//! Join tokens for the nodes of a development cluster, from one that serves.

use std::{path::Path, time::Duration};

use flotilla_aws::flotilla::{
    CreateJoinToken, CreateJoinTokenInput, ListNodes, ListNodesInput, RemoveNode, RemoveNodeInput,
};
use flotilla_cli::{CliError, Client, read_credentials};
use tokio::time::{Instant, sleep};

/// A cluster of an earlier run needs a majority before it can let somebody in.
const ISSUE_WITHIN: Duration = Duration::from_secs(60);
const RETRY_EVERY: Duration = Duration::from_millis(500);

/// A token that lets one node of this name in, with root's keys. One that `is_new` takes the place of whoever had the name.
///
/// # Errors
/// Why there is none, after a minute of trying where trying may help.
pub(super) async fn issue(url: &str, credentials: &Path, node: &str, is_new: bool) -> Result<String, String> {
    let keys = read_credentials(credentials, "default").map_err(|error| error.to_string())?;
    let keys = keys.ok_or_else(|| format!("{} has no keys", credentials.display()))?;
    let endpoint = url.parse().map_err(|error| format!("{url}: {error}"))?;
    let client = Client::new(endpoint, keys, "us-east-1", None).map_err(|error| error.to_string())?;
    let deadline = Instant::now() + ISSUE_WITHIN;
    loop {
        match ask(&client, node, is_new).await {
            Ok(token) => return Ok(token),
            // A token that was made though its answer was lost expires unused.
            Err(error) if (error.may_pass() || is_too_early(&error)) && Instant::now() < deadline => {
                sleep(RETRY_EVERY).await;
            }
            Err(error) => return Err(error.chain()),
        }
    }
}

async fn ask(client: &Client, node: &str, is_new: bool) -> Result<String, CliError> {
    // Its folder was deleted, and it cannot come back.
    if is_new {
        let nodes = client.call::<ListNodes>(&ListNodesInput::default()).await?.nodes;
        if nodes.iter().any(|former| former.node_name == node) {
            client.call::<RemoveNode>(&RemoveNodeInput { node: node.to_owned(), compromised: false }).await?;
        }
    }
    let input = CreateJoinTokenInput { node_name: Some(node.to_owned()), ..CreateJoinTokenInput::default() };
    Ok(client.call::<CreateJoinToken>(&input).await?.token)
}

/// The others have not noticed yet that the former node is silent, or do not all serve yet.
fn is_too_early(error: &CliError) -> bool {
    matches!(error, CliError::Call(error) if error.code() == Some("ConflictException"))
}
