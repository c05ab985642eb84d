//! Tests authentication with real container engines: anonymous pulls, a wrong password, a robot's key, and a push that
//! the pull-only robot is denied.

use std::process::Command;

use cluster_tests::{
    Flotilla,
    aws::Aws,
    clients::{Containerd, Docker, Tool, find, required, run},
};
use tempfile::TempDir;

use crate::{
    access::robots::Robot,
    node::serve::ServeFixture,
    support::common::{APP, DOCKER_HUB, create_rule},
};

/// An engine reports a denied push with one of these texts: the registry's message or the status code.
const PUSH_DENIED_TEXTS: [&str; 2] = ["is not allowed here", "403"];

struct SignInFixture {
    flotilla: Flotilla,
    robot: Robot,
    /// Declared last, so that the data folder is deleted after the server has stopped.
    _site: ServeFixture,
}

impl SignInFixture {
    fn new(anonymous: bool) -> Self {
        let site = ServeFixture::new(&format!("[access.anonymous]\npull = {anonymous}"));
        let flotilla = site.builder().arg("--init").start();
        create_rule(&Aws::root(&flotilla), "docker-hub", DOCKER_HUB);
        let robot = Robot::create(&flotilla, "engine", &[]);
        Self { flotilla, robot, _site: site }
    }

    fn host(&self) -> &str {
        self.flotilla.host()
    }

    fn image(&self) -> String {
        format!("{}/{APP}:latest", self.host())
    }

    /// Returns a reference in a repository that does not exist yet. Engines skip uploading content that the repository
    /// already has.
    fn new_image(&self) -> String {
        format!("{}/own/pushed:v1", self.host())
    }

    /// Returns the robot's credentials as `USER:PASSWORD`.
    fn login(&self) -> String {
        format!("{}:{}", self.robot.id, self.robot.secret)
    }
}

/// Runs a command that must fail, and returns its combined output.
#[track_caller]
fn expect_failure(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let printed = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(!output.status.success(), "{command:?} succeeded: {printed}");
    printed
}

#[track_caller]
fn assert_push_denied(command: &mut Command) {
    let printed = expect_failure(command);
    assert!(PUSH_DENIED_TEXTS.iter().any(|text| printed.contains(text)), "{printed}");
}

#[test]
fn docker_signs_in() {
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    for anonymous in [true, false] {
        let fixture = SignInFixture::new(anonymous);
        let image = fixture.image();
        let login = |password: &str| {
            docker.command(&["login", "--username", &fixture.robot.id, "--password", password, fixture.host()])
        };
        if anonymous {
            docker.run(&["pull", "--quiet", &image]);
        } else {
            let printed = expect_failure(&mut docker.command(&["pull", "--quiet", &image]));
            assert!(printed.contains("no basic auth credentials") || printed.contains("unauthorized"), "{printed}");
        }
        let printed = expect_failure(&mut login("wrong"));
        assert!(printed.contains("401 Unauthorized") || printed.contains("wrong user name or password"), "{printed}");
        run(&mut login(&fixture.robot.secret));
        docker.run(&["pull", "--quiet", &image]);
        docker.run(&["tag", &image, &fixture.new_image()]);
        assert_push_denied(&mut docker.command(&["push", &fixture.new_image()]));
        docker.run(&["logout", fixture.host()]);
        docker.run(&["rmi", "--force", &image]);
    }
}

struct Podman {
    tool: Tool,
    folder: TempDir,
}

