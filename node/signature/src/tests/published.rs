//! Verifies the keyless bundles that Sigstore's projects publish as examples. They come with the source of the crate
//! `sigstore-verify`. They sign files and not images, so the tests begin below [`crate::Trust`].

use std::{fs, path::PathBuf, process::Command};

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_oci::Digest;
use serde_json::{Value, json};

use crate::keyless::{Evidence, Identity, Root};

const ACTIONS: &str = "https://token.actions.githubusercontent.com";

fn examples() -> PathBuf {
    let mut command = Command::new(env!("CARGO"));
    command.args(["metadata", "--format-version=1", "--offline", "--locked"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = command.output().unwrap();
    assert!(output.status.success(), "run `cargo fetch`: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let package = metadata["packages"].as_array().unwrap().iter().find(|it| it["name"] == "sigstore-verify").unwrap();
    PathBuf::from(package["manifest_path"].as_str().unwrap()).with_file_name("test_data")
}

/// Reads a bundle, with the digest that it claims to sign.
fn evidence(text: &str) -> Evidence {
    let bundle: Value = serde_json::from_str(text).unwrap();
    let decode = |pointer| Some(BASE64_STANDARD.decode(bundle.pointer(pointer)?.as_str()?).unwrap());
    let signed = decode("/messageSignature/messageDigest/digest").map(|hash| Digest::Sha256(hash.try_into().unwrap()));
    let signed = signed.unwrap_or_else(|| {
        let statement: Value = serde_json::from_slice(&decode("/dsseEnvelope/payload").unwrap()).unwrap();
        let (algorithm, hex) = statement["subject"][0]["digest"].as_object().unwrap().iter().next().unwrap();
        format!("{algorithm}:{}", hex.as_str().unwrap()).parse().unwrap()
    });
    Evidence { bundle, signed }
}

#[test]
fn published_bundles_prove_their_identity_only_as_they_are_and_against_their_own_root() {
    let folder = examples();
    let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap();
    let root = |name| Root::parse(&crate::check_trusted_root(&read(name)).unwrap()).unwrap();
    let (public, staging) =
        (root("trusted_roots/public-good.json"), root("sct-multi-intermediate/staging_trusted_root.json"));
    let stranger = root("trusted_roots/scaffolding.json");
    for (name, root, repository) in [
        ("bundles/conda-attestation.sigstore.json", &public, "prefix-dev/sigstore-example"),
        ("bundles/sigstore.js@2.0.0-provenance.sigstore.json", &public, "sigstore/sigstore-js"),
        ("bundles/bundle_v3_github.whl.sigstore", &public, "trailofbits/rfc8785.py"),
        // The log of this one is Rekor 2, which leaves the time to a timestamp authority.
        ("sct-multi-intermediate/staging_bundle.sigstore.json", &staging, "sigstore/root-signing-staging"),
    ] {
        let good = evidence(&read(name));
        let Identity { issuer, subject } = root.verify(&good).unwrap_or_else(|reason| panic!("{name}: {reason}"));
        assert_eq!(issuer, ACTIONS);
        assert!(subject.starts_with(&format!("https://github.com/{repository}/.github/workflows/")), "{subject}");
        assert!(stranger.verify(&good).is_err(), "{name} with another root");
        assert!(root.verify(&Evidence { signed: super::IMAGE, ..good.clone() }).is_err(), "{name} with another digest");
        let mut unlogged = good;
        unlogged.bundle["verificationMaterial"]["tlogEntries"] = json!([]);
        assert!(root.verify(&unlogged).is_err(), "{name} without its log entry");
    }
    for name in ["bundles/bundle_v3_no_signed_time.txt.sigstore.json", "bundles/dsse-2sigs.sigstore.json"] {
        assert!(public.verify(&evidence(&read(name))).is_err(), "{name}");
    }
    let wrong_log = root("invalid-ct-key_fail/trusted_root.json");
    assert!(wrong_log.verify(&evidence(&read("invalid-ct-key_fail/bundle.sigstore.json"))).is_err());
}
