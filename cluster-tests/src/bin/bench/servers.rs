use std::{
    fs,
    io::{BufWriter, Write},
    net::SocketAddr,
    path::Path,
};

use cluster_tests::{
    Client, Flotilla, Image,
    clients::{Nginx, Registry, Tool},
    process::Builder,
};
use tempfile::TempDir;

/// The servers to compare. All of them store the same image.
pub struct Servers {
    pub image: Image,
    flotilla: Flotilla,
    /// A server running the binary that `FLOTILLA_RELEASED` names, if that is set.
    release: Option<Flotilla>,
    /// docker-registry, if installed. It is also the upstream for cold pulls.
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

    pub fn registry(&self) -> Option<&Registry> {
        self.registry.as_ref()
    }

    pub fn targets(&self) -> Vec<Target> {
        let layer = self.image.layers()[0].digest();
        let at = |name, url: &str, pid, prefix: &str| Target {
            name,
            address: Client::new(url).address(),
            pid,
            blob_path: format!("/v2/{prefix}bench/image/blobs/{layer}"),
            manifest_path: format!("/v2/{prefix}bench/image/manifests/v1"),
        };
        let mut targets = vec![at(FLOTILLA, self.flotilla.endpoint(), self.flotilla.pid(), "docker-hub/")];
        targets.extend(self.release.as_ref().map(|one| at(RELEASE, one.endpoint(), one.pid(), "docker-hub/")));
        targets.extend(self.registry.as_ref().map(|one| at(REGISTRY, &one.url(), one.pid(), "")));
        targets.extend(self.nginx.as_ref().map(|(one, _)| at(NGINX, &one.url(), one.pid(), "")));
        targets
    }
}

/// Starts a new server that uses `upstream` as Docker Hub.
pub fn start_with_upstream(program: &Path, upstream: &str) -> Flotilla {
    Builder::new(program).upstream_url("registry-1.docker.io", upstream).start()
}

/// Starts nginx, serving the image's blob and manifest as static files at their registry paths.
fn start_nginx(tool: &Tool, image: &Image) -> (Nginx, TempDir) {
    let root = TempDir::new().expect("a temporary folder");
    let at = |path: &str| {
        let file = root.path().join(path);
        fs::create_dir_all(file.parent().expect("a file in a folder")).expect("a folder");
        BufWriter::with_capacity(1 << 20, fs::File::create(file).expect("a file"))
    };
    let layer = &image.layers()[0];
    let mut blob = at(&format!("v2/bench/image/blobs/{}", layer.digest()));
    let mut buffer = vec![0; 1 << 20];
    let mut offset = 0;
    while offset < layer.len() {
        let n = layer.read_at(offset, &mut buffer);
        blob.write_all(&buffer[..n]).expect("room for the blob");
        offset += n as u64;
    }
    blob.flush().expect("room for the blob");
    at("v2/bench/image/manifests/v1").write_all(&image.manifest.bytes()).expect("room for the manifest");
    (Nginx::start(tool, root.path()), root)
}
