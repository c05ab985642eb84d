//! A node's life: assemble, bind, serve, wait for a signal, drain in order.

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

/// How long a node that lost its supervisor may take to stop.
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
    #[error("cannot start this program anew: start it again, and it continues where it was")]
    Restart(#[source] std::io::Error),
    #[error("cannot listen for signals")]
    Signals(#[source] std::io::Error),
    #[error("cannot find a free port for peers")]
    PeerPort(#[source] std::io::Error),
    #[error("the cluster does not let this node in any more: {0}")]
    NotLetIn(Refusal),
    #[error(transparent)]
    Dev(#[from] DevError),
}

/// How a node is started.
pub struct Plan {
    pub config: Config,
    /// Root's keys when a cluster is founded: taken from there, or written to it.
    pub credentials: PathBuf,
    pub init: bool,
    /// Ends when a cluster is founded, before anything is served.
    pub only_found: bool,
    /// Reads the configuration again on SIGHUP.
    pub reloader: Option<Reloader>,
    /// The end of standard input is a signal to stop.
    pub until_stdin_ends: bool,
    /// The highest level of the replicated state that this program applies.
    pub speaks: u16,
}

impl Plan {
    /// To serve what is there, and nothing else.
    pub fn of(config: Config, speaks: u16) -> Self {
        let credentials = config.node.data_dir.join("credentials");
        Self { config, credentials, init: false, only_found: false, reloader: None, until_stdin_ends: false, speaks }
    }
}

/// What a starting node tells whoever started it.
pub struct Ready<'a> {
    pub addresses: &'a [SocketAddr],
    pub mirror_addresses: &'a [SocketAddr],
    /// Without TLS.
    pub admin_addresses: &'a [SocketAddr],
    pub services: &'a Services,
    pub admin: &'a Admin,
    pub host: &'a Host,
    pub folder: &'a DataFolder,
    pub storage_max: ByteLen,
    pub tls: bool,
}

impl Ready<'_> {
    /// How a client on this machine reaches the node.
    pub fn url(&self, address: SocketAddr) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    pub fn local_node(&self) -> LocalNode<'_> {
        LocalNode { host: self.host, services: self.services, admin: self.admin, folder: self.folder }
    }
}

/// Runs a node until it is told to stop. `ready` is called when it serves, and has caught up or is isolated.
///
/// # Errors
/// [`NodeError`], before it serves.
pub fn run(plan: Plan, ready: impl AsyncFnOnce(Ready<'_>) -> Result<(), NodeError>) -> Result<(), NodeError> {
    let sockets = restart::inherited_sockets();
    let level = telemetry::start(&plan.config.log).map_err(|reason| ConfigError::Value { key: "log.level", reason })?;
    if !plan.config.node.core_dumps {
        forbid_dumps();
    }
    open_files::allow_all();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(NodeError::Runtime)?;
    let outcome = runtime.block_on(live(plan, sockets, level, ready));
    // What a second signal left behind must not hold the process.
    runtime.shutdown_timeout(Duration::from_secs(1));
    match outcome? {
        After::Nothing => Ok(()),
        After::SameAgain(sockets) => Err(NodeError::Restart(restart::same_again(&sockets))),
    }
}

/// A core dump holds what is sealed on disk, in the open. The limit on its size would not do: the kernel does not keep it
/// where dumps go to a program (core(5)), as to systemd's.
fn forbid_dumps() {
    if let Err(error) = rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "core dumps cannot be switched off; one would hold secrets");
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
    // That of a supervisor that was killed may still be stopping.
    let early = match plan.until_stdin_ends {
        true => Some(patiently(&plan.config.node.data_dir).await?),
        false => None,
    };
    // First of all: a busy port is told before a folder is touched.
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
                tracing::info!(signal, "stopped before it had joined again under a new id");
                Ok(After::Nothing)
            }
        },
    }
}

/// What the process does when its node has ended.
enum After {
    Nothing,
    /// It begins anew with the same command line, and the sockets that clients wait in.
    SameAgain(Vec<TcpListener>),
}

/// Waits for a process that is about to leave the folder.
async fn patiently(path: &Path) -> Result<DataFolder, FolderError> {
    let host = Host::system();
    let deadline = tokio::time::Instant::now() + LEFT_WITHIN;
    let mut is_told = false;
    loop {
        match take_folder(&host, path).await {
            Err(error @ FolderError::Used { .. }) if tokio::time::Instant::now() < deadline => {
                if !std::mem::replace(&mut is_told, true) {
                    tracing::warn!(%error, "waiting for that process to stop, half a minute at most");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            taken => return taken,
        }
    }
}

/// From an open folder to closed stores.
#[expect(clippy::too_many_arguments, reason = "what a process has, each once")]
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
    // A cluster that is to be joined may make this wait for long.
    let standing = tokio::select! {
        standing = member::take_place(host, folder, &wish) => standing?,
        () = bound.wait() => return Ok(End::Stopped),
        () = notify::ask_for_time() => return Ok(End::Stopped),
        signal = signals.next_stop() => {
            tracing::info!(signal, "stopped before it was a member");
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
            tracing::info!(signal, "stopped before it had taken over the cluster's state");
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
    // The node serves meanwhile, and obeys signals.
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
            tracing::warn!(signal, "stopped at once, at a signal while it was stopping");
            // What it was to be from now on its next start makes of it, too.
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

/// Says once what of this machine could hurt the node: `flotilla doctor` says it again. Beside the node's work.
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

/// Never, as long as the others let this node in. Cancel safe.
async fn not_let_in(refused: &mut Option<watch::Receiver<Option<Refusal>>>) -> Refusal {
    if let Some(refused) = refused
        && let Ok(refusal) = refused.wait_for(Option::is_some).await
        && let Some(refusal) = *refusal
    {
        return refusal;
    }
    std::future::pending().await
}

/// `flotilla cluster init`.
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
    if founded { Ok(()) } else { Err(NodeError::Usage(format!("{path} is of a cluster already"))) }
}

/// A port that is to be any is chosen before others are told of it.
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
