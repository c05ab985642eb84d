//! The command line of `flotilla dev`.

use std::path::PathBuf;

use clap::Args;
use flotilla_base::ByteLen;

const DEFAULT_PORT: u16 = 5000;
const DEFAULT_MAX_BYTES: &str = "20GiB";

#[derive(Args)]
pub struct DevArguments {
    /// Folder for the node's data and the credentials and endpoint files
    #[arg(long, value_name = "DIR", default_value = "flotilla-data")]
    pub data: PathBuf,
    /// Port on 127.0.0.1; further nodes use the following ports. 0 picks free ports
    #[arg(long, default_value_t = DEFAULT_PORT)]
    pub port: u16,
    /// Number of nodes to run, each as a process; default: as many as the folder already has, or one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    pub nodes: Option<u8>,
    /// Regions for new nodes, assigned round-robin
    #[arg(long, value_name = "R1,R2", value_delimiter = ',')]
    pub regions: Vec<String>,
    /// Restart one node of the running `flotilla dev`; if none is running, run the node in this process
    #[arg(long, value_name = "NODE", conflicts_with_all = ["nodes", "regions"])]
    pub restart: Option<String>,
    /// Also serve as a Docker Hub mirror on this port of 127.0.0.1, for docker's registry-mirrors; 0 picks a free port
    #[arg(long, value_name = "PORT")]
    pub mirror_port: Option<u16>,
    /// Redirect requests for an upstream host to another base URL (repeatable), such as
    /// registry-1.docker.io=http://127.0.0.1:15000
    #[arg(long, value_name = "HOST=URL")]
    pub upstream: Vec<String>,
    /// Do not create rules for the public registries
    #[arg(long)]
    pub no_default_rules: bool,
    /// Maximum size of the cached blobs
    #[arg(long, value_name = "SIZE", default_value = DEFAULT_MAX_BYTES)]
    pub max_bytes: ByteLen,
    /// Log one JSON object per line
    #[arg(long)]
    pub log_json: bool,
    /// Seconds until a tag is validated against its upstream again
    #[arg(long, value_name = "SECONDS", hide = true)]
    pub tag_ttl_seconds: Option<u64>,
}

impl DevArguments {
    /// Returns the given flags that only a start of the whole cluster applies.
    pub(crate) fn flags_of_whole_cluster(&self) -> Vec<&'static str> {
        let flags = [
            ("--port", self.port != DEFAULT_PORT),
            ("--mirror-port", self.mirror_port.is_some()),
            ("--upstream", !self.upstream.is_empty()),
            ("--no-default-rules", self.no_default_rules),
            ("--max-bytes", DEFAULT_MAX_BYTES.parse().ok() != Some(self.max_bytes)),
            ("--log-json", self.log_json),
            ("--tag-ttl-seconds", self.tag_ttl_seconds.is_some()),
        ];
        flags.into_iter().filter_map(|(flag, is_given)| is_given.then_some(flag)).collect()
    }
}
