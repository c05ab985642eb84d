//! Limits the connections per client, so that one client cannot use them all.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;

/// The number of open connections per client. A client is removed when its last connection closes, so the map never has
/// more entries than the server has connections.
#[derive(Default)]
pub(super) struct ClientConnections(Mutex<HashMap<IpAddr, u32>>);

/// A guard that counts one connection of a client until it is dropped.
pub(super) struct ConnectionSlot {
    client_connections: Arc<ClientConnections>,
    client: IpAddr,
}

impl ClientConnections {
    /// Counts a new connection of `client`, or returns `None` if the client already has `max`.
    pub(super) fn try_acquire(self: &Arc<Self>, client: IpAddr, max: u32) -> Option<ConnectionSlot> {
        let client = client_key(client);
        let mut counts = self.0.lock();
        let count = counts.entry(client).or_default();
        if *count >= max {
            return None;
        }
        *count += 1;
        Some(ConnectionSlot { client_connections: self.clone(), client })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.client_connections.0.lock();
        if let Some(count) = counts.get_mut(&self.client) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                counts.remove(&self.client);
            }
        }
    }
}

/// Returns the key under which a client is counted. IPv6 clients are grouped by /64, because one host can use that
/// entire prefix.
fn client_key(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_client_until_one_closes() {
        let client_connections = Arc::new(ClientConnections::default());
        let take = |client: &str| client_connections.try_acquire(client.parse().unwrap(), 2);
        let (first, _second) = (take("192.0.2.1").unwrap(), take("::ffff:192.0.2.1").unwrap());
        assert!(take("192.0.2.1").is_none());
        assert!(take("192.0.2.2").is_some(), "another client must have its own limit");
        drop(first);
        let _third = take("192.0.2.1").unwrap();
        let _v6 = (take("2001:db8::1").unwrap(), take("2001:db8::ffff").unwrap());
        assert!(take("2001:db8::2").is_none(), "addresses in one /64 must share a limit");
        assert!(take("2001:db8:0:1::1").is_some());
    }

    #[test]
    fn a_client_without_connections_is_removed() {
        let client_connections = Arc::new(ClientConnections::default());
        drop(client_connections.try_acquire("192.0.2.1".parse().unwrap(), 1));
        assert!(client_connections.0.lock().is_empty());
    }
}
