//! Remembers the machines that agents have reported as stalling or lying. Such a machine still gets its blobs,
//! but no agent asks it for any.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;

use super::Machine;

const AVOIDED_FOR: Duration = Duration::from_secs(3600);
const MAX_AVOIDED: usize = 4_096;
/// Maximum number of machines that are avoided on the word of one address. A report cannot be checked, so a lying
/// machine could otherwise get all others avoided.
const MAX_PER_ACCUSER: usize = 4;
/// If this many machines that ask from one address are avoided, so are all others there. They are probably one machine
/// under many names.
const MAX_PER_ADDRESS: usize = 8;

/// Each avoided machine, with the time of the report and the address that it came from.
#[derive(Default)]
pub(crate) struct Avoided(BTreeMap<Machine, (Instant, IpAddr)>);

impl Avoided {
    pub(crate) fn contains(&self, machine: &Machine) -> bool {
        let first = Machine { seen: machine.seen, advertised: SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0) };
        let at_address = self.0.range(first..).take_while(|(other, _)| other.seen == machine.seen);
        let avoided =
            at_address.filter(|(_, (since, _))| since.elapsed() < AVOIDED_FOR).map(|(other, _)| other.advertised);
        // Another port makes no other machine, except on loopback.
        let is_same = |other: SocketAddr| {
            other == machine.advertised || (other.ip() == machine.advertised.ip() && !other.ip().is_loopback())
        };
        (1..).zip(avoided).any(|(count, other)| count >= MAX_PER_ADDRESS || is_same(other))
    }

    pub(crate) fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.0.keys().filter(|machine| self.contains(machine))
    }

    /// Records a report. Returns `false` if the machine is avoided already, or too many are.
    pub(crate) fn add(&mut self, machine: Machine, accuser: IpAddr) -> bool {
        if self.contains(&machine) {
            return false;
        }
        self.0.retain(|_, (since, _)| since.elapsed() < AVOIDED_FOR);
        let earlier = || self.0.iter().filter(|(_, (_, by))| *by == accuser);
        if earlier().count() >= MAX_PER_ACCUSER
            && let Some((&oldest, _)) = earlier().min_by_key(|(_, (since, _))| *since)
        {
            self.0.remove(&oldest);
        }
        self.0.len() < MAX_AVOIDED && self.0.insert(machine, (Instant::now(), accuser)).is_none()
    }
}