impl Podman {
    fn find() -> Option<Self> {
        let (tool, folder) = (find("podman")?, TempDir::new().unwrap());
        let at = |name: &str| folder.path().join(name);
        std::fs::write(at("policy.json"), r#"{"default": [{"type": "insecureAcceptAnything"}]}"#).unwrap();
        std::fs::write(at("auth.json"), "{}").unwrap();
        let conf = "[engine]\nevents_logger = \"file\"\ncgroup_manager = \"cgroupfs\"\n";
        std::fs::write(at("containers.conf"), conf).unwrap();
        Some(Self { tool, folder })
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let at = |name: &str| self.folder.path().join(name);
        let mut command = Command::new(&self.tool.0);
        for (option, name) in [("--root", "root"), ("--runroot", "run"), ("--tmpdir", "tmp")] {
            command.arg(option).arg(at(name));
        }
        command.args(["--storage-driver", "vfs"]).args(arguments);
        command.env("CONTAINERS_CONF", at("containers.conf")).env("REGISTRY_AUTH_FILE", at("auth.json"));
        command
    }

    fn pull(&self, image: &str) -> Command {
        let policy = self.folder.path().join("policy.json").display().to_string();
        self.command(&["pull", "--quiet", "--tls-verify=false", "--signature-policy", &policy, image])
    }
}

#[test]
fn podman_signs_in() {
    let Some(podman) = required(Podman::find(), "podman") else { return };
    for anonymous in [true, false] {
        let fixture = SignInFixture::new(anonymous);
        let login = |password: &str| {
            let user = ["--username", &fixture.robot.id, "--password", password, fixture.host()];
            podman.command(&[&["login", "--tls-verify=false"], &user[..]].concat())
        };
        if anonymous {
            run(&mut podman.pull(&fixture.image()));
        } else {
            expect_failure(&mut podman.pull(&fixture.image()));
        }
        expect_failure(&mut login("wrong"));
        run(&mut login(&fixture.robot.secret));
        run(&mut podman.pull(&fixture.image()));
        assert_push_denied(&mut podman.command(&[
            "push",
            "--tls-verify=false",
            &fixture.image(),
            &format!("docker://{}", fixture.new_image()),
        ]));
        run(&mut podman.command(&["rmi", "--force", &fixture.image()]));
    }
}

#[test]
fn skopeo_signs_in() {
    let Some(skopeo) = required(find("skopeo"), "skopeo") else { return };
    let folder = TempDir::new().unwrap();
    std::fs::write(folder.path().join("auth.json"), "{}").unwrap();
    let skopeo = |arguments: &[&str]| {
        let mut command = Command::new(&skopeo.0);
        command.args(arguments).env("REGISTRY_AUTH_FILE", folder.path().join("auth.json"));
        command
    };
    for anonymous in [true, false] {
        let fixture = SignInFixture::new(anonymous);
        let image = format!("docker://{}", fixture.image());
        let kept = format!("dir:{}", folder.path().join(format!("image-{anonymous}")).display());
        let copy = |creds: &[&str]| {
            skopeo(&[&["copy", "--src-tls-verify=false"], creds, &[image.as_str(), kept.as_str()]].concat())
        };
        if anonymous {
            run(&mut copy(&[]));
        } else {
            expect_failure(&mut copy(&[]));
        }
        expect_failure(&mut copy(&["--src-creds", &format!("{}:wrong", fixture.robot.id)]));
        run(&mut copy(&["--src-creds", &fixture.login()]));
        let tags = format!("docker://{}/{APP}", fixture.host());
        run(&mut skopeo(&["list-tags", "--tls-verify=false", "--creds", &fixture.login(), &tags]));
        let push = [
            "copy",
            "--dest-tls-verify=false",
            "--dest-creds",
            &fixture.login(),
            &kept,
            &format!("docker://{}", fixture.new_image()),
        ];
        assert_push_denied(&mut skopeo(&push));
    }
}

#[test]
fn containerd_signs_in() {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    for anonymous in [true, false] {
        let fixture = SignInFixture::new(anonymous);
        let image = fixture.image();
        let pull = |user: &[&str]| {
            let plain = ["images", "pull", "--plain-http", "--snapshotter", "native"];
            containerd.command(&[&plain[..], user, &[image.as_str()]].concat())
        };
        if anonymous {
            run(&mut pull(&[]));
        } else {
            expect_failure(&mut pull(&[]));
            expect_failure(&mut pull(&["--user", &format!("{}:wrong", fixture.robot.id)]));
        }
        run(&mut pull(&["--user", &fixture.login()]));
        let user = ["--user", &fixture.login(), &fixture.new_image(), &image];
        assert_push_denied(&mut containerd.command(&[&["images", "push", "--plain-http"], &user[..]].concat()));
    }
}
