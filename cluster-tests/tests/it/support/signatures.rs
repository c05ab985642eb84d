//! Waits for the work that follows an import.

use cluster_tests::{Flotilla, wait_for};

use super::common::WAIT_TIMEOUT;

/// Waits until a node that has imported an image has also looked for its signatures.
#[track_caller]
pub fn wait_for_signature_fetch(node: &Flotilla) {
    wait_for("the signatures to be fetched", WAIT_TIMEOUT, || {
        node.metrics().sum("flotilla_signature_fetches_total", &["result=\"done\""]) >= Some(1.0)
    });
}
