//! Creates the cluster's certificate authority, and the first node's certificate.

use std::{sync::Arc, time::Duration};

use flotilla_admin::Authorities;
use flotilla_base::NodeId;
use flotilla_consensus::{Consensus, ConsensusHealth, ProposeError};
use flotilla_peer::{IDENTITY_FOLDER, NodeIdentity, NodeKey};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::Host;
use flotilla_service::ServiceError;
use flotilla_state::Op;
use flotilla_storage::data_folder::DataFolder;
use tokio::time::{Instant, sleep};

use super::{Addresses, MemberError};

/// How long the first node of a new cluster keeps trying to issue its own certificate. This is generous because the
/// step needs a write to this node's disk, which may be busy.
const CERTIFY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Gives the cluster's first node its certificate, and records the node's key in the replicated state. Creates the
/// certificate authority if there is none. It is safe to call this again after a crash.
///
/// # Errors
/// Fails if the certificate cannot be issued, recorded or saved. A change that is not committed in time is retried for
/// a minute, because the disk may be slow.
pub(super) async fn certify(
    host: &Host,
    folder: &DataFolder,
    addresses: &Addresses,
    consensus: &Consensus,
    authorities: &Authorities,
    key: Arc<NodeKey>,
) -> Result<NodeIdentity, MemberError> {
    let deadline = Instant::now() + CERTIFY_TIMEOUT;
    loop {
        let certified = try_certify(host, folder, addresses, consensus, authorities, key.clone()).await;
        let is_transient =
            certified.as_ref().is_err_and(is_unavailable) && consensus.status().health == ConsensusHealth::Healthy;
        if !is_transient || Instant::now() >= deadline {
            return certified;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns whether `error` means that a proposal was not committed in time.
fn is_unavailable(error: &MemberError) -> bool {
    matches!(
        error,
        MemberError::Found(ProposeError::Unavailable(_)) | MemberError::Certify(ServiceError::Unavailable { .. })
    )
}

async fn try_certify(
    host: &Host,
    folder: &DataFolder,
    addresses: &Addresses,
    consensus: &Consensus,
    authorities: &Authorities,
    key: Arc<NodeKey>,
) -> Result<NodeIdentity, MemberError> {
    authorities.create_first().await.map_err(MemberError::Certify)?;
    let node = folder.record.node;
    let announce = Op::Announce {
        node,
        peer_addresses: addresses.peer.clone(),
        http_addresses: addresses.http.clone(),
        max_level: consensus.max_level(),
    };
    consensus.propose(&PrincipalArn::system(), None, announce).await.map_err(MemberError::Found)?;
    let identity = issue_certificate(authorities, node, key).await?;
    let (writer, saved, dir) = (host.clone(), identity.clone(), folder.join(IDENTITY_FOLDER));
    host.blocking.run(move || saved.save(&writer, &dir)).await?;
    tracing::info!(cluster = %identity.cluster, "this node is ready for other nodes to join");
    Ok(identity)
}

/// Issues a certificate for this node's own key, signed by the cluster's newest authority. Every node can do this for
/// itself. The certificate is usable on return.
///
/// # Errors
/// Fails if the certificate cannot be created, or cannot be recorded in the replicated state.
pub(super) async fn issue_certificate(
    authorities: &Authorities,
    node: NodeId,
    key: Arc<NodeKey>,
) -> Result<NodeIdentity, MemberError> {
    let issued = authorities.certify(node, &key.request()?).await.map_err(MemberError::Certify)?;
    Ok(NodeIdentity::new(key, &issued.certificate, &issued.authorities)?)
}
