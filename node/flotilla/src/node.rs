//! The life cycle of a node process: bind the ports, assemble the node, serve until a signal arrives, and shut down in
//! order.

mod embedded;
mod restart;
mod shutdown;

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
    pin::Pin,
    time::Duration,
};

use flotilla_admin::Admin;
use flotilla_api::ManagementRoutes;
use flotilla_base::ByteLen;
use flotilla_cli::{CheckStatus, DoctorOptions};
use flotilla_consensus::Consensus;
use flotilla_dev::{DevError, LocalNode};
use flotilla_peer::{EnrolError, PeerRefusal};
use flotilla_recovery::{Schedule, ScheduleParts, divergence_point};
use flotilla_runtime::{
    Host, Publisher,
    signals::{SignalRequest, Signals},
};
use flotilla_server::{AppState, BindError, BoundListeners};
use flotilla_service::Services;
use flotilla_storage::data_folder::{DataFolder, FolderError};
use flotilla_upstream::EnvironmentProxies;
use futures_util::future::OptionFuture;
use rustix::process::DumpableBehavior;

pub(crate) use self::embedded::start_for_drill;
use self::shutdown::{StopOutcome, close_listeners, shut_down, until_restart};
use crate::{
    Addresses, AssembledNode, Config, ConfigError, MemberError, ProcessContext, StartError, StartOptions, assemble,
    config::reload::{LiveParts, Reloader, report_warnings},
    member,
    member::{MembershipOptions, maintenance},
    passphrase,
    passphrase::PassphraseError,
    process::{log_output, open_files, systemd, telemetry, telemetry::LogLevel},
};

/// How long to wait for a previous node process to release the data folder. Such a process may still be shutting down
/// after its supervisor was killed.
const FOLDER_RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{0}")]
    Usage(String),
    /// The configuration names a file or folder that cannot be used. It may become usable later.
    #[error("{0}")]
    Unusable(String),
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
    NotAdmitted(PeerRefusal),
    #[error(transparent)]
    Dev(#[from] DevError),
}

impl NodeError {
    /// Returns whether the cluster has removed this node. A node whose certificate has expired learns that at renewal.
    fn is_removal(&self) -> bool {
        matches!(
            self,
            Self::NotAdmitted(PeerRefusal::Removed)
                | Self::Start(StartError::Member(MemberError::Enrol(EnrolError::Refused {
                    refusal: PeerRefusal::Removed,
                    ..
                })))
        )
    }
}

/// The options for running a node.
pub struct RunOptions {
    pub config: Config,
    /// The file that root's keys are read from, or written to, when a cluster is created.
    pub credentials: PathBuf,
    pub init: bool,
    /// Whether to exit after creating the cluster, without serving.
    pub init_only: bool,
    /// Reloads the configuration on SIGHUP, if set.
    pub reloader: Option<Reloader>,
    /// Whether to stop when standard input is closed.
    pub until_stdin_ends: bool,
    /// The highest level that this program supports.
    pub max_level: u16,
}

impl RunOptions {
    /// Returns the options for serving an existing data folder, with all other options off.
    pub fn of(config: Config, max_level: u16) -> Self {
        // A bare file name has no folder that could be synced.
        let with_folder =
            |file: &PathBuf| if file.iter().count() == 1 { Path::new(".").join(file) } else { file.clone() };
        let configured = config.cluster.root_credentials_file.as_ref().map(with_folder);
        let credentials = configured.unwrap_or_else(|| config.node.data_dir.join("credentials"));
        Self { config, credentials, init: false, init_only: false, reloader: None, until_stdin_ends: false, max_level }
    }
}

/// The details of a node that has become ready, passed to the callback of [`run`].
pub struct ReadyNode<'a> {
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

impl ReadyNode<'_> {
    /// Returns the URL at which a client on this machine reaches the listener at `address`.
    pub fn url(&self, address: SocketAddr) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    pub fn local_node(&self) -> LocalNode<'_> {
        LocalNode { host: self.host, services: self.services, admin: self.admin, folder: self.folder }
    }
}

/// The `ready` callback of [`run`] as a trait object. This keeps the large functions that run a node from being generic
/// and compiled again for each caller.
trait OnReady {
    fn call<'a>(&'a self, node: ReadyNode<'a>) -> Pin<Box<dyn Future<Output = Result<(), NodeError>> + 'a>>;
}

