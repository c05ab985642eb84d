//! Generates the chart's Secrets, with the names and keys that `templates/keys.yaml` and `templates/tls.yaml` give them
//! under Helm. Keys and authorities that exist are never replaced.

use std::time::{Duration, SystemTime};

use aws_lc_rs::{digest, rand};
use base64::{Engine, engine::general_purpose::STANDARD};
use http::Method;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde_json::{Map, Value, json};

use super::api::Api;
use crate::{error::CliError, files::input::DOCUMENT_LIMIT};

const LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);
/// How far a certificate's start is backdated, because it is used at once and clocks differ.
const CLOCK_SLACK: Duration = Duration::from_secs(3600);
/// The annotation with a hash of the names and authorities for which the certificate was issued.
const ISSUED_FOR: &str = "flotilla/issued-for";
const TLS_TYPE: &str = "kubernetes.io/tls";

struct Pems {
    certificate: String,
    key: String,
}

pub(super) async fn ensure_keys(api: &Api, name: &str, labels: &Value) -> Result<(), CliError> {
    if adopt(api, name).await?.is_some() {
        return Ok(());
    }
    let (id, secret) = (random_hex(8)?.to_uppercase(), random_hex(20)?);
    let credentials = format!("[default]\naws_access_key_id = AKIA{id}\naws_secret_access_key = {secret}\n");
    let data = encoded(&[("bootstrap-secret", &random_hex(32)?), ("credentials", &credentials)]);
    create(api, name, labels, json!({"immutable": true, "data": data})).await.map(drop)
}

pub(super) async fn ensure_certificate(
    api: &Api,
    name: &str,
    authorities: &[String],
    names: &[String],
    labels: &Value,
) -> Result<(), CliError> {
    let mut trusted = Vec::new();
    for authority in authorities {
        trusted.push(ensure_authority(api, authority, labels).await?);
    }
    let Some(signer) = trusted.first() else { return Err(CliError::Usage("no authority is given".to_owned())) };
    let bundle: String = trusted.iter().map(|authority| format!("{}\n", authority.certificate.trim())).collect();
    let issued_for = hex(digest::digest(&digest::SHA256, format!("{bundle}{}", names.join(",")).as_bytes()).as_ref());
    let existing = adopt(api, name).await?;
    if existing.as_ref().is_some_and(|secret| secret["metadata"]["annotations"][ISSUED_FOR] == issued_for) {
        return Ok(());
    }
    let issued = issue(signer, name, names).map_err(|error| {
        CliError::Outcome(format!("cannot issue a certificate with the Secret {}: {error}", authorities[0]))
    })?;
    let data = encoded(&[("ca.crt", &bundle), ("tls.crt", &issued.certificate), ("tls.key", &issued.key)]);
    let secret = json!({"type": TLS_TYPE, "metadata": {"annotations": {ISSUED_FOR: issued_for}}, "data": data});
    match existing {
        Some(_) => api.send(Method::PATCH, &path(api, name), Some(&secret)).await.map(drop),
        None => create(api, name, labels, secret).await.map(drop),
    }
}

async fn ensure_authority(api: &Api, name: &str, labels: &Value) -> Result<Pems, CliError> {
    let secret = match adopt(api, name).await? {
        Some(secret) => secret,
        None => {
            let new = new_authority(name).map_err(|error| CliError::Outcome(format!("cannot make {name}: {error}")))?;
            let data = encoded(&[("tls.crt", &new.certificate), ("tls.key", &new.key)]);
            create(api, name, labels, json!({"type": TLS_TYPE, "immutable": true, "data": data})).await?
        }
    };
    let text = |key: &str| {
        let bytes = secret["data"][key].as_str().and_then(|data| STANDARD.decode(data).ok());
        let text = bytes.and_then(|bytes| flotilla_base::text::read(&bytes[..], DOCUMENT_LIMIT).ok());
        text.ok_or_else(|| CliError::Outcome(format!("the Secret {name} has no PEM text in {key}")))
    };
    Ok(Pems { certificate: text("tls.crt")?, key: text("tls.key")? })
}

/// Returns the Secret if it exists. The manifests of earlier charts contained it, so Argo CD is told not to prune it.
async fn adopt(api: &Api, name: &str) -> Result<Option<Value>, CliError> {
    let patch = json!({"metadata": {"annotations": {"argocd.argoproj.io/sync-options": "Prune=false"}}});
    api.send_if_found(Method::PATCH, &path(api, name), Some(&patch)).await
}

async fn create(api: &Api, name: &str, labels: &Value, mut secret: Value) -> Result<Value, CliError> {
    secret["metadata"]["name"] = name.into();
    secret["metadata"]["labels"] = labels.clone();
    api.send(Method::POST, &api.path("api/v1", "secrets"), Some(&secret)).await
}

fn path(api: &Api, name: &str) -> String {
    api.path("api/v1", &format!("secrets/{name}"))
}

fn encoded(files: &[(&str, &str)]) -> Map<String, Value> {
    files.iter().map(|(key, text)| ((*key).to_owned(), STANDARD.encode(text).into())).collect()
}

fn new_authority(name: &str) -> Result<Pems, rcgen::Error> {
    let (mut params, key) = (params(name, Vec::new())?, KeyPair::generate()?);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    Ok(Pems { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

fn issue(authority: &Pems, name: &str, names: &[String]) -> Result<Pems, rcgen::Error> {
    let issuer = Issuer::from_ca_cert_pem(&authority.certificate, KeyPair::from_pem(&authority.key)?)?;
    let (mut params, key) = (params(name, names.to_vec())?, KeyPair::generate()?);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(Pems { certificate: params.signed_by(&key, &issuer)?.pem(), key: key.serialize_pem() })
}

fn params(common_name: &str, names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = SystemTime::now();
    (params.not_before, params.not_after) = ((now - CLOCK_SLACK).into(), (now + LIFETIME).into());
    Ok(params)
}

fn random_hex(len: usize) -> Result<String, CliError> {
    let mut bytes = vec![0; len];
    rand::fill(&mut bytes).map_err(|_| CliError::Outcome("the system gives no random numbers".to_owned()))?;
    Ok(hex(&bytes))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
