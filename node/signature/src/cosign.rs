//! cosign's two formats: a Sigstore bundle with an in-toto statement, and the older "simple signing" under a tag.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_oci::{Digest, MediaType};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    Error, Invalid, Signature,
    key::PublicKey,
    keyless::Evidence,
    pem, sha256,
    signature::{Proof, decode, digest, json, signing_key},
};

pub const BUNDLE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";
pub(crate) const SIMPLE_SIGNING: &str = MediaType::COSIGN_SIGNATURE;
pub const PREDICATE: &str = "https://sigstore.dev/cosign/sign/v1";
pub const PREDICATE_ANNOTATION: &str = "dev.sigstore.bundle.predicateType";
pub(crate) const SIGNATURE_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
const IN_TOTO: &str = "application/vnd.in-toto+json";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Statement {
    predicate_type: String,
    subject: Vec<Subject>,
}

#[derive(Deserialize)]
struct Subject {
    digest: BTreeMap<String, String>,
}

/// Returns the bytes that a DSSE envelope signs.
fn dsse_message(payload: &[u8]) -> Vec<u8> {
    [format!("DSSEv1 {} {IN_TOTO} {} ", IN_TOTO.len(), payload.len()).as_bytes(), payload].concat()
}

/// Writes a bundle. `sign` returns the signature of its argument.
pub(crate) fn write_bundle(
    image: &Digest,
    key: &PublicKey,
    sign: impl FnOnce(&[u8]) -> Result<Vec<u8>, Error>,
) -> Result<Value, Error> {
    let image = image.to_string();
    let (algorithm, hex) = image.split_once(':').unwrap_or_default();
    let statement = json!({
        "_type": "https://in-toto.io/Statement/v1",
        "subject": [{"digest": {algorithm: hex}, "annotations": {}}],
        "predicateType": PREDICATE,
        "predicate": {},
    });
    let payload = statement.to_string();
    let signature = BASE64_STANDARD.encode(sign(&dsse_message(payload.as_bytes()))?);
    Ok(json!({
        "mediaType": BUNDLE,
        "verificationMaterial": {"publicKey": {"hint": BASE64_STANDARD.encode(key.fingerprint)}},
        "dsseEnvelope": {
            "payload": BASE64_STANDARD.encode(payload), "payloadType": IN_TOTO, "signatures": [{"sig": signature}],
        },
    }))
}

/// Reads a bundle. Sigstore's own parser is left to keyless signatures, because it refuses log entries of unknown
/// kinds, which do not matter for a trusted key.
pub(crate) fn read_bundle(layer: &[u8]) -> Result<Signature, Invalid> {
    let bundle: Value = json("bundle", layer)?;
    let (envelope, material) = (&bundle["dsseEnvelope"], &bundle["verificationMaterial"]);
    if envelope["payloadType"] != IN_TOTO {
        return Err(Invalid::because("its bundle has no in-toto statement"));
    }
    let payload = bytes("payload", &envelope["payload"])?;
    let statement: Statement = json("statement", &payload)?;
    if statement.predicate_type != PREDICATE {
        return Err(Invalid::Attestation);
    }
    let ([subject], [signature]) = (&statement.subject[..], items(&envelope["signatures"])) else {
        return Err(Invalid::because("its bundle must have one subject and one signature"));
    };
    let named = ["sha256", "sha512"].iter().find_map(|name| Some(format!("{name}:{}", subject.digest.get(*name)?)));
    let image = digest(&named.unwrap_or_default())?;

    let chain = material.get("certificate").into_iter().chain(items(&material["x509CertificateChain"]["certificates"]));
    let chain = chain.map(|certificate| bytes("certificate", &certificate["rawBytes"])).collect::<Result<_, _>>()?;
    let fingerprint = bytes("hint", &material["publicKey"]["hint"]).ok().and_then(|hint| hint.try_into().ok());
    let value = bytes("signature", &signature["sig"])?;
    let proof = proof(dsse_message(&payload), value, fingerprint, chain, Evidence { bundle, signed: image })?;
    Ok(Signature { digest: image, expires_at: None, proof })
}

