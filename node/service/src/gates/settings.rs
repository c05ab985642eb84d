//! Reads and changes gates and VEX documents.

use std::borrow::Cow;

use flotilla_base::codec;
use flotilla_oci::Name;
use flotilla_registry::{
    Refusal,
    cache_rule::CacheRule,
    document::{DocumentId, Gate, MAX_BYTES, ScanGate, Vex},
};
use serde::Serialize;

use super::Gates;
use crate::{Permit, ServiceError, scans::missing_scanner};

impl Gates {
    /// Returns the gate of a scope.
    ///
    /// # Errors
    /// `Refused(NoRepository)` for a repository that does not exist and that no cache rule covers, and otherwise
    /// `Refused(NoDocument)` if there is no gate.
    pub async fn get(&self, _: Permit<'_>, scope: &str) -> Result<Gate, ServiceError> {
        if self.view.load().documents.gate(scope).is_none() {
            self.proposer.barrier().await?;
        }
        let view = self.view.load();
        match (view.documents.gate(scope), scope.parse::<Name>()) {
            (Some(gate), _) => Ok(gate.into_owned()),
            (None, Ok(name)) if view.rules.rule_of(&name).is_none() && view.tables().repository(&name)?.is_none() => {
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
        let (names, now) = (view.rules.spellings(repository), self.clock.now());
        let mut gates: Vec<Gate> = view.documents.gates_of(&names).into_iter().map(Cow::into_owned).collect();
        for condition in gates.iter_mut().filter_map(Gate::findings_mut) {
            *condition = condition.in_effect(&names, now);
        }
        gates
    }

    /// Returns why the cluster cannot scan at all, if that is so.
    pub fn missing_scanner(&self, _: Permit<'_>) -> Option<String> {
        missing_scanner(&self.view.load()).ok().flatten()
    }

    /// Creates or replaces a gate.
    ///
    /// # Errors
    /// `NotNow` if the cluster's level is too low for its settings, and `Refused(Limit)` if it is too large.
    pub async fn put(&self, permit: Permit<'_>, gate: Gate) -> Result<(), ServiceError> {
        self.proposer.barrier().await?;
        if let Some(gate) = gate.to_scan_gate().filter(|_| !self.view.load().meta.has_scan_details()) {
            return self.configuration.put(permit, gate).await;
        }
        self.check_storable("gate", &gate)?;
        self.configuration.put(permit, gate).await
    }

    /// Deletes a gate and returns it.
    ///
    /// # Errors
    /// `Refused(NoDocument)` if there is none.
    pub async fn delete(&self, permit: Permit<'_>, scope: &str) -> Result<Gate, ServiceError> {
        self.proposer.barrier().await?;
        let view = self.view.load();
        if view.meta.has_scan_details() && view.documents.get::<ScanGate>(scope).is_none() {
            return self.configuration.delete(permit, scope).await;
        }
        Ok(Gate::from(&self.configuration.delete::<ScanGate>(permit, scope).await?))
    }

    /// Returns the reasons why the gate of `scope` may not have the effect that its operator expects.
    pub fn warnings(&self, _: Permit<'_>, scope: &str) -> Vec<String> {
        let view = self.view.load();
        let missing = missing_scanner(&view).ok().flatten();
        let mut warnings = Vec::from_iter(missing.map(|why| format!("Images are not scanned. {why}")));
        let below = |prefix: &str| format!("{prefix}any").trim_start_matches("ROOT/").parse::<Name>().ok();
        let Some(own) = below(scope).and_then(|name| view.rules.rule_of(&name)) else { return warnings };
        let is_open = |rule: &&CacheRule| {
            rule.prefix != own.prefix
                && rule.upstream_host == own.upstream_host
                && !rule.prefix.as_str().starts_with(crate::DATABASE_PREFIX)
                && below(&format!("{}/", rule.prefix)).is_some_and(|name| !view.is_gated(&name))
        };
        warnings.extend(view.rules.iter().find(is_open).map(|CacheRule { prefix, upstream_host, .. }| {
            format!("The cache rule '{prefix}' also pulls from {upstream_host}, and has no gate.")
        }));
        warnings
    }

    /// Creates or replaces a VEX document.
    ///
    /// # Errors
    /// As [`Gates::put`].
    pub async fn put_vex(&self, permit: Permit<'_>, vex: Vex) -> Result<(), ServiceError> {
        self.proposer.barrier().await?;
        self.check_storable("VEX document", &vex)?;
        self.configuration.put(permit, vex).await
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
