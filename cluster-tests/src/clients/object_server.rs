//! Real S3 servers: MinIO, which is strict, and Garage, which accepts more than S3 does.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use serde_json::json;
use tempfile::TempDir;

use super::{Daemon, Tool, free_port, installed, run};
use crate::{Client, aws::Aws, http::Response, wait_for};

/// A server with one bucket and one pair of keys. Its methods for objects do not use the program under test.
pub struct ObjectServer {
    daemon: Option<Daemon>,
    tool: Tool,
    is_garage: bool,
    address: SocketAddr,
    folder: TempDir,
}

impl ObjectServer {
    pub const BUCKET: &str = "images";
    /// The keys have the form that Garage requires.
    pub const ACCESS_KEY_ID: &str = "GK0123456789abcdef01234567";
    pub const SECRET_ACCESS_KEY: &str = "5ec4e75ec4e75ec4e75ec4e75ec4e75ec4e75ec4e75ec4e75ec4e75ec4e75ec4";

    /// Starts MinIO on loopback. Returns `None` if it is not installed.
    pub fn minio() -> Option<Self> {
        Self::minio_on(Ipv4Addr::LOCALHOST.into())
    }

    /// Starts MinIO on another address of this machine, such as that of a bridge for pods.
    pub fn minio_on(ip: IpAddr) -> Option<Self> {
        let mut server = Self::stopped(installed("minio")?, false, ip);
        server.start();
        server.create_bucket(Self::BUCKET);
        Some(server)
    }

    /// Starts Garage on loopback. Returns `None` if it is not installed.
    pub fn garage() -> Option<Self> {
        let mut server = Self::stopped(installed("garage")?, true, Ipv4Addr::LOCALHOST.into());
        let (folder, rpc, address) = (server.folder.path().display(), free_port(), server.address);
        let config = format!(
            "metadata_dir = \"{folder}/meta\"\ndata_dir = \"{folder}/data\"\nreplication_factor = 1\n\
             compression_level = \"none\"\nrpc_bind_addr = \"127.0.0.1:{rpc}\"\nrpc_public_addr = \"127.0.0.1:{rpc}\"\n\
             rpc_secret = \"{}\"\n[s3_api]\ns3_region = \"garage\"\napi_bind_addr = \"{address}\"\n",
            Self::SECRET_ACCESS_KEY
        );
        fs::write(server.folder.path().join("garage.toml"), config).expect("Garage's configuration");
        server.start();
        let garage = |arguments: &[&str]| run(server.command().args(arguments));
        let node = garage(&["node", "id", "--quiet"]);
        garage(&["layout", "assign", "--zone=a", "--capacity=1G", node.split('@').next().unwrap_or_default()]);
        garage(&["layout", "apply", "--version=1"]);
        garage(&["key", "import", "--yes", Self::ACCESS_KEY_ID, Self::SECRET_ACCESS_KEY]);
        garage(&["key", "allow", "--create-bucket", Self::ACCESS_KEY_ID]);
        server.create_bucket(Self::BUCKET);
        Some(server)
    }

