use std::{fmt, net::IpAddr};

/// The reason why an address, a redirect or a token service is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockReason {
    /// A host named by an upstream resolves to a non-public address.
    #[error("{address} is {kind}, which upstream.allow_hosts or upstream.allow_networks must list")]
    Address { address: IpAddr, kind: AddressKind },
    /// A configured host name resolves to a cloud metadata service. This is blocked even though the operator chose the
    /// name, because someone else may control its DNS record.
    #[error("{address} is a metadata service, which a name must not lead to unless upstream.allow_networks lists it")]
    Metadata { address: IpAddr },
    #[error("it leads back to this node")]
    Own,
    #[error("this node runs a restore drill and makes no outgoing connections")]
    Drill,
    #[error("a redirect must not lead from https to http")]
    Downgrade,
    #[error("a redirect must not contain credentials")]
    Userinfo,
    #[error("a redirect must not have a fragment")]
    Fragment,
    #[error("too many redirects")]
    TooManyRedirects,
    #[error("its realm is not a plain http or https URL")]
    RealmUrl,
    #[error("the token service of an https registry must be https")]
    RealmDowngrade,
    #[error("a token service on another host, or without TLS, must be listed in realm_allow")]
    RealmPlain,
    #[error("a token service on another host must be listed in realm_allow")]
    RealmUnlisted,
}

/// The kind of an address that is not on the public internet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressKind {
    Unspecified,
    Loopback,
    LinkLocal,
    Metadata,
    /// RFC 1918 addresses, and IPv6 unique local addresses.
    Private,
    /// The carrier-grade NAT range (RFC 6598), which clouds also use internally.
    Shared,
    Multicast,
    /// Reserved for documentation, benchmarks or protocols, or unassigned.
    Reserved,
}

impl BlockReason {
    /// Returns the reason as a metric label.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Address { kind, .. } => kind.label(),
            Self::Metadata { .. } => AddressKind::Metadata.label(),
            Self::Own => "own",
            Self::Drill => "drill",
            Self::Downgrade | Self::RealmDowngrade => "downgrade",
            Self::Userinfo => "userinfo",
            Self::Fragment => "fragment",
            Self::TooManyRedirects => "redirects",
            Self::RealmUrl | Self::RealmPlain | Self::RealmUnlisted => "realm",
        }
    }
}

impl AddressKind {
    fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unspecified",
            Self::Loopback => "loopback",
            Self::LinkLocal => "link-local",
            Self::Metadata => "metadata",
            Self::Private => "private",
            Self::Shared => "shared",
            Self::Multicast => "multicast",
            Self::Reserved => "reserved",
        }
    }
}

impl fmt::Display for AddressKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unspecified => "unspecified",
            Self::Loopback => "on this machine",
            Self::LinkLocal => "link-local",
            Self::Metadata => "a metadata service",
            Self::Private => "private",
            Self::Shared => "in the carrier-grade NAT range",
            Self::Multicast => "multicast",
            Self::Reserved => "reserved",
        })
    }
}
