use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use super::Builder;
use crate::{Shaper, ports, wire::End};

/// Where a node lives and how it is reached; the same over all its restarts.
pub(super) struct Place {
    pub name: String,
    /// What starts it, if not this process does.
    pub launcher: Vec<String>,
    /// `None`: the one that a node is in when its file names none.
    pub region: Option<String>,
    zone: String,
    pub data: PathBuf,
    http: SocketAddr,
    /// Where it hears other nodes.
    pub peer: SocketAddr,
    /// Where others reach it: itself, or its front in the shaper.
    pub advertised: SocketAddr,
}

/// How a node gets in.
pub(super) struct Join<'a> {
    pub seeds: Vec<String>,
    pub token: &'a str,
}

impl Place {
    pub(super) fn choose(
        index: usize,
        region: Option<String>,
        data: PathBuf,
        shaper: Option<&Shaper>,
        end: Option<&End>,
    ) -> Self {
        let address = end.map_or(Ipv4Addr::LOCALHOST, |end| end.address);
        let free = || SocketAddr::from((address, ports::free().port()));
        let (peer, launcher) = (free(), end.map(|end| end.launcher.clone()).unwrap_or_default());
        let advertised = shaper.map_or(peer, |shaper| shaper.add(peer).1);
        let (name, zone) = (format!("n{}", index + 1), format!("z{}", index + 1));
        Self { name, launcher, region, zone, data, http: free(), peer, advertised }
    }

    /// The node's file, and its token's beside it.
    pub(super) fn write(&self, folder: &Path, builder: &Builder, join: Option<&Join<'_>>) -> PathBuf {
        let Self { name, launcher: _, region, zone, data, http, peer, advertised } = self;
        let Builder { upstreams, http: http_keys, peer: peer_keys, more, .. } = builder;
        let (data, is_open) = (data.display(), !http.ip().is_loopback());
        let place = region.as_ref().map_or_else(String::new, |region| {
            let dr = if region == "dr" { "dr = true\n" } else { "" };
            format!("region = \"{region}\"\n{dr}")
        });
        let mut text = format!(
            "[node]\nname = \"{name}\"\n{place}zone = \"{zone}\"\ndata_dir = \"{data}\"\n\
             [http]\nlisten = [\"{http}\"]\nadvertise = [\"http://{http}\"]\n{http_keys}\n\
             allow_plaintext = {is_open}\n\
             [peer]\nlisten = [\"{peer}\"]\nadvertise = [\"{advertised}\"]\n{peer_keys}\
             [access.anonymous]\npull = true\n\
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
        text += more;
        let file = folder.join(format!("{name}.toml"));
        fs::write(&file, text).expect("a file for the configuration");
        file
    }
}

fn make_private(file: &Path) {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(file, fs::Permissions::from_mode(0o600)).expect("a file of ours");
}
