//! The life cycle of a node process: bind the ports, assemble the node, serve until a signal arrives, and shut down in
//! order.

mod alone;
mod ending;
mod restart;

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_admin::Admin;
use flotilla_api::{BindError, Bound, Door};
use flotilla_base::ByteLen;
use flotilla_cli::{DoctorOptions, Verdict};
use flotilla_consensus::Consensus;
use flotilla_dev::{DevError, LocalNode};
use flotilla_peer::Refusal;
use flotilla_recovery::parting;
use flotilla_runtime::{
    Host,
    signals::{Asked, Signals},
};
use flotilla_service::Services;
use flotilla_storage::data_folder::{DataFolder, FolderError};
use rustix::process::DumpableBehavior;
use tokio::sync::watch;

use self::ending::{End, after_turn, close_doors, end, refused_for_good};
use crate::{
    Addresses, Assembled, Beginning, Config, ConfigError, PeerPort, StartError, Surroundings, assemble, away,
    environment::EnvironmentProxies,
    member::{self, Wish},
    notify, open_files,
    passphrase::{self, PassphraseError},
    reload::Reloader,
    telemetry::{self, LogLevel},
};

pub(crate) use self::alone::start_for_drill;

/// How long to wait for a node whose supervisor died to stop and release the data folder.
const LEFT_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Passphrase(#[from] PassphraseError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("cannot start the runtime")]
    Runtime(#[source] std::io::Error),
    #[error("cannot restart this program: start it again manually, and it continues where it was")]
    Restart(#[source] std::io::Error),
    #[error("cannot listen for signals")]
    Signals(#[source] std::io::Error),
    #[error("cannot find a free port for peers")]
    PeerPort(#[source] std::io::Error),
    #[error("the cluster no longer admits this node: {0}")]
    NotLetIn(Refusal),
    #[error(transparent)]
    Dev(#[from] DevError),
}

/// The options for running a node.
pub struct Plan {
    pub config: Config,
    /// The file that root's keys are read from, or written to, when a cluster is created.
    pub credentials: PathBuf,
    pub init: bool,
    /// Whether to exit after creating the cluster, without serving.
    pub only_found: bool,
    /// Reloads the configuration on SIGHUP, if set.
    pub reloader: Option<Reloader>,
    /// Whether to stop when standard input is closed.
    pub until_stdin_ends: bool,
    /// The highest level of the replicated state that this program supports.
    pub speaks: u16,
}

impl Plan {
    /// Returns the options for serving an existing data folder, with all other options off.
    pub fn of(config: Config, speaks: u16) -> Self {
        let credentials = config.node.data_dir.join("credentials");
        Self { config, credentials, init: false, only_found: false, reloader: None, until_stdin_ends: false, speaks }
    }
}

/// The details of a node that has become ready, passed to the callback of [`run`].
pub struct Ready<'a> {
    pub addresses: &'a [SocketAddr],
    pub mirror_addresses: &'a [SocketAddr],
    /// The addresses of the admin listeners, which never use TLS.
    pub admin_addresses: &'a [SocketAddr],
    pub services: &'a Services,
    pub admin: &'a Admin,
    pub host: &'a Host,
    pub folder: &'a DataFolder,
    pub storage_max: ByteLen,
    pub tls: bool,
}

impl Ready<'_> {
    /// Returns the URL at which a client on this machine reaches the listener at `address`.
    pub fn url(&self, address: SocketAddr) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    pub fn local_node(&self) -> LocalNode<'_> {
        LocalNode { host: self.host, services: self.services, admin: self.admin, folder: self.folder }
    }
}

/// Runs a node until a signal stops it. Calls `ready` once the node is serving and has either caught up or found itself
/// isolated.
///
/// # Errors
/// A [`NodeError`] if the node cannot start, or the cluster no longer admits it.
pub fn run(plan: Plan, ready: impl AsyncFnOnce(Ready<'_>) -> Result<(), NodeError>) -> Result<(), NodeError> {
    let sockets = restart::inherited_sockets();
    let level = telemetry::start(&plan.config.log).map_err(|reason| ConfigError::Value { key: "log.level", reason })?;
    if !plan.config.node.core_dumps {
        forbid_dumps();
    }
    open_files::allow_all();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(NodeError::Runtime)?;
    let outcome = runtime.block_on(live(plan, sockets, level, ready));
    // Tasks abandoned after a second signal must not keep the process alive.
    runtime.shutdown_timeout(Duration::from_secs(1));
    match outcome? {
        After::Nothing => Ok(()),
        After::SameAgain(sockets) => Err(NodeError::Restart(restart::same_again(&sockets))),
    }
}

/// Disables core dumps, which would contain secrets in plaintext. A size limit is not enough, because the kernel
/// ignores it when dumps are piped to a program such as systemd's (see core(5)).
fn forbid_dumps() {
    if let Err(error) = rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "failed to disable core dumps, which would contain secrets");
    }
}

async fn live(
    plan: Plan,
    sockets: Vec<TcpListener>,
    level: LogLevel,
    ready: impl AsyncFnOnce(Ready<'_>) -> Result<(), NodeError>,
) -> Result<After, NodeError> {
    let mut signals = Signals::listen(plan.reloader.is_some()).map_err(NodeError::Signals)?;
    if plan.until_stdin_ends {
        signals.until_input_ends().map_err(NodeError::Signals)?;
    }
    if plan.only_found {
        found_only(&Host::system(), plan, &mut signals).await?;
        return Ok(After::Nothing);
    }
    let speaks = plan.speaks;
    let mut plan = plan;
    // The node of a killed supervisor may still be stopping, and holding the folder and the ports.
    let early = match plan.until_stdin_ends {
        true => Some(patiently(&plan.config.node.data_dir).await?),
        false => None,
    };
    // Bind the ports first, so that a busy port is reported before the data folder is modified.
    let bound = Bound::take_over(plan.config.doors(), sockets)?;
    if let Some(warning) = plan.config.plain_mirror_warning() {
        tracing::warn!("{warning}");
    }
    fix_ports(&mut plan.config.peer.listen).map_err(NodeError::PeerPort)?;
    let host = Host::system();
    let mut folder = match early {
        Some(folder) => folder,
        None => take_folder(&host, &plan.config.node.data_dir).await?,
    };
    folder.passphrase = passphrase::for_keyring(&host, &plan.config.node, &folder).await?;
    let addresses = Addresses::of(&plan.config, &bound.addresses());
    match life(plan, &host, &mut folder, &addresses, bound, &mut signals, &level, ready).await? {
        End::Stopped => Ok(After::Nothing),
        End::Again(sockets) => Ok(After::SameAgain(sockets)),
        End::Rejoin { others, is_lost, epoch } => tokio::select! {
            rejoined = member::rejoin(&host, &mut folder, &addresses, speaks, others, is_lost, Some(epoch)) => {
                rejoined.map_err(StartError::from)?;
                Ok(After::SameAgain(Vec::new()))
            }
            () = notify::ask_for_time() => Ok(After::Nothing),
            signal = signals.next_stop() => {
                tracing::info!(signal, "stopped before rejoining under a new id");
                Ok(After::Nothing)
            }
        },
    }
}

/// What the process does after its node has stopped.
enum After {
    Nothing,
    /// Re-execute with the same command line, passing on these listening sockets so that clients can keep connecting.
    SameAgain(Vec<TcpListener>),
}

/// Locks the data folder, waiting up to [`FOLDER_RELEASE_TIMEOUT`] for another process to release it.
async fn patiently(path: &Path) -> Result<DataFolder, FolderError> {
    let host = Host::system();
    let deadline = tokio::time::Instant::now() + LEFT_WITHIN;
    let mut is_told = false;
    loop {
        match take_folder(&host, path).await {
            Err(error @ FolderError::Used { .. }) if tokio::time::Instant::now() < deadline => {
                if !std::mem::replace(&mut is_told, true) {
                    tracing::warn!(%error, "waiting up to 30 s for the other process to stop");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            taken => return taken,
        }
    }
}

/// Runs a node in a locked data folder, from establishing its membership to closing its stores.
#[expect(clippy::too_many_arguments, reason = "the arguments are the process's distinct resources")]
async fn life(
    plan: Plan,
    host: &Host,
    folder: &mut DataFolder,
    addresses: &Addresses,
    bound: Bound,
    signals: &mut Signals,
    level: &LogLevel,
    ready: impl AsyncFnOnce(Ready<'_>) -> Result<(), NodeError>,
) -> Result<End, NodeError> {
    let Plan { config, credentials, init, mut reloader, speaks, until_stdin_ends, .. } = plan;
    let wish = Wish { config: &config, addresses, credentials: &credentials, init, speaks };
    // Joining a cluster may wait for a long time, so keep handling signals.
    let standing = tokio::select! {
        standing = member::take_place(host, folder, &wish) => standing?,
        () = bound.wait() => return Ok(End::Stopped),
        () = notify::ask_for_time() => return Ok(End::Stopped),
        signal = signals.next_stop() => {
            tracing::info!(signal, "stopped before becoming a member");
            return Ok(End::Stopped);
        }
    };
    let surroundings = Surroundings {
        own_addresses: bound.all_addresses(),
        proxies: EnvironmentProxies::of_process(),
        addresses: addresses.clone(),
        speaks,
    };
    let beginning = Beginning { credentials: &credentials, init, standing };
    let assembled = assemble(&config, host, folder, beginning, surroundings).await?;
    let Assembled { consensus, services, admin, port, registry, storage_max, .. } = assembled;
    let mut refused = port.as_ref().map(PeerPort::refused);
    let taken_over = async {
        if port.is_some() {
            member::until_taken_over(&mut consensus.view(), folder.record.node).await;
            parting::end(host, folder.path(), &consensus.view().load()).await;
        }
    };
    tokio::select! {
        () = taken_over => {}
        () = bound.wait() => return Ok(End::Stopped),
        () = notify::ask_for_time() => return Ok(End::Stopped),
        refusal = not_let_in(&mut refused) => {
            end(host, &services, &consensus, port.as_ref()).await;
            return refused_for_good(refusal, &consensus, folder.record.node);
        }
        signal = signals.next_stop() => {
            tracing::info!(signal, "stopped before receiving the cluster's state");
            end(host, &services, &consensus, port.as_ref()).await;
            return Ok(End::Stopped);
        }
    }
    if let Some(known) = consensus.view().load().cluster.get(folder.record.node) {
        member::warn_if_moved(&known.record, &config.node);
    }
    let door = Door::new(services.clone(), admin.clone(), host.clone(), config.doors(), registry);
    let server = bound.with_socket(&folder.join("admin.sock")).serve(door).await;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node = %folder.record.node,
        name = config.node.name,
        region = config.node.region,
        listen = ?server.addresses(),
        mirror = ?server.mirror_addresses(),
        admin = ?server.admin_addresses(),
        peers = ?addresses.peer,
        %storage_max,
        "serving"
    );
    let told = Ready {
        addresses: server.addresses(),
        mirror_addresses: server.mirror_addresses(),
        admin_addresses: server.admin_addresses(),
        services: &services,
        admin: &admin,
        host,
        folder,
        storage_max,
        tls: config.http.tls.is_some(),
    };
    // The node already serves requests and handles signals while it waits to become ready.
    let mut announce = Some((ready, told));
    let mut outcome = loop {
        let asked = tokio::select! {
            asked = signals.next() => asked,
            () = until_ready(&consensus), if announce.is_some() => {
                if let Some((ready, told)) = announce.take() {
                    ready(told).await?;
                }
                notify::ready();
                notify::watch(host);
                if reloader.is_some() && !until_stdin_ends {
                    look_at_machine(host, folder.path());
                }
                continue;
            }
            refusal = not_let_in(&mut refused) => break refused_for_good(refusal, &consensus, folder.record.node),
            turn = consensus.turned() => break Ok(after_turn(turn, &consensus, folder.record.node)),
        };
        match asked {
            Asked::Stop(signal) => {
                tracing::info!(signal, "stopping: new requests are refused, running ones may finish");
                break Ok(End::Stopped);
            }
            Asked::Reload => {
                notify::reloading();
                if let Some(reloader) = &mut reloader {
                    reloader.reload(host, &server, level).await;
                }
                if announce.is_none() {
                    notify::ready();
                }
            }
        }
    };
    match &outcome {
        Ok(End::Again(_) | End::Rejoin { .. }) => notify::beginning_anew(),
        Ok(End::Stopped) | Err(_) => notify::stopping(),
    }
    if let Some(port) = &port {
        port.leave();
    }
    let drained = async {
        let told = async {
            if port.is_some() {
                away::leave(host, &consensus, folder.record.node).await;
            }
        };
        tokio::join!(close_doors(&server, &mut outcome), told);
        end(host, &services, &consensus, port.as_ref()).await
    };
    tokio::select! {
        finished = drained => {
            tracing::info!(all_tasks_ended = finished, "stopped");
            outcome
        }
        signal = signals.next_stop() => {
            tracing::warn!(signal, "stopped immediately by a signal during shutdown");
            // Skipping a pending restart or rejoin is safe, because the next start performs it.
            outcome.map(|_| End::Stopped)
        }
    }
}

/// Waits until the node has caught up or is isolated, for as long as that takes. Cancel safe.
async fn until_ready(consensus: &Consensus) {
    tokio::select! {
        biased;
        () = consensus.until_ready() => {}
        () = notify::ask_for_time() => {}
    }
    if consensus.is_isolated() {
        tracing::warn!("this node is isolated: it hears no leader, and serves what it has, which may be old");
    }
}

/// Runs the machine checks of `flotilla doctor` once in the background, and logs each warning or failure.
fn look_at_machine(host: &Host, data: &Path) {
    let options = DoctorOptions { data: Some(data.to_owned()), ..DoctorOptions::default() };
    let (blocking, runtime) = (host.blocking, tokio::runtime::Handle::current());
    host.tasks.spawn("machine", async move {
        let checks = blocking.run(move || runtime.block_on(flotilla_cli::examine_machine(&options))).await;
        for check in checks.iter().filter(|check| matches!(check.verdict, Verdict::Warning | Verdict::Failed)) {
            let fix = check.fix.as_deref().unwrap_or_default();
            tracing::warn!(check = check.name, found = check.found, fix, "this machine is not set up well for a node");
        }
    });
}

/// Waits until the other nodes permanently refuse this node. Never completes otherwise. Cancel safe.
async fn not_let_in(refused: &mut Option<watch::Receiver<Option<Refusal>>>) -> Refusal {
    if let Some(refused) = refused
        && let Ok(refusal) = refused.wait_for(Option::is_some).await
        && let Some(refusal) = *refusal
    {
        return refusal;
    }
    std::future::pending().await
}

/// Runs `flotilla cluster init`: creates the cluster, then returns without serving.
async fn found_only(host: &Host, plan: Plan, signals: &mut Signals) -> Result<(), NodeError> {
    let Plan { mut config, credentials, speaks, .. } = plan;
    fix_ports(&mut config.peer.listen).map_err(NodeError::PeerPort)?;
    let mut folder = take_folder(host, &config.node.data_dir).await?;
    folder.passphrase = passphrase::for_keyring(host, &config.node, &folder).await?;
    let addresses = Addresses::of(&config, &config.http.listen);
    let founding = async {
        let wish = Wish { config: &config, addresses: &addresses, credentials: &credentials, init: true, speaks };
        let standing = member::take_place(host, &mut folder, &wish).await?;
        if standing.papers.is_some() {
            return Ok(standing.founded);
        }
        let beginning = Beginning { credentials: &credentials, init: true, standing };
        let surroundings = Surroundings {
            own_addresses: vec![],
            proxies: EnvironmentProxies::default(),
            addresses: addresses.clone(),
            speaks,
        };
        let assembled = assemble(&config, host, &folder, beginning, surroundings).await?;
        end(host, &assembled.services, &assembled.consensus, None).await;
        Ok::<_, NodeError>(assembled.founded)
    };
    let founded = tokio::select! {
        founded = founding => founded?,
        signal = signals.next_stop() => return Err(NodeError::Usage(format!("stopped by {signal}"))),
    };
    let path = folder.path().display();
    if founded { Ok(()) } else { Err(NodeError::Usage(format!("{path} already belongs to a cluster"))) }
}

/// Replaces each port 0 with a free UDP port, because the port must be known before it is advertised.
fn fix_ports(addresses: &mut [SocketAddr]) -> std::io::Result<()> {
    for address in addresses.iter_mut().filter(|address| address.port() == 0) {
        *address = UdpSocket::bind(*address)?.local_addr()?;
    }
    Ok(())
}

async fn take_folder(host: &Host, path: &Path) -> Result<DataFolder, FolderError> {
    let (taker, path) = (host.clone(), path.to_owned());
    host.blocking.run(move || DataFolder::take(&taker, &path)).await
}
