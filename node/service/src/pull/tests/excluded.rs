//! Tests of pulls that do not update an image's last pull time, and of archived images.

use flotilla_oci::MediaType;
use flotilla_registry::{document::PullTimeExclusion, repository::Mutability};
use flotilla_state::Op;
use serde_json::json;

use super::{
    EXPIRED,
    bench::{Bench, TRUSTED, digest_of, manifest},
    is_absent,
};
use crate::{Step, StepResult};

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

async fn is_explained_as_served(bench: &Bench, name: &str, tag: &str) -> bool {
    let explained = bench.pull.examine(&bench.target(name), &tag.parse().unwrap(), true).await.unwrap();
    explained.steps.iter().any(|it| it.step == Step::Tag && it.finding == StepResult::Ok)
}

#[tokio::test]
async fn an_explanation_follows_an_archived_tag_to_the_upstream_only_if_a_pull_does() {
    let bench = Bench::new().await;
    let digest = bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("old", &[]));
    for name in ["dh/nginx", "dh2/nginx"] {
        bench.manifest(name, "1").await.unwrap();
        bench.propose(Op::ArchiveImage { repository: name.parse().unwrap(), digest, archived: true }).await;
    }
    bench.propose(Op::PutMutability { name: "dh2/nginx".parse().unwrap(), mutability: Mutability::Immutable }).await;
    bench.upstream.put_manifest(TRUSTED, "library/nginx", "1", &manifest("new", &[]));
    bench.advance(EXPIRED);
    for (name, is_served) in [("dh/nginx", true), ("dh2/nginx", false)] {
        assert_eq!(is_explained_as_served(&bench, name, "1").await, is_served, "{name}");
        assert_eq!(bench.manifest(name, "1").await.is_ok(), is_served, "{name}");
    }
}

#[tokio::test]
async fn a_listed_signature_can_be_archived_and_the_explanation_of_its_index_says_so() {
    let bench = Bench::new().await;
    let plain = String::from_utf8(manifest("a", &[digest_of(b"proof")]).to_vec()).unwrap();
    let signature = plain.replace("application/vnd.oci.image.layer.v1.tar", MediaType::COSIGN_SIGNATURE);
    let digest = bench.upstream.put_manifest(TRUSTED, "library/nginx", "part", &signature.clone().into());
    let child = json!({"mediaType": MediaType::OCI_MANIFEST, "digest": digest.to_string(), "size": signature.len()});
    let index = json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": [child]});
    bench.upstream.put_manifest_as(MediaType::OCI_INDEX, TRUSTED, "library/nginx", "list", &index.to_string().into());
    let (listed, size) = (digest_of(index.to_string().as_bytes()).to_string(), index.to_string().len());
    let child = json!({"mediaType": MediaType::OCI_INDEX, "digest": listed, "size": size});
    let outer = json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": [child]});
    bench.upstream.put_manifest_as(MediaType::OCI_INDEX, TRUSTED, "library/nginx", "outer", &outer.to_string().into());
    for tag in ["part", "list", "outer"] {
        bench.manifest("dh/nginx", tag).await.unwrap();
    }
    assert!(is_explained_as_served(&bench, "dh/nginx", "list").await);
    bench.propose(Op::ArchiveImage { repository: "dh/nginx".parse().unwrap(), digest, archived: true }).await;
    for tag in ["list", "outer"] {
        assert!(!is_explained_as_served(&bench, "dh/nginx", tag).await, "{tag}");
    }
}