impl<F: AsyncFn(ReadyNode<'_>) -> Result<(), NodeError>> OnReady for F {
    fn call<'a>(&'a self, node: ReadyNode<'a>) -> Pin<Box<dyn Future<Output = Result<(), NodeError>> + 'a>> {
        Box::pin(self(node))
    }
}

/// Runs a node until a signal stops it. Calls `ready` once the node is serving and has either caught up with the leader
/// or found that it cannot reach one.
///
/// # Errors
/// A [`NodeError`] if the node cannot start, or the cluster no longer admits it.
pub fn run(
    run_options: RunOptions,
    ready: impl AsyncFn(ReadyNode<'_>) -> Result<(), NodeError>,
) -> Result<(), NodeError> {
    let sockets = restart::inherited_sockets();
    let level =
        telemetry::start(&run_options.config.log).map_err(|reason| ConfigError::Value { key: "log.level", reason })?;
    if !run_options.config.node.core_dumps {
        forbid_dumps();
    }
    open_files::raise_limit();

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().on_thread_park(log_output::flush).build();
    let runtime = runtime.map_err(NodeError::Runtime)?;
    let outcome = runtime.block_on(run_process(run_options, sockets, level, &ready));
    // Do not let leftover tasks keep the process alive. There can be some if a second stop signal, such as another
    // Ctrl-C, cut the orderly shutdown short.
    runtime.shutdown_timeout(Duration::from_secs(1));
    log_output::flush();
    match outcome? {
        NextAction::Exit => Ok(()),
        NextAction::Reexec(sockets) => Err(NodeError::Restart(restart::reexec(&sockets))),
    }
}

/// Disables core dumps, which would contain secrets in plaintext. A size limit is not enough, because the kernel
/// ignores it when dumps are piped to a program such as systemd's (see core(5)).
pub(crate) fn forbid_dumps() {
    if let Err(error) = rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "failed to disable core dumps, which would contain secrets");
    }
}

async fn run_process(
    run_options: RunOptions,
    sockets: Vec<TcpListener>,
    level: LogLevel,
    ready: &dyn OnReady,
) -> Result<NextAction, NodeError> {
    let mut signals = Signals::listen(run_options.reloader.is_some()).map_err(NodeError::Signals)?;
    if run_options.until_stdin_ends {
        signals.until_input_ends().map_err(NodeError::Signals)?;
    }
    if run_options.init_only {
        init_cluster(&Host::system(), run_options, &mut signals).await?;
        return Ok(NextAction::Exit);
    }
    let mut run_options = run_options;
    // If a supervisor such as `flotilla dev` started this node, wait until the data folder is free. A previous
    // supervisor may have been killed. Its node may then still be shutting down, and holding the folder and the ports.
    let locked_folder = match run_options.until_stdin_ends {
        true => Some(acquire_folder_with_retry(&run_options.config.node.data_dir).await?),
        false => None,
    };
    for warning in run_options.config.warnings() {
        tracing::warn!("{warning}");
    }
    run_options.config.check_for_start().await.map_err(NodeError::Unusable)?;
    open_files::limit_connections(&mut run_options.config);
    // Bind the ports first, so that a busy port is reported before the data folder is modified.
    let bound = BoundListeners::take_over(run_options.config.api_config(), sockets)?;
    choose_free_ports(&mut run_options.config.peer.listen).map_err(NodeError::PeerPort)?;
    let host = Host::system();
    let mut folder = match locked_folder {
        Some(folder) => folder,
        None => acquire_folder(&host, &run_options.config.node.data_dir).await?,
    };
    folder.passphrase = passphrase::for_keyring(&host, &run_options.config.node, &folder).await?;
    let addresses = Addresses::of(&run_options.config, &bound.addresses());
    let has_bootstrap_secret = run_options.config.cluster.bootstrap_secret_file.is_some();
    let outcome = run_node(run_options, &host, &mut folder, &addresses, bound, &mut signals, &level, ready).await;
    if has_bootstrap_secret && outcome.as_ref().is_err_and(NodeError::is_removal) {
        member::forget_membership(&host, &folder).await.map_err(StartError::from)?;
    }
    match outcome? {
        StopOutcome::Stopped => Ok(NextAction::Exit),
        StopOutcome::Restart(sockets) => Ok(NextAction::Reexec(sockets)),
    }
}

/// The process's next step after its node has stopped.
enum NextAction {
    Exit,
    /// Re-execute with the same command line, passing on these listening sockets so that clients can keep connecting.
    Reexec(Vec<TcpListener>),
}

