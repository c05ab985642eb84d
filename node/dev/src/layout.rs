//! Plans the nodes of a development cluster, and writes their configuration files.
//!
//! A node's region, zone and peer port are carried over from its previous file, because the other nodes have recorded
//! them. All other settings follow the current command line.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
};

use flotilla_base::ByteLen;
use flotilla_registry::upstream;
use flotilla_runtime::Host;
use flotilla_storage::data_folder::{has_joined, write_private};
use toml::{Table, Value};

use crate::{DevArguments, DevError};

/// Maximum number of nodes. More would overload one machine. Also, each node gets its own zone, and the zones are named
/// `a` to `p`.
pub(super) const MAX_NODES: usize = 16;
/// How much disk space must stay free when blobs are stored. It is small because a laptop's disk is often nearly full,
/// and a development cluster needs little space for anything else.
pub const RESERVE: ByteLen = ByteLen::mib(512);
/// Maximum size of a configuration file that is read back from an earlier run.
const FILE_LIMIT: ByteLen = ByteLen::mib(1);
/// The nodes' region if `--regions` is not given. A node that first ran alone always has this region, and keeps it when
/// more nodes are added.
const DEFAULT_REGION: &str = "us-east-1";

/// The plan for one node's process.
#[derive(Clone, Debug)]
pub struct DevNode {
    pub name: String,
    pub region: String,
    pub zone: String,
    pub folder: PathBuf,
    pub http: SocketAddr,
    pub peer: SocketAddr,
    pub mirror: Option<SocketAddr>,
    /// Whether this node creates, or has created, the cluster. The other nodes join it.
    pub is_founder: bool,
}

pub fn config_file(data: &Path, name: &str) -> PathBuf {
    data.join(name).join("flotilla.toml")
}

pub(super) fn token_file(folder: &Path) -> PathBuf {
    folder.join("join-token")
}

fn name(index: usize) -> String {
    format!("n{}", index + 1)
}

/// Returns whether a node has ever been started in `folder`.
pub(super) fn is_used(folder: &Path) -> bool {
    folder.join("node").is_file()
}

/// Returns the number of the last node (n1, n2, …) that has a folder in `data`. Earlier nodes may be missing if they
/// were removed from the cluster.
pub(super) fn nodes_found(data: &Path) -> usize {
    let last = (0..MAX_NODES).rev().find(|index| is_used(&data.join(name(*index))));
    last.map_or(0, |last| last + 1)
}

/// Returns whether the first node should create the cluster, rather than join an existing one.
///
/// The first node must join if its folder was deleted while other nodes kept theirs. Otherwise there would be two
/// clusters. Later runs recognize such a node by the join token file in its folder.
fn first_is_founder(data: &Path) -> bool {
    let first = data.join(name(0));
    match is_used(&first) {
        true => !token_file(&first).is_file(),
        false => (1..MAX_NODES).all(|index| !has_joined(&data.join(name(index)))),
    }
}

/// Parses the `HOST=URL` pairs from the command line.
///
/// # Errors
/// [`DevError::Usage`], naming the invalid pair.
pub fn upstreams(pairs: &[String]) -> Result<Vec<(String, url::Url)>, DevError> {
    pairs
        .iter()
        .map(|pair| {
            let wrong = |why: String| DevError::Usage(format!("--upstream {pair}: {why}"));
            let (name, url) = pair.split_once('=').ok_or_else(|| wrong("expected HOST=URL".to_owned()))?;
            let host = upstream::parse_url(name).map_err(|error| wrong(error.to_string()))?.host;
            let url = url::Url::parse(url).map_err(|error| wrong(error.to_string()))?;
            if !["http", "https"].contains(&url.scheme()) {
                return Err(wrong(format!("'{}' is not http or https", url.scheme())));
            }
            Ok((host, url))
        })
        .collect()
}

