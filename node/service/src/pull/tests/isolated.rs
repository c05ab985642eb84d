//! Tests of a node that has no contact with a leader.

use std::time::Duration;

use super::bench::{Bench, TRUSTED, digest_of, long_timeouts, manifest};
use crate::{IsolatedPulls, PullConfig, ServiceError};

#[tokio::test]
async fn an_isolated_node_serves_cached_images_unless_configured_to_refuse() {
    for isolated_pulls in [IsolatedPulls::Serve, IsolatedPulls::Refuse] {
        let bench = Bench::with(PullConfig { isolated_pulls, ..long_timeouts() }).await;
        let bytes = manifest("a", &[]);
        bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &bytes);
        let first = bench.manifest("dh/nginx", "1").await;
        assert_eq!(
            first.is_err(),
            isolated_pulls == IsolatedPulls::Refuse,
            "a node must refuse pulls before it has caught up only if so configured"
        );
        let served = async {
            while bench.manifest("dh/nginx", "1").await.is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), served)
            .await
            .expect("the node must catch up and serve the image");
        assert!(!bench.pull.is_isolated(), "the leader must not count as isolated");
        bench.consensus.stop().await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(10)).await;
        tokio::time::resume();
        assert!(bench.pull.is_isolated());
        let held = bench.manifest("dh/nginx", "1").await;
        if isolated_pulls == IsolatedPulls::Serve {
            assert_eq!(held.unwrap().bytes, bytes);
            continue;
        }
        let digest = digest_of(b"{}");
        let (blob, len) = (bench.blob("dh/nginx", &digest).await, bench.blob_len("dh/nginx", &digest).await);
        for refused in [held.map(drop), blob.map(drop), len.map(drop)] {
            assert!(matches!(refused, Err(ServiceError::Unavailable { .. })), "{refused:?}");
        }
    }
}
