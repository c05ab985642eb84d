//! Builds and runs the container image on a private Docker host. No image is pulled: `cluster-tests/stand-in-image`
//! makes the images that the Dockerfile starts from, and the builder among them delivers the binary under test.

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

use crate::{
    Upstream, Wire,
    clients::{Docker, GO_ENVIRONMENT, find, installed, run},
    scanning::{DATABASE_HOST, FALLBACK_HOST},
};

/// The name that the image has in the Compose file and in the Helm chart.
pub const IMAGE: &str = concat!("flotilla:", env!("CARGO_PKG_VERSION"));

/// Builds the image from the checkout's sources. Further options may be appended.
pub const BUILD: &str = "docker build -f deploy/container/Dockerfile . \
    --build-arg BASE_IMAGE --build-arg BUILDER_IMAGE --build-arg TRIVY_IMAGE";

/// A machine with Docker, Compose and a fresh checkout. It is a network namespace, so its ports are all free, and it
/// reaches nothing but the upstream that [`DockerHost::upstream`] starts.
pub struct DockerHost {
    docker: Docker,
    wire: Wire,
    folder: TempDir,
}

impl DockerHost {
    /// Starts the host, with stand-ins for the base and the builder of the binary `flotilla`. Returns `None` if a
    /// program is missing or this process is not root.
    pub fn start(flotilla: &Path) -> Option<Self> {
        let plugins = [installed("docker-compose")?, installed("docker-buildx")?];
        let _needed_by_the_stand_ins = [find("busybox")?, find("strip")?, find("iptables")?];
        let wire = Wire::open()?;
        let [_, far] = wire.ends();
        let docker = Docker::start_in_namespace(&far.launcher)?;
        let plugin_folder = docker.config().join("cli-plugins");
        fs::create_dir_all(&plugin_folder).expect("a folder for plugins");
        for plugin in plugins {
            symlink(&plugin.0, plugin_folder.join(plugin.0.file_name().expect("a file"))).expect("a link");
        }
        let host = Self { docker, wire, folder: TempDir::new().expect("a temporary folder") };
        fs::create_dir(host.checkout()).expect("a folder for the checkout");
        let copy = r#"git ls-files -z --cached --others --exclude-standard |
            tar -c --null --ignore-failed-read -T - | tar -x -C "$0""#;
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        run(Command::new("bash").args(["-eo", "pipefail", "-c", copy]).arg(host.checkout()).current_dir(repository));
        host.add_stand_in("base", "stand-in/base", flotilla);
        host.add_stand_in("builder", "stand-in/builder", flotilla);
        Some(host)
    }

    /// Returns the folder of the checkout, whose name must be quoted in a shell.
    pub fn checkout(&self) -> PathBuf {
        self.folder.path().join("user's checkout")
    }

    /// Makes an image of one of the kinds that `cluster-tests/stand-in-image` knows. [`BUILD`] looks for Trivy under
    /// the name `stand-in/trivy`.
    #[track_caller]
    pub fn add_stand_in(&self, kind: &str, name: &str, program: &Path) {
        run(self.command(r#"cluster-tests/stand-in-image "$@""#).args([kind, name]).arg(program));
    }

    /// Starts an upstream that containers can reach. Also returns the line for an environment file that makes nodes use
    /// it in place of Docker Hub and of the sources of Trivy's database.
    pub fn upstream(&self) -> (Upstream, String) {
        let [near, _] = self.wire.ends();
        let upstream = Upstream::start_at(near.address);
        let hosts = ["registry-1.docker.io", DATABASE_HOST, FALLBACK_HOST];
        let hosts = hosts.map(|host| format!(r#""{host}" = {{ base_url = "{}" }}"#, upstream.url()));
        (upstream, format!("FLOTILLA_UPSTREAM_HOSTS={{ {} }}\n", hosts.join(", ")))
    }

    /// Returns a command that runs a shell script on this host, in the checkout, for at most five minutes.
    pub fn command(&self, script: &str) -> Command {
        let [_, far] = self.wire.ends();
        let mut command = Command::new("timeout");
        command.arg("300").args(far.launcher).args(["bash", "-eo", "pipefail", "-c", script, "bash"]);
        command.current_dir(self.checkout()).env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HOME", self.folder.path()).env("TMPDIR", self.folder.path()).envs(GO_ENVIRONMENT);
        command.env("DOCKER_HOST", self.docker.address()).env("DOCKER_CONFIG", self.docker.config()).envs([
            // Clients before Docker 23 do not use BuildKit by default.
            ("DOCKER_BUILDKIT", "1"),
            ("BASE_IMAGE", "stand-in/base"),
            ("BUILDER_IMAGE", "stand-in/builder"),
            ("TRIVY_IMAGE", "stand-in/trivy"),
        ]);
        command
    }

    /// Runs a script like [`DockerHost::command`], and returns its standard output without surrounding white space.
    ///
    /// # Panics
    /// If the script fails.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        run(&mut self.command(script)).trim().to_owned()
    }

    /// Returns whether a script succeeds.
    pub fn succeeds(&self, script: &str) -> bool {
        self.command(script).output().is_ok_and(|output| output.status.success())
    }
}

impl Drop for DockerHost {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs =
                "for name in $(docker ps -a --format '{{.Names}}'); do echo $name; docker logs -n 40 $name; done";
            let _ = self.command(logs).status();
        }
        // The daemon would stop the containers gracefully, which takes seconds.
        self.succeeds("docker ps -aq | xargs -r docker rm -f");
    }
}

/// Builds [`IMAGE`] around the binary `flotilla`, and writes it to `file` in the format of `docker save`. Returns
/// `None` if [`DockerHost::start`] does.
///
/// The tests of one `cluster-tests/run` share the build: the first makes it, and the others wait for it.
pub fn image_archive(flotilla: &Path, file: &Path) -> Option<()> {
    let Some(folder) = env::var_os("FLOTILLA_TEST_SHARED") else { return build_archive(flotilla, file) };
    let shared = Path::new(&folder).join(flotilla.file_name().expect("a file")).with_extension("tar");
    let lock = fs::File::create(shared.with_extension("lock")).expect("a lock file");
    lock.lock().expect("a lock");
    if !shared.exists() {
        let partial = shared.with_extension("partial");
        build_archive(flotilla, &partial)?;
        fs::rename(partial, &shared).expect("a finished archive");
    }
    symlink(shared, file).expect("a link to the archive");
    Some(())
}

fn build_archive(flotilla: &Path, file: &Path) -> Option<()> {
    let host = DockerHost::start(flotilla)?;
    run(host.command(&format!(r#"{BUILD} -t {IMAGE}; docker save -o "$1" {IMAGE}"#)).arg(file));
    Some(())
}
