//! A connectivity test for operators: whether UDP reaches another node, which identity that node proves, and how large
//! packets may be.

use std::{net::SocketAddr, time::Duration};

use flotilla_base::NodeId;
use quinn::{Connection, ConnectionError, VarInt};
use tokio::{
    net::lookup_host,
    time::{sleep, timeout},
};

use super::{
    admission::peer_certificate,
    dial::{SERVER_NAME, endpoint_for},
    shared::QuicShared,
};
use crate::{Class, PeerRefusal};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for MTU discovery. It takes a while because a lost probe is only resent after a timeout.
const MTU_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CLOSE_DONE: VarInt = VarInt::from_u32(0);

/// The result of a successful connectivity test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectivityReport {
    /// The member that answered at the address.
    pub node: NodeId,
    pub address: SocketAddr,
    pub rtt: Duration,
    /// The largest UDP payload that got through, in bytes.
    pub mtu: u16,
    /// The UDP payload size that was tried. If `mtu` is smaller, either the network or the other node's `peer.mtu`
    /// setting does not allow this size.
    pub tried_mtu: u16,
}

#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("cannot resolve {0}")]
    Resolve(String),
    #[error("no address of peer.listen can reach {0}")]
    NoListener(SocketAddr),
    /// No packet came back. A firewall may be dropping UDP, the port may be wrong, or no node is listening.
    #[error("{0} does not answer over UDP")]
    Silent(SocketAddr),
    #[error("{address} aborted the handshake")]
    Handshake { address: SocketAddr, source: ConnectionError },
    /// The node answered but failed authentication.
    #[error("{address} is refused: {refusal}")]
    Refused { address: SocketAddr, refusal: PeerRefusal },
}

/// Tests the connection to the node at the address `name`. Takes about 2 s if the network cannot carry packets of the
/// configured size (MTU). Cancel safe.
///
/// The other node's certificate is always verified. A running node also checks that the key is the one that the cluster
/// has recorded for that member. A command-line tool skips that check, because it has no list of members.
pub(super) async fn check(shared: &QuicShared, name: &str) -> Result<ConnectivityReport, CheckError> {
    let unresolved = || CheckError::Resolve(name.to_owned());
    let resolved = timeout(RESOLVE_TIMEOUT, lookup_host(name)).await;
    let address = resolved.ok().and_then(Result::ok).and_then(|mut found| found.next()).ok_or_else(unresolved)?;
    let from = endpoint_for(&shared.endpoints, address).ok_or(CheckError::NoListener(address))?;
    // Connect as for blob transfers (the bulk class). This check measures the packet size, which matters most for that
    // traffic.
    let connecting = from.connect_with(shared.client_config(Class::Bulk, address), address, SERVER_NAME);
    let connecting = connecting.map_err(|_| CheckError::NoListener(address))?;
    let connection = match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(ConnectionError::TimedOut)) | Err(_) => return Err(CheckError::Silent(address)),
        Ok(Err(source)) => return Err(CheckError::Handshake { address, source }),
    };
    let proof = match shared.context.get() {
        Some(_) => shared.admit(&connection).await,
        None => peer_certificate(&connection)
            .ok_or(PeerRefusal::NoCertificate)
            .and_then(|certificate| shared.credentials().trust.check(&certificate)),
    };
    let proof = proof.map_err(|refusal| {
        connection.close(refusal.code(), b"");
        CheckError::Refused { address, refusal }
    })?;
    let tried_mtu = shared.config.mtu_to(address);
    let _ = timeout(MTU_PROBE_TIMEOUT, wait_for_mtu(&connection, tried_mtu)).await;
    let mtu = connection.stats().path.current_mtu;
    let checked = ConnectivityReport { node: proof.node, address, rtt: connection.rtt(), mtu, tried_mtu };
    connection.close(CLOSE_DONE, b"");
    Ok(checked)
}

async fn wait_for_mtu(connection: &Connection, to: u16) {
    while connection.stats().path.current_mtu < to {
        sleep(POLL_INTERVAL).await;
    }
}
