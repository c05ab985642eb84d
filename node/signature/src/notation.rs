//! The Notary Project's signatures, in their JWS and COSE envelopes.

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use cbor4ii::core::{
    Value as Cbor,
    dec::Decode,
    enc::Encode,
    utils::{BufWriter, SliceReader},
};
use flotilla_base::Timestamp;
use flotilla_oci::MediaType;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    Error, Invalid, Signature,
    signature::{Proof, decode, digest, json, signing_key},
};

pub(crate) const ARTIFACT: &str = MediaType::NOTATION_SIGNATURE;
pub(crate) const JWS: &str = MediaType::JWS;
pub(crate) const COSE: &str = MediaType::COSE;
const PAYLOAD: &str = "application/vnd.cncf.notary.payload.v1+json";
const SCHEME: &str = "io.cncf.notary.signingScheme";
const SIGNING_TIME: &str = "io.cncf.notary.signingTime";
const AUTHENTIC_TIME: &str = "io.cncf.notary.authenticSigningTime";
const EXPIRY: &str = "io.cncf.notary.expiry";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Jws {
    payload: String,
    protected: String,
    header: Unprotected,
    signature: String,
}

#[derive(Deserialize)]
struct Unprotected {
    x5c: Vec<String>,
}

/// The content of either envelope.
struct Parts {
    /// The protected headers, under their names in JWS.
    headers: Map<String, Value>,
    payload: Vec<u8>,
    chain: Vec<Vec<u8>>,
    /// The bytes that were signed.
    message: Vec<u8>,
    value: Vec<u8>,
}

/// Writes a JWS for the descriptor `target`. `sign` returns the ES384 signature of its argument.
pub(crate) fn write_jws(
    target: &Value,
    chain: &[Vec<u8>],
    now: Timestamp,
    sign: impl FnOnce(&[u8]) -> Result<Vec<u8>, Error>,
) -> Result<Value, Error> {
    let headers = json!({
        "alg": "ES384", "cty": PAYLOAD, "crit": [SCHEME], SCHEME: "notary.x509", SIGNING_TIME: now.to_rfc3339(),
    });
    let protected = BASE64_URL_SAFE_NO_PAD.encode(headers.to_string());
    let payload = BASE64_URL_SAFE_NO_PAD.encode(json!({"targetArtifact": target}).to_string());
    let signature = BASE64_URL_SAFE_NO_PAD.encode(sign(format!("{protected}.{payload}").as_bytes())?);
    let chain: Vec<_> = chain.iter().map(|der| BASE64_STANDARD.encode(der)).collect();
    let header = json!({"x5c": chain, "io.cncf.notary.signingAgent": concat!("flotilla/", env!("CARGO_PKG_VERSION"))});
    Ok(json!({"payload": payload, "protected": protected, "header": header, "signature": signature}))
}

pub(crate) fn read_jws(layer: &[u8]) -> Result<Signature, Invalid> {
    let Jws { payload, protected, header, signature } = json("envelope", layer)?;
    check(Parts {
        headers: json("header", &decode("header", &BASE64_URL_SAFE_NO_PAD, &protected)?)?,
        payload: decode("payload", &BASE64_URL_SAFE_NO_PAD, &payload)?,
        chain: header.x5c.iter().map(|text| decode("certificate", &BASE64_STANDARD, text)).collect::<Result<_, _>>()?,
        message: format!("{protected}.{payload}").into_bytes(),
        value: decode("signature", &BASE64_URL_SAFE_NO_PAD, &signature)?,
    })
}

pub(crate) fn read_cose(layer: &[u8]) -> Result<Signature, Invalid> {
    check(cose_parts(layer).ok_or_else(|| Invalid::because("its COSE envelope is malformed"))?)
}

