//! Tests of pulls that do not update an image's last pull time, and of archived images.

use flotilla_registry::document::PullTimeExclusion;
use flotilla_state::Op;

use super::{
    bench::{Bench, TRUSTED, manifest},
    is_absent,
};

#[tokio::test]
async fn pulls_by_an_excluded_principal_do_not_update_the_pull_time() {
    let bench = Bench::new().await;
    let digest = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    let scanner = bench.user("scanner");
    let exclusion = PullTimeExclusion { principal: scanner.principal.clone() };
    bench.propose(Op::PutDocument { expect_revision: 0, document: Box::new(exclusion.into()) }).await;
    let last_pulled_at = async || {
        bench.pull.manifests.flush().await;
        let view = bench.consensus.view().load();
        view.tables().image(&"dh/nginx".parse().unwrap(), &digest).unwrap().unwrap().last_pulled_at
    };
    bench.manifest_as(&scanner, "dh/nginx", "1").await.unwrap();
    assert_eq!(last_pulled_at().await, None);
    bench.manifest("dh/nginx", "1").await.unwrap();
    assert!(last_pulled_at().await.is_some());
}

#[tokio::test]
async fn an_archived_image_is_not_found_even_if_the_upstream_has_it() {
    let bench = Bench::new().await;
    let digest = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("a", &[]));
    bench.manifest("dh/nginx", "1").await.unwrap();
    let archive = |archived| Op::ArchiveImage { repository: "dh/nginx".parse().unwrap(), digest, archived };
    bench.propose(archive(true)).await;
    for reference in ["1", &digest.to_string()] {
        assert!(is_absent(&bench.manifest("dh/nginx", reference).await), "{reference}");
    }
    bench.propose(archive(false)).await;
    assert!(bench.manifest("dh/nginx", "1").await.is_ok());
}
