//! Makes the keys of signing profiles, and signs images with them.

use std::time::Duration;

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_base::{Secret, Timestamp};
use flotilla_oci::{Descriptor, Digest, MediaType};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384,
};
use serde_json::{Value, json};
use time::OffsetDateTime;

use crate::{Error, certificate, cosign, key::PublicKey, notation, sha256};

/// The content of both manifests' config.
const EMPTY: &[u8] = b"{}";

/// The keys of a signing profile: P-384 for Notation, as the platform's name says, and P-256 for cosign.
///
/// One key cannot serve both. With P-384, cosign 3 expects SHA-256 and its next major version SHA-384, so stored
/// signatures would stop verifying.
#[derive(Debug)]
pub struct NewKey {
    /// The length of Notation's key in one byte, then that key and cosign's in PKCS#8. This form is stored.
    pub private_key: Secret,
    /// The certificates in DER of Notation's key, of the authority, and of cosign's key.
    pub certificates: Vec<Vec<u8>>,
}

impl NewKey {
    /// The time by which the certificates' validity begins before their creation, in case a clock is wrong.
    pub const BACKDATING: Duration = Duration::from_hours(90 * 24);

    /// Generates the keys of the profile `name`, with certificates that end at `now` plus `validity`. The key of the
    /// authority is dropped, so trusting that authority means trusting this one profile.
    ///
    /// # Errors
    /// Fails if the validity ends after the year 9999.
    pub fn generate(name: &str, now: Timestamp, validity: Duration) -> Result<Self, Error> {
        let date = |time: Timestamp| {
            let date = OffsetDateTime::from_unix_timestamp((time.0 / 1000).cast_signed());
            date.map_err(|_| Error("a certificate cannot be valid after the year 9999".to_owned()))
        };
        let period = (date(now)? - Self::BACKDATING, date(now.plus(validity))?);
        let params = |unit: &str| {
            let mut params = CertificateParams::default();
            (params.not_before, params.not_after) = period;
            // Notation's trust policies must name a country, a state and an organisation. `XX` stands for no country.
            params.distinguished_name = DistinguishedName::new();
            let country = "XX".try_into().map(rcgen::DnValue::PrintableString)?;
            params.distinguished_name.push(DnType::CountryName, country);
            params.distinguished_name.push(DnType::StateOrProvinceName, "None");
            params.distinguished_name.push(DnType::OrganizationName, "Flotilla");
            params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
            params.distinguished_name.push(DnType::CommonName, name);
            Ok::<_, rcgen::Error>(params)
        };
        let issue = || {
            let mut authority = params("Authority")?;
            authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            let mut leaf = params("Signing profile")?;
            (leaf.is_ca, leaf.use_authority_key_identifier_extension) = (IsCa::ExplicitNoCa, true);
            leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];

            let authority_key = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)?;
            let root = authority.self_signed(&authority_key)?;
            let issuer = Issuer::new(authority, authority_key);
            let certify = |algorithm| {
                let key = KeyPair::generate_for(algorithm)?;
                Ok::<_, rcgen::Error>((leaf.signed_by(&key, &issuer)?.der().to_vec(), Secret::new(key.serialize_der())))
            };
            let (of_notation, first) = certify(&PKCS_ECDSA_P384_SHA384)?;
            let (of_cosign, second) = certify(&PKCS_ECDSA_P256_SHA256)?;
            let length = u8::try_from(first.expose().len()).expect("a P-384 key has 185 bytes");
            let private_key = Secret::new([&[length], first.expose(), second.expose()].concat());
            Ok(Self { private_key, certificates: vec![of_notation, root.der().to_vec(), of_cosign] })
        };
        issue().map_err(|error: rcgen::Error| Error(format!("the certificates could not be issued: {error}")))
    }
}

/// The annotation of a managed bundle that has the same signature in the format of cosign's `.sig` tag.
pub const TAG_ANNOTATION: &str = "dev.flotilla.signature-for-tag";

