//! Tests that upstream failures are reported as events without flooding the event log.

use flotilla_registry::event::EventKind;

use super::bench::{Bench, TRUSTED, manifest};

fn pull_events(bench: &Bench) -> Vec<(String, Option<String>)> {
    let view = bench.consensus.view().load();
    let events = view.tables().events(0, 1000).unwrap();
    let pulls = events.into_iter().filter_map(|(_, event)| match event.what {
        EventKind::PullThrough { repository, failure, .. } => {
            Some((repository.to_string(), failure.map(|failure| failure.code)))
        }
        _ => None,
    });
    pulls.collect()
}

#[tokio::test]
async fn failure_events_are_deduplicated_and_capped_per_flush() {
    let bench = Bench::new().await;
    bench.upstream.put_manifest(TRUSTED, "library/good", "1", &manifest("a", &[]));
    bench.manifest("dh/good", "1").await.unwrap();
    bench.upstream.answer_all_with(Some(403));
    for _ in 0..3 {
        assert!(bench.manifest("dh/bad", "1").await.is_err());
    }
    bench.pull.manifests.flush().await;
    let denied = Some("UpstreamAccessDenied".to_owned());
    assert_eq!(pull_events(&bench), [("dh/good".to_owned(), None), ("dh/bad".to_owned(), denied)]);
    for n in 0..50 {
        assert!(bench.manifest(&format!("dh/bad{n}"), "1").await.is_err());
    }
    bench.pull.manifests.flush().await;
    bench.pull.manifests.flush().await;
    assert_eq!(pull_events(&bench).len(), 2 + 16);
}
