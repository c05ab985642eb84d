use std::{
    fs,
    io::{BufWriter, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
};

use cluster_tests::{
    Client, Flotilla, Image,
    clients::{Nginx, Registry, Tool},
    process::Builder,
};
use tempfile::TempDir;

/// The servers to compare. All of them store the same image.
pub struct Servers {
    image: Image,
    flotilla: Flotilla,
    /// A server running the binary that `FLOTILLA_RELEASED` names, if that is set.
    release: Option<Flotilla>,
    /// docker-registry, if installed.
    registry: Option<Registry>,
    nginx: Option<(Nginx, TempDir)>,
}

/// The address, process id and request paths of one server to measure.
pub struct Target {
    pub name: &'static str,
    pub address: SocketAddr,
    pub pid: u32,
    pub blob_path: String,
    pub manifest_path: String,
}

pub const FLOTILLA: &str = "flotilla";
pub const RELEASE: &str = "release";
pub const REGISTRY: &str = "docker-registry";
pub const NGINX: &str = "nginx";

impl Target {
    /// Describes the server at `url`, which serves `image`. The scheme of `url` is ignored.
    pub fn new(name: &'static str, url: &str, pid: u32, image: &Image) -> Self {
        let prefix = if [FLOTILLA, RELEASE].contains(&name) { "docker-hub/" } else { "" };
        Self {
            name,
            address: Client::new(&url.replace("https:", "http:")).address(),
            pid,
            blob_path: format!("/v2/{prefix}bench/image/blobs/{}", image.layers()[0].digest()),
            manifest_path: format!("/v2/{prefix}bench/image/manifests/v1"),
        }
    }
}

impl Servers {
    /// Starts every installed server, and checks that each serves the right bytes.
    pub fn start(flotilla: &Path, blob_bytes: u64) -> Self {
        let image = Image::oci(1, &[blob_bytes]);
        let registry = Registry::find().map(|tool| Registry::start(&tool));
        if let Some(registry) = &registry {
            registry.push("bench/image", "v1", &image);
        }
        // If docker-registry is not installed, the scripted upstream fills the cache instead. That upstream is never
        // measured.
        let scripted = cluster_tests::Upstream::start();
        scripted.put("bench/image", "v1", &image);
        let upstream = registry.as_ref().map_or_else(|| scripted.url(), Registry::url);
        let flotilla = start_with_upstream(flotilla, &upstream);
        let release =
            std::env::var_os("FLOTILLA_RELEASED").map(|program| start_with_upstream(program.as_ref(), &upstream));
        let nginx = Nginx::find().map(|tool| start_nginx(&tool, &image));
        let servers = Self { image, flotilla, release, registry, nginx };
        for target in servers.targets() {
            let client = Client::new(&format!("http://{}", target.address));
            client.get(&target.manifest_path);
            let fetched = client.fetch(&target.blob_path, &[]);
            let right = fetched.matches(&servers.image.layers()[0]);
            assert!(right, "{} does not serve the right bytes: {fetched:?}", target.name);
        }
        servers
    }

    pub fn targets(&self) -> Vec<Target> {
        let at = |name, url: &str, pid| Target::new(name, url, pid, &self.image);
        let mut targets = vec![at(FLOTILLA, self.flotilla.endpoint(), self.flotilla.pid())];
        targets.extend(self.release.as_ref().map(|one| at(RELEASE, one.endpoint(), one.pid())));
        targets.extend(self.registry.as_ref().map(|one| at(REGISTRY, &one.url(), one.pid())));
        targets.extend(self.nginx.as_ref().map(|(one, _)| at(NGINX, &one.url(), one.pid())));
        targets
    }
}

/// Returns the binaries to measure by name: `flotilla`, and the one that `FLOTILLA_RELEASED` names, if that is set.
pub fn programs(flotilla: &Path) -> impl Iterator<Item = (&'static str, PathBuf)> {
    let release = std::env::var_os("FLOTILLA_RELEASED").map(|program| (RELEASE, program.into()));
    [(FLOTILLA, flotilla.to_owned())].into_iter().chain(release)
}

/// Starts a new server that uses `upstream` as Docker Hub.
pub fn start_with_upstream(program: &Path, upstream: &str) -> Flotilla {
    Builder::new(program).upstream_url("registry-1.docker.io", upstream).start()
}

/// Starts a new server with TLS that uses `upstream` as Docker Hub. `folder` receives its configuration and data.
pub fn start_with_tls(program: &Path, upstream: &str, folder: &Path, certificate: &Path, key: &Path) -> Flotilla {
    let (file, data) = (folder.join("flotilla.toml"), folder.join("data"));
    let config = format!(
        "[node]\ndata_dir = {data:?}\n\
         [http]\nlisten = ['127.0.0.1:0']\ntls = {{ cert_file = {certificate:?}, key_file = {key:?} }}\n\
         [access.anonymous]\npull = true\n\
         [upstream.hosts.'registry-1.docker.io']\nbase_url = '{upstream}'\n"
    );
    fs::write(&file, config).expect("a configuration file");
    Builder::new(program).serve(&file).arg("--init").arg("--default-rules").arg("--import-by-rule").start()
}

/// Starts nginx, serving the image's blobs and manifest as static files at their registry paths. Also returns the
/// folder of these files.
pub fn start_nginx(tool: &Tool, image: &Image) -> (Nginx, TempDir) {
    let root = TempDir::new().expect("a temporary folder");
    let at = |path: &str| {
        let file = root.path().join(path);
        fs::create_dir_all(file.parent().expect("a file in a folder")).expect("a folder");
        BufWriter::with_capacity(1 << 20, fs::File::create(file).expect("a file"))
    };
    let mut buffer = vec![0; 1 << 20];
    for blob in &image.blobs {
        let mut file = at(&format!("v2/bench/image/blobs/{}", blob.digest()));
        let mut offset = 0;
        while offset < blob.len() {
            let n = blob.read_at(offset, &mut buffer);
            file.write_all(&buffer[..n]).expect("room for the blob");
            offset += n as u64;
        }
        file.flush().expect("room for the blob");
    }
    for reference in ["v1", image.digest()] {
        let mut file = at(&format!("v2/bench/image/manifests/{reference}"));
        file.write_all(&image.manifest.bytes()).expect("room for the manifest");
    }
    // docker-registry asks for `/v2/` before it uses an upstream.
    at("v2/index.html");
    (Nginx::start(tool, root.path()), root)
}
