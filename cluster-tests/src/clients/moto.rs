use std::{net::TcpStream, process::Command};

use tempfile::TempDir;

use super::{Daemon, Python, free_port};
use crate::{Client, aws::Aws};

/// moto's server, an independent implementation of the AWS APIs. Tests use it as an external key service.
pub struct Moto {
    _daemon: Daemon,
    port: u16,
    _folder: TempDir,
}

impl Moto {
    /// Starts the server on loopback. Returns `None` if it is not installed.
    pub fn start() -> Option<Self> {
        let program = Some(Python::find()?.programs().join("moto_server")).filter(|file| file.is_file())?;
        let (folder, port) = (TempDir::new().expect("a temporary folder"), free_port());
        let mut command = Command::new(program);
        command.env_clear().env("HOME", folder.path()).env("AWS_EC2_METADATA_DISABLED", "true");
        command.args(["--host", "127.0.0.1", "--port", &port.to_string()]);
        let daemon = Daemon::start(&mut command, folder.path(), || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Some(Self { _daemon: daemon, port, _folder: folder })
    }

    /// Returns `127.0.0.1:PORT`.
    pub fn host(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns a client for `region`. moto accepts any credentials.
    pub fn aws(&self, region: &str) -> Aws {
        let client = Client::new(&format!("http://{}", self.host()));
        Aws { client, access_key_id: "any".to_owned(), secret: "any".to_owned(), region: region.to_owned() }
    }
}
