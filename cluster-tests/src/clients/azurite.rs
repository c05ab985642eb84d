use std::{net::TcpStream, process::Command};

use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_STANDARD};
use tempfile::TempDir;
use url::form_urlencoded::byte_serialize;

use super::{Daemon, find, free_port, target_folder};
use crate::Client;

const ACCOUNT: &str = "account";
const KEY: &[u8] = b"the key of the storage account";

/// Azurite, Microsoft's emulator of Azure Blob Storage, with the container `images`.
pub struct Azurite {
    _daemon: Daemon,
    port: u16,
    _folder: TempDir,
}

impl Azurite {
    /// Starts the server on loopback. Returns `None` unless `cluster-tests/install-tools --slow` has installed it.
    pub fn start() -> Option<Self> {
        let script = target_folder().join("azurite/node_modules/.bin/azurite-blob").canonicalize().ok()?;
        let (folder, port) = (TempDir::new().expect("a temporary folder"), free_port());
        let mut command = Command::new(find("node")?.0);
        command.env_clear().env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{}", BASE64_STANDARD.encode(KEY)));
        command.current_dir(folder.path()).arg(script).args([
            "--blobHost",
            "127.0.0.1",
            "--blobPort",
            &port.to_string(),
        ]);
        command.args(["--disableTelemetry", "--skipApiVersionCheck"]);
        let daemon = Daemon::start(&mut command, folder.path(), || TcpStream::connect(("127.0.0.1", port)).is_ok());
        let path = format!("/{ACCOUNT}/images?restype=container&{}", signature());
        let created = Client::new(&format!("http://127.0.0.1:{port}")).request("PUT", &path, &[], b"");
        assert_eq!(created.status, 201, "{}", created.text());
        Some(Self { _daemon: daemon, port, _folder: folder })
    }

    pub fn connection_string(&self) -> String {
        self.connection_string_with(&format!("AccountKey={}", BASE64_STANDARD.encode(KEY)))
    }

    /// Returns a connection string that has `credential` in place of the account's key.
    pub fn connection_string_with(&self, credential: &str) -> String {
        format!("AccountName={ACCOUNT};{credential};BlobEndpoint=http://127.0.0.1:{}/{ACCOUNT};", self.port)
    }
}

/// Returns a shared access signature that allows everything.
fn signature() -> String {
    let (version, expiry) = ("2019-12-12", "2099-01-01T00:00:00Z");
    let signed = format!("{ACCOUNT}\nrwdlac\nb\nsco\n\n{expiry}\n\n\n{version}\n");
    let mac = BASE64_STANDARD.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, KEY), signed.as_bytes()));
    format!("sv={version}&ss=b&srt=sco&sp=rwdlac&se={expiry}&sig={}", String::from_iter(byte_serialize(mac.as_bytes())))
}
