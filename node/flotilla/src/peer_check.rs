//! `flotilla peer check`: tests the connection from this machine to another node's peer port, using this node's
//! certificate if it has one.

use std::{
    fmt::Write,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::BootId;
use flotilla_peer::{
    CheckError, ConnectivityReport, EnrolError, IDENTITY_FOLDER, NodeIdentity, NodeKey, PeerConfig, PeerMetrics, Quic,
    QuicParts, enrol,
};
use flotilla_runtime::Host;
use flotilla_state::MAX_LEVEL;

use crate::{Config, MemberError, node::NodeError};

/// The human-readable result of a check. `Err` describes why the connection failed.
type Finding = Result<String, String>;

/// Tests the connection to `address` (`host:port`). If the file `config` is given, uses the certificate of the node
/// that it configures. Otherwise the test is anonymous.
///
/// # Errors
/// A [`NodeError`] if the check cannot be started.
pub fn run(config: Option<&Path>, address: &str) -> Result<Finding, NodeError> {
    let config = config.map(|file| Config::read(Some(file))).transpose()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(NodeError::Runtime)?;
    runtime.block_on(async {
        let host = Host::system();
        let Some(config) = config else { return Ok(check_anonymously(&host, address).await) };
        let folder = config.node.data_dir.join(IDENTITY_FOLDER);
        // Check that the key file exists, because `open_or_create` would otherwise create one.
        let identity = match folder.join("key.pem").is_file() {
            true => {
                let key = Arc::new(NodeKey::open_or_create(&host, &folder).map_err(identity_error)?);
                NodeIdentity::load(&host, &folder, key).map_err(identity_error)?
            }
            false => None,
        };
        match identity {
            Some(identity) => check_as_member(&host, &config, identity, address).await,
            None => Ok(check_anonymously(&host, address).await),
        }
    })
}

fn identity_error(error: flotilla_peer::IdentityError) -> NodeError {
    NodeError::Start(MemberError::Identity(error).into())
}

async fn check_as_member(
    host: &Host,
    config: &Config,
    identity: NodeIdentity,
    address: &str,
) -> Result<Finding, NodeError> {
    // Bind ephemeral ports, because the node itself may be running.
    let mut listen: Vec<SocketAddr> = vec![(Ipv4Addr::UNSPECIFIED, 0).into()];
    if config.peer.listen.iter().any(SocketAddr::is_ipv6) {
        listen.push((Ipv6Addr::UNSPECIFIED, 0).into());
    }
    let parts = QuicParts {
        host: host.clone(),
        config: PeerConfig { listen, mtu: config.peer.mtu, ..PeerConfig::default() },
        identity,
        boot: BootId(host.entropy.u64()),
        level: MAX_LEVEL,
        metrics: PeerMetrics::default(),
    };
    let quic = Quic::bind(parts).map_err(|error| NodeError::Start(error.into()))?;
    let finding = quic.check(address).await;
    quic.close().await;
    Ok(finding.map(|checked| describe_success(address, &checked)).map_err(|error| describe_error(&error)))
}

fn describe_success(name: &str, checked: &ConnectivityReport) -> String {
    let ConnectivityReport { node, address, rtt, mtu, tried_mtu } = checked;
    let mut text = format!("{name} ({address}) answers over UDP as node {node} of this cluster, in {rtt:.1?}\n");
    // Writing to a string does not fail.
    let _ = match mtu < tried_mtu {
        false => writeln!(text, "packets of {mtu} bytes pass"),
        true => writeln!(
            text,
            "packets of {mtu} bytes pass, but packets of {tried_mtu} do not: the network path or the other \
             node's peer.mtu limits them"
        ),
    };
    text
}

fn describe_error(error: &CheckError) -> String {
    let hint = match error {
        CheckError::Silent(_) => "a firewall that drops UDP, another port, or no node there",
        CheckError::Handshake { .. } => "its certificate is not of this cluster, or something else answers there",
        CheckError::Refused { .. } => "`flotilla node list` shows the members",
        CheckError::Resolve(_) | CheckError::NoListener(_) => return error.to_string(),
    };
    format!("{error}: {hint}")
}

/// Checks the peer at `address` without presenting a cluster certificate. This only shows whether a node responds
/// there.
async fn check_anonymously(host: &Host, address: &str) -> Finding {
    let probe = match NodeKey::generate() {
        Ok(key) => enrol::join(host, &[address.to_owned()], [0; 32], &key, Bytes::new()).await,
        Err(error) => Err(EnrolError::Tls(error)),
    };
    match probe {
        Err(error @ (EnrolError::Unreachable { .. } | EnrolError::Socket(_) | EnrolError::Tls(_))) => {
            Err(format!("{error}: a firewall that drops UDP, another port, or no node there"))
        }
        _ => Ok(format!(
            "a node answers over UDP at {address}; with --config and this node's file you also learn which node it is, \
             and how large packets may be\n"
        )),
    }
}
