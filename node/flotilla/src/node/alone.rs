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

/// Of a node that is on a port of this machine which nobody was told of, and reaches nobody: in the state are rules, and
/// receivers of events, of a cluster that may well be alive.
fn config(data: &Path, region: &str) -> Config {
    let mut config = Config::for_folder(data.to_owned());
    config.node.region = region.to_owned();
    config.http.listen = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 0))];
    config.http.drain_delay_seconds = 0;
    config.upstream.is_drill = true;
    // What is to be pulled is not to make room first.
    let Watermarks { high_percent, low_percent } = Watermarks::NONE;
    (config.storage.high_watermark, config.storage.low_watermark) = (high_percent, low_percent);
    config
}

/// Serves what is in `folder`; an empty one founds a cluster. `host` has tasks of its own, which end with the node.
///
/// # Errors
/// [`NodeError`]: a port, the folder, or what is in it.
async fn start(config: Config, host: Host, folder: DataFolder, speaks: u16) -> Result<RunningNode, NodeError> {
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
