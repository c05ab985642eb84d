//! Admission after the handshake: the key that the peer has proven must be the pinned key of a member.

use std::{any::Any, time::Duration};

use flotilla_base::NodeId;
use quinn::Connection;
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, timeout};

use super::{
    serve::AGAIN,
    shared::{Shared, lock},
};
use crate::{
    Proven, Refusal,
    identity::{Claim, Proof},
};

const REFRESH_EVERY: Duration = Duration::from_secs(1);
const REFRESH: Duration = Duration::from_secs(2);

/// Returns the certificate that the other side presented.
pub(crate) fn presented(connection: &Connection) -> Option<CertificateDer<'static>> {
    let identity: Box<dyn Any> = connection.peer_identity()?;
    let chain = identity.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

impl Shared {
    /// Checks the certificate against the authorities and the local directory, without catching up first.
    pub(super) fn examine(&self, certificate: &CertificateDer<'_>) -> Result<Proof, Refusal> {
        let proof = self.credentials().trust.check(certificate)?;
        self.hold_against_record(proof.node, proof.spki)?;
        Ok(proof)
    }

    fn hold_against_record(&self, node: NodeId, spki: [u8; 32]) -> Result<(), Refusal> {
        let known = self.context.get().and_then(|context| context.directory.lookup(node));
        match known {
            None => Err(Refusal::Unknown),
            Some(known) if known.spki != spki => Err(Refusal::WrongKey),
            Some(known) => known.gone.map_or(Ok(()), |gone| Err(gone.into())),
        }
    }

    /// Closes the connection if the peer is no longer a member or its certificate has expired. Returns whether the
    /// connection stays open.
    pub(super) fn hold_to_account(&self, connection: &Connection, proof: &Proof) -> bool {
        if self.credentials().trust.is_over(proof) {
            // The peer may already have a new certificate. If it does not, its next handshake is refused with the
            // reason.
            connection.close(AGAIN, b"the certificate it was made with ran out");
            return false;
        }
        match self.hold_against_record(proof.node, proof.spki) {
            // Installing a snapshot can briefly set this node's state back. An admitted peer stays connected until it
            // is recorded as gone.
            Ok(()) | Err(Refusal::Unknown) => true,
            Err(refusal) => {
                self.turn_away(connection, refusal);
                false
            }
        }
    }

    /// Identifies the client of an enrolment request. A member is recognized by its pinned key alone, because its
    /// certificate may have expired, or its authority been retired, while it was away.
    pub(super) fn proven(&self, connection: &Connection) -> Result<Proven, Refusal> {
        let certificate = presented(connection).ok_or(Refusal::NoCertificate)?;
        let Claim { names, spki } = Claim::of(&certificate).ok_or(Refusal::Malformed)?;
        let node = match names {
            Some((cluster, node)) if cluster == self.credentials().identity.cluster => Some(node),
            _ => None,
        };
        match node.map_or(Ok(()), |node| self.hold_against_record(node, spki)) {
            Ok(()) | Err(Refusal::Lost) => Ok(Proven { node, spki }),
            Err(refusal) => Err(refusal),
        }
    }

    /// Checks the peer's certificate and membership. If the node is unknown, catches up with the log once before
    /// refusing it.
    pub(super) async fn admit(&self, connection: &Connection) -> Result<Proof, Refusal> {
        let certificate = presented(connection).ok_or(Refusal::NoCertificate)?;
        match self.examine(&certificate) {
            Err(Refusal::Unknown) if self.may_refresh() => {
                if let Some(context) = self.context.get() {
                    let _ = timeout(REFRESH, context.directory.refresh()).await;
                }
                self.examine(&certificate)
            }
            decided => decided,
        }
    }

    fn may_refresh(&self) -> bool {
        let now = Instant::now();
        let mut last = lock(&self.refreshed);
        let may = last.is_none_or(|last| now.duration_since(last) >= REFRESH_EVERY);
        if may {
            *last = Some(now);
        }
        may
    }
}
