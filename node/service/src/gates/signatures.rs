//! The condition of a gate that an image, or an index that lists it, has a trusted signature.

mod candidates;
mod verifier;

use std::{sync::Arc, time::Duration};

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Manifest, Name, is_unambiguous};
use flotilla_registry::document::SignatureCondition;
use flotilla_signature::{Distrust, describe};
use flotilla_state::View;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout_at};

use self::{
    candidates::{Candidate, Candidates},
    verifier::{Verdict, Verifier, VersionedTrust},
};
use super::{
    Objection, ObjectionKind, Subject,
    attachments::{LayerReader, UNREAD, is_attachment, may_hold_archives, might_run},
};
use crate::{DATABASE_PREFIX, Parts, ServiceError, blocks::Blocks};

/// Maximum number of signatures, and of trusted signers, that a refusal names.
const MAX_NAMED: usize = 3;

/// Maximum number of signatures that are described.
const MAX_DESCRIBED: usize = 100;

/// Number of manifests that one check verifies at once, so that an unreadable one does not hold up the others.
const CONCURRENCY: usize = 8;

/// How long `explain` and the console wait for signatures to be verified.
pub(super) const DESCRIBE_WAIT: Duration = Duration::from_secs(10);

const NOT_FETCHED: &str = "its signatures have not been fetched from the upstream yet";
const TRUNCATED: &str = "it has too many attachments, and not all were checked";
const UNREADABLE: &str = "a signature cannot be read now";

pub(super) struct SignatureCheck {
    blocks: Blocks,
    layers: Arc<LayerReader>,
    verifier: Arc<Verifier>,
}

/// The answer of a condition.
pub(super) enum Answer {
    Signed,
    /// The manifest needs no signature.
    Exempt,
    Objects(Objection),
    /// The time ran out before all signatures were verified.
    Unfinished(Objection),
}

/// The signatures of an image and of the indexes that list it.
#[derive(Clone, Debug, Default)]
pub struct DescribedSignatures {
    pub signatures: Vec<DescribedSignature>,
    /// The reason why the image may have more signatures.
    pub gap: Option<&'static str>,
}

#[derive(Clone, Debug)]
pub struct DescribedSignature {
    pub manifest: Digest,
    /// The image, or the index that lists it, to which the signature is attached.
    pub image: Digest,
    pub format: &'static str,
    /// The signer. It is only the signature's claim unless the status is `Trusted` or `Valid`.
    pub signer: String,
    pub status: SignatureStatus,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SignatureStatus {
    /// A gate of the repository trusts the signature.
    Trusted,
    /// A profile made the signature, and no gate demands one.
    Valid,
    Untrusted(String),
    Invalid(String),
    /// The signature cannot be read now.
    Unchecked,
}

impl SignatureCheck {
    pub(super) fn new(parts: &Parts, layers: Arc<LayerReader>) -> Self {
        let blocks = Blocks::new(parts.host.clock.clone(), parts.view.clone());
        Self { blocks, layers, verifier: Arc::new(Verifier::new(parts)) }
    }

