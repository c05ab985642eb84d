//! Sends enrolment requests, with which a node joins the cluster or renews its certificate. They use a temporary QUIC
//! endpoint, because a joining node has not opened its port for other nodes yet.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_runtime::Host;
use futures_util::{StreamExt, stream::FuturesUnordered};
use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, ReadExactError, ReadToEndError, TokioRuntime, VarInt,
    crypto::rustls::QuicClientConfig,
};
use tokio::{
    net::lookup_host,
    time::{sleep, timeout},
};

use super::{ANSWER, FAULT, MAX_PAYLOAD_BYTES};
use crate::{
    BootstrapSecret, Fault, FaultKind, IdentityError, NodeIdentity, NodeKey, PeerMetrics, PeerRefusal,
    identity::{introduction_client_config, join_client_config, probe_client_config, renew_client_config},
    quic::{SERVER_NAME, bind},
};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout per address, covering the handshake, the request and the response. The server takes at most 10 s to
/// respond.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_ADDRESSES: usize = 16;
/// How long a member waits for one node before it also asks the next.
const NEXT_NODE_DELAY: Duration = Duration::from_secs(1);
const CLOSE_DONE: VarInt = VarInt::from_u32(0);

#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    #[error("no address was given")]
    NoAddress,
    #[error("a request of {0} bytes is too long for enrolment")]
    TooLong(usize),
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
    #[error("cannot prepare TLS")]
    Tls(#[source] IdentityError),
    /// The server's certificate was not issued by the authority that the token names.
    #[error("{address} did not prove that it belongs to the expected cluster: {reason}")]
    NotTrusted { address: String, reason: String },
    #[error("{address} refused this node: {refusal}")]
    Refused { address: String, refusal: PeerRefusal },
    /// The server received the request and answered with an error.
    #[error("{address} answered with an error")]
    Fault { address: String, source: Fault },
    #[error("{address} cannot be reached: {reason}")]
    Unreachable { address: String, reason: String },
}

impl EnrolError {
    /// Returns whether every node would give the same error, so that trying another address is pointless. For example,
    /// all nodes refuse a node that was removed from the cluster. In contrast, a busy server says nothing about the
    /// others.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Fault { source, .. } => !matches!(source.kind, FaultKind::Busy | FaultKind::Failed),
            Self::NoAddress | Self::TooLong(_) | Self::Tls(_) | Self::Refused { refusal: PeerRefusal::Removed, .. } => {
                true
            }
            Self::Socket(_) | Self::NotTrusted { .. } | Self::Refused { .. } | Self::Unreachable { .. } => false,
        }
    }
}

/// Sends a join request to each of `addresses` (`host:port`) in turn, until one answers.
///
/// This node identifies itself with `key`. It trusts only a server whose certificate authority has the fingerprint
/// `authority`. The join token contains that fingerprint.
///
/// Cancel safe, but a cancelled request may have been processed.
///
/// # Errors
/// If all addresses fail, returns the [`EnrolError`] of the last one. Stops early after an error that another address
/// would only repeat.
pub async fn join(
    host: &Host,
    addresses: &[String],
    authority: [u8; 32],
    key: &NodeKey,
    request: Bytes,
) -> Result<Bytes, EnrolError> {
    let refusals = PeerMetrics::default().refusals;
    let tls = join_client_config(authority, key, host.clock.clone(), refusals).map_err(EnrolError::Tls)?;
    try_addresses(addresses, tls, request).await
}

/// Like [`join`], but for a node that is or was a member, and so already has an `identity`. A server is trusted if the
/// hash of its public key is in `pins`.
///
/// Most of `addresses` may be dead after a disaster, so their attempts overlap. Several nodes may therefore process the
/// request.
///
/// # Errors
/// As [`join`].
pub async fn renew(
    addresses: &[String],
    pins: &[[u8; 32]],
    identity: &NodeIdentity,
    request: Bytes,
) -> Result<Bytes, EnrolError> {
    let refusals = PeerMetrics::default().refusals;
    let tls = renew_client_config(identity, pins, refusals).map_err(EnrolError::Tls)?;
    overlap(addresses, |name| try_addresses(name, tls.clone(), request.clone())).await
}

