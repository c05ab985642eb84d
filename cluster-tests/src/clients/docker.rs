use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::json;
use tempfile::TempDir;

use super::{Daemon, find, is_root, run};

/// A private dockerd for one test, with a `docker` client that talks to it.
pub struct Docker {
    _daemon: Daemon,
    client: PathBuf,
    folder: TempDir,
}

impl Docker {
    /// Starts the daemon. Returns `None` if Docker is not installed or this process is not root.
    pub fn start() -> Option<Self> {
        Self::start_with(|_| ())
    }

    /// Like [`Docker::start`], but first calls `prepare` with the folder that contains `daemon.json`.
    pub fn start_with(prepare: impl FnOnce(&Path)) -> Option<Self> {
        Self::launch(&[], prepare)
    }

    /// Starts a daemon whose containers have networks and published ports. It changes the firewall, so `launcher` must
    /// be a command that enters a private network namespace.
    pub fn start_in_namespace(launcher: &[String]) -> Option<Self> {
        Self::launch(launcher, |_| ())
    }

    fn launch(launcher: &[String], prepare: impl FnOnce(&Path)) -> Option<Self> {
        let (client, server) = (find("docker")?, find("dockerd")?);
        if !is_root() {
            return None;
        }
        let folder = TempDir::new().expect("a temporary folder");
        let at = |name: &str| folder.path().join(name);
        let mut config = json!({
            "data-root": at("data"),
            "exec-root": at("exec"),
            "pidfile": at("pid"),
            "hosts": [format!("unix://{}", at("docker.sock").display())],
        });
        let mut command = match launcher.split_first() {
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(&server.0);
                command
            }
            None => {
                config["iptables"] = json!(false);
                config["bridge"] = json!("none");
                // The vfs driver works even where overlay mounts are not allowed.
                config["storage-driver"] = json!("vfs");
                Command::new(&server.0)
            }
        };
        let file = at("daemon.json");
        fs::write(&file, config.to_string()).expect("a configuration file");
        prepare(folder.path());
        let socket = at("docker.sock");
        let ready = || std::os::unix::net::UnixStream::connect(&socket).is_ok();
        command.envs(super::GO_ENVIRONMENT);
        let daemon = Daemon::start(command.arg("--config-file").arg(&file), folder.path(), ready);
        Some(Self { _daemon: daemon, client: client.0, folder })
    }

    /// Returns the value for `DOCKER_HOST`.
    pub fn address(&self) -> String {
        format!("unix://{}", self.folder.path().join("docker.sock").display())
    }

    /// Returns the value for `DOCKER_CONFIG`: the folder to which `docker login` writes.
    pub fn config(&self) -> PathBuf {
        self.folder.path().join("config")
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns a `docker` command that talks to this daemon.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.client);
        command.args(arguments).env("DOCKER_HOST", self.address()).env("DOCKER_CONFIG", self.config());
        command
    }

    /// Runs `docker` and returns its standard output.
    ///
    /// # Panics
    /// If the command fails.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> String {
        run(&mut self.command(arguments))
    }
}
