//! Tests of managed signatures, manifests and PEM. Signatures of other programs are in `signing::formats` of
//! cluster-tests.

mod published;

use std::time::Duration;

use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::{Descriptor, Digest, Manifest, MediaType};
use flotilla_registry::document::{ProfileStatus, Revocation, SignatureCondition, SigningProfile, TrustedSigner};
use serde_json::{Value, json};

use crate::*;

const NOW: Timestamp = Timestamp(1_800_000_000_000);
const DAY: Duration = Duration::from_hours(24);
const IMAGE: Digest = Digest::Sha256([1; 32]);

fn subject(digest: Digest) -> Descriptor {
    Descriptor { media_type: MediaType(MediaType::OCI_INDEX.to_owned()), digest, size: ByteLen(7) }
}

/// Returns a profile that is valid for a day, with its two signatures of `image`.
fn signed(name: &str, image: Digest) -> (SigningProfile, [Signature; 2]) {
    let NewKey { private_key, certificates } = NewKey::generate(name, NOW, DAY).unwrap();
    let signatures = sign(&private_key, &certificates, &subject(image), NOW).unwrap().map(|artifact| {
        assert_eq!(Manifest::parse(None, &artifact.manifest).unwrap().subject, Some(subject(image)));
        assert!(
            Manifest::parse(None, &artifact.manifest).unwrap().is_inert()
                && flotilla_oci::is_unambiguous(&artifact.manifest)
        );
        let [envelope] = &envelopes(&artifact.manifest)[..] else { panic!("a manifest must hold one signature") };
        let (_, layer) = artifact.blobs.iter().find(|(digest, _)| *digest == envelope.layer).unwrap();
        Signature::parse(envelope, layer).unwrap()
    });
    (SigningProfile { name: name.to_owned(), certificates, ..SigningProfile::default() }, signatures)
}

fn trust(signer: TrustedSigner, profile: &SigningProfile) -> Trust {
    Trust::new(&SignatureCondition { signers: vec![signer], ..SignatureCondition::default() }, [profile])
}

/// Returns each way to name a profile, with the positions of the signatures that it covers.
fn names_of(profile: &SigningProfile) -> [(TrustedSigner, &'static [usize]); 4] {
    let key = |at: usize| pem::read_public_key(&pem::public_key_of(&profile.certificates[at]).unwrap()).unwrap();
    [
        (TrustedSigner::Profile(profile.name.clone()), &[0, 1]),
        (TrustedSigner::Key(key(0)), &[0]),
        (TrustedSigner::Key(key(2)), &[1]),
        (TrustedSigner::Authority { certificates: vec![profile.certificates[1].clone()], subject: None }, &[0]),
    ]
}

#[test]
fn a_managed_signature_counts_only_for_its_image_and_its_profile() {
    for image in [IMAGE, format!("sha512:{}", "ab".repeat(64)).parse().unwrap()] {
        let (profile, signatures) = signed("release", image);
        let (_, of_namesake) = signed("release", image);
        for (signer, covered) in names_of(&profile) {
            let (description, trust) = (describe(&signer), trust(signer, &profile));
            for at in covered {
                assert_eq!(trust.verify(&signatures[*at], &image, NOW).as_ref(), Ok(&description));
                assert_eq!(trust.verify(&signatures[*at], &Digest::Sha256([2; 32]), NOW), Err(Distrust::OtherDigest));
                assert_eq!(trust.verify(&of_namesake[*at], &image, NOW), Err(Distrust::UnknownSigner));
            }
        }
    }
}

#[test]
fn a_revocation_covers_earlier_signatures_however_the_gate_names_the_profile() {
    let (mut profile, signatures) = signed("release", IMAGE);
    let (reason, revoked_by, later) = (String::new(), String::new(), NOW.plus(DAY / 2));
    profile.status =
        ProfileStatus::Revoked(Revocation { reason, effective_from: later, revoked_at: later, revoked_by });
    for (signer, covered) in names_of(&profile) {
        let trust = trust(signer, &profile);
        for at in covered {
            assert_eq!(trust.verify(&signatures[*at], &IMAGE, later), Err(Distrust::Revoked("release".to_owned())));
        }
    }
}

#[test]
fn a_profile_and_its_signatures_end_with_its_certificate_but_survive_a_clock_that_is_behind() {
    let (profile, signatures) = signed("release", IMAGE);
    let (end, after) = (NOW.plus(DAY), NOW.plus(DAY + Duration::from_secs(1)));
    for signature in &signatures {
        let verify = |now| Trust::of_profiles([&profile]).verify(signature, &IMAGE, now);
        assert_eq!([Timestamp(0), end].map(verify), [(); 2].map(|()| Ok("profile release".to_owned())));
        assert_eq!(verify(after), Err(Distrust::Expired(end)));
    }
    let key = NewKey::generate("release", NOW, DAY).unwrap();
    let refusal = sign(&key.private_key, &key.certificates, &subject(IMAGE), after).unwrap_err();
    assert_eq!(refusal.0, format!("the profile's certificate expired at {}", end.to_rfc3339()));
}

fn layer(media_type: &str, number: u8) -> Value {
    json!({"mediaType": media_type, "digest": Digest::Sha256([number; 32]).to_string(), "size": 1})
}

fn manifest(layers: &[Value]) -> String {
    json!({"schemaVersion": 2, "config": layer(notation::ARTIFACT, 0), "layers": layers}).to_string()
}

#[test]
fn the_work_for_one_manifest_is_bounded() {
    let layers: Vec<_> = (1..=100).map(|number| layer(cosign::SIMPLE_SIGNING, number)).collect();
    let mut found = envelopes(manifest(&layers).as_bytes());
    assert_eq!((found.len(), found.last().unwrap().layer), (MAX_ENVELOPES, Digest::Sha256([100; 32])));
    found[0].size = ByteLen(MAX_ENVELOPE_BYTES + 1);
    assert_eq!(Signature::parse(&found[0], &[]).unwrap_err().to_string(), "it is longer than 65536 bytes");
}

#[test]
fn the_readers_of_pem_name_the_fault() {
    let key = NewKey::generate("release", NOW, DAY).unwrap();
    let (certificate, public) =
        (pem::certificate(&key.certificates[0]), pem::public_key_of(&key.certificates[0]).unwrap());
    let from_windows = format!("\u{feff}{}", public.replace('\n', "\r\n"));
    assert_eq!(pem::public_key(&pem::read_public_key(&from_windows).unwrap()), public);
    let mut off_the_curve = pem::read_public_key(&public).unwrap();
    *off_the_curve.last_mut().unwrap() ^= 1;
    for (text, fault) in [
        (certificate.clone(), "no line '-----BEGIN PUBLIC KEY-----'"),
        (public.repeat(2), "2 public keys"),
        (public[..100].to_owned(), "not valid PEM"),
        (pem::public_key(&off_the_curve), "malformed"),
        (public.clone() + &public.replace("PUBLIC", "ENCRYPTED SIGSTORE PRIVATE"), "private key"),
    ] {
        let error = pem::read_public_key(&text).unwrap_err().0;
        assert!(error.contains(fault), "{error}");
    }
    assert_eq!(pem::read_certificates(&certificate.repeat(8)).unwrap().len(), 8);
    assert!(pem::read_certificates(&certificate.repeat(9)).unwrap_err().0.contains("more than 8"));
    assert!(pem::read_certificates(&pem::certificate(b"text")).unwrap_err().0.contains("malformed"));
}
