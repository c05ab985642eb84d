//! Makes the keys of signing profiles, and signs images with them.

use std::time::Duration;

use aws_lc_rs::{
    digest::{self, SHA384},
    rand::SystemRandom,
    signature::{ECDSA_P384_SHA384_ASN1_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair},
};
use flotilla_base::{Secret, Timestamp};
use flotilla_oci::{Descriptor, Digest, MediaType};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P384_SHA384,
};
use serde_json::{Value, json};
use time::OffsetDateTime;

use crate::{Error, certificate, cosign, key::PublicKey, notation, sha256};

/// The content of both manifests' config.
const EMPTY: &[u8] = b"{}";

/// A P-384 key with its certificates.
#[derive(Debug)]
pub struct NewKey {
    /// The key in PKCS#8.
    pub private_key: Secret,
    /// The key's certificate in DER, followed by that of its authority.
    pub certificates: Vec<Vec<u8>>,
}

impl NewKey {
    /// The time by which the certificates' validity begins before their creation, in case a clock is wrong.
    pub const BACKDATING: Duration = Duration::from_hours(90 * 24);

    /// Generates the key of the profile `name`, with certificates that end at `now` plus `validity`. The key of the
    /// authority is dropped, so trusting that authority means trusting this one key.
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
            let key = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)?;
            let root = authority.self_signed(&authority_key)?;
            let leaf = leaf.signed_by(&key, &Issuer::new(authority, authority_key))?;
            let certificates = vec![leaf.der().to_vec(), root.der().to_vec()];
            Ok(Self { private_key: Secret::new(key.serialize_der()), certificates })
        };
        issue().map_err(|error: rcgen::Error| Error(format!("the certificates could not be issued: {error}")))
    }
}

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
    let leaf = certificates.first().map_or(&[][..], Vec::as_slice);
    let (_, until) = certificate::validity(leaf)?;
    if until < now {
        return Err(Error(format!("the profile's certificate expired at {}", until.to_rfc3339())));
    }
    let key = |format| EcdsaKeyPair::from_pkcs8(format, private_key.expose()).map_err(|_| unusable_key());
    let target = descriptor(&subject.media_type.0, subject.digest, subject.size.0);

    let jws = notation::write_jws(&target, certificates, now, |message| {
        let signature = key(&ECDSA_P384_SHA384_FIXED_SIGNING)?.sign(&SystemRandom::new(), message);
        Ok(signature.map_err(|_| unusable_key())?.as_ref().to_vec())
    })?;
    let bundle = cosign::write_bundle(&subject.digest, &PublicKey::of_certificate(leaf)?, |message| {
        // `cosign verify --key` expects SHA-256 with every key, but aws-lc-rs signs with P-384 only hashes of 48 bytes.
        // ECDSA reads the hash as a number, which leading zeros do not change.
        let hash = digest::Digest::import_less_safe(&[&[0; 16][..], &sha256(message)].concat(), &SHA384);
        let signature = key(&ECDSA_P384_SHA384_ASN1_SIGNING)?.sign_digest(&hash.map_err(|_| unusable_key())?);
        Ok(signature.map_err(|_| unusable_key())?.as_ref().to_vec())
    })?;

    let fingerprints: Value = certificates.iter().map(|der| hex::encode(sha256(der))).collect();
    let of_notation = json!({"annotations": {"io.cncf.notary.x509chain.thumbprint#S256": fingerprints.to_string()}});
    let of_cosign = json!({
        "artifactType": cosign::BUNDLE,
        "annotations": {"dev.sigstore.bundle.content": "dsse-envelope", cosign::PREDICATE_ANNOTATION: cosign::PREDICATE},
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

fn descriptor(media_type: &str, digest: Digest, size: u64) -> Value {
    json!({"mediaType": media_type, "digest": digest.to_string(), "size": size})
}

fn unusable_key() -> Error {
    Error("the profile's key is not a P-384 key".to_owned())
}
