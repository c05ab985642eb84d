use std::{
    net::UdpSocket as Socket,
    time::{Duration, Instant},
};

use super::*;

struct Node {
    socket: Socket,
    index: NodeIndex,
    front: SocketAddr,
}

impl Node {
    fn of(shaper: &Shaper) -> Self {
        let socket = Socket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let (index, front) = shaper.add(socket.local_addr().unwrap());
        Self { socket, index, front }
    }

    fn send(&self, to: &Self, what: u64) {
        self.socket.send_to(&what.to_be_bytes(), to.front).unwrap();
    }

    /// Returns the number in the next datagram, and its sender.
    fn receive(&self) -> (u64, SocketAddr) {
        let mut buffer = [0; 8];
        let (_, from) = self.socket.recv_from(&mut buffer).unwrap();
        (u64::from_be_bytes(buffer), from)
    }
}

fn shaper_with_three_nodes() -> (Shaper, [Node; 3]) {
    let shaper = Shaper::start(1);
    let nodes = [(); 3].map(|()| Node::of(&shaper));
    (shaper, nodes)
}

#[test]
fn nodes_see_each_other_where_they_are_advertised() {
    let (_shaper, [a, b, c]) = shaper_with_three_nodes();
    for (i, (from, to)) in [(&a, &b), (&b, &a), (&c, &b)].into_iter().enumerate() {
        from.send(to, i as u64);
        assert_eq!(to.receive(), (i as u64, from.front));
    }
}

#[test]
fn cuts_are_directional_and_can_be_healed() {
    let (shaper, [a, b, c]) = shaper_with_three_nodes();
    shaper.cut_one_way(a.index, b.index);
    a.send(&b, 1);
    crate::wait_for("the cut to be counted", Duration::from_secs(60), || shaper.counts(a.index, b.index).cut == 1);
    b.send(&a, 2);
    assert_eq!(a.receive(), (2, b.front));
    shaper.heal();
    a.send(&b, 3);
    assert_eq!(b.receive(), (3, a.front), "a cut datagram must not arrive after healing");
    shaper.partition(&[a.index]);
    b.send(&c, 4);
    assert_eq!(c.receive().0, 4);
    a.send(&c, 5);
    c.send(&a, 6);
    crate::wait_for("both to be cut", Duration::from_secs(60), || {
        shaper.counts(a.index, c.index).cut == 1 && shaper.counts(c.index, a.index).cut == 1
    });
}

#[test]
fn datagrams_are_delayed_and_stay_in_order() {
    let (shaper, [a, b, _]) = shaper_with_three_nodes();
    let delay = Duration::from_millis(80);
    shaper.set_one_way(a.index, b.index, Link::delayed(delay).jitter(Duration::from_millis(20)));
    let start = Instant::now();
    (0..50).for_each(|i| a.send(&b, i));
    for i in 0..50 {
        assert_eq!(b.receive().0, i);
        assert!(start.elapsed() >= delay);
    }
    b.send(&a, 50);
    assert_eq!(a.receive().0, 50, "the other direction must still deliver");
}

#[test]
fn the_rate_limit_is_enforced() {
    let (shaper, [a, b, _]) = shaper_with_three_nodes();
    // Each datagram has 8 bytes, so 50 of them take 200 ms at this rate.
    shaper.set(a.index, b.index, Link::PERFECT.bits_per_second(16_000));
    let start = Instant::now();
    (0..50).for_each(|i| a.send(&b, i));
    (0..50).for_each(|i| assert_eq!(b.receive().0, i));
    assert!(start.elapsed() >= Duration::from_millis(195), "{:?}", start.elapsed());
}

#[test]
fn guests_are_answered_unless_the_node_is_isolated() {
    let (shaper, [a, b, _]) = shaper_with_three_nodes();
    let guest = Socket::bind("127.0.0.1:0").unwrap();
    guest.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    guest.send_to(&1_u64.to_be_bytes(), a.front).unwrap();
    let (what, seen_as) = a.receive();
    assert!(what == 1 && seen_as != b.front);
    a.socket.send_to(&2_u64.to_be_bytes(), seen_as).unwrap();
    let mut buffer = [0; 8];
    assert_eq!(guest.recv_from(&mut buffer).unwrap(), (8, a.front));
    shaper.isolate(a.index);
    guest.send_to(&3_u64.to_be_bytes(), a.front).unwrap();
    b.send(&a, 4);
    crate::wait_for("the node to be cut", Duration::from_secs(60), || shaper.counts(b.index, a.index).cut == 1);
    shaper.heal();
    b.send(&a, 5);
    assert_eq!(a.receive().0, 5, "a datagram to an isolated node must not arrive later");
}

#[test]
fn dropping_the_shaper_frees_its_ports() {
    let (shaper, [a, ..]) = shaper_with_three_nodes();
    drop(shaper);
    crate::wait_for("the port of the front to be free", Duration::from_secs(60), || Socket::bind(a.front).is_ok());
}
