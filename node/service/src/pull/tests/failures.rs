//! Upstream trouble is told, and tells nobody's patience out.

use flotilla_registry::event::Happening;

use super::bench::{Bench, TRUSTED, manifest};

fn told(bench: &Bench) -> Vec<(String, Option<String>)> {
    let view = bench.consensus.view().load();
    let events = view.tables().events(0, 1000).unwrap();
    let pulls = events.into_iter().filter_map(|(_, event)| match event.what {
        Happening::PullThrough { repository, failure, .. } => {
            Some((repository.to_string(), failure.map(|failure| failure.code)))
        }
        _ => None,
    });
    pulls.collect()
}

#[tokio::test]
async fn an_image_that_failed_is_told_once_in_a_round_and_a_storm_is_cut_short() {
    let bench = Bench::new().await;
    bench.upstream.put_manifest(TRUSTED, "library/good", "1", &manifest("a", &[]));
    bench.manifest("dh/good", "1").await.unwrap();
    bench.upstream.answer_all_with(Some(403));
    for _ in 0..3 {
        assert!(bench.manifest("dh/bad", "1").await.is_err());
    }
    bench.pull.manifests.flush().await;
    let denied = Some("UpstreamAccessDenied".to_owned());
    assert_eq!(told(&bench), [("dh/good".to_owned(), None), ("dh/bad".to_owned(), denied)]);
    for n in 0..50 {
        assert!(bench.manifest(&format!("dh/bad{n}"), "1").await.is_err());
    }
    bench.pull.manifests.flush().await;
    bench.pull.manifests.flush().await;
    assert_eq!(told(&bench).len(), 2 + 16);
}
