//! Checks a remote before it is stored, and pins its secret.

use flotilla_registry::{
    Refusal,
    document::{DocumentType, Family, Login, Remote},
    secret,
};

use crate::apply::{Applier, OpError};

impl Applier<'_, '_> {
    /// Refuses a second remote for one destination, and reserves the remote's secret for writing to its host.
    pub(in crate::apply) fn admit_remote(&mut self, remote: &Remote) -> Result<(), OpError> {
        let is_rival = |other: &Remote| other.name != remote.name && other.destination == remote.destination;
        let remotes = self.tables().all_documents(Family::Remote)?;
        if let Some(rival) = remotes.iter().find(|record| Remote::of(&record.document).is_some_and(is_rival)) {
            let to = &remote.destination;
            let by = format!("it already stands for account {} in region {}", to.account_id, to.region);
            return Err(Refusal::InUse { what: rival.document.id(), by }.into());
        }
        match &remote.login {
            Login::Secret(id) => self.pin_secret(id, &secret::pin_for_writing(&remote.host)),
            Login::Anonymous | Login::Role(_) => Ok(()),
        }
    }
}
