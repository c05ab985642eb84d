use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use super::Builder;
use crate::{Shaper, ports, wire::WireEnd};

/// A node's name, location, folder and addresses, which stay the same across restarts.
pub(super) struct NodeSpec {
    pub name: String,
    /// A wrapper command that starts the node, such as `nsenter`. Empty if the node is started directly.
    pub launcher: Vec<String>,
    /// The node's region. With `None`, the configuration names no region and the default applies.
    pub region: Option<String>,
    zone: String,
    pub data: PathBuf,
    http: SocketAddr,
    /// The address on which the node listens for peers.
    pub peer: SocketAddr,
    /// The address that peers connect to: `peer`, or the node's front socket in the shaper.
    pub advertised: SocketAddr,
}

/// The seed addresses and the token with which a node joins.
pub(super) struct Join<'a> {
    pub seeds: Vec<String>,
    pub token: &'a str,
}

impl NodeSpec {
    pub(super) fn choose(
        index: usize,
        region: Option<String>,
        zone: usize,
        data: PathBuf,
        shaper: Option<&Shaper>,
        end: Option<&WireEnd>,
    ) -> Self {
        let addresses = end.map_or([Ipv4Addr::LOCALHOST; 2], |end| [end.address, end.http_address]);
        let [peer, http] = addresses.map(|address| SocketAddr::from((address, ports::free().port())));
        let launcher = end.map(|end| end.launcher.clone()).unwrap_or_default();
        let advertised = shaper.map_or(peer, |shaper| shaper.add(peer).1);
        let (name, zone) = (format!("n{}", index + 1), format!("z{}", zone + 1));
        Self { name, launcher, region, zone, data, http, peer, advertised }
    }

    /// Writes the node's configuration file, and its join token file if there is a token. Returns the configuration's
    /// path.
    pub(super) fn write(&self, folder: &Path, builder: &Builder, join: Option<&Join<'_>>) -> PathBuf {
        let Self { name, launcher: _, region, zone, data, http, peer, advertised } = self;
        let Builder { upstreams, http: http_keys, peer: peer_keys, extra_config, .. } = builder;
        let (data, is_open) = (data.display(), !http.ip().is_loopback());
        let place = region.as_ref().map_or_else(String::new, |region| {
            let dr = if *region == builder.recovery_region { "dr = true\n" } else { "" };
            format!("region = \"{region}\"\n{dr}")
        });
        // Clients of a node in another namespace do not come from loopback.
        let networks = if is_open { "networks = [\"198.18.0.0/15\"]\n" } else { "" };
        let mut text = format!(
            "[node]\nname = \"{name}\"\n{place}zone = \"{zone}\"\ndata_dir = \"{data}\"\n\
             [http]\nlisten = [\"{http}\"]\nadvertise = [\"http://{http}\"]\n{http_keys}\n\
             allow_plaintext = {is_open}\n\
             [peer]\nlisten = [\"{peer}\"]\nadvertise = [\"{advertised}\"]\n{peer_keys}\
             [access.anonymous]\npull = true\n{networks}\
             [storage]\nmax_bytes = \"20 GiB\"\nreserve = \"64 MiB\"\n\
             [log]\nlevel = \"info,flotilla::access=off\"\n"
        );
        for (host, url) in upstreams {
            text += &format!("[upstream.hosts.\"{host}\"]\nbase_url = \"{url}\"\n");
        }
        if let Some(join) = join {
            let token = folder.join(format!("{name}.token"));
            fs::write(&token, join.token).expect("a file for the token");
            make_private(&token);
            let seeds = format!("{:?}", join.seeds);
            text += &format!("[cluster]\njoin = {seeds}\njoin_token_file = \"{}\"\n", token.display());
        }
        text += extra_config;
        let file = folder.join(format!("{name}.toml"));
        fs::write(&file, text).expect("a file for the configuration");
        file
    }
}

fn make_private(file: &Path) {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(file, fs::Permissions::from_mode(0o600)).expect("a file of ours");
}
