//! Tests of fetching the signatures of cached images.

use flotilla_oci::{Digest, MediaType};
use flotilla_registry::{
    Settings,
    access::Action,
    cache_rule::{ImportDenied, Target},
};
use flotilla_storage::Evictable;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::*;
use crate::{
    gates::{
        Fetcher,
        SignatureFetch::{self, Done, Failed, UnderWay},
    },
    pull::Occasion,
};

const APP: &str = "dh/library/app";
const BUNDLE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";
const SIMPLE: &str = "application/vnd.dev.cosign.simplesigning.v1+json";

/// An artifact at the upstream.
struct Artifact {
    digest: Digest,
    layer: Digest,
    entry: Value,
}

async fn with_image() -> (Bench, Digest) {
    let bench = Bench::new().await;
    let image = bench.upstream.put_manifest(TRUSTED, "library/app", "1", &manifest("a", &[]));
    bench.manifest(APP, "1").await.unwrap();
    bench.upstream.take_requests();
    (bench, image)
}

fn put_artifact(bench: &Bench, tag: &str, subject: Option<Digest>, kind: &str, layer: Vec<u8>) -> Artifact {
    let [config, layer] =
        [("application/vnd.oci.empty.v1+json", b"{}".to_vec()), (kind, layer)].map(|(kind, bytes)| {
            bench.upstream.put_blob(TRUSTED, "library/app", digest_of(&bytes), &bytes.clone().into());
            json!({"mediaType": kind, "digest": digest_of(&bytes).to_string(), "size": bytes.len()})
        });
    let oci = MediaType::OCI_MANIFEST;
    let mut manifest = json!({"schemaVersion": 2, "mediaType": oci, "config": config, "layers": [layer]});
    if let Some(subject) = subject {
        manifest["subject"] = json!({"mediaType": oci, "digest": subject.to_string(), "size": 1});
    }
    let digest = bench.upstream.put_manifest(TRUSTED, "library/app", tag, &manifest.to_string().into());
    let entry = json!({"mediaType": oci, "digest": digest.to_string(), "size": 1, "artifactType": kind});
    Artifact { digest, layer: layer["digest"].as_str().unwrap().parse().unwrap(), entry }
}

fn put_tagged(bench: &Bench, image: Digest, layer: &str) -> Artifact {
    put_artifact(bench, &format!("{}.sig", image.to_string().replace(':', "-")), None, SIMPLE, layer.into())
}

fn list(bench: &Bench, image: Digest, referrers: &[Artifact]) {
    let manifests = Vec::from_iter(referrers.iter().map(|referrer| &referrer.entry));
    let index = json!({"schemaVersion": 2, "manifests": manifests});
    bench.upstream.put_document(TRUSTED, &format!("library/app/referrers/{image}"), &index);
}

async fn fetch(bench: &Bench, image: Digest, occasion: Occasion) -> SignatureFetch {
    bench.pull.signatures.fetch(&bench.user("member"), &bench.target(APP), &image, occasion, None).await
}

async fn ensure(bench: &Bench, target: &Target, image: Digest, wait: Duration) -> SignatureFetch {
    bench.pull.signatures.ensure(&bench.user("member"), target, &image, Instant::now() + wait).await
}

fn is_kept(bench: &Bench, artifact: &Artifact) -> bool {
    let image = bench.consensus.view().load().tables().image(&APP.parse().unwrap(), &artifact.digest).unwrap();
    image.is_some() && bench.is_linked(APP, &artifact.layer) && bench.refetch.evictable(&[artifact.layer]) == [false]
}

/// Returns whether the recorded fetch left signatures out, or `None` without a record.
fn is_partial(bench: &Bench, image: Digest) -> Option<bool> {
    let fetched = bench.consensus.view().load().tables().signature_fetch(&APP.parse().unwrap(), &image).unwrap();
    fetched.map(|fetched| fetched.is_partial)
}

