//! Builds a release with `deploy/release`, installs its files, and runs the README's main job with them.
//!
//! The variable `FLOTILLA_RELEASE_PROGRAM` names a binary to install instead of the one under test.

use std::{env, fs, net::TcpListener, path::PathBuf, process::Command};

use cluster_tests::{
    Image, Upstream,
    clients::{Daemon, Docker, Python, find, free_port, is_root, required, run},
    process::REFUSALS_VARIABLE,
};
use tempfile::TempDir;

use super::command_line::source;
use crate::support::common::DOCKER_HUB;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Covers the folders that an installation changes with overlays, and hides the machine's systemd in `/run`. The size
/// is only a limit; it makes the node find the free space that it reserves.
const OVERLAYS: &str = r#"
mkdir layers && mount -t tmpfs -o size=64g layers layers && mount -t tmpfs run /run
for folder in /etc /usr /var/cache /var/lib /var/log; do
    mkdir -p "layers$folder/upper" "layers$folder/work"
    mount -t overlay -o "lowerdir=$folder,upperdir=layers$folder/upper,workdir=layers$folder/work" overlay "$folder"
done
touch mounted && exec sleep 900"#;

/// A mount namespace in which programs can be installed without changing the machine.
struct Machine {
    namespace: Daemon,
    home: TempDir,
}

