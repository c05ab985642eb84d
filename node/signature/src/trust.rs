//! Decides whether a gate trusts a signature.

use flotilla_base::{Glob, Timestamp};
use flotilla_oci::Digest;
use flotilla_registry::document::{ProfileStatus, SignatureCondition, SigningProfile, TrustedSigner};

use crate::{
    Error, Invalid, Signature,
    authority::{self, Tool},
    certificate,
    key::PublicKey,
    keyless::{self, Identity, Root},
    printable, sha256,
    signature::{Proof, name_key},
};

/// The reason why a signature does not count. It is displayed as a clause about the signature.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Distrust {
    #[error("it signs another image")]
    OtherDigest,
    #[error("{0}")]
    Invalid(String),
    #[error("its signer is not trusted")]
    UnknownSigner,
    #[error("it expired at {}", .0.to_rfc3339())]
    Expired(Timestamp),
    /// Holds the name of the profile.
    #[error("the signing profile {0} is revoked")]
    Revoked(String),
}

impl From<Invalid> for Distrust {
    fn from(invalid: Invalid) -> Self {
        Self::Invalid(invalid.to_string())
    }
}

/// The signers of one condition, parsed once for many signatures.
pub struct Trust {
    /// Each signer with its description.
    signers: Vec<(Signer, String)>,
    /// Each key of a revoked profile, with the profile's name.
    revoked: Vec<(PublicKey, String)>,
    root: Result<Root, Error>,
}

enum Signer {
    Key { key: PublicKey, until: Option<Timestamp> },
    Authority { certificates: Vec<Vec<u8>>, subject: Option<Glob> },
    Keyless { issuer: String, subject: Glob },
}

impl Trust {
    /// Prepares a condition. `profiles` must be all profiles, because a revoked one is also distrusted where the
    /// condition names its key or its authority. A signer that names no existing profile trusts nothing.
    pub fn new<'a>(condition: &SignatureCondition, profiles: impl IntoIterator<Item = &'a SigningProfile>) -> Self {
        let profiles: Vec<_> = profiles.into_iter().collect();
        let parse = |signer: &TrustedSigner| match signer.clone() {
            TrustedSigner::Profile(name) => {
                let keys = profiles.iter().filter(|profile| profile.name == name).flat_map(|profile| keys_of(profile));
                keys.map(|(key, until)| Signer::Key { key, until: Some(until) }).collect()
            }
            TrustedSigner::Key(spki) => {
                Vec::from_iter(PublicKey::parse(&spki).map(|key| Signer::Key { key, until: None }))
            }
            TrustedSigner::Authority { certificates, subject } => vec![Signer::Authority { certificates, subject }],
            TrustedSigner::Keyless { issuer, subject } => vec![Signer::Keyless { issuer, subject }],
        };
        let signers =
            condition.signers.iter().flat_map(|it| parse(it).into_iter().map(|signer| (signer, describe(it))));
        // The holder of a stolen key can claim any signing time, so a revocation covers all signatures of the profile.
        let revoked = profiles.iter().filter(|profile| matches!(profile.status, ProfileStatus::Revoked(_)));
        let revoked = revoked.flat_map(|profile| keys_of(profile).map(|(key, _)| (key, profile.name.clone())));
        let root = condition.trusted_root.as_deref().ok_or_else(|| Error("the gate has no trusted root".to_owned()));
        Self { signers: signers.collect(), revoked: revoked.collect(), root: root.and_then(Root::parse) }
    }

    /// Trusts each of the profiles, which tells whether one of them made a signature.
    pub fn of_profiles<'a>(profiles: impl IntoIterator<Item = &'a SigningProfile>) -> Self {
        let profiles: Vec<_> = profiles.into_iter().collect();
        let signers = profiles.iter().map(|profile| TrustedSigner::Profile(profile.name.clone())).collect();
        Self::new(&SignatureCondition { signers, ..SignatureCondition::default() }, profiles)
    }

    /// Returns the description of the first signer that has validly signed `image`.
    ///
    /// # Errors
    /// Returns [`Distrust::UnknownSigner`] unless a signer's check gave a more exact reason.
    pub fn verify(&self, signature: &Signature, image: &Digest, now: Timestamp) -> Result<String, Distrust> {
        if signature.digest != *image {
            return Err(Distrust::OtherDigest);
        }
        let mut distrust = Distrust::UnknownSigner;
        for (signer, description) in &self.signers {
            match self.check(signer, &signature.proof, now) {
                Ok(key) => {
                    if let Some((_, name)) = self.revoked.iter().find(|(revoked, _)| revoked.is(key)) {
                        return Err(Distrust::Revoked(name.clone()));
                    }
                    let expired = signature.expires_at.filter(|at| *at <= now);
                    return expired.map_or_else(|| Ok(description.clone()), |at| Err(Distrust::Expired(at)));
                }
                Err(Distrust::UnknownSigner) => {}
                Err(other) => distrust = other,
            }
        }
        Err(distrust)
    }

    /// Checks that the signer made the signature, and returns the key that it used.
    fn check<'a>(&self, signer: &'a Signer, proof: &'a Proof, now: Timestamp) -> Result<&'a PublicKey, Distrust> {
        match (signer, proof) {
            (Signer::Key { key, until }, _) => {
                check_key(key, proof)?;
                until.filter(|until| *until < now).map_or(Ok(key), |until| Err(Distrust::Expired(until)))
            }
            (Signer::Authority { certificates, subject }, Proof::Certified { key, chain, evidence }) => {
                let holder = certificate::holder(&certificate::parse(&chain[0]).map_err(Invalid::from)?);
                if subject.as_ref().is_some_and(|subject| !subject.matches(&holder)) {
                    return Err(Distrust::UnknownSigner);
                }
                // Only cosign's signatures come with evidence.
                let tool = if evidence.is_some() { Tool::Cosign } else { Tool::Notation };
                authority::validate(chain, certificates, tool, now).map(|()| key)
            }
            (Signer::Keyless { issuer, subject }, Proof::Certified { key, chain, evidence: Some(evidence) }) => {
                // The claim is compared first, because that is cheap. The proof must then be of the same identity.
                let claimed = Identity::of(&chain[0]).filter(|it| it.issuer == *issuer && subject.matches(&it.subject));
                let claimed = claimed.ok_or(Distrust::UnknownSigner)?;
                let is_trusted = |caller: &String| {
                    self.signers.iter().any(|(other, _)| match other {
                        Signer::Keyless { issuer: its, subject } => its == issuer && subject.matches(caller),
                        _ => false,
                    })
                };
                if let Some(caller) = keyless::foreign_caller(&chain[0]).filter(|caller| !is_trusted(caller)) {
                    let caller = printable(caller);
                    return Err(Distrust::Invalid(format!(
                        "its run belongs to {caller}, which the gate does not trust"
                    )));
                }
                let root = self.root.as_ref().map_err(|error| Distrust::Invalid(error.to_string()))?;
                let refuse = |reason| Distrust::Invalid(format!("the trusted root does not confirm it: {reason}"));
                if root.verify(evidence).map_err(refuse)? == claimed { Ok(key) } else { Err(Distrust::UnknownSigner) }
            }
            (Signer::Authority { .. } | Signer::Keyless { .. }, _) => Err(Distrust::UnknownSigner),
        }
    }
}