#[tokio::test]
async fn an_unsigned_image_costs_no_manifest_download_and_is_asked_about_once() {
    let (bench, image) = with_image().await;
    list(&bench, image, &[]);
    assert_eq!(fetch(&bench, image, Occasion::Import).await, Done);
    let mut requests = bench.upstream.take_requests();
    requests.retain(|request| request.contains("library/app"));
    assert!(matches!(&requests[..], [tag, list] if tag.starts_with("HEAD") && list.contains("/referrers/")));
    for occasion in [Occasion::Import, Occasion::Warming, Occasion::Report, Occasion::Refusal] {
        assert_eq!(fetch(&bench, image, occasion).await, Done);
    }
    assert_eq!(bench.upstream.take_requests(), [""; 0]);
    bench.upstream.answer_all_with(Some(403));
    bench.pull.referrers(bench.permit(), &bench.target(APP), &image).await.expect("the empty list must be known");
}

#[tokio::test]
async fn only_signatures_of_the_image_are_kept_and_they_cannot_be_evicted() {
    let (bench, image) = with_image().await;
    let referrer = |subject, kind, layer: &str| put_artifact(&bench, "any", Some(subject), kind, layer.into());
    let mut referrers = [
        referrer(image, BUNDLE, "signature"),
        referrer(image, "application/jose+json", "listed without its type"),
        referrer(image, "application/spdx+json", "bill"),
        referrer(image, BUNDLE, "attestation"),
        referrer(image, "application/spdx+json", "a bill listed without its type"),
        referrer(digest_of(b"other"), BUNDLE, "of another image"),
    ];
    referrers[3].entry["annotations"] = json!({"dev.sigstore.bundle.predicateType": "https://spdx.dev/Document"});
    for at in [1, 4] {
        referrers[at].entry["artifactType"] = "application/vnd.oci.empty.v1+json".into();
    }
    list(&bench, image, &referrers);
    let tagged = put_tagged(&bench, image, "tagged");
    assert_eq!(fetch(&bench, image, Occasion::Import).await, Done);
    assert_eq!(referrers.each_ref().map(|it| is_kept(&bench, it)), [true, true, false, false, false, false]);
    assert!(is_kept(&bench, &tagged));
    assert_eq!((bench.upstream.count_matching("/blobs/"), is_partial(&bench, image)), (4, Some(false)));
    assert_eq!(referrers[2..4].iter().map(|it| bench.upstream.count_matching(&it.digest.to_string())).max(), Some(0));

    bench.upstream.take_requests();
    for signature in [&tagged, &referrers[0]] {
        assert_eq!(fetch(&bench, signature.digest, Occasion::Import).await, Done);
    }
    assert_eq!(fetch(&bench, image, Occasion::Refresh).await, Done);
    assert_eq!(bench.upstream.take_requests().len(), 2, "nothing is downloaded twice, and signatures have none");

    let replacement = put_tagged(&bench, image, "signed again");
    assert_eq!(fetch(&bench, image, Occasion::Refresh).await, Done);
    assert_eq!((is_kept(&bench, &tagged), is_kept(&bench, &replacement)), (false, true));
}

#[tokio::test]
async fn an_upstream_cannot_make_the_cluster_keep_more_than_the_limits() {
    let (bench, image) = with_image().await;
    let layers = [vec![0; 100_000]].into_iter().chain((0..40).map(|byte| vec![byte]));
    let referrers = Vec::from_iter(layers.map(|layer| put_artifact(&bench, "any", Some(image), BUNDLE, layer)));
    list(&bench, image, &referrers);
    for occasion in [Occasion::Import, Occasion::Refresh, Occasion::Refresh] {
        assert_eq!(fetch(&bench, image, occasion).await, Done);
    }
    assert_eq!(bench.upstream.count_matching(&referrers[0].layer.to_string()), 0);
    assert_eq!(referrers.iter().filter(|it| is_kept(&bench, it)).count(), 32);
    assert_eq!(is_partial(&bench, image), Some(true));
}

