use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

use super::{find, target_folder};

/// Time limit for each command. It is well below the test runner's limit, which leaves room for a busy machine.
const TIMEOUT_SECONDS: &str = "240";

/// A copy of the app in `deploy/examples/cdk`, with the packages that `cluster-tests/install-tools` installed for it.
pub struct Cdk {
    app: TempDir,
}

impl Cdk {
    /// Returns `None` if Node.js or the packages are not installed.
    pub fn find() -> Option<Self> {
        find("node")?;
        let packages = fs::canonicalize(target_folder().join("cdk/node_modules")).ok()?;
        let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples/cdk");
        let app = TempDir::new().expect("a temporary folder");
        for file in ["app.js", "cdk.json", "package.json"] {
            fs::copy(example.join(file), app.path().join(file)).expect("a copy of the example");
        }
        symlink(packages, app.path().join("node_modules")).expect("a link to the packages");
        Some(Self { app })
    }

    /// Returns the folder that `cdk synth` writes.
    pub fn output(&self) -> PathBuf {
        self.app.path().join("cdk.out")
    }

    /// Returns a `cdk` command that has no credentials, and contacts no service of its own accord.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        command.args([TIMEOUT_SECONDS, "node_modules/.bin/cdk", "--no-notices"]).args(arguments);
        command.current_dir(self.app.path()).env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HOME", self.app.path()).env("TMPDIR", self.app.path());
        let offline = ["AWS_EC2_METADATA_DISABLED", "CDK_DISABLE_CLI_TELEMETRY", "CDK_DISABLE_VERSION_CHECK"];
        command.envs(offline.map(|name| (name, "true")));
        command
    }
}
