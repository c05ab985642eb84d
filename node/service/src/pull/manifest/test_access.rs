//! Gives the tests of the pull path access to the resolver's private fields.

use std::sync::Arc;

use flotilla_runtime::Flight;
use flotilla_transfer::LeaseKey;

use super::{ManifestResolver, validate::CheckResult};
use crate::{
    ServedManifest,
    pull::{failure::Failure, import::Importer, provisional::Provisional},
};

impl ManifestResolver {
    pub(in crate::pull) fn importer(&self) -> &Importer {
        &self.importer
    }

    pub(in crate::pull) fn provisional(&self) -> &Arc<Provisional> {
        &self.provisional
    }

    pub(in crate::pull) fn claim_tag(&self, key: LeaseKey) -> Flight<LeaseKey, Result<CheckResult, Failure>> {
        self.tags.claim(key)
    }

    pub(in crate::pull) fn claim_digest(&self, key: LeaseKey) -> Flight<LeaseKey, Result<ServedManifest, Failure>> {
        self.digests.claim(key)
    }
}
