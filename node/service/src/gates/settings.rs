//! Reads and changes gates and VEX documents.

mod warnings;

use std::{borrow::Cow, time::Duration};

use flotilla_base::codec;
use flotilla_oci::Name;
use flotilla_registry::{
    Refusal,
    document::{
        DocumentId, DocumentType, Gate, MAX_BYTES, ScanGate, SignatureCondition, SigningProfile, TrustedSigner, Vex,
    },
};
use serde::Serialize;
use tokio::time::timeout;

use super::Gates;
use crate::{Permit, ServiceError, scans::missing_scanner};

/// Maximum wait for the leader before a stored gate is returned.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

impl Gates {
    /// Returns the gate of a scope.
    ///
    /// # Errors
    /// `Refused(NoRepository)` for a repository that does not exist and that no cache rule covers, and otherwise
    /// `Refused(NoDocument)` if there is no gate.
    pub async fn get(&self, _: Permit<'_>, scope: &str) -> Result<Gate, ServiceError> {
        if self.view.load().documents.gate(scope).is_none() {
            self.proposer.barrier().await?;
        } else if !self.proposer.is_isolated() {
            // A client writes back the signers that it reads, so an outdated answer could restore a removed one.
            let _ = timeout(CATCH_UP_WAIT, self.proposer.barrier()).await;
        }
        let view = self.view.load();
        match (view.documents.gate(scope), scope.parse::<Name>()) {
            (Some(gate), _) => Ok(gate.into_owned()),
            (None, Ok(name))
                if view.rules.rule_of(&name).is_none()
                    && view.rules.caches_of(&name).is_empty()
                    && view.tables().repository(&name)?.is_none() =>
            {
                Err(Refusal::NoRepository(name).into())
            }
            (None, _) => Err(Refusal::NoDocument(DocumentId::of::<Gate>(scope)).into()),
        }
    }

    /// Lists at most `limit` gates in the order of their scopes, starting after `after`.
    pub fn list(&self, _: Permit<'_>, after: Option<&str>, limit: usize) -> Vec<Gate> {
        let documents = &self.view.load().documents;
        let scopes = documents.gate_scopes().into_iter().filter(|scope| Some(*scope) > after);
        scopes.take(limit).filter_map(|scope| Some(documents.gate(scope)?.into_owned())).collect()
    }

    /// Returns the gates that cover a repository, with only the acceptances that hold in it now.
    pub fn covering(&self, _: Permit<'_>, repository: &Name) -> Vec<Gate> {
        let view = self.view.load();
        let (names, now) = (view.names_of(repository), self.clock.now());
        let mut gates: Vec<Gate> = view.documents.gates_of(&names).into_iter().map(Cow::into_owned).collect();
        for condition in gates.iter_mut().filter_map(Gate::findings_mut) {
            *condition = condition.in_effect(&names, now);
        }
        gates
    }

    /// Returns the repositories that a gate for `name` covers.
    pub fn repositories_of(&self, _: Permit<'_>, name: &Name) -> Vec<Name> {
        crate::blocks::coverage::repositories_of(&self.view.load(), name).into_iter().collect()
    }

    /// Returns the beginnings of the names that a prefix's gate covers.
    pub fn beginnings_of(&self, _: Permit<'_>, prefix: &str) -> Vec<String> {
        crate::blocks::coverage::beginnings_of(&self.view.load(), prefix)
    }

    /// Returns why the cluster cannot scan at all, if that is so.
    pub fn missing_scanner(&self, _: Permit<'_>) -> Option<String> {
        missing_scanner(&self.view.load()).ok().flatten()
    }