/// Chooses the names, regions, zones and ports of `count` nodes. Port 0 is replaced with a currently free port. A node
/// that already has a configuration file keeps its peer port.
///
/// # Errors
/// [`DevError::Usage`] if the arguments are invalid, for example if there are too many nodes.
pub fn plan(arguments: &DevArguments, count: usize) -> Result<Vec<DevNode>, DevError> {
    if count > MAX_NODES {
        return Err(DevError::Usage(format!("--nodes {count}: at most {MAX_NODES}")));
    }
    if let Some(mirror) = arguments.mirror_port
        && mirror != 0
        && arguments.port != 0
        && usize::from(mirror.abs_diff(arguments.port)) < count
    {
        return Err(DevError::Usage(format!(
            "--port {} and --mirror-port {mirror} overlap: each node takes the next port, so keep them {count} apart",
            arguments.port
        )));
    }
    let data = std::path::absolute(&arguments.data)
        .map_err(|error| DevError::Usage(format!("{}: {error}", arguments.data.display())))?;
    let regions: Vec<&str> = match arguments.regions.as_slice() {
        [] => vec![DEFAULT_REGION],
        regions => regions.iter().map(String::as_str).collect(),
    };
    // Keep each chosen port bound until all are chosen, so that no port is chosen twice.
    let mut reserved = Vec::new();
    let mut nodes: Vec<DevNode> = Vec::new();
    for index in 0..count {
        let name = name(index);
        let folder = data.join(&name);
        let previous = PreviousConfig::read(&config_file(&data, &name));
        // A node must keep the region that it had before. If its folder is in use but has no configuration file, the
        // node ran on its own, in the default region.
        let standalone_region = is_used(&folder).then(|| DEFAULT_REGION.to_owned());
        let region = previous.region.or(standalone_region).unwrap_or_else(|| regions[index % regions.len()].to_owned());
        let nodes_in_region = nodes.iter().filter(|other| other.region == region).count();
        let zone =
            previous.zone.unwrap_or_else(|| char::from(b"abcdefghijklmnop"[nodes_in_region % MAX_NODES]).to_string());
        let port = |base: u16, what: &str| {
            let offset = u16::try_from(index).unwrap_or(u16::MAX);
            base.checked_add(offset)
                .ok_or_else(|| DevError::Usage(format!("{what} {base}: not enough ports above it for {count} nodes")))
        };
        let http = match arguments.port {
            0 => free_tcp(previous.http, &mut reserved)?,
            base => local(port(base, "--port")?),
        };
        let mirror = match arguments.mirror_port {
            None => None,
            Some(0) => Some(free_tcp(None, &mut reserved)?),
            Some(base) => Some(local(port(base, "--mirror-port")?)),
        };
        let peer = match previous.peer {
            Some(peer) => peer,
            None => free_udp(http.port(), &mut reserved)?,
        };
        let is_founder = index == 0 && first_is_founder(&data);
        nodes.push(DevNode { name, region, zone, folder, http, peer, mirror, is_founder });
    }
    Ok(nodes)
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// A bound socket that prevents its port from being chosen again.
enum ReservedPort {
    Tcp(#[expect(dead_code, reason = "only keeps the port bound")] TcpListener),
    Udp(#[expect(dead_code, reason = "only keeps the port bound")] UdpSocket),
}

fn free_tcp(preferred: Option<SocketAddr>, reserved: &mut Vec<ReservedPort>) -> Result<SocketAddr, DevError> {
    let preferred_socket = preferred.and_then(|address| TcpListener::bind(address).ok());
    let socket = preferred_socket.map_or_else(|| TcpListener::bind(local(0)), Ok);
    let address = socket.and_then(|socket| {
        let address = socket.local_addr()?;
        reserved.push(ReservedPort::Tcp(socket));
        Ok(address)
    });
    address.map_err(no_port)
}

/// Chooses a free UDP port. It prefers the number of the node's HTTP port, which is easy to remember.
fn free_udp(preferred: u16, reserved: &mut Vec<ReservedPort>) -> Result<SocketAddr, DevError> {
    let socket = UdpSocket::bind(local(preferred)).or_else(|_| UdpSocket::bind(local(0)));
    let address = socket.and_then(|socket| {
        let address = socket.local_addr()?;
        reserved.push(ReservedPort::Udp(socket));
        Ok(address)
    });
    address.map_err(no_port)
}

fn no_port(error: std::io::Error) -> DevError {
    DevError::Usage(format!("no free port on 127.0.0.1: {error}"))
}

/// The settings that could be read from a node's previous configuration file.
#[derive(Default)]
struct PreviousConfig {
    region: Option<String>,
    zone: Option<String>,
    http: Option<SocketAddr>,
    peer: Option<SocketAddr>,
}

impl PreviousConfig {
    fn read(file: &Path) -> Self {
        let read = fs::File::open(file).and_then(|file| flotilla_base::text::read(file, FILE_LIMIT));
        let Some(table) = read.ok().and_then(|text| text.parse::<Table>().ok()) else {
            return Self::default();
        };
        let value = |section: &str, key: &str| table.get(section)?.get(key);
        let text = |section, key| value(section, key)?.as_str().map(str::to_owned);
        let address = |section| value(section, "listen")?.get(0)?.as_str()?.parse().ok();
        Self {
            region: text("node", "region"),
            zone: text("node", "zone"),
            http: address("http"),
            peer: address("peer"),
        }
    }
}

/// Writes each node's configuration file. Does blocking I/O.
///
/// # Errors
/// Fails if an argument is invalid or a file cannot be written.
pub fn write(host: &Host, arguments: &DevArguments, nodes: &[DevNode]) -> Result<(), DevError> {
    let upstreams = upstreams(&arguments.upstream)?;
    for node in nodes {
        let text = toml::to_string(&file(arguments, &upstreams, nodes, node))
            .map_err(|error| DevError::Usage(format!("cannot write the configuration of {}: {error}", node.name)))?;
        let head = "# Written by `flotilla dev`, each time it starts.\n\n";
        host.disk
            .create_private_dir(&node.folder)
            .map_err(|error| DevError::Usage(format!("cannot create {}: {error}", node.folder.display())))?;
        write_private(host, &node.folder.join("flotilla.toml"), &format!("{head}{text}"))?;
    }
    Ok(())
}

fn file(arguments: &DevArguments, upstreams: &[(String, url::Url)], nodes: &[DevNode], node: &DevNode) -> Table {
    let texts = |texts: Vec<String>| Value::Array(texts.into_iter().map(Value::String).collect());
    let mut root = Table::new();
    let mut section = |name: &str, entries: Vec<(&str, Value)>| {
        root.insert(
            name.to_owned(),
            entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect::<Table>().into(),
        );
    };
    section(
        "node",
        vec![
            ("data_dir", node.folder.display().to_string().into()),
            ("name", node.name.clone().into()),
            ("region", node.region.clone().into()),
            ("zone", node.zone.clone().into()),
        ],
    );
    let seeds = nodes.iter().filter(|other| other.name != node.name).map(|other| other.peer.to_string()).collect();
    // The founding node needs no join settings.
    if !node.is_founder {
        section(
            "cluster",
            vec![("join", texts(seeds)), ("join_token_file", token_file(&node.folder).display().to_string().into())],
        );
    }
    section("peer", vec![("listen", texts(vec![node.peer.to_string()]))]);
    section("http", vec![("listen", texts(vec![node.http.to_string()])), ("drain_delay_seconds", 0.into())]);
    if let Some(mirror) = node.mirror {
        section("mirror", vec![("listen", texts(vec![mirror.to_string()]))]);
    }
    let bytes = |bytes: ByteLen| Value::from(i64::try_from(bytes.0).unwrap_or(i64::MAX));
    section("storage", vec![("max_bytes", bytes(arguments.max_bytes)), ("reserve", bytes(RESERVE))]);
    let anonymous: Table = [("pull".to_owned(), Value::from(true))].into_iter().collect();
    section("access", vec![("anonymous", anonymous.into())]);
    if let Some(seconds) = arguments.tag_ttl_seconds {
        let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
        section("pull", vec![("revalidate_after_seconds", seconds.into())]);
    }
    if !upstreams.is_empty() {
        section("rules", vec![("allowed_upstreams", texts(upstreams.iter().map(|(host, _)| host.clone()).collect()))]);
        let hosts: Table = upstreams
            .iter()
            .map(|(host, url)| {
                let entry: Table = [("base_url".to_owned(), Value::from(url.to_string()))].into_iter().collect();
                (host.clone(), entry.into())
            })
            .collect();
        section("upstream", vec![("hosts", hosts.into())]);
    }
    section("log", vec![("format", if arguments.log_json { "json" } else { "text" }.into())]);
    root
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        dev: DevArguments,
    }

    fn arguments(data: &Path, more: &[&str]) -> DevArguments {
        let data = data.display().to_string();
        Line::parse_from(["dev", "--data", data.as_str()].iter().chain(more)).dev
    }

    #[test]
    fn a_later_run_keeps_region_zone_and_peer_port() {
        let dir = tempfile::tempdir().unwrap();
        let first = arguments(dir.path(), &["--port", "0", "--regions", "r1,r2"]);
        let before = plan(&first, 2).unwrap();
        write(&Host::system(), &first, &before).unwrap();
        let after = plan(&arguments(dir.path(), &["--port", "0"]), 3).unwrap();
        for (before, after) in before.iter().zip(&after) {
            assert_eq!((before.peer, &before.region, &before.zone), (after.peer, &after.region, &after.zone));
        }
        let fixed = plan(&arguments(dir.path(), &["--port", "41000"]), 3).unwrap();
        assert_eq!(fixed.iter().map(|node| node.http.port()).collect::<Vec<_>>(), [41000, 41001, 41002]);
        assert_eq!(fixed[0].peer, before[0].peer);
    }

    #[test]
    fn overlapping_port_ranges_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (mirror, count, overlaps) in
            [("41001", 1, false), ("41002", 3, true), ("40998", 3, true), ("41003", 3, false)]
        {
            let planned = plan(&arguments(dir.path(), &["--port", "41000", "--mirror-port", mirror]), count);
            assert_eq!(planned.is_err(), overlaps, "{mirror} with {count} nodes: {planned:?}");
        }
    }

    #[test]
    fn an_existing_standalone_node_keeps_its_region() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("n1")).unwrap();
        fs::write(dir.path().join("n1/node"), "x").unwrap();
        assert_eq!(nodes_found(dir.path()), 1);
        let nodes = plan(&arguments(dir.path(), &["--port", "0", "--regions", "r1,r2"]), 2).unwrap();
        assert_eq!((nodes[0].region.as_str(), nodes[1].region.as_str()), ("us-east-1", "r2"));
    }

    #[test]
    fn a_deleted_first_node_joins_the_others_instead_of_founding() {
        let dir = tempfile::tempdir().unwrap();
        let arguments = arguments(dir.path(), &["--port", "0"]);
        let is_founder = || plan(&arguments, 3).unwrap().iter().map(|node| node.is_founder).collect::<Vec<_>>();
        assert_eq!((nodes_found(dir.path()), is_founder()), (0, vec![true, false, false]));
        let begins = |name: &str| {
            let folder = dir.path().join(name);
            fs::create_dir_all(folder.join("identity")).unwrap();
            fs::write(folder.join("node"), "").unwrap();
            fs::write(folder.join("identity/certificates.pem"), "").unwrap();
        };
        // Other nodes exist but n1 does not, so n1 must be configured to join them instead of founding a cluster.
        begins("n3");
        assert_eq!((nodes_found(dir.path()), is_founder()), (3, vec![false; 3]));
        write(&Host::system(), &arguments, &plan(&arguments, 3).unwrap()).unwrap();
        let file: Table = fs::read_to_string(config_file(dir.path(), "n1")).unwrap().parse().unwrap();
        assert_eq!(file["cluster"]["join"].as_array().unwrap().len(), 2);
        fs::write(token_file(&dir.path().join("n1")), "").unwrap();
        begins("n1");
        assert_eq!(is_founder(), [false; 3], "the first node must not found a cluster at a later start");
        fs::remove_file(token_file(&dir.path().join("n1"))).unwrap();
        assert_eq!(is_founder(), [true, false, false]);
    }

    #[test]
    fn invalid_ports_node_counts_and_upstreams_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        for (more, count) in [(["--port", "65535"], 2), (["--port", "0"], 17)] {
            assert!(matches!(plan(&arguments(dir.path(), &more), count), Err(DevError::Usage(_))));
        }
        for pair in ["x", "a b=http://x", "h=ftp://x"] {
            assert!(upstreams(&[pair.to_owned()]).is_err(), "{pair}");
        }
    }
}
