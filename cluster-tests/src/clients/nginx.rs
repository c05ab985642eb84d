use std::{fs, net::TcpStream, path::Path, process::Command};

use tempfile::TempDir;

use super::{Daemon, Tool, find, free_port};
use crate::image::OCI_MANIFEST;

/// nginx as a file server or a caching proxy. With `sendfile`, it shows the upper limit for serving files on this
/// machine.
pub struct Nginx {
    daemon: Daemon,
    port: u16,
    _folder: TempDir,
}

impl Nginx {
    pub fn find() -> Option<Tool> {
        find("nginx")
    }

    /// Serves the files below `root`.
    pub fn start(tool: &Tool, root: &Path) -> Self {
        Self::start_with(tool, root, "")
    }

    /// Like [`Nginx::start`], with further `directives` such as `limit_rate 1m;`.
    pub fn start_with(tool: &Tool, root: &Path, directives: &str) -> Self {
        Self::configured(tool, "", &(directives.to_owned() + &serve_files(root)))
    }

    /// Serves the files below `root` over TLS 1.3, with a certificate and key in PEM files.
    pub fn start_tls(tool: &Tool, root: &Path, certificate: &Path, key: &Path) -> Self {
        let (certificate, key) = (certificate.display(), key.display());
        let tls = format!("ssl_protocols TLSv1.3; ssl_certificate {certificate}; ssl_certificate_key {key};");
        Self::configured(tool, "ssl", &(tls + &serve_files(root)))
    }

    /// Starts a `proxy_cache` of `origin`, an `http://` URL.
    pub fn proxy_of(tool: &Tool, origin: &str) -> Self {
        let proxy = format!("proxy_pass {origin}; proxy_http_version 1.1; proxy_cache blobs; proxy_cache_valid 1d;");
        Self::configured(tool, "", &format!("location / {{ {proxy} }}"))
    }

    /// Starts one server with the directives `server`. `listen` has further parameters for its `listen` directive.
    fn configured(tool: &Tool, listen: &str, server: &str) -> Self {
        let folder = TempDir::new().expect("a temporary folder");
        let port = free_port();
        let here = folder.path().display();
        let config = format!(
            "daemon off; worker_processes auto; pid {here}/pid; error_log {here}/error.log;\n\
             events {{ worker_connections 1024; }}\n\
             http {{ access_log off; sendfile on; tcp_nopush on; keepalive_requests 100000000;\n\
             client_body_temp_path {here}/b; proxy_temp_path {here}/p; fastcgi_temp_path {here}/f; uwsgi_temp_path {here}/u; scgi_temp_path {here}/s;\n\
             proxy_cache_path {here}/cache keys_zone=blobs:1m use_temp_path=off;\n\
             server {{ listen 127.0.0.1:{port} backlog=1024 {listen}; {server} }} }}\n"
        );
        let file = folder.path().join("nginx.conf");
        fs::write(&file, config).expect("a configuration file");
        make_world_readable(folder.path());
        let mut command = Command::new(&tool.0);
        command.arg("-c").arg(&file).arg("-p").arg(folder.path());
        let daemon = Daemon::start(&mut command, folder.path(), || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { daemon, port, _folder: folder }
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub fn pid(&self) -> u32 {
        self.daemon.pid()
    }
}

/// Returns the directives that serve `root`. Manifests get their media type, so that nginx can be an upstream.
fn serve_files(root: &Path) -> String {
    make_world_readable(root);
    format!("root {}; location ~ /manifests/ {{ default_type {OCI_MANIFEST}; }}", root.display())
}

/// Opens `folder` to nginx's workers, which may run as another user.
fn make_world_readable(folder: &Path) {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("a folder of ours");
}
