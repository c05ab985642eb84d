//! Reserves ports for a test process. A port is chosen before its server starts, and stays reserved across the server's
//! restarts.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr as Name, UnixDatagram},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;

use crate::Rng;

/// The start of the port range, which lies below the kernel's ephemeral ports. The kernel therefore never reuses the
/// port of a stopped server, and a client cannot accidentally connect to itself.
const FIRST_PORT: u16 = 12_000;
const LAST_PORT: u16 = 31_999;

static RESERVATIONS: Mutex<Option<Reservations>> = Mutex::new(None);

struct Reservations {
    rng: Rng,
    /// One abstract Unix socket for each reserved port, used as a lock between test processes. The kernel releases it
    /// when the process exits. Without it, the port of a stopped server would look free to other tests.
    claims: Vec<UnixDatagram>,
}

/// Returns an address on 127.0.0.1 whose port is free for TCP and UDP. The port is reserved until this process exits.
///
/// # Panics
/// If no port is free.
pub fn free() -> SocketAddr {
    consecutive(1)
}

/// Like [`free`], but reserves `count` consecutive ports and returns the first.
///
/// # Panics
/// If no such range is free.
pub fn consecutive(count: u16) -> SocketAddr {
    let mut reservations = RESERVATIONS.lock();
    let reservations = reservations.get_or_insert_with(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
        Reservations { rng: Rng::new(u64::from(std::process::id()) << 32 ^ now as u64), claims: Vec::new() }
    });
    for _ in 0..1000 {
        let above = u16::try_from(reservations.rng.below(u64::from(LAST_PORT - FIRST_PORT - count))).expect("a port");
        let first = FIRST_PORT + above;
        let claims: Vec<UnixDatagram> = (first..first + count).map_while(claim).collect();
        if claims.len() == usize::from(count) {
            reservations.claims.extend(claims);
            return localhost(first);
        }
    }
    panic!("no free port");
}

fn localhost(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Reserves `port`. Returns `None` if another test has reserved it or it is in use.
fn claim(port: u16) -> Option<UnixDatagram> {
    let name = Name::from_abstract_name(format!("flotilla-test-port-{port}")).ok()?;
    let claim = UnixDatagram::bind_addr(&name).ok()?;
    let is_free = TcpListener::bind(localhost(port)).is_ok() && UdpSocket::bind(localhost(port)).is_ok();
    is_free.then_some(claim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_cannot_be_claimed_again_even_without_a_listener() {
        let row = consecutive(3);
        for port in row.port()..row.port() + 3 {
            assert!(TcpListener::bind(localhost(port)).is_ok(), "a reserved port must have no listener");
            assert!(claim(port).is_none(), "a reserved port must not be claimed again");
        }
    }
}
