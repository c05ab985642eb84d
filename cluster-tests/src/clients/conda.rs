//! Wrappers for cosign and Helm, which Debian does not package. Each runs with its own home folder.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::json;
use tempfile::TempDir;

use super::{Tool, find, run, target_folder};

/// Finds a program that `cluster-tests/install-tools` installed from conda-forge, or else one on `PATH`.
pub fn installed(name: &str) -> Option<Tool> {
    Some(target_folder().join("conda/bin").join(name)).filter(|file| file.is_file()).map(Tool).or_else(|| find(name))
}

fn command(tool: &Tool, home: &TempDir) -> Command {
    let mut command = Command::new(&tool.0);
    command.env_clear().env("HOME", home.path()).env("TMPDIR", home.path()).current_dir(home.path());
    command.envs(super::GO_ENVIRONMENT);
    command
}

/// cosign 3 with a key pair. It uses no transparency log and contacts only the registry.
pub struct Cosign {
    tool: Tool,
    home: TempDir,
}

impl Cosign {
    /// Generates a key pair. Returns `None` if cosign is not installed.
    pub fn with_new_key() -> Option<Self> {
        let cosign = Self { tool: installed("cosign")?, home: TempDir::new().expect("a temporary folder") };
        // Without these two files, which name no service, cosign downloads those of the public Sigstore instance.
        let root = json!({"mediaType": "application/vnd.dev.sigstore.trustedroot+json;version=0.1"});
        let services = json!({
            "mediaType": "application/vnd.dev.sigstore.signingconfig.v0.2+json", "rekorTlogConfig": {}, "tsaConfig": {},
        });
        for (name, value) in [("root.json", root), ("services.json", services)] {
            fs::write(cosign.home.path().join(name), value.to_string()).expect("a file for cosign");
        }
        run(&mut cosign.command(&["generate-key-pair"]));
        Some(cosign)
    }

    /// Returns a command of another tool, which shares cosign's folder and its login.
    pub fn beside(&self, tool: &Tool) -> Command {
        command(tool, &self.home)
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = command(&self.tool, &self.home);
        command.env("COSIGN_PASSWORD", "").args(arguments);
        command
    }

    #[track_caller]
    pub fn log_in(&self, host: &str, user: &str, password: &str) {
        run(&mut self.command(&["login", host, "--username", user, "--password", password]));
    }

    /// Attaches a signature to each image as a referrer.
    #[track_caller]
    pub fn sign_as_referrer(&self, images: &[String]) {
        let offline = ["--signing-config=services.json", "--trusted-root=root.json"];
        run(self.command(&["sign", "--yes", "--key=cosign.key"]).args(offline).args(images));
    }

    /// Stores a signature of each image under the tag `sha256-DIGEST.sig`, as cosign 2 does.
    #[track_caller]
    pub fn sign_as_tag(&self, images: &[String]) {
        run(&mut self.tag_signing(images));
    }

    /// Returns the command of [`Cosign::sign_as_tag`].
    pub fn tag_signing(&self, images: &[String]) -> Command {
        let offline = ["--use-signing-config=false", "--new-bundle-format=false", "--tlog-upload=false"];
        let mut command = self.command(&["sign", "--yes", "--key=cosign.key"]);
        command.args(offline).args(images);
        command
    }

    /// Returns the command that verifies the signature of `image`, whether it is stored as a referrer or under a tag.
    pub fn verify(&self, image: &str) -> Command {
        self.verify_with(&self.public_key(), image)
    }

    /// Like [`Cosign::verify`], but with the public key in the file `key`.
    pub fn verify_with(&self, key: &Path, image: &str) -> Command {
        let mut command = self.command(&["verify", "--insecure-ignore-tlog", "--trusted-root=root.json", "--key"]);
        command.arg(key).arg(image);
        command
    }

    pub fn public_key(&self) -> PathBuf {
        self.home.path().join("cosign.pub")
    }
}

/// Helm, for registries without TLS.
pub struct Helm {
    tool: Tool,
    home: TempDir,
}

impl Helm {
    /// Returns `None` if Helm is not installed.
    pub fn find() -> Option<Self> {
        Some(Self { tool: installed("helm")?, home: TempDir::new().expect("a temporary folder") })
    }

    /// Packages an empty chart, and pushes it to `NAMESPACE/NAME:VERSION`. The namespace begins with the host.
    #[track_caller]
    pub fn publish(&self, namespace: &str, name: &str, version: &str) {
        let chart = self.home.path().join(name);
        fs::create_dir_all(&chart).expect("a folder for the chart");
        let text = format!("apiVersion: v2\nname: {name}\nversion: {version}\n");
        fs::write(chart.join("Chart.yaml"), text).expect("a file for the chart");
        run(command(&self.tool, &self.home).args(["package", name]));
        let (package, target) = (format!("{name}-{version}.tgz"), format!("oci://{namespace}"));
        run(command(&self.tool, &self.home).args(["push", "--plain-http", &package, &target]));
    }

    /// Pulls the newest version of `chart` (`HOST/NAME`) within `range`, with an empty cache. Returns the file's name
    /// and bytes.
    ///
    /// # Panics
    /// When Helm fails.
    #[track_caller]
    pub fn pull(&self, chart: &str, range: &str) -> (String, Vec<u8>) {
        let home = TempDir::new().expect("a temporary folder");
        run(command(&self.tool, &home).args(["pull", "--plain-http", "--version", range, &format!("oci://{chart}")]));
        let mut names = fs::read_dir(home.path()).expect("the home folder").flatten().map(|entry| entry.file_name());
        let name = names.find_map(|name| name.into_string().ok().filter(|name| name.ends_with(".tgz")));
        let name = name.expect("Helm wrote a chart");
        let bytes = fs::read(home.path().join(&name)).expect("the chart");
        (name, bytes)
    }
}
