//! Creates and ends signing profiles, and signs with their keys. No other code uses those keys.
//!
//! A profile is active until it is canceled or revoked, and both drop its private key. A canceled profile that no gate
//! names is *spent*: a new profile may take its name, or its place at the limit. A revoked profile stays for ever,
//! because gates must go on distrusting its key.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::Descriptor;
use flotilla_registry::{
    Refusal,
    document::{
        DocumentId, DocumentRecord, DocumentType, Documents, Family, Gate, ProfileStatus, Revocation,
        SIGNING_KEY_PURPOSE, SigningProfile, TrustedSigner, Validity,
    },
    policy::Tags,
};
use flotilla_runtime::{Host, Published};
use flotilla_signature::{Artifact, NewKey};
use flotilla_state::{Op, Outcome, View};
use flotilla_storage::Keyring;

use crate::{Configuration, Parts, Permit, Proposer, ServiceError};

/// Maximum bytes of a profile's tags and permissions. The rest of the document is kept free for a revocation.
const MAX_TEXT_BYTES: usize = 32 << 10;
/// The most by which a caller's clock may be ahead when it revokes a profile as of now.
const CLOCK_SKEW: Duration = Duration::from_mins(5);

pub struct Profiles {
    host: Host,
    view: Published<View>,
    keyring: Arc<Keyring>,
    configuration: Configuration,
    proposer: Proposer,
}

/// The reason why a profile made no signature.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SignError {
    #[error("the profile is canceled or revoked")]
    NotActive,
    #[error("the profile has expired")]
    Expired,
    /// Another node, or this one later, may have the cluster key.
    #[error("this node cannot decrypt the profile's key: {0}")]
    Key(String),
    #[error("{0}")]
    Failed(String),
}

impl Profiles {
    pub(crate) fn new(parts: &Parts, proposer: Proposer) -> Self {
        let (host, view, keyring) = (parts.host.clone(), parts.view.clone(), parts.keyring.clone());
        Self { host, view, keyring, configuration: Configuration::new(parts, proposer.clone()), proposer }
    }

    /// Creates a profile with a new key.
    ///
    /// # Errors
    /// `Invalid` if the validity is out of range, or if a profile that is not spent has the name.
    pub async fn create(
        &self,
        permit: Permit<'_>,
        name: &str,
        validity: Validity,
        tags: Tags,
    ) -> Result<SigningProfile, ServiceError> {
        self.check_level()?;
        if validity.duration().is_zero() || validity.duration() > Validity::MAX.duration() {
            return Err(invalid("signatureValidityPeriod", "must be between one day and 135 months"));
        }
        self.proposer.barrier().await?;
        let view = self.view.load();
        let key = NewKey::generate(name, view.meta.time, validity.duration());
        let key = key.map_err(|error| invalid("profileName", error.to_string()))?;
        let profile = SigningProfile {
            name: name.to_owned(),
            version: hex::encode(self.host.entropy.bytes::<5>()),
            status: ProfileStatus::Active(self.keyring.encrypt(SIGNING_KEY_PURPOSE, key.private_key.expose())),
            certificates: key.certificates,
            tags,
            validity,
            ..SigningProfile::default()
        };
        check_size(&profile)?;
        let replaced = spent(&view.documents).find(|(_, spent)| spent.name == name).map(|(record, _)| record.revision);
        if view.documents.get::<SigningProfile>(name).is_none() {
            self.make_room(permit, &view.documents).await?;
        }
        // A taken name is proposed too, because a retried call must get the profile of its first attempt.
        let op = Op::PutDocument { expect_revision: replaced.unwrap_or(0), document: Box::new(profile.into()) };
        match self.proposer.propose(permit, op).await {
            Ok(Outcome::Document(record)) => profile_in(&record),
            Ok(_) => Err(ServiceError::Unexpected("PutSigningProfile")),
            Err(ServiceError::Refused(Refusal::DocumentExists(_))) => Err(name_taken(&view.documents, name)),
            Err(error) => Err(error),
        }
    }