/// Locks the data folder, waiting up to [`FOLDER_RELEASE_TIMEOUT`] for another process to release it.
async fn acquire_folder_with_retry(path: &Path) -> Result<DataFolder, FolderError> {
    let host = Host::system();
    let deadline = tokio::time::Instant::now() + FOLDER_RELEASE_TIMEOUT;
    let mut has_warned = false;
    loop {
        match acquire_folder(&host, path).await {
            Err(error @ FolderError::InUse { .. }) if tokio::time::Instant::now() < deadline => {
                if !std::mem::replace(&mut has_warned, true) {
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
async fn run_node(
    run_options: RunOptions,
    host: &Host,
    folder: &mut DataFolder,
    addresses: &Addresses,
    bound: BoundListeners,
    signals: &mut Signals,
    level: &LogLevel,
    ready: &dyn OnReady,
) -> Result<StopOutcome, NodeError> {
    let RunOptions { config, credentials, init, mut reloader, max_level, until_stdin_ends, .. } = run_options;
    let options = MembershipOptions { config: &config, addresses, credentials: &credentials, init, max_level };
    // Joining a cluster may wait for a long time, so keep handling signals.
    let membership = tokio::select! {
        membership = member::establish_membership(host, folder, &options) => membership?,
        () = bound.serve_while_joining() => return Ok(StopOutcome::Stopped),
        () = systemd::extend_start_timeout() => return Ok(StopOutcome::Stopped),
        signal = signals.next_stop() => {
            tracing::info!(signal, "stopped before becoming a member");
            return Ok(StopOutcome::Stopped);
        }
    };
    let context = ProcessContext {
        own_addresses: bound.all_addresses(),
        proxies: EnvironmentProxies::from_env(),
        addresses: addresses.clone(),
        max_level,
    };
    let start_options = StartOptions { credentials: &credentials, init, membership };
    let assembled = assemble(&config, host, folder, start_options, context).await?;
    let AssembledNode { consensus, services, admin, port, rejoin, registry, storage_max, upstreams, .. } = assembled;
    let mut restart = Box::pin(until_restart(&consensus, port.as_ref().zip(rejoin.as_ref())));
    let state_received = async {
        if port.is_some() {
            member::wait_for_state(&consensus, folder.record.node).await;
            divergence_point::end(host, folder.path(), &consensus.view().load()).await;
        }
    };
    tokio::select! {
        () = state_received => {}
        () = bound.serve_while_joining() => return Ok(StopOutcome::Stopped),
        () = systemd::extend_start_timeout() => return Ok(StopOutcome::Stopped),
        outcome = &mut restart => {
            shut_down(host, &services, &consensus, port.as_ref()).await;
            return outcome;
        }
        signal = signals.next_stop() => {
            tracing::info!(signal, "stopped before receiving the cluster's state");
            shut_down(host, &services, &consensus, port.as_ref()).await;
            return Ok(StopOutcome::Stopped);
        }
    }
    let record = consensus.view().load().cluster.get(folder.record.node).cloned();
    report_warnings(&admin, record.iter().flat_map(|it| member::drift_warnings(it, &config.node)).collect());
    let app_state = AppState::new(services.clone(), admin.clone(), host.clone(), config.api_config(), registry);
    let server = bound.with_socket(&folder.join("admin.sock")).serve(app_state, &ManagementRoutes).await;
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
    let (backup, settings) = Publisher::new(config.backup_settings(&upstreams));
    let live = LiveParts {
        host,
        server: &server,
        level,
        services: &services,
        admin: &admin,
        upstreams: &upstreams,
        backup,
        record,
    };
    let schedule = Schedule::start(ScheduleParts {
        node: folder.record.node,
        host: host.clone(),
        consensus: consensus.clone(),
        backups: admin.backups.clone(),
        data: folder.path().to_owned(),
        settings,
    });
    let ready_node = ReadyNode {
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
    let mut announce = Some(ready_node);
    let mut outcome = loop {
        let request = tokio::select! {
            request = signals.next() => request,
            Some(()) = OptionFuture::from(reloader.as_mut().map(|it| it.until_replaced(host))) => SignalRequest::Reload,
            () = until_ready(&consensus, &admin), if announce.is_some() => {
                if let Some(ready_node) = announce.take() {
                    ready.call(ready_node).await?;
                }
                systemd::ready();
                systemd::start_watchdog(host);
                if reloader.is_some() && !until_stdin_ends {
                    check_machine(host, folder.path());
                }
                continue;
            }
            outcome = &mut restart => break outcome,
        };
        match request {
            SignalRequest::Stop(signal) => {
                tracing::info!(signal, "stopping: new requests are refused, running ones may finish");
                break Ok(StopOutcome::Stopped);
            }
            SignalRequest::Reload => {
                systemd::reloading();
                if let Some(reloader) = &mut reloader {
                    Box::pin(reloader.reload(&live)).await;
                }
                if announce.is_none() {
                    systemd::ready();
                }
            }
        }
    };
    match &outcome {
        Ok(StopOutcome::Restart(_)) => systemd::restarting(),
        Ok(StopOutcome::Stopped) | Err(_) => systemd::stopping(),
    }
    if let Some(port) = &port {
        port.mark_draining();
    }
    let drained = async {
        let notified = async {
            if port.is_some() {
                maintenance::begin(host, &consensus, folder.record.node).await;
            }
        };
        tokio::join!(close_listeners(&server, &mut outcome), notified, schedule.stop());
        shut_down(host, &services, &consensus, port.as_ref()).await
    };
    tokio::select! {
        finished = drained => {
            tracing::info!(all_tasks_ended = finished, "stopped");
            outcome
        }
        signal = signals.next_stop() => {
            tracing::warn!(signal, "stopped immediately by a signal during shutdown");
            // Skipping a pending restart is safe, because the next start does its work.
            outcome.map(|_| StopOutcome::Stopped)
        }
    }
}

/// Waits without a timeout until the node has caught up with the leader, or has found that it cannot reach one. Cancel
/// safe.
async fn until_ready(consensus: &Consensus, admin: &Admin) {
    let catch_up = async {
        consensus.until_ready().await;
        while admin.local.is_checking_missed_blobs() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        biased;
        () = catch_up => {}
        () = systemd::extend_start_timeout() => {}
    }
    if consensus.is_isolated() {
        tracing::warn!("this node is isolated: it hears no leader, and serves what it has, which may be old");
    }
}

/// Runs the machine checks of `flotilla doctor` once in the background, and logs each warning or failure.
fn check_machine(host: &Host, data: &Path) {
    let options = DoctorOptions { data: Some(data.to_owned()), ..DoctorOptions::default() };
    let (blocking, runtime) = (host.blocking, tokio::runtime::Handle::current());
    host.tasks.spawn("machine", async move {
        let checks = blocking.run(move || runtime.block_on(flotilla_cli::examine_machine(&options))).await;
        for check in checks.iter().filter(|check| matches!(check.verdict, CheckStatus::Warning | CheckStatus::Failed)) {
            let fix = check.fix.as_deref().unwrap_or_default();
            tracing::warn!(check = check.name, found = check.found, fix, "this machine is not set up well for a node");
        }
    });
}

/// Runs `flotilla cluster init`: creates the cluster, then returns without serving.
async fn init_cluster(host: &Host, run_options: RunOptions, signals: &mut Signals) -> Result<(), NodeError> {
    let RunOptions { mut config, credentials, max_level, .. } = run_options;
    choose_free_ports(&mut config.peer.listen).map_err(NodeError::PeerPort)?;
    let mut folder = acquire_folder(host, &config.node.data_dir).await?;
    folder.passphrase = passphrase::for_keyring(host, &config.node, &folder).await?;
    let addresses = Addresses::of(&config, &config.http.listen);
    let founding = async {
        let options = MembershipOptions {
            config: &config,
            addresses: &addresses,
            credentials: &credentials,
            init: true,
            max_level,
        };
        let membership = member::establish_membership(host, &mut folder, &options).await?;
        if membership.node_credentials.is_some() {
            return Ok(membership.founded);
        }
        let start_options = StartOptions { credentials: &credentials, init: true, membership };
        let context = ProcessContext {
            own_addresses: vec![],
            proxies: EnvironmentProxies::default(),
            addresses: addresses.clone(),
            max_level,
        };
        let assembled = assemble(&config, host, &folder, start_options, context).await?;
        shut_down(host, &assembled.services, &assembled.consensus, None).await;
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
fn choose_free_ports(addresses: &mut [SocketAddr]) -> std::io::Result<()> {
    for address in addresses.iter_mut().filter(|address| address.port() == 0) {
        *address = UdpSocket::bind(*address)?.local_addr()?;
    }
    Ok(())
}

async fn acquire_folder(host: &Host, path: &Path) -> Result<DataFolder, FolderError> {
    let (taker, path) = (host.clone(), path.to_owned());
    host.blocking.run(move || DataFolder::acquire(&taker, &path)).await
}
