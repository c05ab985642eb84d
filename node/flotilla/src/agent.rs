//! `flotilla agent`, which runs an agent until it is stopped.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::{Args, ValueHint};
use flotilla_agent::{AgentConfig, AgentError, RunningAgent};
use flotilla_base::ByteLen;
use flotilla_cli::ClientOptions;
use flotilla_runtime::{Host, signals::Signals};

use crate::{
    config::LogConfig,
    node::{NodeError, forbid_dumps},
    process::{log_output, open_files, systemd, telemetry},
};

/// Maximum number of threads that move bytes. Each costs memory on every machine, and four fill a link of 25 Gbit/s.
const MAX_WORKERS: usize = 4;

#[derive(Args)]
pub struct AgentArguments {
    /// Address for this machine's container engine
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:5000")]
    listen: SocketAddr,
    /// Folder for the cache; it is created if necessary, and may be deleted while the agent is stopped
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    data: PathBuf,
    /// Maximum size of the cache; of a larger blob, it keeps the latest parts
    #[arg(long, value_name = "SIZE", default_value = "10GiB")]
    cache_size: ByteLen,
    /// This machine's zone; agents prefer others in the same zone
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Address on which to mirror Docker Hub under its plain names, for dockerd's registry-mirrors
    #[arg(long, value_name = "ADDR")]
    mirror_listen: Option<SocketAddr>,
    /// Address for other agents; default: TCP port 5002, where they are sent to this machine's address on its route to
    /// the endpoint
    #[arg(long, value_name = "ADDR")]
    peer_listen: Option<SocketAddr>,
    /// Address and port at which other agents reach this one, if it is behind NAT
    #[arg(long, value_name = "ADDR")]
    peer_advertise: Option<SocketAddr>,
    /// Maximum bytes per second that this agent sends to others, such as 50MiB; default: no limit
    #[arg(long, value_name = "SIZE")]
    upload_limit: Option<ByteLen>,
}

/// Runs `flotilla agent` until it gets SIGTERM or SIGINT.
///
/// # Errors
/// Fails if the agent cannot start.
pub fn run(arguments: AgentArguments, client: ClientOptions) -> Result<(), NodeError> {
    let AgentArguments { listen, data, cache_size, zone, mirror_listen, peer_listen, peer_advertise, upload_limit } =
        arguments;
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let endpoints =
        if client.endpoint.is_empty() { Vec::from_iter(variable("FLOTILLA_ENDPOINT")) } else { client.endpoint };
    let ca_file = client.ca_file.or_else(|| variable("AWS_CA_BUNDLE").map(PathBuf::from));
    let zone = zone.unwrap_or_default();
    let config = AgentConfig {
        endpoints,
        ca_file,
        listen,
        mirror_listen,
        peer_listen,
        peer_advertise,
        upload_limit,
        folder: data,
        cache_size,
        zone,
    };
    telemetry::check(&LogConfig::default())?;
    telemetry::start(&LogConfig::default()).map_err(NodeError::Usage)?;
    forbid_dumps();
    open_files::raise_limit();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if variable("TOKIO_WORKER_THREADS").is_none() {
        runtime.worker_threads(std::thread::available_parallelism().map_or(1, usize::from).min(MAX_WORKERS));
    }
    let runtime = runtime.enable_all().on_thread_park(log_output::flush).build().map_err(NodeError::Runtime)?;
    let outcome = runtime.block_on(serve(config));
    runtime.shutdown_timeout(Duration::from_secs(1));
    log_output::flush();
    outcome
}

#[expect(clippy::print_stdout, reason = "prints the lines that scripts wait for")]
async fn serve(config: AgentConfig) -> Result<(), NodeError> {
    let mut signals = Signals::listen(true).map_err(NodeError::Signals)?;
    let host = Host::system();
    let agent = RunningAgent::start(config, host.clone()).await.map_err(|error| match error {
        AgentError::NoEndpoint
        | AgentError::Endpoint(_)
        | AgentError::Zone
        | AgentError::Advertised(_)
        | AgentError::UploadLimit => NodeError::Usage(error.to_string()),
        error => NodeError::Unusable(flotilla_base::causes(&error)),
    })?;
    println!("peer {}", agent.peer_address);
    agent.mirror_address.inspect(|address| println!("mirror http://{address}"));
    println!("ready http://{}", agent.address);
    systemd::ready();
    systemd::start_watchdog(&host);
    let signal = signals.next_stop().await;
    tracing::info!(signal, "stopping");
    systemd::stopping();
    tokio::select! {
        () = agent.stop() => {}
        _ = signals.next_stop() => {}
    }
    Ok(())
}