    async fn make_room(&self, permit: Permit<'_>, documents: &Documents) -> Result<(), ServiceError> {
        if let Some(record) = displaced(documents) {
            let op = Op::DeleteDocument { id: record.document.id(), expect_revision: record.revision };
            match self.proposer.propose_without_key(permit, op).await {
                // A concurrent call took this place. The caller's retry finds the next one.
                Err(ServiceError::Refused(Refusal::NoDocument(_))) => return Err(Refusal::Moved.into()),
                deleted => deleted?,
            };
        }
        Ok(())
    }

    /// Stops a profile from signing. A revoked one stays revoked.
    ///
    /// # Errors
    /// As [`Profiles::change`].
    pub async fn cancel(&self, permit: Permit<'_>, name: &str) -> Result<(), ServiceError> {
        let cancel = |profile: &mut SigningProfile| {
            if matches!(profile.status, ProfileStatus::Active(_)) {
                profile.status = ProfileStatus::Canceled;
            }
            Ok(())
        };
        self.change(permit, name, &cancel).await.map(drop)
    }

    /// Makes gates distrust all signatures of a profile. A second revocation leaves the record of the first.
    ///
    /// # Errors
    /// `Invalid` for another version or a time in the future, or as [`Profiles::change`].
    pub async fn revoke(
        &self,
        permit: Permit<'_>,
        (name, version): (&str, &str),
        reason: &str,
        effective_from: Timestamp,
    ) -> Result<(), ServiceError> {
        let revoked_at = self.host.clock.now().max(self.view.load().meta.time);
        if effective_from > revoked_at.plus(CLOCK_SKEW) {
            return Err(invalid("effectiveTime", "must not be in the future, because a revocation acts at once"));
        }
        let revoke = |profile: &mut SigningProfile| {
            if profile.version != version {
                return Err(invalid("profileVersion", format!("must be {}, the profile's version", profile.version)));
            }
            if !matches!(profile.status, ProfileStatus::Revoked(_)) {
                let (reason, revoked_by) = (reason.to_owned(), permit.caller().principal.to_string());
                profile.status = ProfileStatus::Revoked(Revocation { reason, effective_from, revoked_at, revoked_by });
            }
            Ok(())
        };
        self.change(permit, name, &revoke).await.map(drop)
    }

    /// Changes a profile, and returns the result. `change` is called again after a concurrent change.
    ///
    /// # Errors
    /// The error of `change`, `Refused(NoDocument)` for an unknown profile, and `Refused(TooEarly)` below level 16.
    pub async fn change(
        &self,
        permit: Permit<'_>,
        name: &str,
        change: &(dyn Fn(&mut SigningProfile) -> Result<(), ServiceError> + Sync),
    ) -> Result<SigningProfile, ServiceError> {
        self.check_level()?;
        let update = |stored: Option<SigningProfile>| {
            let mut profile = stored.ok_or_else(|| Refusal::NoDocument(DocumentId::of::<SigningProfile>(name)))?;
            change(&mut profile)?;
            check_size(&profile).map(|()| profile)
        };
        profile_in(&self.configuration.update::<SigningProfile, ServiceError>(permit, name, &update).await?)
    }

    /// Returns Notation's signature of `subject`, and cosign's. It goes by state time, so that one node's wrong clock
    /// cannot make a profile expire.
    pub(crate) fn sign(&self, profile: &SigningProfile, subject: &Descriptor) -> Result<[Artifact; 2], SignError> {
        let ProfileStatus::Active(key) = &profile.status else { return Err(SignError::NotActive) };
        let now = self.view.load().meta.time;
        if Self::expiry(profile).is_some_and(|at| at < now) {
            return Err(SignError::Expired);
        }
        let key = self.keyring.decrypt(SIGNING_KEY_PURPOSE, key).map_err(|error| SignError::Key(error.to_string()))?;
        flotilla_signature::sign(&key, &profile.certificates, subject, now).map_err(|error| SignError::Failed(error.0))
    }

    /// Returns the end of the profile's certificate.
    pub fn expiry(profile: &SigningProfile) -> Option<Timestamp> {
        flotilla_signature::validity(profile.certificates.first()?).ok().map(|(_, until)| until)
    }

    fn check_level(&self) -> Result<(), ServiceError> {
        if self.view.load().meta.signs_images() { Ok(()) } else { Err(Refusal::TooEarly.into()) }
    }
}

