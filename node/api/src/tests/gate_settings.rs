//! Tests of the requests that change a gate's demand for a signature.

use std::time::Duration;

use flotilla_aws::{Service::Flotilla, flotilla::*};
use flotilla_base::Timestamp;
use flotilla_registry::{
    access::PrincipalArn,
    document::{ProfileStatus, SigningProfile},
};
use flotilla_runtime::Host;
use flotilla_service::AccessConfig;
use flotilla_signature::{NewKey, pem};
use flotilla_state::Op;
use serde_json::{Value, json};

use super::{browse::allowed, world::World};

/// Returns a key's certificate and that of its authority, which expired in 2021.
fn certificates() -> Vec<Vec<u8>> {
    let made_at = Timestamp::from_rfc3339("2021-01-01T00:00:00Z").unwrap();
    NewKey::generate("test", made_at, Duration::from_hours(24)).unwrap().certificates
}

fn key_signer() -> Value {
    json!({ "publicKey": pem::public_key_of(&certificates()[0]).unwrap() })
}

fn demand(signer: &Value) -> Value {
    json!({ "severity": "NONE", "signatures": { "signers": [signer] } })
}

/// Puts the gate of `team/`, and returns the reply or the error's message.
async fn put(world: &World, mut input: Value) -> Result<ScanGate, String> {
    input["repositoryName"] = "team/".into();
    world.call::<PutScanGate>(&serde_json::from_value(input).unwrap()).await.map_err(|failure| failure.message)
}

#[tokio::test]
async fn neither_an_older_client_nor_the_owner_of_a_repository_weakens_a_demand() {
    let world = World::for_pushes().await;
    let signatures = put(&world, demand(&key_signer())).await.unwrap().signatures;
    let gate = put(&world, json!({ "severity": "HIGH", "acceptedVulnerabilities": [] })).await.unwrap();
    assert_eq!((gate.signers().len(), &gate.signatures, gate.refuse_unchecked), (1, &signatures, Some(true)));
    let refusal = put(&world, json!({ "severity": "HIGH", "reportOnly": true })).await.unwrap_err();
    assert!(refusal.contains("unsigned images"), "{refusal}");
    let off = json!({ "repositoryName": "team/" });
    assert_eq!(world.refusal(Flotilla, "DeleteScanGate", off).await, "InvalidParameterException");

    world.push_blob("team/app", b"{}").await;
    let member = allowed(&world, "member", &["flotilla:PutScanGate", "flotilla:DeleteScanGate"], "team/*").await;
    let mut own = demand(&key_signer());
    own["repositoryName"] = "team/app".into();
    world.json_as(member.pair(), Flotilla, "PutScanGate", own.clone()).await.unwrap();
    (own["repositoryName"], own["includingSignatures"]) = ("team/".into(), true.into());
    for name in ["PutScanGate", "DeleteScanGate"] {
        assert_eq!(
            world.json_as(member.pair(), Flotilla, name, own.clone()).await.unwrap_err(),
            "AccessDeniedException"
        );
    }
    let gates = world.call::<ListScanGates>(&ListScanGatesInput::default()).await.unwrap().gates;
    assert_eq!(gates[0], ScanGate { warnings: None, ..gate });
}

#[tokio::test]
async fn a_demand_that_cannot_work_is_refused_with_its_cause() {
    let world = World::new(false).await;
    let private =
        "-----BEGIN ENCRYPTED SIGSTORE PRIVATE KEY-----\nc2VjcmV0\n-----END ENCRYPTED SIGSTORE PRIVATE KEY-----";
    let identity = json!({ "issuer": "https://id.example.com", "subject": "ci@example.com" });
    let with_root = |root| json!({ "severity": "LOW", "signatures": { "signers": [identity], "trustedRoot": root } });
    for (input, cause) in [
        (json!({ "severity": "NONE" }), "without signers"),
        (json!({ "severity": "NONE", "acceptedVulnerabilities": ["CVE-2023-4911"] }), "accepts some"),
        (json!({ "severity": "LOW", "signatures": { "signers": vec![key_signer(); 33] } }), "equal to 32"),
        (demand(&json!({})), "exactly one"),
        (demand(&json!({ "profileName": "release", "subject": "*" })), "a subject only with"),
        (demand(&json!({ "profileName": "missing" })), "no signing profile 'missing'"),
        (demand(&json!({ "profileName": private })), "private key"),
        (demand(&json!({ "publicKey": private })), "private key"),
        (demand(&json!({ "publicKey": pem::certificate(&certificates()[0]) })), "BEGIN PUBLIC KEY"),
        (demand(&json!({ "certificateAuthority": pem::certificate(b"secret") })), "malformed"),
        (demand(&json!({ "issuer": "https://id.example.com" })), "both an issuer and a subject"),
        (demand(&json!({ "issuer": "id.example.com", "subject": "*" })), "exact URL"),
        (demand(&identity), "trusted_root.json"),
        (with_root("{}"), "trusted root cannot be used"),
        (with_root(private), "private key"),
    ] {
        let refusal = put(&world, input).await.unwrap_err();
        assert!(refusal.contains(cause) && !refusal.contains("c2VjcmV0"), "{cause}: {refusal}");
    }
    let old = World::at_level(15, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    let refusal = put(&old, demand(&json!({ "profileName": "release" }))).await.unwrap_err();
    assert!(refusal.contains("flotilla upgrade finalize"), "{refusal}");
    put(&old, json!({ "severity": "LOW", "signatures": { "signers": [] } })).await.unwrap();
}

#[tokio::test]
async fn a_gate_warns_of_signers_that_let_no_new_image_pass() {
    let world = World::new(false).await;
    let (name, status, certificates) = ("old".to_owned(), ProfileStatus::Canceled, certificates());
    let authority = json!({ "certificateAuthority": pem::certificate(&certificates[1]) });
    let profile = SigningProfile { name, status, certificates, ..SigningProfile::default() };
    let op = Op::PutDocument { expect_revision: 0, document: Box::new(profile.into()) };
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    let warnings = async |signer| put(&world, demand(&signer)).await.unwrap().warnings.unwrap().join("\n");
    assert!(warnings(key_signer()).await.starts_with("No repository matches 'team/' yet."));
    let op = Op::CreateRepository { name: "team/app".parse().unwrap(), settings: Box::default() };
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    assert_eq!(warnings(key_signer()).await, "", "a gate without a severity needs no scanner");
    assert!(warnings(json!({ "profileName": "old" })).await.contains("'old' is canceled"));
    assert!(warnings(authority).await.contains("expired at 2021-01-02"));
}

#[tokio::test]
async fn a_gate_changes_only_from_its_expected_version() {
    let world = World::for_pushes().await;
    let from = |version: &str, severity: &str| put(&world, json!({ "severity": severity, "expectedVersion": version }));
    let first = from("", "LOW").await.unwrap().version.unwrap();
    from(&first, "HIGH").await.unwrap();
    for outdated in ["", &first] {
        assert!(from(outdated, "CRITICAL").await.unwrap_err().contains("has changed"));
    }
}