    /// Checks the condition of the gate of `scope`. An objection's reason continues the words "the repository refuses".
    pub(super) async fn answer(
        &self,
        subject: &Subject<'_>,
        scope: &str,
        condition: &SignatureCondition,
        deadline: Instant,
    ) -> Result<Answer, ServiceError> {
        let claimed = match subject.manifest(&subject.names[0], &subject.digest)? {
            Some((manifest, bytes))
                if is_database(subject, scope)
                    && manifest.is_inert()
                    && !might_run(&manifest)
                    && is_unambiguous(&bytes) =>
            {
                return Ok(Answer::Exempt);
            }
            Some((manifest, bytes)) if claims_exemption(subject, (&manifest, &bytes))? => Some(manifest),
            _ => None,
        };
        if claimed.as_ref().is_some_and(may_hold_archives) {
            return Ok(Answer::Exempt);
        }
        let objection = |kind, why: &str| Objection {
            gate: String::new(),
            kind,
            reason: format!("images without a signature by {}: {why}", name_signers(condition)),
            is_about_signatures: true,
            image: subject.digest,
            spares_index: false,
            needs_scan_in: None,
        };
        let candidates = Candidates::find(&subject.view, &self.blocks, &subject.names, &subject.digest)?;
        let trust = self.verifier.trust(&subject.view.documents, Some((scope, condition)));
        let checks: Vec<_> = candidates.found.iter().map(|found| self.verifier.verdicts(found, &trust)).collect();
        let (mut checks, mut faults, mut is_unreadable) =
            (stream::iter(checks).buffer_unordered(CONCURRENCY), Vec::new(), false);
        loop {
            let Ok(next) = timeout_at(deadline, checks.next()).await else {
                return Ok(Answer::Unfinished(objection(ObjectionKind::Pending, "its signatures are being verified")));
            };
            let Some(verdicts) = next else { break };
            is_unreadable |= verdicts.is_none();
            for Verdict { signer, result, .. } in verdicts.as_deref().unwrap_or_default() {
                match result {
                    Some(Ok(())) => return Ok(Answer::Signed),
                    Some(Err(distrust)) if faults.len() <= MAX_NAMED => {
                        let fault = name_fault(signer, distrust);
                        faults.extend((!faults.contains(&fault)).then_some(fault));
                    }
                    Some(Err(_)) => {}
                    None => is_unreadable = true,
                }
            }
        }
        if let Some(manifest) = claimed {
            match self.layers.finds_archive(subject, (subject.digest, &manifest), deadline).await {
                Some(false) => return Ok(Answer::Exempt),
                Some(true) => {
                    faults.push("it does not count as an attachment, because an engine could run it".to_owned());
                }
                None => return Ok(Answer::Unfinished(objection(ObjectionKind::Postponed, UNREAD))),
            }
        }
        Ok(Answer::Objects(if candidates.is_being_signed {
            objection(ObjectionKind::Pending, "it is being signed. Try again shortly")
        } else if is_unreadable {
            objection(ObjectionKind::Postponed, UNREADABLE)
        } else if candidates.is_unfetched {
            objection(ObjectionKind::Postponed, NOT_FETCHED)
        } else {
            objection(ObjectionKind::Unsigned, &why_unsigned(faults, &candidates))
        }))
    }

    /// Verifies an image's signatures in the repositories `names`. The gates are those of the first name.
    pub(super) async fn describe(
        &self,
        view: &View,
        names: &[Name],
        digest: &Digest,
    ) -> Result<DescribedSignatures, ServiceError> {
        let gates = view.documents.gates_of(&view.names_of(&names[0]));
        let demands = gates.iter().filter_map(|gate| Some((gate.scope.as_str(), gate.signature()?)));
        let mut trusts: Vec<_> = demands.map(|demand| self.verifier.trust(&view.documents, Some(demand))).collect();
        let is_demanded = !trusts.is_empty();
        trusts.extend((!is_demanded).then(|| self.verifier.trust(&view.documents, None)));
        let (candidates, deadline) =
            (Candidates::find(view, &self.blocks, names, digest)?, Instant::now() + DESCRIBE_WAIT);
        let gap = candidates.is_truncated.then_some(TRUNCATED).or(candidates.is_unfetched.then_some(NOT_FETCHED));
        let mut described = DescribedSignatures { signatures: Vec::new(), gap };
        for candidate in &candidates.found {
            if described.signatures.len() >= MAX_DESCRIBED {
                return Ok(DescribedSignatures { gap: Some(TRUNCATED), ..described });
            }
            let Ok(Some(found)) = timeout_at(deadline, self.describe_one(candidate, &trusts, is_demanded)).await else {
                return Ok(DescribedSignatures { gap: Some(UNREADABLE), ..described });
            };
            described.signatures.extend(found);
        }
        Ok(described)
    }