/// Returns the canceled profiles that no gate names.
fn spent(documents: &Documents) -> impl Iterator<Item = (&DocumentRecord, &SigningProfile)> {
    let signers = documents.all::<Gate>().filter_map(|(_, gate)| gate.signature()).flat_map(|it| &it.signers);
    let named: BTreeSet<&String> = signers
        .filter_map(|signer| if let TrustedSigner::Profile(name) = signer { Some(name) } else { None })
        .collect();
    let all = documents.all::<SigningProfile>();
    all.filter(move |(_, profile)| profile.status == ProfileStatus::Canceled && !named.contains(&profile.name))
}

/// Returns the profile that has been spent for the longest time, if the limit is reached.
fn displaced(documents: &Documents) -> Option<&DocumentRecord> {
    let is_full = documents.all::<SigningProfile>().count() >= Family::SigningProfile.limit();
    spent(documents).map(|(record, _)| record).min_by_key(|record| record.changed_at).filter(|_| is_full)
}

fn name_taken(documents: &Documents, name: &str) -> ServiceError {
    let detail = match documents.get::<SigningProfile>(name).map(|profile| &profile.status) {
        Some(ProfileStatus::Canceled) => {
            ": it is canceled, but a gate trusts its signatures; remove it from all gates, or choose another name"
        }
        Some(ProfileStatus::Revoked(_)) => ": it is revoked, so choose another name",
        Some(ProfileStatus::Active(_)) | None => "",
    };
    invalid("profileName", format!("Profile with name {name} already exists{detail}"))
}

fn check_size(profile: &SigningProfile) -> Result<(), ServiceError> {
    // Each entry also takes a few bytes for its lengths.
    let entries = profile.tags.iter().chain(&profile.permissions);
    if entries.map(|(key, value)| key.len() + value.len() + 8).sum::<usize>() > MAX_TEXT_BYTES {
        let what = "bytes of a signing profile's tags and permissions".to_owned();
        return Err(Refusal::Limit { what, limit: MAX_TEXT_BYTES as u64 }.into());
    }
    Ok(())
}

fn profile_in(record: &DocumentRecord) -> Result<SigningProfile, ServiceError> {
    SigningProfile::of(&record.document).cloned().ok_or(ServiceError::Unexpected("a change of a signing profile"))
}

fn invalid(member: &'static str, why: impl Into<String>) -> ServiceError {
    ServiceError::Invalid { member, why: why.into() }
}

#[cfg(test)]
mod tests {
    use flotilla_registry::{
        Encrypted,
        document::{Document, GateCondition, SignatureCondition},
    };

    use super::*;

    #[test]
    fn at_the_limit_only_a_canceled_profile_that_no_gate_names_makes_room() {
        // The profiles are numbered from the oldest, and a gate names the second.
        let displaced_of = |statuses: &[ProfileStatus], count: usize| {
            let signers = vec![TrustedSigner::Profile("p1".into())];
            let conditions = vec![GateCondition::Signature(SignatureCondition { signers, ..Default::default() })];
            let gate = Document::from(Gate { scope: "a/".into(), is_report_only: false, conditions });
            let profiles = (0..count).map(|number| {
                let active = ProfileStatus::Active(Encrypted { key_id: 0, bytes: Vec::new() });
                let status = statuses.get(number).cloned().unwrap_or(active);
                Document::from(SigningProfile { name: format!("p{number}"), status, ..Default::default() })
            });
            let record = |(document, at)| DocumentRecord { revision: 1, created_at: at, changed_at: at, document };
            let documents = profiles.chain([gate]).zip((0..2000).map(Timestamp)).map(record).collect();
            displaced(&documents).map(|record| record.document.id().name)
        };
        let (at, limit) = (Timestamp(0), Family::SigningProfile.limit());
        let revocation = Revocation { reason: "r".into(), effective_from: at, revoked_at: at, revoked_by: "b".into() };
        let canceled = || ProfileStatus::Canceled;
        let statuses = [ProfileStatus::Revoked(revocation), canceled(), canceled(), canceled()];
        assert_eq!(displaced_of(&statuses, limit).as_deref(), Some("p2"));
        assert_eq!(displaced_of(&statuses, limit - 1), None);
        assert_eq!(displaced_of(&statuses[..2], limit), None);
    }
}