/// Takes a `COSE_Sign1` message apart (RFC 9052).
fn cose_parts(layer: &[u8]) -> Option<Parts> {
    let read = |bytes| Cbor::decode(&mut SliceReader::new(bytes)).ok();
    let Cbor::Tag(18, message) = read(layer)? else { return None };
    let Cbor::Array(message) = *message else { return None };
    let [Cbor::Bytes(protected), Cbor::Map(unprotected), Cbor::Bytes(payload), Cbor::Bytes(value)] = &message[..]
    else {
        return None;
    };
    let Cbor::Map(labelled) = read(protected)? else { return None };
    let mut headers = Map::new();
    for (label, value) in &labelled {
        let name = match label {
            Cbor::Integer(1) => "alg",
            Cbor::Integer(2) => "crit",
            Cbor::Integer(3) => "cty",
            Cbor::Text(name) => name,
            _ => continue,
        };
        if headers.insert(name.to_owned(), header_value(value)).is_some() {
            return None;
        }
    }
    let chain = match &unprotected.iter().find(|(label, _)| matches!(label, Cbor::Integer(33)))?.1 {
        Cbor::Array(chain) => chain.as_slice(),
        single => std::slice::from_ref(single),
    };
    let chain = chain.iter().map(|der| if let Cbor::Bytes(der) = der { Some(der.clone()) } else { None });
    let [protected, external, content] = [protected.clone(), Vec::new(), payload.clone()].map(Cbor::Bytes);
    let mut signed = BufWriter::new(Vec::new());
    Cbor::Array(vec![Cbor::Text("Signature1".to_owned()), protected, external, content]).encode(&mut signed).ok()?;
    let (chain, message) = (chain.collect::<Option<_>>()?, signed.into_inner());
    Some(Parts { headers, payload: payload.clone(), chain, message, value: value.clone() })
}

/// Converts the value of a COSE header to its form in JWS.
fn header_value(value: &Cbor) -> Value {
    match value {
        Cbor::Text(text) => json!(text),
        Cbor::Integer(number) => json!(i64::try_from(*number).ok()),
        Cbor::Array(items) => items.iter().map(header_value).collect(),
        Cbor::Tag(1, seconds) => {
            json!(header_value(seconds).as_u64().map(|seconds| Timestamp(seconds.saturating_mul(1000)).to_rfc3339()))
        }
        _ => Value::Null,
    }
}

fn check(Parts { headers, payload, chain, message, value }: Parts) -> Result<Signature, Invalid> {
    let header = |name: &str| headers.get(name).unwrap_or(&Value::Null);
    let key = signing_key(&chain)?;
    // The key decides on the algorithm, so that the header cannot choose a weaker one.
    let algorithm =
        key.notation_algorithm().filter(|(_, name, number)| header("alg") == name || header("alg") == number);
    let (algorithm, ..) = algorithm.ok_or_else(|| Invalid::because("its algorithm does not fit its certificate"))?;
    if !key.verifies(algorithm, &message, &value) {
        return Err(Invalid::mismatch());
    }
    if header("cty") != PAYLOAD {
        return Err(Invalid::because("its payload has an unknown type"));
    }
    // A signing authority vouches for its time only where it is trusted to, and a gate cannot say so. So that time is a
    // claim like the other, and excuses no expired certificate.
    let time_header = match header(SCHEME).as_str() {
        Some("notary.x509") => SIGNING_TIME,
        Some("notary.x509.signingAuthority") => AUTHENTIC_TIME,
        _ => return Err(Invalid::because("its signing scheme is unknown")),
    };
    check_critical(&headers)?;
    let time = |name: &str| {
        let time = header(name).as_str().and_then(Timestamp::from_rfc3339);
        time.ok_or_else(|| Invalid::because(format!("its header {name} is not a time")))
    };
    time(time_header)?;
    let expires_at = headers.contains_key(EXPIRY).then(|| time(EXPIRY)).transpose()?;
    let payload: Value = json("payload", &payload)?;
    Ok(Signature {
        digest: digest(payload["targetArtifact"]["digest"].as_str().unwrap_or_default())?,
        expires_at,
        proof: Proof::Certified { key, chain, evidence: None },
    })
}

/// Checks that `crit` lists exactly the present headers that are critical and understood.
fn check_critical(headers: &Map<String, Value>) -> Result<(), Invalid> {
    let listed = headers.get("crit").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let understood: Vec<_> =
        [SCHEME, AUTHENTIC_TIME, EXPIRY].into_iter().filter(|n| headers.contains_key(*n)).collect();
    if let Some(other) = listed.iter().find(|name| !understood.iter().any(|known| *name == known)) {
        return Err(Invalid::because(format!("its critical header {other} is missing or not supported")));
    }
    match understood.iter().find(|known| !listed.iter().any(|name| name == *known)) {
        Some(name) => Err(Invalid::because(format!("its header {name} is not marked as critical"))),
        None => Ok(()),
    }
}