/// A signature that is ready to be stored: an OCI image manifest with a `subject`, and its config and layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Artifact {
    pub manifest: Vec<u8>,
    pub blobs: Vec<(Digest, Vec<u8>)>,
}

/// Signs `subject` with a key from [`NewKey`]. Returns Notation's signature and then cosign's bundle.
///
/// # Errors
/// Fails if the certificate has expired, or if the key is malformed.
pub fn sign(
    private_key: &Secret,
    certificates: &[Vec<u8>],
    subject: &Descriptor,
    now: Timestamp,
) -> Result<[Artifact; 2], Error> {
    let ([leaf, _, of_cosign], [length, keys @ ..]) = (certificates, private_key.expose()) else {
        return Err(unusable_key());
    };
    let (notation_key, cosign_key) = keys.split_at_checked(usize::from(*length)).ok_or_else(unusable_key)?;
    let (chain, (_, until)) = (&certificates[..2], certificate::validity(leaf)?);
    if until < now {
        return Err(Error(format!("the profile's certificate expired at {}", until.to_rfc3339())));
    }
    let sign = |algorithm, key: &[u8], message: &[u8]| {
        let key = EcdsaKeyPair::from_pkcs8(algorithm, key).map_err(|_| unusable_key())?;
        Ok(key.sign(&SystemRandom::new(), message).map_err(|_| unusable_key())?.as_ref().to_vec())
    };
    let target = descriptor(&subject.media_type.0, subject.digest, subject.size.0);
    let jws = notation::write_jws(&target, chain, now, |message| {
        sign(&ECDSA_P384_SHA384_FIXED_SIGNING, notation_key, message)
    })?;
    let bundle = cosign::write_bundle(&subject.digest, &PublicKey::of_certificate(of_cosign)?, |message| {
        sign(&ECDSA_P256_SHA256_ASN1_SIGNING, cosign_key, message)
    })?;

    let for_tag = sign(&ECDSA_P256_SHA256_ASN1_SIGNING, cosign_key, tag_payload(&subject.digest).as_bytes())?;

    let fingerprints: Value = chain.iter().map(|der| hex::encode(sha256(der))).collect();
    let of_notation = json!({"annotations": {"io.cncf.notary.x509chain.thumbprint#S256": fingerprints.to_string()}});
    let of_cosign = json!({
        "artifactType": cosign::BUNDLE,
        "annotations": {
            "dev.sigstore.bundle.content": "dsse-envelope", cosign::PREDICATE_ANNOTATION: cosign::PREDICATE,
            TAG_ANNOTATION: BASE64_STANDARD.encode(for_tag),
        },
    });
    let artifact = |mut manifest: Value, config_type, layer_type, layer: Value| {
        let blobs = [EMPTY.to_vec(), layer.to_string().into_bytes()].map(|blob| (Digest::Sha256(sha256(&blob)), blob));
        let [(config, _), (layer, content)] = &blobs;
        manifest["schemaVersion"] = json!(2);
        manifest["mediaType"] = json!(MediaType::OCI_MANIFEST);
        manifest["config"] = descriptor(config_type, *config, EMPTY.len() as u64);
        manifest["layers"] = json!([descriptor(layer_type, *layer, content.len() as u64)]);
        manifest["subject"] = target.clone();
        manifest["annotations"]["org.opencontainers.image.created"] = json!(now.to_rfc3339());
        Artifact { manifest: manifest.to_string().into_bytes(), blobs: blobs.into() }
    };
    Ok([
        artifact(of_notation, notation::ARTIFACT, notation::JWS, jws),
        artifact(of_cosign, "application/vnd.oci.empty.v1+json", cosign::BUNDLE, bundle),
    ])
}

