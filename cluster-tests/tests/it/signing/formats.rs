//! Checks the signature formats against other implementations: cosign, and Python's libraries for JWS, CBOR and X.509.
//! The scripts are in the folder `formats`. Most print cases: a signature, a signer and the expected verdicts.

use std::{
    collections::BTreeMap,
    path::Path,
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{
    Image,
    clients::{Python, Registry, installed, required, run},
    image::OCI_MANIFEST,
};
use flotilla_base::{ByteLen, Glob, Timestamp};
use flotilla_oci::{Descriptor, Digest, MediaType};
use flotilla_registry::document::{SignatureCondition, TrustedSigner};
use flotilla_signature::{Envelope, NewKey, Signature, Trust, check_trusted_root, envelopes, pem, sign};
use serde_json::{Value, json};

/// Runs a script in an empty folder, and returns its output.
fn script(name: &str, arguments: &[&str]) -> Option<String> {
    let python = required(Python::find(), "Python with the libraries of requirements.txt")?;
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/signing/formats").join(name);
    let folder = tempfile::tempdir().unwrap();
    Some(run(Command::new(python.programs().join("python3")).arg("-B").arg(file).args(arguments).current_dir(&folder)))
}

fn verdicts(case: &Value) -> Vec<String> {
    let text = |name: &str| case["signer"][name].as_str();
    let subject = text("subject").map(|subject| Glob(subject.to_owned()));
    let signer = match (text("key"), text("authority")) {
        (Some(key), _) => TrustedSigner::Key(pem::read_public_key(key).unwrap()),
        (_, Some(text)) => TrustedSigner::Authority { certificates: pem::read_certificates(text).unwrap(), subject },
        _ => TrustedSigner::Keyless { issuer: text("issuer").unwrap().to_owned(), subject: subject.unwrap() },
    };
    let trusted_root = case["root"].as_str().map(|root| check_trusted_root(root).unwrap());
    let trust = Trust::new(&SignatureCondition { signers: vec![signer], trusted_root, is_report_only: false }, []);
    let image = case["image"].as_str().unwrap().parse().unwrap();
    let now = Timestamp::from_rfc3339("2025-06-01T00:00:00Z").unwrap();
    let verify = |envelope: &Envelope| {
        let layer = BASE64_STANDARD.decode(case["blobs"][envelope.layer.to_string()].as_str().unwrap()).unwrap();
        trust.verify(&Signature::parse(envelope, &layer)?, &image, now)
    };
    let envelopes = envelopes(case["manifest"].as_str().unwrap().as_bytes());
    envelopes.iter().map(|it| verify(it).map_or_else(|why| why.to_string(), |by| format!("trusted: {by}"))).collect()
}

#[track_caller]
fn check_cases(name: &str, arguments: &[&str]) {
    let Some(cases) = script(name, arguments) else { return };
    assert!(!cases.is_empty(), "{name} must print cases");
    let wrong = cases.lines().filter_map(|line| {
        let case: Value = serde_json::from_str(line).unwrap();
        let (verdicts, expected) = (verdicts(&case), case["expected"].as_array().unwrap());
        let fits = |(verdict, expected): (&String, &Value)| {
            let expected = expected.as_str().unwrap();
            verdict.contains(expected) && verdict.starts_with("trusted") == expected.starts_with("trusted")
        };
        let is_right = verdicts.len() == expected.len() && verdicts.iter().zip(expected).all(fits);
        (!is_right).then(|| format!("{}: {verdicts:?} instead of {}", case["name"], case["expected"]))
    });
    let wrong: Vec<_> = wrong.collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_managed_signature_meets_the_notary_specification() {
    let now = Timestamp(0).plus(UNIX_EPOCH.elapsed().unwrap());
    let key = NewKey::generate("release", now, Duration::from_hours(24)).unwrap();
    let digest = Digest::Sha256([1; 32]);
    let subject = Descriptor { media_type: MediaType(OCI_MANIFEST.to_owned()), digest, size: ByteLen(7) };
    let [notation, _] = sign(&key.private_key, &key.certificates, &subject, now).unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let blobs: BTreeMap<_, _> = notation.blobs.into_iter().map(|(name, blob)| (name.to_string(), text(blob))).collect();
    let given = json!({
        "manifest": text(notation.manifest),
        "blobs": blobs,
        "subject": {"mediaType": OCI_MANIFEST, "digest": digest.to_string(), "size": 7},
        "authority": pem::certificate(&key.certificates[1]),
    });
    let Some(holder) = script("check_notation.py", &[&given.to_string()]) else { return };
    assert_eq!(holder.trim(), "CN=release,OU=Signing profile,O=Flotilla,ST=None,C=XX");
}

#[test]
fn notation_signatures_of_other_libraries_get_the_right_verdicts() {
    check_cases("notation_cases.py", &[]);
}

#[test]
fn keyless_signatures_count_only_with_the_proofs_that_the_root_demands() {
    check_cases("keyless_cases.py", &[]);
}

#[test]
fn signatures_of_cosign_get_the_right_verdicts() {
    check_cosign("--common-keys");
}

#[test]
#[ignore = "slow: generates long RSA keys, and runs cosign for each kind of key"]
fn signatures_with_every_kind_of_key_get_the_right_verdicts() {
    check_cases("notation_cases.py", &["--all-keys"]);
    check_cosign("--all-keys");
}

fn check_cosign(keys: &str) {
    let Some((cosign, tool)) = required(installed("cosign").zip(Registry::find()), "cosign and docker-registry") else {
        return;
    };
    let (registry, image) = (Registry::start(&tool), Image::oci(1, &[10]));
    registry.push("app", "v1", &image);
    check_cases("cosign_cases.py", &[cosign.0.to_str().unwrap(), &registry.host(), image.digest(), keys]);
}
