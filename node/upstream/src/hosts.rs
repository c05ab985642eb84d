//! The settings of individual upstream hosts, which a reload of the configuration replaces.

use std::{collections::BTreeMap, sync::Arc};

use rustls::ClientConfig;
use url::Url;

use crate::{
    HostConfig, UpstreamConfigError,
    net::{
        origin::{UrlOrigin, authority},
        tls::TrustedRoots,
    },
};

/// The checked entries of `upstream.hosts`, by canonical name.
pub struct Hosts {
    pub(crate) configs: BTreeMap<String, HostConfig>,
    /// The TLS configurations of the hosts that have their own CA file.
    pub(crate) tls: BTreeMap<String, Arc<ClientConfig>>,
}

impl Hosts {
    /// Reads the hosts' CA files.
    pub(crate) fn load(
        configs: BTreeMap<String, HostConfig>,
        trust: &TrustedRoots,
    ) -> Result<Self, UpstreamConfigError> {
        let mut tls = BTreeMap::new();
        for (name, host) in &configs {
            if let Some(path) = &host.ca_file {
                tls.insert(name.clone(), trust.with_ca(name, path)?);
            }
        }
        Ok(Self { configs, tls })
    }

    /// Returns the base URL and origin for requests to `host`.
    pub(crate) fn base(&self, host: &str) -> Option<(Url, UrlOrigin)> {
        let url = match self.configs.get(host).and_then(|config| config.base_url.clone()) {
            Some(url) => url,
            None => Url::parse(&format!("https://{}/", authority(host)?)).ok()?,
        };
        let origin = UrlOrigin::of(&url)?;
        Some((url, origin))
    }

    pub(crate) fn origins(&self) -> Vec<UrlOrigin> {
        self.configs.keys().filter_map(|name| self.base(name)).map(|(_, origin)| origin).collect()
    }

    /// Returns whether the clients of `host` fit both settings. A CA file may have new content under its old name.
    pub(crate) fn agree_on(&self, other: &Self, host: &str) -> bool {
        self.configs.get(host) == other.configs.get(host) && !self.tls.contains_key(host)
    }
}
