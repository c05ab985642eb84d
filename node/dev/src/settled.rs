//! When a development cluster is one: its nodes serve a moment before they vote, and until they do, the loss of the first
//! one is the loss of all changes to come.

use std::{path::Path, time::Duration};

use flotilla_aws::flotilla::{GetStatus, GetStatusInput};
use flotilla_cli::{Client, read_credentials};
use tokio::time::{Instant, sleep};

/// Joining takes a second or two; nodes of an earlier run may be slow to find a majority.
const WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Whether as many nodes vote as should among `nodes`, within half a minute.
pub(super) async fn settled(url: &str, credentials: &Path, nodes: usize) -> bool {
    let Ok(Some(keys)) = read_credentials(credentials, "default") else { return false };
    let Ok(endpoint) = url.parse() else { return false };
    let Ok(client) = Client::new(endpoint, keys, "us-east-1", None) else { return false };
    let deadline = Instant::now() + WITHIN;
    while Instant::now() < deadline {
        let status = client.call::<GetStatus>(&GetStatusInput::default()).await;
        let voters = status.map_or(0, |status| status.cluster.voters.len());
        if voters >= wanted(nodes) {
            return true;
        }
        sleep(LOOK_EVERY).await;
    }
    false
}

/// Two have one vote, since the loss of either would stop both.
fn wanted(nodes: usize) -> usize {
    match nodes {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}
