//! Serves the blob requests of agents. Each passes the same checks as any other pull, and [`Fleet`] then answers it.

use std::{net::Ipv4Addr, sync::Arc};

use flotilla_fleet::{AllowedBlob, Ask, Fleet, FleetOverview, FleetParts, Reply};
use flotilla_oci::Digest;
use flotilla_peer::Router;
use flotilla_registry::cache_rule::Target;
use flotilla_transfer::{Blob, Transfer};
use prometheus_client::registry::Registry;

use crate::{DataKeys, Parts, Permit, Pull, ServedBlob, ServiceError, servable::Servable};

pub struct Agents {
    pub(crate) fleet: Arc<Fleet>,
    pull: Arc<Pull>,
    servable: Arc<Servable>,
    transfer: Arc<Transfer>,
    keys: Arc<DataKeys>,
}

impl Agents {
    pub(crate) fn new(parts: &Parts, pull: Arc<Pull>, servable: Arc<Servable>, registry: &mut Registry) -> Self {
        let Parts { host, peers, view, health, transfer, keys, .. } = parts.clone();
        let fleet = Fleet::new(FleetParts { node: parts.node.node, host, peers, view, health }, registry);
        Self { fleet, pull, servable, transfer, keys }
    }

    pub(crate) fn mount(&self, router: Router) -> Router {
        self.fleet.mount(router)
    }

    /// Answers an agent's ask, and returns the blob that it is about. Only [`Ask::Join`] counts as a request for the
    /// blob. Cancel safe.
    ///
    /// # Errors
    /// As [`Pull::blob`].
    pub async fn serve(
        &self,
        permit: Permit<'_>,
        target: &Target,
        digest: &Digest,
        ask: Ask,
    ) -> Result<(Reply, Option<ServedBlob>), ServiceError> {
        let client = permit.caller().source_ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
        // This is decided before the blob is opened. A proof that ends in between says nothing about an earlier fill.
        let is_proven = self.servable.link(&target.repository, digest)?.is_some()
            || target.origin.as_ref().is_none_or(|origin| self.transfer.is_trusted(origin, digest));
        let served = match ask {
            Ask::Done { contact, received, obstacle, downloads } => {
                let downloads = (!downloads.is_empty()).then(|| (target.repository.clone(), downloads));
                self.fleet.count(contact, client, received, obstacle, downloads).await;
                return Ok((Reply::Empty, None));
            }
            Ask::Join { ref contact, .. } => {
                let opened = self.pull.open_blob(permit, target, digest, true).await;
                if let Some(contact) = contact.as_ref().filter(|_| opened.is_err()).cloned() {
                    Box::pin(self.fleet.count_refusal(contact, client, target.repository.clone(), *digest)).await;
                }
                self.pull.count_blob(target, opened)?
            }
            _ => self.pull.open_blob(permit, target, digest, true).await?,
        };
        let Blob::Local(reader) = &served.blob else { return Ok((Reply::Plain, Some(served))) };
        let is_encrypted = self.keys.is_encrypted(&target.repository, digest)?;
        let (reader, repository) = (reader.reopen(), target.repository.to_string());
        let blob = AllowedBlob { reader, repository, is_proven, is_encrypted, client };
        Ok((Box::pin(self.fleet.serve(ask, blob)).await, Some(served)))
    }

    /// Returns the agents of all nodes. Cancel safe.
    pub async fn overview(&self, _: Permit<'_>) -> FleetOverview {
        self.fleet.overview().await
    }

    pub fn refresh_metrics(&self) {
        self.fleet.count_here();
    }
}
