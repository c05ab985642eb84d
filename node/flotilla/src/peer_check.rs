//! `flotilla peer check`: the way from this machine to another node's peer port, with this node's papers.

use std::{
    fmt::Write,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::BootId;
use flotilla_peer::{
    CheckError, Checked, EnrolError, IDENTITY_FOLDER, NodeIdentity, NodeKey, PeerConfig, PeerMetrics, Quic, QuicParts,
    enrol,
};
use flotilla_runtime::Host;
use flotilla_state::CLUSTER_VERSION;

use crate::{Config, MemberError, node::NodeError};

/// What was found, for people; `Err` when something is in the way.
type Finding = Result<String, String>;

/// Looks at `address` (`host:port`) as the node of the configuration file `config`, or as nobody.
///
/// # Errors
/// [`NodeError`] when it cannot even be tried.
pub fn run(config: Option<&Path>, address: &str) -> Result<Finding, NodeError> {
    let config = config.map(Config::read).transpose()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(NodeError::Runtime)?;
    runtime.block_on(async {
        let host = Host::system();
        let Some(config) = config else { return Ok(as_stranger(&host, address).await) };
        let folder = config.node.data_dir.join(IDENTITY_FOLDER);
        // A folder without papers is not given any by a look at the network.
        let identity = match folder.join("key.pem").is_file() {
            true => {
                let key = Arc::new(NodeKey::open_or_create(&host, &folder).map_err(member)?);
                NodeIdentity::load(&host, &folder, key).map_err(member)?
            }
            false => None,
        };
        match identity {
            Some(identity) => as_member(&host, &config, identity, address).await,
            None => Ok(as_stranger(&host, address).await),
        }
    })
}

fn member(error: flotilla_peer::IdentityError) -> NodeError {
    NodeError::Start(MemberError::Identity(error).into())
}

async fn as_member(host: &Host, config: &Config, identity: NodeIdentity, address: &str) -> Result<Finding, NodeError> {
    // Ports of its own: the node itself may be running.
    let mut listen: Vec<SocketAddr> = vec![(Ipv4Addr::UNSPECIFIED, 0).into()];
    if config.peer.listen.iter().any(SocketAddr::is_ipv6) {
        listen.push((Ipv6Addr::UNSPECIFIED, 0).into());
    }
    let loopback = config.peer.listen.iter().all(|address| address.ip().is_loopback());
    let mtu = config.peer.mtu.or(loopback.then_some(LOOPBACK_MTU));
    let parts = QuicParts {
        host: host.clone(),
        config: PeerConfig { listen, mtu, ..PeerConfig::default() },
        identity,
        boot: BootId(host.entropy.u64()),
        level: CLUSTER_VERSION,
        metrics: PeerMetrics::default(),
    };
    let quic = Quic::bind(parts).map_err(|error| NodeError::Start(error.into()))?;
    let finding = quic.check(address).await;
    quic.close().await;
    Ok(finding.map(|checked| told(address, &checked)).map_err(|error| explained(&error)))
}

/// As `peer` chooses it where all is loopback.
const LOOPBACK_MTU: u16 = 6500;

fn told(name: &str, checked: &Checked) -> String {
    let Checked { node, address, rtt, mtu, tried_mtu } = checked;
    let mut text = format!("{name} ({address}) answers over UDP as node {node} of this cluster, in {rtt:.1?}\n");
    // Writing to a string does not fail.
    let _ = match mtu < tried_mtu {
        false => writeln!(text, "packets of {mtu} bytes pass"),
        true => writeln!(
            text,
            "packets of {mtu} bytes pass, those of {tried_mtu} do not: the path, or peer.mtu over there, takes no more"
        ),
    };
    text
}

fn explained(error: &CheckError) -> String {
    let hint = match error {
        CheckError::Silent(_) => "a firewall that drops UDP, another port, or no node there",
        CheckError::Handshake { .. } => "its certificate is not of this cluster, or something else answers there",
        CheckError::Refused { .. } => "`flotilla node list` says who is a member",
        CheckError::Resolve(_) | CheckError::NoListener(_) => return error.to_string(),
    };
    format!("{error}: {hint}")
}

/// Without papers only whether a node answers can be told.
async fn as_stranger(host: &Host, address: &str) -> Finding {
    let asked = match NodeKey::generate() {
        Ok(key) => enrol::join(host, &[address.to_owned()], [0; 32], &key, Bytes::new()).await,
        Err(error) => Err(EnrolError::Tls(error)),
    };
    match asked {
        Err(error @ (EnrolError::Unreachable { .. } | EnrolError::Socket(_) | EnrolError::Tls(_))) => {
            Err(format!("{error}: a firewall that drops UDP, another port, or no node there"))
        }
        _ => Ok(format!(
            "a node answers over UDP at {address}; with --config and this node's file you also learn which node it is, \
             and how large packets may be\n"
        )),
    }
}
