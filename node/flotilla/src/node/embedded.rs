//! Starts the temporary node on which a restore drill tests a backup. It runs in this process and has no peers.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use flotilla_api::ManagementRoutes;
use flotilla_recovery::{RunningNode, StartingNode};
use flotilla_runtime::Host;
use flotilla_server::{AppState, BoundListeners};
use flotilla_storage::{Watermarks, data_folder::DataFolder};
use flotilla_upstream::EnvironmentProxies;

use super::{NodeError, shutdown::shut_down};
use crate::{Addresses, AssembledNode, Config, Membership, ProcessContext, StartOptions, assemble};

/// Implements [`flotilla_recovery::StartNode`].
pub(crate) fn start_for_drill(host: Host, folder: DataFolder, region: String, max_level: u16) -> StartingNode {
    Box::pin(async move { Ok(Box::pin(start(config(folder.path(), &region), host, folder, max_level)).await?) })
}

/// Returns the configuration of the node that tests a backup. The node listens on a random loopback port.
///
/// It makes no outgoing connections. The backup contains the cache rules and webhooks of a cluster that may still be
/// running, and a test must not trigger them.
fn config(data: &Path, region: &str) -> Config {
    let mut config = Config::for_folder(data.to_owned());
    config.node.region = region.to_owned();
    config.http.listen = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 0))];
    config.http.drain_delay_seconds = 0;
    config.upstream.is_drill = true;
    config.scanning.enabled = false;
    // Disable background eviction, which could delete the blobs that the backup test is about to pull.
    let Watermarks { high_percent, low_percent } = Watermarks::NONE;
    (config.storage.high_watermark, config.storage.low_watermark) = (high_percent, low_percent);
    config
}

/// Starts a node that serves `folder`, creating a cluster if the folder is empty. `host` must have its own task set,
/// because stopping the node stops all of its tasks.
///
/// # Errors
/// A [`NodeError`] if a port cannot be bound, or the folder cannot be opened.
async fn start(config: Config, host: Host, folder: DataFolder, max_level: u16) -> Result<RunningNode, NodeError> {
    let bound = BoundListeners::bind(config.api_config())?;
    let address = *bound.addresses().first().expect("binding fails if there is no address");
    let credentials = folder.join("credentials");
    let membership = Membership { node_credentials: None, founded: false };
    let start_options = StartOptions { credentials: &credentials, init: true, membership };
    let context = ProcessContext {
        own_addresses: bound.all_addresses(),
        proxies: EnvironmentProxies::default(),
        addresses: Addresses::default(),
        max_level,
    };
    let assembled = assemble(&config, &host, &folder, start_options, context).await?;
    let AssembledNode { consensus, services, admin, blobs, registry, .. } = assembled;
    let app_state = AppState::new(services.clone(), admin, host.clone(), config.api_config(), registry);
    let server = bound.with_socket(&folder.join("admin.sock")).serve(app_state, &ManagementRoutes).await;
    Ok(RunningNode {
        host: host.clone(),
        consensus: consensus.clone(),
        blobs,
        address,
        stop: Box::pin(async move {
            server.drain().await;
            shut_down(&host, &services, &consensus, None).await;
            // The folder stays locked until the stores are closed.
            drop((consensus, services, server));
            drop(folder);
        }),
    })
}