/// Like [`renew`], but sends `if_unknown` to a server that has never heard of this node, as [`introduce`] does.
///
/// # Errors
/// As [`join`].
pub async fn renew_or_introduce(
    addresses: &[String],
    pins: &[[u8; 32]],
    identity: &NodeIdentity,
    [request, if_unknown]: [Bytes; 2],
) -> Result<Bytes, EnrolError> {
    let refusals = PeerMetrics::default().refusals;
    let as_member = renew_client_config(identity, pins, refusals.clone()).map_err(EnrolError::Tls)?;
    let as_stranger = introduction_client_config(identity.key(), pins, refusals).map_err(EnrolError::Tls)?;
    let (as_member, as_stranger, request, if_unknown) = (&as_member, &as_stranger, &request, &if_unknown);
    let ask = |name| async move {
        let unknown = match try_addresses(name, as_member.clone(), request.clone()).await {
            Err(unknown @ EnrolError::Refused { refusal: PeerRefusal::Unknown, .. }) => unknown,
            answered => return answered,
        };
        match try_addresses(name, as_stranger.clone(), if_unknown.clone()).await {
            // This server may run an older release than the others.
            Err(EnrolError::Fault { source, .. }) if source.kind == FaultKind::Malformed => Err(unknown),
            answered => answered,
        }
    };
    overlap(addresses, ask).await
}

/// Calls `ask` with one address after another, without waiting long for any, until a call has a final result.
async fn overlap<'a, F: Future<Output = Result<Bytes, EnrolError>>>(
    addresses: &'a [String],
    ask: impl Fn(&'a [String]) -> F,
) -> Result<Bytes, EnrolError> {
    let (mut waiting, mut attempts, mut last) = (addresses.chunks(1), FuturesUnordered::new(), EnrolError::NoAddress);
    loop {
        attempts.extend(waiting.next().map(&ask));
        tokio::select! {
            ended = attempts.next() => match ended {
                None => return Err(last),
                Some(Err(error)) if !error.is_permanent() => last = error,
                Some(answered) => return answered,
            },
            () = sleep(NEXT_NODE_DELAY), if waiting.len() > 0 => {}
        }
    }
}

/// Sends `request` to the member whose public key has the hash `pin`, and proves to it only that this node has `key`.
///
/// # Errors
/// As [`join`].
pub async fn introduce(
    addresses: &[String],
    pin: [u8; 32],
    key: &NodeKey,
    request: Bytes,
) -> Result<Bytes, EnrolError> {
    let tls = introduction_client_config(key, &[pin], PeerMetrics::default().refusals).map_err(EnrolError::Tls)?;
    try_addresses(addresses, tls, request).await
}

/// Sends `request` to whichever node listens at `address`, and proves to it that this node has `secret`. The server is
/// not authenticated: the caller must check the proof in its answer.
///
/// # Errors
/// As [`join`].
pub async fn probe(address: SocketAddr, secret: &BootstrapSecret, request: Bytes) -> Result<Bytes, EnrolError> {
    let refusals = PeerMetrics::default().refusals;
    let tls = secret.client_key().and_then(|key| probe_client_config(&key, refusals)).map_err(EnrolError::Tls)?;
    try_addresses(&[address.to_string()], tls, request).await
}

/// Returns the addresses of `name` (`host:port`).
///
/// # Errors
/// [`EnrolError::Unreachable`] if the name cannot be resolved in time.
pub async fn resolve(name: &str) -> Result<Vec<SocketAddr>, EnrolError> {
    let reason = match timeout(RESOLVE_TIMEOUT, lookup_host(name)).await {
        Ok(Ok(resolved)) => return Ok(resolved.collect()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "resolving its name timed out".to_owned(),
    };
    Err(EnrolError::Unreachable { address: name.to_owned(), reason })
}

async fn try_addresses(addresses: &[String], tls: rustls::ClientConfig, request: Bytes) -> Result<Bytes, EnrolError> {
    if request.len() > MAX_PAYLOAD_BYTES {
        return Err(EnrolError::TooLong(request.len()));
    }
    let tls = QuicClientConfig::try_from(tls).expect("aws-lc-rs supports the cipher suite that QUIC requires");
    let config = ClientConfig::new(Arc::new(tls));
    let mut last = EnrolError::NoAddress;
    let mut tried = 0;
    for name in addresses {
        let unreachable = |reason: String| EnrolError::Unreachable { address: name.clone(), reason };
        let resolved = match resolve(name).await {
            Ok(resolved) => resolved,
            Err(error) => {
                last = error;
                continue;
            }
        };
        for address in resolved {
            if tried == MAX_ADDRESSES {
                return Err(last);
            }
            tried += 1;
            last = match timeout(ATTEMPT_TIMEOUT, attempt(name, address, config.clone(), &request)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) if error.is_permanent() => return Err(error),
                Ok(Err(error)) => error,
                Err(_) => unreachable("it did not answer in time".to_owned()),
            };
        }
    }
    Err(last)
}

