use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use flotilla_registry::Prefix;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Deserializer, de};

use crate::OidcIssuer;

/// The `[access]` section of the configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AccessConfig {
    pub anonymous: Anonymous,
    /// The OIDC issuers whose identity tokens can be exchanged for a role session.
    pub oidc: Vec<OidcIssuer>,
}

/// Permissions of callers without credentials. Anonymous access is off by default. When it is on, it is limited to
/// loopback addresses unless `networks` says otherwise.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Anonymous {
    /// Whether anonymous callers may pull. This covers stored images, and also images that a cache rule first has to
    /// import from its upstream.
    pub pull: bool,
    /// The networks that anonymous callers may come from. Other addresses are treated as if `pull` were false.
    pub networks: Vec<IpNet>,
    /// If set, anonymous callers may pull only from the repositories of these cache rules. Each rule is named by its
    /// prefix.
    #[serde(deserialize_with = "prefixes")]
    pub rules: Option<Vec<Prefix>>,
    /// Whether an anonymous pull may create a repository. If `false`, anonymous callers are limited to repositories
    /// that already exist. They can still pull new tags there.
    pub create_repositories: bool,
    /// Maximum upstream requests per minute that anonymous callers may cause, per source network. `None` uses the value
    /// in `[limits.anonymous]`.
    pub misses_per_minute: Option<u32>,
}

impl Default for Anonymous {
    fn default() -> Self {
        Self { pull: false, networks: loopback(), rules: None, create_repositories: true, misses_per_minute: None }
    }
}

impl Anonymous {
    /// Returns whether a caller at this address may pull without credentials. An unknown address is never allowed.
    pub(crate) fn allows_source(&self, source: Option<IpAddr>) -> bool {
        // A dual-stack socket reports IPv4 clients as mapped IPv6 addresses. Convert them so that they match IPv4
        // networks.
        let source = source.map(|address| address.to_canonical());
        self.pull && source.is_some_and(|address| self.networks.iter().any(|network| network.contains(&address)))
    }
}

fn loopback() -> Vec<IpNet> {
    let v4 = Ipv4Net::new(Ipv4Addr::new(127, 0, 0, 0), 8).map(IpNet::V4);
    let v6 = Ipv6Net::new(Ipv6Addr::LOCALHOST, 128).map(IpNet::V6);
    v4.into_iter().chain(v6).collect()
}

fn prefixes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Prefix>>, D::Error> {
    let texts = Option::<Vec<String>>::deserialize(deserializer)?;
    texts.map(|texts| texts.iter().map(|text| text.parse().map_err(de::Error::custom)).collect()).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_pulls_are_allowed_only_from_listed_networks() {
        let on = Anonymous { pull: true, ..Anonymous::default() };
        let lan = Anonymous { networks: vec!["10.0.0.0/8".parse().unwrap()], ..on.clone() };
        for (config, source, served) in [
            (&on, "127.0.0.1", true),
            (&on, "127.9.9.9", true),
            (&on, "::1", true),
            (&on, "::ffff:127.0.0.1", true),
            (&on, "10.1.2.3", false),
            (&on, "::2", false),
            (&lan, "10.1.2.3", true),
            (&lan, "::ffff:10.1.2.3", true),
            (&lan, "127.0.0.1", false),
            (&Anonymous::default(), "127.0.0.1", false),
        ] {
            assert_eq!(config.allows_source(Some(source.parse().unwrap())), served, "{source}");
        }
        assert!(!on.allows_source(None));
    }
}
