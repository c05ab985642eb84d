//! The `[peer]` configuration table, and the socket and transport settings derived from it.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use quinn::{EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt, congestion::CubicConfig};
use rustix::net::sockopt;
use serde::Deserialize;
use socket2::{Domain, Protocol, Socket, Type};

use super::congestion::LossTolerantConfig;
use crate::Class;

/// `[peer]`: how this node communicates with other nodes over UDP.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PeerConfig {
    /// The addresses on which to listen for other nodes. If empty, this node has no peer port and runs alone. Outgoing
    /// connections use the first address of the matching IP family.
    pub listen: Vec<SocketAddr>,
    /// The largest UDP payload to try, from 1200 to 65527 bytes.
    ///
    /// The default follows the route to each peer, from 1452, which fits any Ethernet, up to 6500 with jumbo frames.
    /// Values above 6553 are slower, because the kernel can then no longer use segmentation offload.
    pub mtu: Option<u16>,
    /// The packet loss, as a fraction from 0 to 0.1, that this node tolerates on a long-distance path without slowing
    /// down. It still slows down if rising round-trip times indicate congestion.
    pub loss_tolerance: f64,
}

/// The largest packet size (MTU) at which quinn can pass packets to the kernel in batches (segmentation offload). A
/// batch has ten packets, and must stay below 64 KiB.
const MAX_OFFLOAD_MTU: u16 = 6553;
const SMALLEST_MTU: u16 = 1200;
const LARGEST_MTU: u16 = 65527;
/// The highest allowed value of the setting `loss_tolerance`. A link that loses more than this share of its packets is
/// broken or congested. Sending at full speed would make that worse.
const LARGEST_LOSS_TOLERANCE: f64 = 0.1;
const ETHERNET_MTU: u16 = 1452;
const JUMBO_MTU: u16 = 6500;
/// The bytes of the IPv6 and UDP headers, which a route's MTU includes.
const HEADER_BYTES: u32 = 48;
/// The requested size of each socket's send and receive buffer. The kernel limits it to `net.core.rmem_max` and
/// `wmem_max`.
const SOCKET_BUFFER: usize = 4 << 20;
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// The round-trip time that is assumed before the first response. A lost first packet is resent after three times this.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// How many bytes a new connection may send in its first round trip (the initial congestion window). The bytes are
/// spread evenly over that round trip.
///
/// The usual window is only ten packets. With that, a connection to another region would need two more round trips to
/// reach full speed.
const INITIAL_WINDOW: u64 = 64 << 10;
/// How many streams an incoming connection may open while its peer is not yet trusted. The next constant limits its
/// receive window in the same way. Both limits are raised once the peer has been accepted as a member and has sent its
/// opening message.
pub(super) const PRE_GREETING_STREAMS: u32 = 1;
pub(super) const PRE_GREETING_WINDOW: u32 = 64 << 10;

/// The flow-control windows and the stream limit of one connection.
///
/// A peer has at most one connection per `Class` of traffic. So these limits also bound the memory that one peer can
/// use, and allow it 256 streams in total, plus those of a connection by key.
///
/// The window for bulk traffic is sized for fast, distant links. It is about half of the 125 MB that are in flight at
/// 10 Gbit/s with a round trip of 100 ms.
#[derive(Clone, Copy)]
pub(super) struct ConnectionLimits {
    pub(super) stream_window: u32,
    pub(super) connection_window: u32,
    pub(super) max_streams: u32,
}

impl ConnectionLimits {
    pub(super) fn for_class(class: Class) -> Self {
        match class {
            Class::Raft => Self { stream_window: 2 << 20, connection_window: 4 << 20, max_streams: 32 },
            Class::Control => Self { stream_window: 2 << 20, connection_window: 4 << 20, max_streams: 96 },
            Class::Bulk | Class::ByKey => {
                Self { stream_window: 16 << 20, connection_window: 64 << 20, max_streams: 128 }
            }
        }
    }
}