    /// Stores and returns the gate that `change` makes of the current one, if any. `change` is called again if a
    /// concurrent change came first, so a request that leaves a condition out never restores an outdated one.
    ///
    /// # Errors
    /// - The error of `change`, or `Refused(NoRepository)` as in [`Gates::get`].
    /// - `NotNow` if the cluster's level is too low for the gate's settings.
    /// - `Invalid` if the gate trusts an unknown profile, and `Refused(Limit)` if it is too large.
    pub async fn update<E: From<ServiceError>>(
        &self,
        permit: Permit<'_>,
        scope: &str,
        change: &(dyn Fn(Option<Gate>) -> Result<Gate, E> + Sync),
    ) -> Result<Gate, E> {
        self.proposer.barrier().await?;
        let known = match self.get(permit, scope).await {
            Err(ServiceError::Refused(Refusal::NoDocument(_))) => None,
            found => Some(found?),
        };
        if !self.view.load().meta.has_scan_details() {
            let gate = change(known)?;
            if let Some(old_form) = gate.to_scan_gate() {
                self.configuration.put(permit, old_form).await?;
                return Ok(gate);
            }
        }
        let checked_change = |stored: Option<Gate>| -> Result<Gate, E> {
            let gate = change(stored.or_else(|| self.view.load().documents.get::<ScanGate>(scope).map(Gate::from)))?;
            gate.signature().map_or(Ok(()), |condition| self.check_signers(condition))?;
            self.check_storable("gate", &gate)?;
            Ok(gate)
        };
        let record = self.configuration.update(permit, scope, &checked_change).await?;
        Ok(Gate::of(&record.document).cloned().ok_or(ServiceError::Unexpected("PutDocument"))?)
    }

    /// Deletes a gate and returns it.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if there is none, and `Invalid` if it demands a signature and `including_signatures` is
    /// false.
    pub async fn delete(
        &self,
        permit: Permit<'_>,
        scope: &str,
        including_signatures: bool,
    ) -> Result<Gate, ServiceError> {
        self.proposer.barrier().await?;
        let view = self.view.load();
        if !including_signatures && view.documents.gate(scope).is_some_and(|gate| gate.signature().is_some()) {
            let why = "must be true, because this gate also demands a signature; flotilla 0.3.0 or later sets it";
            return Err(ServiceError::Invalid { member: "includingSignatures", why: why.to_owned() });
        }
        if view.meta.has_scan_details() && view.documents.get::<ScanGate>(scope).is_none() {
            return self.configuration.delete(permit, scope).await;
        }
        Ok(Gate::from(&self.configuration.delete::<ScanGate>(permit, scope).await?))
    }

    /// Returns the reasons why `gate` may not have the effect that its operator expects.
    pub fn warnings(&self, _: Permit<'_>, gate: &Gate, account_id: &str) -> Vec<String> {
        warnings::of(gate, &self.view.load(), account_id, self.clock.now())
    }

    /// Creates or replaces a VEX document.
    ///
    /// # Errors
    /// `NotNow` if the cluster's level is too low, and `Refused(Limit)` if the document is too large.
    pub async fn put_vex(&self, permit: Permit<'_>, vex: Vex) -> Result<(), ServiceError> {
        self.proposer.barrier().await?;
        self.check_storable("VEX document", &vex)?;
        self.configuration.put(permit, vex).await
    }

    fn check_signers(&self, condition: &SignatureCondition) -> Result<(), ServiceError> {
        let view = self.view.load();
        if !view.meta.signs_images() {
            let text = "A gate can demand a signature once all nodes are upgraded and `flotilla upgrade finalize` has \
                        run.";
            return Err(ServiceError::NotNow(text.to_owned()));
        }
        condition.signers.iter().try_for_each(|signer| match signer {
            TrustedSigner::Profile(name) if view.documents.get::<SigningProfile>(name).is_none() => {
                let why = format!("there is no signing profile '{name}'");
                Err(ServiceError::Invalid { member: "signatures.signers.profileName", why })
            }
            _ => Ok(()),
        })
    }

    fn check_storable(&self, noun: &str, document: &impl Serialize) -> Result<(), ServiceError> {
        if !self.view.load().meta.has_scan_details() {
            let text = format!(
                "This {noun} can be stored once all nodes are upgraded and `flotilla upgrade finalize` has run."
            );
            return Err(ServiceError::NotNow(text));
        }
        if !codec::encode(0, document).is_ok_and(|bytes| bytes.len() <= MAX_BYTES) {
            return Err(Refusal::Limit { what: format!("bytes in one {noun}"), limit: MAX_BYTES as u64 }.into());
        }
        Ok(())
    }
}
