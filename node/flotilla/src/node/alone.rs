//! Starts the node of a restore drill, which runs in this process and has no peers.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use flotilla_api::{Bound, Door};
use flotilla_recovery::{RunningNode, StartingNode};
use flotilla_runtime::Host;
use flotilla_storage::{Watermarks, data_folder::DataFolder};

use super::{NodeError, ending::end};
use crate::{
    Addresses, Assembled, Beginning, Config, Standing, Surroundings, assemble, environment::EnvironmentProxies,
};

/// Implements [`flotilla_recovery::StartNode`].
pub(crate) fn start_for_drill(host: Host, folder: DataFolder, region: String, speaks: u16) -> StartingNode {
    Box::pin(async move { Ok(Box::pin(start(config(folder.path(), &region), host, folder, speaks)).await?) })
}

/// Returns the drill node's configuration: a random loopback port, and no outgoing connections. The restored state
/// contains the rules and webhooks of a cluster that may still be live.
fn config(data: &Path, region: &str) -> Config {
    let mut config = Config::for_folder(data.to_owned());
    config.node.region = region.to_owned();
    config.http.listen = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 0))];
    config.http.drain_delay_seconds = 0;
    config.upstream.is_drill = true;
    // Disable background eviction, which could delete the blobs that the drill is about to pull.
    let Watermarks { high_percent, low_percent } = Watermarks::NONE;
    (config.storage.high_watermark, config.storage.low_watermark) = (high_percent, low_percent);
    config
}

/// Starts a node that serves `folder`, creating a cluster if the folder is empty. `host` must have its own task set,
/// because stopping the node stops all of its tasks.
///
/// # Errors
/// A [`NodeError`] if a port cannot be bound, or the folder cannot be opened.
async fn start(config: Config, host: Host, folder: DataFolder, speaks: u16) -> Result<RunningNode, NodeError> {
    let bound = Bound::bind(config.doors())?;
    let address = *bound.addresses().first().expect("binding fails if there is no address");
    let credentials = folder.join("credentials");
    let standing = Standing { papers: None, founded: false };
    let beginning = Beginning { credentials: &credentials, init: true, standing };
    let surroundings = Surroundings {
        own_addresses: bound.all_addresses(),
        proxies: EnvironmentProxies::default(),
        addresses: Addresses::default(),
        speaks,
    };
    let assembled = assemble(&config, &host, &folder, beginning, surroundings).await?;
    let Assembled { consensus, services, admin, blobs, registry, .. } = assembled;
    let door = Door::new(services.clone(), admin, host.clone(), config.doors(), registry);
    let server = bound.with_socket(&folder.join("admin.sock")).serve(door).await;
    Ok(RunningNode {
        host: host.clone(),
        consensus: consensus.clone(),
        blobs,
        address,
        stop: Box::pin(async move {
            server.drain().await;
            end(&host, &services, &consensus, None).await;
            // The folder stays locked until the stores are closed.
            drop((consensus, services, server));
            drop(folder);
        }),
    })
}
