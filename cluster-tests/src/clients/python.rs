use std::{path::PathBuf, process::Command};

use super::target_folder;
use crate::Flotilla;

/// The Python virtual environment of `cluster-tests/install-tools`, with the unmodified `aws` CLI and boto3.
pub struct Python(PathBuf);

impl Python {
    /// Returns `None` if the environment has not been created.
    pub fn find() -> Option<Self> {
        Some(target_folder().join("venv")).filter(|folder| folder.join("bin/aws").is_file()).map(Self)
    }

    /// Returns the environment's `bin` folder, for use in `PATH`.
    pub fn programs(&self) -> PathBuf {
        self.0.join("bin")
    }

    /// Returns an `aws` command that talks to the server as its root principal.
    pub fn aws(&self, flotilla: &Flotilla, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.programs().join("aws"));
        command.args(arguments);
        set_aws_environment(&mut command, flotilla);
        command
    }

    /// Returns a command that runs the Python script `source`, with boto3 configured for the server's root principal.
    pub fn script(&self, flotilla: &Flotilla, source: &str) -> Command {
        let mut command = Command::new(self.programs().join("python3"));
        command.arg("-c").arg(source);
        set_aws_environment(&mut command, flotilla);
        command
    }
}

fn set_aws_environment(command: &mut Command, flotilla: &Flotilla) {
    command.env("AWS_ENDPOINT_URL", flotilla.endpoint()).env("AWS_SHARED_CREDENTIALS_FILE", flotilla.credentials());
    command.env("AWS_DEFAULT_REGION", "us-east-1").env("AWS_CONFIG_FILE", "/dev/null").env("AWS_PAGER", "");
    command.env("AWS_EC2_METADATA_DISABLED", "true").env_remove("AWS_PROFILE");
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"] {
        command.env_remove(name);
    }
}