/// Returns the text that [`TAG_ANNOTATION`] signs. Stored signatures depend on its exact bytes.
fn tag_payload(image: &Digest) -> String {
    let claim = r#""identity":{"docker-reference":""},"type":"cosign container image signature""#;
    format!(r#"{{"critical":{{{claim},"image":{{"docker-manifest-digest":"{image}"}}}},"optional":null}}"#)
}

/// Adds the values of [`TAG_ANNOTATION`] to the manifest of a `.sig` tag, with their blobs embedded. Returns `None` if
/// it has them all.
pub fn add_to_tag(stored: &[u8], image: &Digest, values: &[String]) -> Option<Vec<u8>> {
    let embed = |media_type, content: &str| {
        let mut blob = descriptor(media_type, Digest::Sha256(sha256(content.as_bytes())), content.len() as u64);
        blob["data"] = BASE64_STANDARD.encode(content).into();
        blob
    };
    let mut layers = layers_of(stored);
    let before = layers.len();
    for value in values {
        let mut layer = embed(cosign::SIMPLE_SIGNING, &tag_payload(image));
        layer["annotations"] = json!({cosign::SIGNATURE_ANNOTATION: value});
        if layers.iter().all(|other| other["annotations"] != layer["annotations"]) {
            layers.push(layer);
        }
    }
    let config = embed(MediaType::OCI_CONFIG, &config_of(&layers));
    let manifest =
        json!({"schemaVersion": 2, "mediaType": MediaType::OCI_MANIFEST, "config": config, "layers": layers});
    (layers.len() > before).then(|| manifest.to_string().into_bytes())
}

/// The team's own part of a `.sig` tag that cosign writes.
#[derive(Debug, PartialEq, Eq)]
pub enum OwnSignatures {
    /// The pushed manifest has no managed signature.
    AsPushed,
    /// The pushed manifest differs from the stored one by managed signatures alone.
    AsStored,
    /// The pushed manifest without its managed signatures, and the config that names the remaining layers.
    Extracted(Artifact),
}

/// Undoes [`add_to_tag`], because cosign writes back what it has read, together with its new signature.
pub fn remove_from_tag(stored: &[u8], pushed: &[u8], values: &[String]) -> OwnSignatures {
    let is_managed = |layer: &Value| values.iter().any(|it| layer["annotations"][cosign::SIGNATURE_ANNOTATION] == *it);
    let (managed, layers): (Vec<_>, Vec<_>) = layers_of(pushed).into_iter().partition(is_managed);
    if managed.is_empty() {
        return OwnSignatures::AsPushed;
    }
    if layers.is_empty() || layers == layers_of(stored) {
        return OwnSignatures::AsStored;
    }
    let (mut manifest, config) = (serde_json::from_slice::<Value>(pushed).unwrap_or_default(), config_of(&layers));
    let digest = Digest::Sha256(sha256(config.as_bytes()));
    let config_type = manifest["config"]["mediaType"].as_str().unwrap_or(MediaType::OCI_CONFIG);
    manifest["config"] = descriptor(config_type, digest, config.len() as u64);
    manifest["layers"] = layers.into();
    OwnSignatures::Extracted(Artifact { manifest: manifest.to_string().into(), blobs: vec![(digest, config.into())] })
}

fn layers_of(manifest: &[u8]) -> Vec<Value> {
    let manifest: Value = serde_json::from_slice(manifest).unwrap_or_default();
    manifest["layers"].as_array().cloned().unwrap_or_default()
}

fn config_of(layers: &[Value]) -> String {
    let digests = Vec::from_iter(layers.iter().map(|layer| &layer["digest"]));
    json!({"rootfs": {"type": "layers", "diff_ids": digests}}).to_string()
}

fn descriptor(media_type: &str, digest: Digest, size: u64) -> Value {
    json!({"mediaType": media_type, "digest": digest.to_string(), "size": size})
}

fn unusable_key() -> Error {
    Error("the profile's key is malformed".to_owned())
}