impl PeerConfig {
    /// Checks that the values are within their ranges.
    ///
    /// # Errors
    /// A message that names the invalid setting.
    pub fn validate(&self) -> Result<(), String> {
        if !(0.0..=LARGEST_LOSS_TOLERANCE).contains(&self.loss_tolerance) {
            return Err(format!("loss_tolerance: must be 0 to {LARGEST_LOSS_TOLERANCE}; 5 % is 0.05"));
        }
        match self.mtu {
            Some(mtu) if !(SMALLEST_MTU..=LARGEST_MTU).contains(&mtu) => {
                Err(format!("mtu: must be {SMALLEST_MTU} to {LARGEST_MTU} bytes"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the largest packet size to try on the path to `peer`. QUIC then probes how much of it passes. Probing
    /// for jumbo frames on every path would keep packets small for a dozen lost probes.
    pub(super) fn mtu_to(&self, peer: SocketAddr) -> u16 {
        self.mtu.unwrap_or_else(|| route_mtu(peer).map_or(ETHERNET_MTU, mtu_for_route)).max(SMALLEST_MTU)
    }

    pub(crate) fn endpoint(&self) -> EndpointConfig {
        let mut config = EndpointConfig::default();
        config
            .max_udp_payload_size(self.mtu.unwrap_or(JUMBO_MTU).max(ETHERNET_MTU))
            .expect("quinn accepts 1200 to 65527");
        config
    }

    /// Returns the QUIC transport settings for a connection. Pass the traffic `class` for an outgoing connection, and
    /// `None` for an incoming one. Without a `peer`, packets stay within Ethernet's size.
    ///
    /// The receive windows set here limit how much unread data the peer may send to this node.
    pub(crate) fn transport(&self, class: Option<Class>, peer: Option<SocketAddr>) -> Arc<TransportConfig> {
        let mut config = TransportConfig::default();
        let mtu = peer.map_or(self.mtu.unwrap_or(ETHERNET_MTU).min(ETHERNET_MTU), |peer| self.mtu_to(peer));
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(mtu);
        config.mtu_discovery_config(Some(discovery));
        config.enable_segmentation_offload(mtu <= MAX_OFFLOAD_MTU);
        config.max_idle_timeout(Some(IdleTimeout::try_from(IDLE_TIMEOUT).expect("12 s is a valid QUIC idle timeout")));
        config.keep_alive_interval(Some(KEEP_ALIVE_INTERVAL));
        config.initial_rtt(INITIAL_RTT);
        let mut congestion = CubicConfig::default();
        congestion.initial_window(INITIAL_WINDOW);
        let (cubic, tolerance) = (Arc::new(congestion), self.loss_tolerance);
        match tolerance > 0.0 {
            true => config.congestion_controller_factory(Arc::new(LossTolerantConfig { cubic, tolerance })),
            false => config.congestion_controller_factory(cubic),
        };
        // Without fairness, one large blob would starve all other streams on the connection.
        config.send_fairness(true);
        config.max_concurrent_uni_streams(VarInt::from_u32(0));
        config.datagram_receive_buffer_size(None);
        let limits = ConnectionLimits::for_class(class.unwrap_or(Class::Bulk));
        config.stream_receive_window(VarInt::from_u32(limits.stream_window));
        config.send_window(u64::from(limits.connection_window));
        match class {
            // Requests only go from the dialling side to the accepting side, so the dialler allows no incoming streams.
            Some(_) => {
                config.receive_window(VarInt::from_u32(limits.connection_window));
                config.max_concurrent_bidi_streams(VarInt::from_u32(0));
            }
            None => {
                config.receive_window(VarInt::from_u32(PRE_GREETING_WINDOW));
                config.max_concurrent_bidi_streams(VarInt::from_u32(PRE_GREETING_STREAMS));
            }
        }
        Arc::new(config)
    }
}

fn mtu_for_route(route_mtu: u32) -> u16 {
    route_mtu.saturating_sub(HEADER_BYTES).clamp(ETHERNET_MTU.into(), JUMBO_MTU.into()) as u16
}

/// Asks the kernel for the MTU of the route to `peer`. Connecting a UDP socket sends nothing.
fn route_mtu(peer: SocketAddr) -> io::Result<u32> {
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    let socket = Socket::new(Domain::for_address(peer), Type::DGRAM, Some(Protocol::UDP))?;
    socket.connect(&peer.into())?;
    Ok(if peer.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) }?)
}

/// Binds a UDP socket. An unspecified IPv6 address also accepts IPv4.
pub(crate) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if let IpAddr::V6(ip) = address.ip() {
        socket.set_only_v6(!ip.is_unspecified())?;
    }
    // Errors are ignored. The kernel silently caps both sizes, and smaller buffers are only slower.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER);
    socket.bind(&address.into())?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packet_size_follows_the_route_unless_it_is_set() {
        assert_eq!([1280, 1500, 4000, 9001, 65_536].map(mtu_for_route), [1452, 1452, 3952, 6500, 6500]);
        let everywhere = PeerConfig { listen: vec!["0.0.0.0:0".parse().unwrap()], ..PeerConfig::default() };
        for loopback in ["127.0.0.1:1", "[::ffff:127.0.0.1]:1"] {
            assert_eq!(everywhere.mtu_to(loopback.parse().unwrap()), 6500);
            assert_eq!(PeerConfig { mtu: Some(1300), ..everywhere.clone() }.mtu_to(loopback.parse().unwrap()), 1300);
        }
    }

    #[test]
    fn the_mtu_must_be_one_that_quinn_accepts() {
        let config = |listen: &[&str], mtu| PeerConfig {
            listen: listen.iter().map(|address| address.parse().unwrap()).collect(),
            mtu,
            ..PeerConfig::default()
        };
        assert!(config(&[], None).validate().is_ok());
        for mtu in [1199, 65528] {
            assert!(config(&[], Some(mtu)).validate().unwrap_err().contains("1200 to 65527"));
        }
        for mtu in [1200, 65527] {
            let config = config(&["127.0.0.1:1"], Some(mtu));
            config.validate().unwrap();
            config.endpoint();
            config.transport(None, Some(([127, 0, 0, 1], 1).into()));
        }
    }

    #[test]
    fn a_peer_may_open_256_streams_in_total() {
        assert_eq!(Class::BY_ID.map(|class| ConnectionLimits::for_class(class).max_streams).iter().sum::<u32>(), 256);
    }
}