#[tokio::test]
async fn a_refusal_finds_a_later_signature_of_the_image_or_of_its_index() {
    let (bench, image) = with_image().await;
    let child = json!({"mediaType": MediaType::OCI_MANIFEST, "digest": image.to_string(), "size": 1});
    let index = json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": [child]}).to_string();
    let index = bench.upstream.put_manifest_as(MediaType::OCI_INDEX, TRUSTED, "library/app", "all", &index.into());
    bench.manifest(APP, "all").await.unwrap();
    for digest in [image, index] {
        assert_eq!(fetch(&bench, digest, Occasion::Import).await, Done);
    }
    let signatures = [put_tagged(&bench, image, "of the image"), put_tagged(&bench, index, "of the index")];
    assert_eq!(ensure(&bench, &bench.target(APP), image, TEST_TIMEOUT).await, Done);
    assert!(!signatures.iter().any(|it| is_kept(&bench, it)), "a recent answer must be reused");

    bench.advance(TEST_TIMEOUT * 2);
    [image, index].into_iter().for_each(|digest| bench.pull.signatures.forget_end(&APP.parse().unwrap(), digest));
    bench.upstream.set_open(false);
    assert_eq!(ensure(&bench, &bench.target(APP), image, Duration::ZERO).await, UnderWay);
    bench.upstream.set_open(true);
    assert_eq!(ensure(&bench, &bench.target(APP), image, TEST_TIMEOUT).await, Done);
    assert!(signatures.iter().all(|it| is_kept(&bench, it)));
}

#[tokio::test]
async fn an_upstream_that_cannot_or_may_not_be_asked_never_makes_an_image_unsigned() {
    let (bench, image) = with_image().await;
    let fails_with = async |target: &Target, reason: &str| {
        let end = ensure(&bench, target, image, TEST_TIMEOUT).await;
        assert!(matches!(&end, Failed(text) if text.contains(reason)), "{end:?}");
        assert_eq!(is_partial(&bench, image), None);
    };
    let import_denied = Some(ImportDenied { rule: "dh".parse().unwrap(), action: Action("ecr:Import") });
    fails_with(&Target { origin: None, import_denied, ..bench.target(APP) }, "may not import").await;
    let offline = |value: &str| Op::PutAccountSetting { name: Settings::OFFLINE.into(), value: value.into() };
    bench.propose(offline("ENABLED")).await;
    fails_with(&bench.target(APP), "offline").await;
    bench.propose(offline("DISABLED")).await;
    assert_eq!(bench.upstream.take_requests(), [""; 0]);

    let tagged = put_tagged(&bench, image, "tagged");
    bench.upstream.put_document(TRUSTED, &format!("library/app/referrers/{image}"), &json!("no index"));
    fails_with(&bench.target(APP), TRUSTED).await;
    assert!(is_kept(&bench, &tagged), "the part that has arrived must be kept");
    bench.upstream.take_requests();
    fails_with(&bench.target(APP), TRUSTED).await;
    assert_eq!(bench.upstream.take_requests(), [""; 0], "a recent failure must be reused");
}

#[tokio::test]
async fn the_last_signatures_of_a_tag_are_kept_if_it_has_too_many() {
    let (bench, image) = with_image().await;
    let layers = Vec::from_iter((100..230).map(|night| put_tagged(&bench, image, &night.to_string()).layer));
    let blob = |digest: &Digest| json!({"mediaType": SIMPLE, "digest": digest.to_string(), "size": 3});
    let all = json!({"mediaType": MediaType::OCI_MANIFEST, "config": blob(&layers[0]), "layers": Vec::from_iter(layers.iter().map(blob))});
    let digest = bench.upstream.put_manifest(
        TRUSTED,
        "library/app",
        image.attachment_tag(".sig").as_str(),
        &all.to_string().into(),
    );
    assert_eq!(fetch(&bench, image, Occasion::Import).await, Done);
    let kept = [97, 98, 129].map(|at| is_kept(&bench, &Artifact { digest, layer: layers[at], entry: Value::Null }));
    assert_eq!((kept, is_partial(&bench, image)), ([false, true, true], Some(true)));
}
