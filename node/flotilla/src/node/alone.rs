//! A node in this process that knows no others, for a drill or a test: whoever starts it ends it.

use std::{net::SocketAddr, sync::Arc};

use flotilla_api::{Bound, Door, Server};
use flotilla_consensus::Consensus;
use flotilla_runtime::Host;
use flotilla_service::Services;
use flotilla_storage::BlobStore;

use super::{NodeError, ending::end};
use crate::{
    Addresses, Assembled, Beginning, Config, Standing, Surroundings, assemble, data_folder::DataFolder,
    environment::EnvironmentProxies,
};

pub(crate) struct Alone {
    pub(crate) host: Host,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) blobs: BlobStore,
    /// The first one of the registry.
    pub(crate) address: SocketAddr,
    services: Arc<Services>,
    server: Server,
    _folder: DataFolder,
}

impl Alone {
    /// Serves what is in `folder`; an empty one founds a cluster. `host` has tasks of its own, which end with the node.
    ///
    /// # Errors
    /// [`NodeError`]: a port, the folder, or what is in it.
    pub(crate) async fn start(config: &Config, host: Host, folder: DataFolder, speaks: u16) -> Result<Self, NodeError> {
        let bound = Bound::bind(config.doors())?;
        let address = *bound.addresses().first().expect("nothing is bound without an address");
        let credentials = folder.join("credentials");
        let standing = Standing { papers: None, founded: false };
        let beginning = Beginning { credentials: &credentials, init: true, standing };
        let surroundings = Surroundings {
            own_addresses: bound.all_addresses(),
            proxies: EnvironmentProxies::default(),
            addresses: Addresses::default(),
            speaks,
        };
        let assembled = assemble(config, &host, &folder, beginning, surroundings).await?;
        let Assembled { consensus, services, admin, blobs, registry, .. } = assembled;
        let door = Door::new(services.clone(), admin, host.clone(), config.doors(), registry);
        let server = bound.with_socket(&folder.join("admin.sock")).serve(door).await;
        Ok(Self { host, consensus, blobs, address, services, server, _folder: folder })
    }

    /// Finishes what clients read, and closes everything.
    pub(crate) async fn stop(self) {
        self.server.drain().await;
        end(&self.host, &self.services, &self.consensus, None).await;
    }
}