impl Machine {
    fn new() -> Self {
        let home = TempDir::new().unwrap();
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--propagation", "private", "bash", "-ec", OVERLAYS]).current_dir(&home);
        Self { namespace: Daemon::start(&mut unshare, home.path(), || home.path().join("mounted").exists()), home }
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.namespace.pid().to_string(), "bash", "-euo", "pipefail", "-c"]);
        command.arg(format!("cd\n{script}")).env_clear().env("HOME", self.home.path());
        command.env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        // Unlike a container, this machine shares the test's network, so confine the installed `flotilla`.
        command.env(REFUSALS_VARIABLE, env::var_os(REFUSALS_VARIABLE).unwrap_or_else(|| "/dev/null".into()));
        command
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        run(&mut self.shell(script))
    }

    /// Runs the `ExecStart` of the installed unit as the unit's `User`.
    fn start_service(&self) -> Daemon {
        let unit = self.run("systemctl --root / enable flotilla; cat /etc/systemd/system/*.wants/flotilla.service");
        let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        let (user, start) = (value("User="), value("ExecStart="));
        let mut service =
            self.shell(&format!("cd /; exec setpriv --reuid {user} --regid {user} --init-groups {start}"));
        // No load balancer has to notice that this node stops.
        service.env("FLOTILLA_HTTP_DRAIN_DELAY_SECONDS", "0");
        let is_ready = || self.shell("flotilla admin ready").output().unwrap().status.success();
        Daemon::start(&mut service, self.home.path(), is_ready)
    }

    /// Runs the `ExecStart` of the agent's unit with its `EnvironmentFile`, for the node at `address`. The user nobody
    /// stands in for the dynamic one.
    fn start_agent(&self, address: &str) -> Daemon {
        let unit = self.run(
            "systemd-analyze verify --man=no flotilla-agent.service
            systemctl --root / enable flotilla-agent; cat /etc/systemd/system/*.wants/flotilla-agent.service",
        );
        let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        let (settings, cache, start) = (value("EnvironmentFile="), value("CacheDirectory="), value("ExecStart="));
        let listen = format!("127.0.0.1:{}", free_port());
        let mut service = self.shell(&format!(
            r#"sed -i -e 's|^#\(FLOTILLA_ENDPOINT=\).*|\1http://{address}|' {settings} \
                -e 's|^#\(AGENT_OPTIONS=\).*|\1"--listen {listen} --peer-listen 127.0.0.1:0"|'
            install -d -o nobody -m 0700 /var/cache/{cache}
            set -a; . {settings}; cd /; exec setpriv --reuid nobody --regid nogroup --clear-groups {start}"#
        ));
        let ask = format!("curl --fail http://{listen}/readyz");
        let folder = self.home.path().join("agent");
        fs::create_dir_all(&folder).unwrap();
        Daemon::start(&mut service, &folder, || self.shell(&ask).output().unwrap().status.success())
    }
}

/// Returns the commands of the shell block that follows `<!-- ci: NAME -->` in the page `path`.
fn block(path: &str, name: &str) -> String {
    let page = fs::read_to_string(source(path)).unwrap();
    let (_, rest) = page.split_once(&format!("<!-- ci: {name} -->\n```sh\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// The README's main job, with its clients, a stand-in for Docker Hub, and a free port in place of 5000.
struct MainJob {
    python: Python,
    docker: Docker,
    hub: Upstream,
    image: Image,
    port: u16,
}

impl MainJob {
    fn prepare() -> Option<Self> {
        let python = required(Python::find(), "the aws command line")?;
        let docker = required(Docker::start(), "docker with its dockerd, as root")?;
        let (hub, image) = (Upstream::start(), Image::oci(2410, &[100_000]));
        hub.put("library/nginx", "latest", &image);
        Some(Self { python, docker, hub, image, port: free_port() })
    }

    /// Runs the job with `start` in place of its first line, and with `env_options` for `flotilla env`.
    fn run(&self, machine: &Machine, start: &str, env_options: &str) {
        let job = block("README.md", "main-job").replace(":5000", &format!(":{}", self.port));
        let job =
            job.strip_prefix("flotilla dev &").unwrap().replace("flotilla env", &format!("flotilla env {env_options}"));
        let mut job = machine.shell(&format!("PATH=$AWS_PROGRAMS:$PATH\n{start}{job}"));
        job.env("AWS_PROGRAMS", self.python.programs()).env("AWS_EC2_METADATA_DISABLED", "true");
        let printed = run(job.env("DOCKER_HOST", self.docker.address()).env("DOCKER_CONFIG", self.docker.config()));
        assert!(printed.contains(&format!("Digest: {}", self.image.digest())), "{printed}");
    }
}

fn program() -> PathBuf {
    let program = env::var_os("FLOTILLA_RELEASE_PROGRAM").unwrap_or_else(|| crate::FLOTILLA.into());
    fs::canonicalize(program).expect("FLOTILLA_RELEASE_PROGRAM is the absolute path of a program")
}

#[test]
#[ignore = "meant for the result of `cargo install`, which takes minutes; `clients::readme` covers the debug build"]
fn the_program_alone_runs_the_main_job() {
    let Some(job) = MainJob::prepare() else { return };
    let machine = Machine::new();
    run(machine.shell("install \"$PROGRAM\" /usr/local/bin/flotilla").env("PROGRAM", program()));
    let options = format!("--port {} --upstream {DOCKER_HUB}={}", job.port, job.hub.url());
    job.run(&machine, &format!("trap 'kill $! && wait' EXIT; flotilla dev {options} &"), "");
}

#[test]
fn the_package_runs_the_main_job_and_leaves_its_data_to_the_tarball() {
    let tools = find("dpkg-shlibdeps").and(find("systemctl")).filter(|_| is_root());
    let Some(_) = required(tools, "dpkg-dev with systemctl, as root") else { return };
    let Some(job) = MainJob::prepare() else { return };
    let machine = Machine::new();
    let mut release = Command::new(source("deploy/release"));
    release.arg("--program").arg(program()).arg("--output").arg(machine.home.path());
    // Compressing a debug build with xz would take a minute, and with gzip's default level many seconds.
    run(release.env("DPKG_DEB_COMPRESSOR_TYPE", "none").env("GZIP", "-1"));
    assert_eq!(machine.run("sha256sum --check SHA256SUMS").matches(": OK").count(), 3);
    assert!(machine.run(&format!("tar -tf flotilla-{VERSION}.tgz")).contains("flotilla/Chart.yaml\n"));

    machine.run("dpkg --no-triggers --install flotilla_*.deb");
    assert_eq!(machine.run("dpkg --verify flotilla; stat -c '%U %a' /var/lib/flotilla"), "flotilla 700\n");
    assert!(machine.run("dpkg-query --show --showformat '${Depends}' flotilla").contains("libc6 (>= 2."));
    assert_eq!(machine.run("systemctl --root / is-enabled flotilla flotilla-agent || true"), "disabled\ndisabled\n");
    machine.run(
        "cd /usr/share; ls man/man1/flotilla-rule-create.1.gz bash-completion/completions/flotilla \
         zsh/vendor-completions/_flotilla fish/vendor_completions.d/flotilla.fish",
    );
    assert!(machine.run("docker-credential-flotilla --help").contains("credential helper"));
    let licenses = machine.run("cat /usr/share/doc/flotilla/THIRD-PARTY-LICENSES");
    for notice in ["\n== openraft v0.10.", "Copyright (c) Tokio Contributors", "aws-lc/third_party/fiat/LICENSE"] {
        assert!(licenses.contains(notice), "{notice}");
    }
    assert!(!licenses.contains("== proptest "), "the program does not contain the crates of its tests");

    // The only edits to the installed configuration are a free port and a stand-in for Docker Hub.
    let address = format!("127.0.0.1:{}", job.port);
    let installed = machine.run("cat /etc/flotilla/flotilla.toml");
    assert!(installed.contains("listen = [\"127.0.0.1:5000\"]"), "{installed}");
    let edited = installed.replace("127.0.0.1:5000", &address);
    let edited = format!("{edited}[upstream.hosts.\"{DOCKER_HUB}\"]\nbase_url = \"{}\"\n", job.hub.url());
    fs::write(machine.home.path().join("edited.toml"), &edited).unwrap();
    machine.run("cat edited.toml >/etc/flotilla/flotilla.toml");

    machine.run("runuser -u flotilla -- flotilla cluster init --config /etc/flotilla/flotilla.toml");
    let service = machine.start_service();
    job.run(&machine, "", &format!("--data /var/lib/flotilla --endpoint http://{address}"));
    let manifest = format!("http://{address}/v2/my-docker-hub/library/nginx/manifests/latest");
    assert_eq!(
        machine.run(&format!("curl -so /dev/null -w '%{{http_code}}' {manifest}")),
        "401",
        "a pull without a login must be refused"
    );
    drop(machine.start_agent(&address));
    drop(service);

    machine.run(
        "dpkg-deb --raw-extract flotilla_*.deb next; sed -i 's/^Version: .*/Version: 99/' next/DEBIAN/control
         dpkg-deb -Znone --build next; dpkg --no-triggers --install next.deb",
    );
    assert_eq!(machine.run("cat /etc/flotilla/flotilla.toml"), edited, "an upgrade must keep the edited configuration");
    machine.run("dpkg --no-triggers --remove flotilla; test ! -e /usr/bin/flotilla");
    assert_eq!(machine.run("cat /etc/flotilla/flotilla.toml"), edited, "a removal must keep the edited configuration");
    machine.run("dpkg --no-triggers --purge flotilla");
    assert_eq!(machine.run("find /etc -name '*flotilla*'"), "", "a purge must remove the configuration");
    machine.run("test ! -e /var/cache/flotilla-agent");

    // The tarball, installed as the manual says, serves the data that the package left.
    machine.run(&block("docs/install.md", "tarball"));
    machine.run("cat edited.toml >/etc/flotilla/flotilla.toml");
    let _service = machine.start_service();
    let images = machine.run("/usr/local/bin/flotilla admin image list my-docker-hub/library/nginx --json");
    assert!(images.contains(job.image.digest()), "{images}");
    machine.run(&block("docs/install.md", "agent-settings"));
    machine.start_agent(&address);
}

/// systemd stops restarting an agent only for the exit codes that its unit names.
#[test]
fn the_agents_unit_retries_everything_but_bad_settings() {
    let unit = fs::read_to_string(source("deploy/systemd/flotilla-agent.service")).unwrap();
    let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap();
    assert_eq!((value("StartLimitIntervalSec"), value("Restart")), ("0", "on-failure"));
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let is_retried = |options: &str| {
        let folder = TempDir::new().unwrap();
        let mut agent = Command::new(crate::FLOTILLA);
        agent.args(["agent", "--data", "data", "--peer-listen", "127.0.0.1:0", "--listen"]).current_dir(&folder);
        agent.arg(taken.local_addr().unwrap().to_string()).args(options.split_whitespace());
        let code = agent.env_remove("FLOTILLA_ENDPOINT").output().unwrap().status.code().unwrap();
        assert_ne!(code, 0);
        !value("RestartPreventExitStatus").split(' ').any(|listed| listed == code.to_string())
    };
    assert!(!is_retried(""), "the installed settings have no endpoint");
    assert!(!is_retried("--endpoint no-url"));
    assert!(is_retried(&format!("--endpoint http://127.0.0.1:{}", free_port())), "a taken port may become free");
}
