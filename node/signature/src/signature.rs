//! A signature in any format, as read from its layer.

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use serde::de::DeserializeOwned;

use crate::{
    Envelope, Error, Format, MAX_ENVELOPE_BYTES, certificate, cosign, key::PublicKey, keyless, keyless::Evidence,
    notation, pem::MAX_CERTIFICATES, printable,
};

/// A well-formed signature. All that it says is only a claim until [`Trust::verify`](crate::Trust::verify) accepts it.
#[derive(Clone, Debug)]
pub struct Signature {
    pub(crate) digest: Digest,
    /// The end of validity that the signer chose.
    pub(crate) expires_at: Option<Timestamp>,
    pub(crate) proof: Proof,
}

#[derive(Clone, Debug)]
pub(crate) enum Proof {
    /// One of cosign's signatures without a certificate. Only a trusted key can tell whether it is valid.
    Bare { message: Vec<u8>, value: Vec<u8>, fingerprint: Option<[u8; 32]> },
    /// A signature that is valid for `key`, which is that of the first certificate.
    Certified { key: PublicKey, chain: Vec<Vec<u8>>, evidence: Option<Box<Evidence>> },
}

/// The reason why a layer is no valid signature, whoever is trusted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// The layer states something about the image, such as its origin, and does not approve it.
    #[error("it is an attestation, not a signature")]
    Attestation,
    #[error("{0}")]
    Because(String),
}

impl Invalid {
    pub(crate) fn because(reason: impl ToString) -> Self {
        Self::Because(printable(reason))
    }

    pub(crate) fn mismatch() -> Self {
        Self::because("the signature does not match the signed content")
    }
}

impl From<Error> for Invalid {
    fn from(error: Error) -> Self {
        Self::Because(error.0)
    }
}

impl Signature {
    /// Reads the signature in `layer`, which is the blob that `envelope` names.
    ///
    /// # Errors
    /// Fails if the layer is too long, is malformed, is an attestation, or does not match its own certificate.
    pub fn parse(envelope: &Envelope, layer: &[u8]) -> Result<Self, Invalid> {
        let annotations: usize = envelope.annotations.values().map(String::len).sum();
        if envelope.size.0.max(layer.len().max(annotations) as u64) > MAX_ENVELOPE_BYTES {
            return Err(Invalid::because(format!("it is longer than {MAX_ENVELOPE_BYTES} bytes")));
        }
        match envelope.format {
            Format::CosignBundle => cosign::read_bundle(layer),
            Format::CosignTag => cosign::read_tagged(&envelope.annotations, layer),
            Format::Notation if envelope.media_type == notation::COSE => notation::read_cose(layer),
            Format::Notation => notation::read_jws(layer),
        }
    }

    pub fn signed_digest(&self) -> Digest {
        self.digest
    }

    /// Names the signer as the signature does, in short and printable text.
    pub fn claimed_signer(&self) -> String {
        match &self.proof {
            Proof::Bare { fingerprint: Some(fingerprint), .. } => name_key(fingerprint),
            Proof::Bare { fingerprint: None, .. } => "an unnamed key".to_owned(),
            Proof::Certified { key, chain, .. } => {
                let holder = || Some(certificate::holder(&certificate::parse(&chain[0]).ok()?));
                let name = keyless::claimed_identity(&chain[0]).or_else(holder).filter(|name| !name.is_empty());
                name.map_or_else(|| name_key(&key.fingerprint), printable)
            }
        }
    }
}

/// Names a key by the start of its fingerprint.
pub(crate) fn name_key(fingerprint: &[u8; 32]) -> String {
    format!("key {}", hex::encode(&fingerprint[..8]))
}

/// Checks that a chain is short and well-formed, and returns the key of its first certificate.
pub(crate) fn signing_key(chain: &[Vec<u8>]) -> Result<PublicKey, Invalid> {
    if !(1..=MAX_CERTIFICATES).contains(&chain.len()) {
        return Err(Invalid::because(format!("its chain must have 1 to {MAX_CERTIFICATES} certificates")));
    }
    chain[1..].iter().try_for_each(|der| certificate::parse(der).map(drop))?;
    Ok(PublicKey::of_certificate(&chain[0])?)
}

/// Parses the JSON of a signature's part, whose name is `part`.
pub(crate) fn json<T: DeserializeOwned>(part: &str, bytes: &[u8]) -> Result<T, Invalid> {
    serde_json::from_slice(bytes).map_err(|error| Invalid::because(format!("its {part} is malformed: {error}")))
}

pub(crate) fn decode(part: &str, engine: &impl base64::Engine, text: &str) -> Result<Vec<u8>, Invalid> {
    engine.decode(text).map_err(|_| Invalid::because(format!("its {part} is not in Base64")))
}

pub(crate) fn digest(text: &str) -> Result<Digest, Invalid> {
    text.parse().map_err(|_| Invalid::because("it names no valid digest"))
}