/// Reads one layer of a `.sig` tag. The layer is the signed content, and its annotations hold everything else.
pub(crate) fn read_tagged(annotations: &BTreeMap<String, String>, layer: &[u8]) -> Result<Signature, Invalid> {
    let payload: Value = json("payload", layer)?;
    if payload["critical"]["type"] != "cosign container image signature" {
        return Err(Invalid::because("its payload is not that of an image's signature"));
    }
    let image = digest(payload["critical"]["image"]["docker-manifest-digest"].as_str().unwrap_or_default())?;
    let annotation = |name: &str| annotations.get(name).filter(|text| !text.is_empty());
    let value = annotation(SIGNATURE_ANNOTATION);
    let value = value.ok_or_else(|| Invalid::because("its layer has no annotation with the signature"))?;
    let mut chain = Vec::new();
    if let Some(certificate) = annotation("dev.sigstore.cosign/certificate") {
        let issuers = annotation("dev.sigstore.cosign/chain").map_or("", String::as_str);
        chain = pem::read_certificates(&format!("{certificate}\n{issuers}"))?;
    }
    let member = |name| annotation(name).and_then(|text| serde_json::from_str::<Value>(text).ok());
    let (entry, timestamp) = (member("dev.sigstore.cosign/bundle"), member("dev.sigstore.cosign/rfc3161timestamp"));
    let signed = sha256(layer);
    let evidence =
        Evidence { bundle: to_bundle(value, &signed, &chain, entry, timestamp), signed: Digest::Sha256(signed) };
    let proof = proof(layer.to_vec(), decode("signature", &BASE64_STANDARD, value)?, None, chain, evidence)?;
    Ok(Signature { digest: image, expires_at: None, proof })
}

/// Puts the annotations of a `.sig` tag into a bundle, which is the only form that Sigstore's verifier reads.
fn to_bundle(value: &str, hash: &[u8], chain: &[Vec<u8>], entry: Option<Value>, timestamp: Option<Value>) -> Value {
    let chain: Vec<_> = chain.iter().map(|der| json!({"rawBytes": BASE64_STANDARD.encode(der)})).collect();
    let mut material = json!({"x509CertificateChain": {"certificates": chain}});
    // Only version 0.1 accepts a log's promise without a proof of inclusion, and only later ones accept no log at all.
    let version = if entry.is_some() { "0.1" } else { "0.2" };
    if let Some(entry) = entry {
        let logged = &entry["Payload"];
        let log = hex::decode(logged["logID"].as_str().unwrap_or_default()).unwrap_or_default();
        material["tlogEntries"] = json!([{
            "logIndex": logged["logIndex"].to_string(),
            "logId": {"keyId": BASE64_STANDARD.encode(log)},
            "kindVersion": {"kind": "hashedrekord", "version": "0.0.1"},
            "integratedTime": logged["integratedTime"].to_string(),
            "inclusionPromise": {"signedEntryTimestamp": entry["SignedEntryTimestamp"]},
            "canonicalizedBody": logged["body"],
        }]);
    } else if let Some(timestamp) = timestamp {
        let timestamps = json!([{"signedTimestamp": timestamp["SignedRFC3161Timestamp"]}]);
        material["timestampVerificationData"] = json!({"rfc3161Timestamps": timestamps});
    }
    json!({
        "mediaType": format!("application/vnd.dev.sigstore.bundle+json;version={version}"),
        "verificationMaterial": material,
        "messageSignature": {
            "messageDigest": {"algorithm": "SHA2_256", "digest": BASE64_STANDARD.encode(hash)}, "signature": value,
        },
    })
}

fn proof(
    message: Vec<u8>,
    value: Vec<u8>,
    fingerprint: Option<[u8; 32]>,
    chain: Vec<Vec<u8>>,
    evidence: Evidence,
) -> Result<Proof, Invalid> {
    if chain.is_empty() {
        return Ok(Proof::Bare { message, value, fingerprint });
    }
    let key = signing_key(&chain)?;
    if !key.verifies_for_cosign(&message, &value) {
        return Err(Invalid::mismatch());
    }
    Ok(Proof::Certified { key, chain, evidence: Some(Box::new(evidence)) })
}

fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

fn bytes(part: &str, text: &Value) -> Result<Vec<u8>, Invalid> {
    decode(part, &BASE64_STANDARD, text.as_str().ok_or_else(|| Invalid::because(format!("its {part} is missing")))?)
}