    fn stopped(tool: Tool, is_garage: bool, ip: IpAddr) -> Self {
        let folder = TempDir::new().expect("a temporary folder");
        let server = Self { daemon: None, tool, is_garage, address: (ip, free_port()).into(), folder };
        let (id, secret) = (Self::ACCESS_KEY_ID, Self::SECRET_ACCESS_KEY);
        let keys = format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = {secret}\n");
        fs::write(server.credentials_file(), keys).expect("a credentials file");
        server
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.tool.0);
        command.env_clear().env("HOME", self.folder.path()).current_dir(self.folder.path());
        if self.is_garage {
            command.args(["--config", "garage.toml"]).env("RUST_LOG", "warn");
        } else {
            command.env("MINIO_ROOT_USER", Self::ACCESS_KEY_ID).env("MINIO_ROOT_PASSWORD", Self::SECRET_ACCESS_KEY);
            command.env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off").env("MINIO_PROMETHEUS_AUTH_TYPE", "public");
        }
        command
    }

    /// Starts the server again after [`Self::stop`], with the same address and objects.
    pub fn start(&mut self) {
        let mut command = self.command();
        command.arg("server");
        if !self.is_garage {
            command.args(["--quiet", "--address", &self.address.to_string(), "data"]);
        }
        let is_ready = || match self.is_garage {
            true => TcpStream::connect(self.address).is_ok(),
            false => self.try_request("GET", "/", "", b"").is_ok_and(|response| response.status == 200),
        };
        self.daemon = Some(Daemon::start(&mut command, self.folder.path(), is_ready));
    }

    pub fn stop(&mut self) {
        self.daemon = None;
    }

    pub fn create_bucket(&self, name: &str) {
        let is_created = || self.try_request("PUT", &format!("/{name}"), "", b"").is_ok_and(|it| it.status == 200);
        wait_for("the server to create a bucket", Duration::from_secs(60), is_created);
    }

    /// Lets requests without a signature do anything with a bucket of MinIO.
    pub fn allow_anonymous(&self, bucket: &str) {
        let resources = [format!("arn:aws:s3:::{bucket}"), format!("arn:aws:s3:::{bucket}/*")];
        let statement = json!({"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": resources});
        let policy = json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
        let response = self.try_request("PUT", &format!("/{bucket}"), "policy=", policy.as_bytes()).expect("an answer");
        assert!(response.status < 300, "{}", response.text());
    }

    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    pub const fn region(&self) -> &'static str {
        if self.is_garage { "garage" } else { "us-east-1" }
    }

    /// Returns `s3://BUCKET/PATH`.
    pub fn url(&self, path: &str) -> String {
        format!("s3://{}/{path}", Self::BUCKET)
    }

    /// Returns a file that has the keys as its profile `default`.
    pub fn credentials_file(&self) -> PathBuf {
        self.folder.path().join("credentials")
    }

    /// Returns the lines `endpoint`, `region` and `credentials_file` of the table `[bucket]` or `[backup]`.
    pub fn access(&self) -> String {
        let (endpoint, region, file) = (self.endpoint(), self.region(), self.credentials_file());
        format!("endpoint = \"{endpoint}\"\nregion = \"{region}\"\ncredentials_file = \"{}\"\n", file.display())
    }

    /// Returns the lines of a table `[bucket]` that keeps blobs below `path`.
    pub fn section(&self, path: &str) -> String {
        format!("url = \"{}\"\n{}", self.url(path), self.access())
    }

    /// Returns the usual AWS variables for this server.
    pub fn variables(&self) -> [(&'static str, String); 4] {
        self.named(["AWS_ENDPOINT_URL_S3", "AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"])
    }

    /// Returns the variables that name this server beside those of `flotilla env`.
    pub fn variables_apart(&self) -> [(&'static str, String); 4] {
        self.named([
            "FLOTILLA_BUCKET_ENDPOINT",
            "FLOTILLA_BUCKET_REGION",
            "FLOTILLA_BUCKET_ACCESS_KEY_ID",
            "FLOTILLA_BUCKET_SECRET_ACCESS_KEY",
        ])
    }

    fn named(&self, names: [&'static str; 4]) -> [(&'static str, String); 4] {
        let values = [&self.endpoint(), self.region(), Self::ACCESS_KEY_ID, Self::SECRET_ACCESS_KEY];
        std::array::from_fn(|index| (names[index], values[index].to_owned()))
    }

    /// Returns the key and size of each object whose key begins with `prefix`, in the order of the keys.
    #[track_caller]
    pub fn list(&self, prefix: &str) -> Vec<(String, u64)> {
        let page = self.request("GET", "", &format!("list-type=2&prefix={}", prefix.replace('/', "%2F")), b"").text();
        assert_eq!(elements(&page, "IsTruncated"), ["false"], "the listing must fit one page");
        let sizes = elements(&page, "Size").into_iter().map(|size| size.parse().expect("a size"));
        elements(&page, "Key").into_iter().zip(sizes).collect()
    }

    /// Returns the keys of the multipart uploads that were neither completed nor aborted.
    #[track_caller]
    pub fn unfinished_uploads(&self) -> Vec<String> {
        elements(&self.request("GET", "", "uploads=", b"").text(), "Key")
    }

    #[track_caller]
    pub fn get(&self, key: &str) -> Vec<u8> {
        self.request("GET", key, "", b"").body
    }

    /// Returns `None` if the object cannot be read, for example because it was just deleted.
    pub fn try_get(&self, key: &str) -> Option<Vec<u8>> {
        let response = self.try_request("GET", &format!("/{}/{key}", Self::BUCKET), "", b"").ok()?;
        (response.status == 200).then_some(response.body)
    }

    #[track_caller]
    pub fn put(&self, key: &str, bytes: &[u8]) {
        self.request("PUT", key, "", bytes);
    }

    #[track_caller]
    pub fn delete(&self, key: &str) {
        self.request("DELETE", key, "", b"");
    }

    /// Returns how many bytes MinIO has sent in replies to S3 requests since it started.
    #[track_caller]
    pub fn sent_bytes(&self) -> u64 {
        let page = Client::new(&self.endpoint()).get("/minio/metrics/v3/api/requests").text();
        let line = page.lines().find(|line| line.starts_with("minio_api_requests_traffic_sent_bytes"));
        let bytes = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        bytes.unwrap_or_else(|| panic!("MinIO does not report its traffic: {page}")) as u64
    }

    /// Sends a request that must succeed. `key` and `query` must be in SigV4's canonical form.
    #[track_caller]
    fn request(&self, method: &str, key: &str, query: &str, body: &[u8]) -> Response {
        let sent = self.try_request(method, &format!("/{}/{key}", Self::BUCKET), query, body);
        let response = sent.unwrap_or_else(|error| panic!("{method} {key}?{query}: {error}"));
        assert!(response.status < 300, "{method} {key}?{query}: {} {}", response.status, response.text());
        response
    }

    fn try_request(&self, method: &str, path: &str, query: &str, body: &[u8]) -> std::io::Result<Response> {
        let aws = Aws {
            client: Client::new(&self.endpoint()),
            access_key_id: Self::ACCESS_KEY_ID.to_owned(),
            secret: Self::SECRET_ACCESS_KEY.to_owned(),
            region: self.region().to_owned(),
        };
        aws.s3(method, path, query, body)
    }
}

/// Returns the text of each element called `name`.
fn elements(xml: &str, name: &str) -> Vec<String> {
    let tag = format!("<{name}>");
    xml.split(&tag).skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.to_owned())).collect()
}
