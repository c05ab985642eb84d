//! Fetches a cluster key before the state that needs it arrives. Such a key only decrypts, and is handed out only after
//! catching up, because this node may have missed the removal for which it was made.

use flotilla_base::{NodeId, Secret, causes};
use flotilla_consensus::ClusterKeys;
use flotilla_peer::{Answer, PeerError, Peers};
use futures_util::future::BoxFuture;

use super::{GetKeys, Rotation};
use crate::Authorities;

impl ClusterKeys for Rotation {
    fn has(&self, id: u32) -> bool {
        self.authorities.keyring.has(id)
    }

    fn fetch_from(&self, node: NodeId) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.authorities.fetch_newer_keys(&self.peers, node).await.is_ok() })
    }
}

impl Authorities {
    /// Adds the keys of `node` that are newer than this node's active one, for decryption alone.
    ///
    /// # Errors
    /// Fails if the node does not answer. Other failures are logged, because waiting would not mend them.
    pub async fn fetch_newer_keys(&self, peers: &Peers, node: NodeId) -> Result<(), PeerError> {
        let added = match peers.call::<GetKeys>(node, &()).await {
            Ok(Answer { head: theirs, .. }) => {
                let keyring = self.keyring.clone();
                let add = move || {
                    let mut newer =
                        theirs.keys.iter().filter(|(id, _)| *id > keyring.active_key_id() && !keyring.has(*id));
                    newer.try_for_each(|(id, key)| keyring.add(*id, &Secret::new(*key)))
                };
                self.host.blocking.run(add).await.map_err(|error| causes(&error))
            }
            Err(error) if error.fault().is_some() => Err(causes(&error)),
            Err(error) => return Err(error),
        };
        if let Err(error) = added {
            tracing::warn!(from = %node, error, "failed to get the newer cluster keys of another node");
        }
        Ok(())
    }
}
