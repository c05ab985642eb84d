//! Tests `flotilla login` with a real identity provider, and then `aws` and docker.

use std::{
    env, fs,
    io::{BufRead, BufReader, Read},
    os::unix::fs::symlink,
    path::Path,
    process::{Child, ChildStderr, Command, Stdio},
};

use cluster_tests::{
    Flotilla,
    aws::Aws,
    clients::{Docker, IdentityProvider, Python, required, run},
    wait_for,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    node::serve::ServeFixture,
    support::common::{APP, DOCKER_HUB, WAIT_TIMEOUT, create_rule},
};

/// A person's machine, with Flotilla installed and the keys of an unrelated AWS account.
struct Machine(TempDir);

/// A `flotilla login` that has shown its code.
struct Waiting {
    child: Child,
    stderr: BufReader<ChildStderr>,
    code: String,
}

const OWN_CONFIG: &str = "# Mine.\n[default]\nregion = eu-west-1";

impl Machine {
    fn new() -> Self {
        let machine = Self(TempDir::new().unwrap());
        let at = |name: &str| machine.0.path().join(name);
        for folder in [".aws", "my programs"] {
            fs::create_dir(at(folder)).unwrap();
        }
        for name in ["flotilla", "docker-credential-flotilla"] {
            symlink(crate::FLOTILLA, at("my programs").join(name)).unwrap();
        }
        fs::write(at(".aws/config"), OWN_CONFIG).unwrap();
        fs::write(at(".aws/credentials"), "[default]\naws_access_key_id = AKIAOTHER\naws_secret_access_key = s")
            .unwrap();
        machine
    }

    fn command(&self, program: impl AsRef<Path>, arguments: &[&str]) -> Command {
        let home = self.0.path();
        let mut command = Command::new(program.as_ref());
        command.args(arguments).current_dir(home).env_clear().env("HOME", home);
        command.env("PATH", env::join_paths([&home.join("my programs"), Path::new("/usr/bin")]).unwrap());
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command
    }

