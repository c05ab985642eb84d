use std::{
    fmt,
    hash::{BuildHasher, RandomState},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::LazyLock,
};

use flotilla_registry::access::PrincipalArn;

use super::LimitsConfig;
use crate::Caller;

/// Hashes callers to find their place in the rate limit table. Its key is random, so an attacker cannot choose whose
/// token buckets to share.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The party that is charged for upstream work: a principal, or the source network of an anonymous caller.
#[derive(Clone, Debug)]
pub(crate) struct Payer {
    id: PayerId,
    key: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum PayerId {
    /// A network, as its first address and prefix length.
    Network(IpAddr, u8),
    /// Stands for all anonymous callers whose address is unknown. They share the rate limits of a single caller.
    UnknownAddress,
    Principal(PrincipalArn),
}

impl Payer {
    pub(super) fn of(caller: &Caller, config: &LimitsConfig) -> Self {
        let id = match caller.source_ip {
            _ if !caller.principal.is_anonymous() => PayerId::Principal(caller.principal.clone()),
            Some(address) => network(address, config),
            None => PayerId::UnknownAddress,
        };
        let key = HASHER.hash_one(&id);
        Self { id, key }
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        !matches!(self.id, PayerId::Principal(_))
    }

    pub(crate) fn key(&self) -> u64 {
        self.key
    }
}

impl fmt::Display for Payer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.id {
            PayerId::Network(address, prefix) => write!(f, "{address}/{prefix}"),
            PayerId::UnknownAddress => f.write_str("callers without an address"),
            PayerId::Principal(principal) => f.write_str(&principal.0),
        }
    }
}

fn network(address: IpAddr, config: &LimitsConfig) -> PayerId {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let prefix = config.ipv4_prefix.min(32);
            let mask = u32::MAX.checked_shl(32 - u32::from(prefix)).unwrap_or(0);
            PayerId::Network(Ipv4Addr::from_bits(address.to_bits() & mask).into(), prefix)
        }
        IpAddr::V6(address) => {
            let prefix = config.ipv6_prefix.min(128);
            let mask = u128::MAX.checked_shl(128 - u32::from(prefix)).unwrap_or(0);
            PayerId::Network(Ipv6Addr::from_bits(address.to_bits() & mask).into(), prefix)
        }
    }
}