/// Returns the keys with which a profile signs, each with the end of its validity. The second certificate is that of
/// the authority.
fn keys_of(profile: &SigningProfile) -> impl Iterator<Item = (PublicKey, Timestamp)> {
    let key = |der: &Vec<u8>| Some((PublicKey::of_certificate(der).ok()?, certificate::validity(der).ok()?.1));
    profile.certificates.iter().step_by(2).filter_map(key)
}

fn check_key(key: &PublicKey, proof: &Proof) -> Result<(), Distrust> {
    match proof {
        Proof::Certified { key: used, .. } if used.is(key) => Ok(()),
        Proof::Bare { message, value, .. } if key.verifies_for_cosign(message, value) => Ok(()),
        Proof::Bare { fingerprint, .. } if *fingerprint == Some(key.fingerprint) => Err(Invalid::mismatch().into()),
        _ => Err(Distrust::UnknownSigner),
    }
}

/// Names a signer in one line, as in `profile release` or `key 73df9819d42b8023`. No two signers get the same name.
pub fn describe(signer: &TrustedSigner) -> String {
    let description = match signer {
        TrustedSigner::Profile(name) => format!("profile {name}"),
        TrustedSigner::Key(spki) => name_key(&sha256(spki)),
        TrustedSigner::Authority { certificates, subject } => {
            let first = certificates.first().and_then(|der| certificate::parse(der).ok());
            let name = printable(first.as_ref().map(certificate::holder).unwrap_or_default());
            let holders = subject.as_ref().map(|subject| format!(" for {}", subject.0)).unwrap_or_default();
            format!("authority {} ({name}){holders}", hex::encode(&sha256(&certificates.concat())[..8]))
        }
        TrustedSigner::Keyless { issuer, subject } => keyless::name(&subject.0, issuer),
    };
    flotilla_base::terminal::escape(&description).replace('\n', r"\n").replace('\t', r"\t")
}