    async fn describe_one(
        &self,
        candidate: &Candidate,
        trusts: &[VersionedTrust],
        is_demanded: bool,
    ) -> Option<Vec<DescribedSignature>> {
        let describe = |Verdict { format, signer, result }: &Verdict| {
            let status = match result {
                Some(Ok(())) if is_demanded => SignatureStatus::Trusted,
                Some(Ok(())) => SignatureStatus::Valid,
                Some(Err(Distrust::UnknownSigner)) if !is_demanded => {
                    SignatureStatus::Untrusted("no profile made it, and no gate names a signer".to_owned())
                }
                Some(Err(why @ (Distrust::Invalid(_) | Distrust::OtherDigest))) => {
                    SignatureStatus::Invalid(why.to_string())
                }
                Some(Err(why)) => SignatureStatus::Untrusted(why.to_string()),
                None => SignatureStatus::Unchecked,
            };
            let (manifest, image) = (candidate.manifest, candidate.image);
            DescribedSignature { manifest, image, format: format.as_str(), signer: signer.clone(), status }
        };
        let mut best = Vec::new();
        for trust in trusts {
            let found: Vec<_> = self.verifier.verdicts(candidate, trust).await?.iter().map(describe).collect();
            if best.len() != found.len() {
                best = found;
                continue;
            }
            for (best, found) in best.iter_mut().zip(found).filter(|(_, it)| it.status == SignatureStatus::Trusted) {
                *best = found;
            }
        }
        Some(best)
    }
}

/// Returns whether the subject is among the scanner's databases. Nobody signs those, so only a gate that names them
/// demands it.
fn is_database(subject: &Subject<'_>, scope: &str) -> bool {
    let is_reserved = |name: &str| name.split_once('/').is_some_and(|(prefix, _)| prefix == DATABASE_PREFIX);
    is_reserved(subject.names[0].as_str()) && !is_reserved(scope)
}

/// Returns whether the subject needs no signature, provided that no engine can run it.
fn claims_exemption(subject: &Subject<'_>, manifest: (&Manifest, &[u8])) -> Result<bool, StoreError> {
    let (tables, mut tags) = (subject.view.tables(), Vec::from_iter(subject.tag.cloned()));
    for name in &subject.names {
        tags.extend(tables.tags_of(name, &subject.digest)?);
    }
    Ok(tags.iter().all(|tag| tag.subject().is_some())
        && is_attachment(tables, &subject.names[0], manifest, !tags.is_empty())?)
}

fn name_signers(condition: &SignatureCondition) -> String {
    let mut names: Vec<_> = condition.signers.iter().take(MAX_NAMED).map(describe).collect();
    names.extend((condition.signers.len() > MAX_NAMED).then(|| "another signer of the gate".to_owned()));
    names.join(" or ")
}

fn name_fault(signer: &str, distrust: &Distrust) -> String {
    match distrust {
        Distrust::UnknownSigner => format!("it is signed by {signer}, which the gate does not trust"),
        Distrust::OtherDigest => "its signature is for another digest".to_owned(),
        Distrust::Invalid(why) => format!("its signature is invalid: {why}"),
        Distrust::Expired(at) => format!("its signature expired at {}", at.to_rfc3339()),
        Distrust::Revoked(_) => distrust.to_string(),
    }
}

/// Adds what the state knows to the `faults` of the image's signatures.
fn why_unsigned(mut faults: Vec<String>, candidates: &Candidates) -> String {
    faults.sort();
    if let Some(last) = faults.get_mut(MAX_NAMED) {
        "its other signatures do not count either".clone_into(last);
    }
    faults.extend(candidates.is_truncated.then(|| TRUNCATED.to_owned()));
    faults
        .extend(candidates.has_withheld.then(|| "an archived or blocked signature or index does not count".to_owned()));
    if faults.is_empty() {
        faults.push("it has no signature".to_owned());
    }
    if let Some((profile, code)) = &candidates.failure {
        faults.push(format!("managed signing with the profile {profile} failed ({code})"));
    }
    faults.join("; ")
}
