//! Waits until a development cluster has all of its Raft voters.
//!
//! A node starts serving shortly before it becomes a voter. During that gap, the first node may still be the only
//! voter, so stopping it would block all changes.

use std::{path::Path, time::Duration};

use flotilla_aws::flotilla::{GetStatus, GetStatusInput};
use flotilla_cli::{Client, read_credentials};
use tokio::time::{Instant, sleep};

/// How long to wait until the cluster has all its voters. New nodes join within a second or two. The limit is much
/// longer because nodes restarted from an earlier run may be slow to form a majority.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a client for the node at `url`, with the keys in the file `credentials`.
pub(super) fn root_client(url: &str, credentials: &Path) -> Option<Client> {
    let keys = read_credentials(credentials, "default").ok()??;
    Client::new(url.parse().ok()?, keys, "us-east-1", None).ok()
}

/// Waits until the cluster has the expected number of voters for `nodes` nodes. Returns `false` after [`TIMEOUT`].
pub(super) async fn wait_for_voters(url: &str, credentials: &Path, nodes: usize) -> bool {
    let Some(client) = root_client(url, credentials) else { return false };
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let status = client.call::<GetStatus>(&GetStatusInput::default()).await;
        let voters = status.map_or(0, |status| status.cluster.voters.len());
        if voters >= expected_voters(nodes) {
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}

/// Returns the number of voters for a cluster of `nodes` nodes. A two-node cluster has only one voter, because with two
/// voters the loss of either node would cost the majority.
fn expected_voters(nodes: usize) -> usize {
    match nodes {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}
