//! Runs the Helm chart on a private Kubernetes cluster of one machine, which `cluster-tests/kubernetes-node` starts.

use std::{
    env, fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    Upstream, Wire,
    clients::{Daemon, GO_ENVIRONMENT, find, installed, run},
    container,
};

/// The programs that come from conda-forge.
const PROGRAMS: [&str; 9] = [
    "coredns",
    "etcd",
    "helm",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubectl",
    "kubelet",
];

/// Returns the folder of the chart.
pub fn chart() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/helm/flotilla")
}

/// A cluster whose machine has Flotilla's image. It reaches nothing but [`Kubernetes::outside_address`].
pub struct Kubernetes {
    /// `None` only while the cluster starts.
    daemon: Option<Daemon>,
    wire: Wire,
    search_path: String,
    folder: TempDir,
}

impl Kubernetes {
    /// Builds the image around the binary `flotilla`, and starts the cluster. Returns `None` if a program is missing or
    /// this process is not root.
    pub fn start(flotilla: &Path) -> Option<Self> {
        Self::start_with(flotilla, |_| ())
    }

    /// Like [`Kubernetes::start`], but first calls `prepare` with the cluster's folder.
    pub fn start_with(flotilla: &Path, prepare: impl FnOnce(&Path)) -> Option<Self> {
        let mut folders = Vec::new();
        for program in PROGRAMS {
            folders.extend(installed(program)?.0.parent().map(Path::to_owned));
        }
        let _from_debian = [find("containerd")?, find("iptables")?, find("openssl")?, find("skopeo")?];
        Path::new("/usr/lib/cni/bridge").is_file().then_some(())?;
        folders.dedup();
        folders.extend(env::split_paths(&env::var_os("PATH")?).chain(["/usr/sbin", "/sbin"].map(PathBuf::from)));
        let search_path = env::join_paths(folders).ok()?.into_string().ok()?;
        let folder = TempDir::new().expect("a temporary folder");
        prepare(folder.path());
        let mut cluster = Self { daemon: None, wire: Wire::open()?, search_path, folder };
        let image = cluster.path("image.tar");
        container::image_archive(flotilla, &image)?;

        let mut node = cluster.on_network("unshare");
        node.args(["--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]);
        node.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("kubernetes-node")).arg(cluster.folder.path()).arg(image);
        let ready = cluster.path("ready");
        cluster.daemon = Some(Daemon::start(&mut node, cluster.folder.path(), || ready.exists()));
        Some(cluster)
    }

    /// Returns the path of a file in the cluster's folder. `hosts` is the machine's `/etc/hosts`, and `certs.d` is
    /// containerd's `config_path`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Starts an upstream that pods can reach.
    pub fn upstream(&self) -> Upstream {
        Upstream::start_at(self.outside_address())
    }

    /// Returns the address at which pods reach the servers of the test's own process.
    pub fn outside_address(&self) -> Ipv4Addr {
        let [near, _] = self.wire.ends();
        near.address
    }

    fn on_network(&self, program: &str) -> Command {
        let [_, far] = self.wire.ends();
        let mut command = Command::new(&far.launcher[0]);
        command.args(&far.launcher[1..]).arg(program).current_dir(self.folder.path()).env_clear();
        command.env("PATH", &self.search_path).env("HOME", self.folder.path()).envs(GO_ENVIRONMENT);
        command.env("KUBECONFIG", self.path("kubeconfig")).env("CHART", chart());
        command.envs(self.daemon.as_ref().map(|daemon| ("MACHINE", daemon.pid().to_string())));
        command
    }

    /// Returns a command that runs a shell script in the cluster's folder, for at most nine minutes. Unlike the
    /// machine, the script resolves names through the cluster's DNS. `$CHART` is the chart's folder, and `$MACHINE` is
    /// a process in the machine's mount namespace.
    pub fn command(&self, script: &str) -> Command {
        let script = format!("mount --bind cluster-resolv.conf /etc/resolv.conf\n{script}");
        let mut command = self.on_network("timeout");
        command.args(["540", "unshare", "--mount", "bash", "-eo", "pipefail", "-c", &script, "bash"]);
        command
    }

    /// Runs a script like [`Kubernetes::command`], and returns its standard output without surrounding white space.
    ///
    /// # Panics
    /// If the script fails.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        run(&mut self.command(script)).trim().to_owned()
    }

    /// Runs a script that prints JSON.
    ///
    /// # Panics
    /// If the script fails or prints something else.
    #[track_caller]
    pub fn json(&self, script: &str) -> Value {
        serde_json::from_str(&self.sh(script)).expect("JSON")
    }

    /// Runs a script that must fail, and returns its standard error.
    ///
    /// # Panics
    /// If the script succeeds.
    #[track_caller]
    pub fn refusal(&self, script: &str) -> String {
        let output = self.command(script).output().expect("a shell");
        assert!(!output.status.success(), "{script} succeeded");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        if std::thread::panicking() && self.daemon.is_some() {
            let report = "kubectl get pods -A; kubectl events -A | tail -n 30; tail -n 12 log/pods/*/*/*.log";
            let _ = self.command(report).status();
        }
        // The script then stops the cluster, and dropping the daemon waits for that.
        let _ = fs::remove_file(self.path("ready"));
    }
}