async fn attempt(name: &str, to: SocketAddr, config: ClientConfig, request: &Bytes) -> Result<Bytes, EnrolError> {
    let own: SocketAddr = match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let endpoint = bind(own)
        .and_then(|socket| Endpoint::new(quinn::EndpointConfig::default(), None, socket, Arc::new(TokioRuntime)))
        .map_err(EnrolError::Socket)?;
    let connecting = endpoint
        .connect_with(config, to, SERVER_NAME)
        .map_err(|error| EnrolError::Unreachable { address: name.to_owned(), reason: error.to_string() })?;
    let connection = connecting.await.map_err(|error| match error {
        // The connection was closed before the server had proved its identity. Anyone could have done that, so do not
        // treat it as a refusal by the cluster.
        ConnectionError::ApplicationClosed(_) => {
            EnrolError::Unreachable { address: name.to_owned(), reason: error.to_string() }
        }
        error => to_enrol_error(name, &error),
    })?;
    let answer = send_request(name, &connection, request).await;
    connection.close(CLOSE_DONE, b"");
    answer
}

async fn send_request(name: &str, connection: &Connection, request: &Bytes) -> Result<Bytes, EnrolError> {
    let unreachable = |reason: String| EnrolError::Unreachable { address: name.to_owned(), reason };
    let (mut send, mut recv) = connection.open_bi().await.map_err(|error| to_enrol_error(name, &error))?;
    // A write error is ignored here. If the server refused, the read below reports why.
    if send.write_chunk(request.clone()).await.is_ok() {
        let _ = send.finish();
    }
    let mut kind = [0];
    match recv.read_exact(&mut kind).await {
        Ok(()) => {}
        Err(ReadExactError::ReadError(quinn::ReadError::ConnectionLost(error))) => {
            return Err(to_enrol_error(name, &error));
        }
        Err(error) => return Err(unreachable(error.to_string())),
    }
    let rest = recv.read_to_end(MAX_PAYLOAD_BYTES).await.map_err(|error| match error {
        ReadToEndError::Read(quinn::ReadError::ConnectionLost(error)) => to_enrol_error(name, &error),
        other => unreachable(other.to_string()),
    })?;
    match kind {
        [ANSWER] => Ok(rest.into()),
        [FAULT] => match super::decode_fault(&rest) {
            Some(source) => Err(EnrolError::Fault { address: name.to_owned(), source }),
            None => Err(unreachable("its response is malformed".to_owned())),
        },
        _ => Err(unreachable("its response is malformed".to_owned())),
    }
}

fn to_enrol_error(name: &str, error: &ConnectionError) -> EnrolError {
    let address = name.to_owned();
    match error {
        // These codes are TLS alerts (RFC 9001, section 4.8), which mean that this side rejected the certificate.
        ConnectionError::TransportError(error) if (0x100..0x200).contains(&u64::from(error.code)) => {
            EnrolError::NotTrusted { address, reason: error.reason.clone() }
        }
        ConnectionError::ApplicationClosed(close) => match PeerRefusal::from_code(close.error_code) {
            Some(refusal) => EnrolError::Refused { address, refusal },
            None => EnrolError::Unreachable { address, reason: error.to_string() },
        },
        _ => EnrolError::Unreachable { address, reason: error.to_string() },
    }
}