    fn flotilla(&self, arguments: &[&str]) -> Command {
        self.command(crate::FLOTILLA, arguments)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    #[track_caller]
    fn login(&self, node: &Flotilla, options: &[&str]) -> Waiting {
        let mut command = self.flotilla(&["login", "--endpoint", node.endpoint()]);
        let mut child =
            command.args(options).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (mut stderr, mut shown) = (BufReader::new(child.stderr.take().unwrap()), String::new());
        while !shown.contains("  code  ") {
            assert!(stderr.read_line(&mut shown).unwrap() > 0, "no code was shown: {shown}");
        }
        Waiting { child, stderr, code: shown.split_whitespace().last().unwrap().to_owned() }
    }
}

impl Waiting {
    /// Returns the exit code and all further output.
    fn end(mut self) -> (i32, String) {
        wait_for("the login to end", WAIT_TIMEOUT, || self.child.try_wait().unwrap().is_some());
        let mut text = String::new();
        self.child.stdout.take().unwrap().chain(&mut self.stderr).read_to_string(&mut text).unwrap();
        (self.child.wait().unwrap().code().unwrap(), text)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a command that must fail with `cause` in its standard error.
#[track_caller]
fn assert_fails(command: &mut Command, cause: &str) {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(cause), "{command:?}: {said}");
}

/// Creates a role that trusts tokens of `issuer` whose `claim` has `value`, and that may pull, push and fill the cache.
pub(super) fn create_role(node: &Flotilla, name: &str, issuer: &str, (claim, value): (&str, &str)) {
    let issuer = issuer.split_once("://").unwrap().1;
    let trust = json!({"Version": "2012-10-17", "Statement": [{
        "Effect": "Allow", "Action": "sts:AssumeRoleWithWebIdentity",
        "Principal": {"Federated": format!("arn:aws:iam::000000000000:oidc-provider/{issuer}")},
        "Condition": {"ForAnyValue:StringEquals": {format!("{issuer}:{claim}"): value}},
    }]});
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, trust.to_string()).unwrap();
    node.run(&["role", "create", name, "--trust", file.path().to_str().unwrap(), "--max-session", "28800"]);
    node.run(&["role", "policy", "attach", name, "arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryFullAccess"]);
}

#[test]
fn one_login_serves_flotilla_aws_and_docker_until_it_ends() {
    let accounts: [(&str, &[&str]); 3] = [("member", &["shop"]), ("admin", &["shop", "ops"]), ("guest", &["visitors"])];
    let Some(provider) = required(IdentityProvider::start(&accounts), "oidc-provider") else { return };
    let Some(python) = required(Python::find(), "the aws command line") else { return };
    let site = ServeFixture::new(&provider.config());
    let node = site.builder().arg("--init").start();
    create_rule(&Aws::root(&node), "docker-hub", DOCKER_HUB);
    for group in ["shop", "ops"] {
        create_role(&node, group, provider.issuer(), ("groups", group));
    }

    // All logins wait for their first poll together.
    let (machine, other) = (Machine::new(), Machine::new());
    let cases = [
        (&machine, Some("member"), &[][..], 0, "assumed-role/shop/member@example.com"),
        (&other, Some("admin"), &["--role", "ops", "--json"], 0, "assumed-role/ops/admin@example.com"),
        (&other, Some("admin"), &[], 2, "give --role with one of: ops, shop"),
        (&other, Some("member"), &["--role", "ops"], 1, "no role 'ops' trusts you, only: shop"),
        (&other, Some("guest"), &[], 1, "no role trusts guest@example.com (groups: visitors)"),
        (&other, None, &[], 1, "denied the sign-in"),
    ];
    let logins = cases.map(|(machine, account, options, code, text)| {
        let login = machine.login(&node, options);
        match account {
            Some(account) => provider.approve_device(&login.code, account),
            None => provider.deny_device(&login.code),
        }
        (login, code, text)
    });
    for (login, code, text) in logins {
        let ended = login.end();
        assert!(ended.0 == code && ended.1.contains(text), "{text}: {ended:?}");
    }

    run(&mut machine.flotilla(&["repository", "create", "shop/app"]));
    assert!(node.run(&["audit", "--action", "CreateRepository"]).contains("member@example.com"));
    let other_keys = [("AWS_ACCESS_KEY_ID", "AKIAOTHER"), ("AWS_SECRET_ACCESS_KEY", "s")];
    let list = ["repository", "list", "--endpoint", node.endpoint()];
    assert_fails(machine.flotilla(&list).envs(other_keys), "AWS_ACCESS_KEY_ID is set, so your login");

    assert!(machine.read(".aws/config").starts_with(OWN_CONFIG));
    let aws = || {
        let mut aws = machine.command(python.programs().join("aws"), &["--profile", "flotilla"]);
        aws.args(["ecr", "describe-repositories"]).envs(other_keys);
        aws
    };
    assert!(run(&mut aws()).contains("shop/app"));

    let image = format!("{}/{APP}:latest", node.host());
    let engine = required(Docker::start(), "docker with its dockerd, as root");
    let docker = |arguments: &[&str]| {
        let engine = engine.as_ref()?;
        let mut docker = machine.command(engine.command(&[]).get_program(), arguments);
        docker.env("DOCKER_HOST", engine.address()).envs(other_keys);
        Some(docker)
    };
    let pushed = format!("{}/shop/app:v1", node.host());
    for mut step in
        [&["pull", &image][..], &["tag", &image, &pushed], &["push", &pushed]].into_iter().filter_map(docker)
    {
        run(&mut step);
    }

    // The shortest session lasts 15 minutes, so end this one in its file.
    let file = format!(".local/state/flotilla/logins/{}.json", node.host());
    let mut stored: Value = serde_json::from_str(&machine.read(&file)).unwrap();
    stored["credentials"]["Expiration"] = json!("2020-01-01T00:00:00Z");
    fs::write(machine.0.path().join(&file), stored.to_string()).unwrap();
    let renewal = format!("your login has expired: run `flotilla login --endpoint {} --role shop`", node.endpoint());
    for mut command in [machine.flotilla(&["login-password"]), aws()].into_iter().chain(docker(&["pull", &image])) {
        assert_fails(&mut command, &renewal);
    }

    assert!(run(&mut machine.flotilla(&["logout"])).starts_with("signed out"));
    assert_eq!(machine.read(".docker/config.json").trim(), "{}");
    let keys = ["credential-provider", "--aws", "--endpoint", node.endpoint()];
    assert_fails(&mut machine.flotilla(&keys), "you are not signed in");

    node.run(&["role", "policy", "detach", "ops", "arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryFullAccess"]);
    node.run(&["role", "delete", "ops"]);
    assert_fails(&mut other.flotilla(&["login-password"]), "run `flotilla login");
    let output = other.flotilla(&["logout"]).output().unwrap();
    assert!(output.status.success() && !String::from_utf8_lossy(&output.stderr).contains("stay valid"), "{output:?}");
}
