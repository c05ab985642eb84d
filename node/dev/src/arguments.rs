//! The command line of `flotilla dev`.

use std::path::PathBuf;

use clap::Args;
use flotilla_base::ByteLen;

#[derive(Args)]
pub struct DevArguments {
    /// Folder for the node's data and the credentials and endpoint files
    #[arg(long, value_name = "DIR", default_value = "flotilla-data")]
    pub data: PathBuf,
    /// Port on 127.0.0.1; further nodes use the following ports. 0 picks free ports
    #[arg(long, default_value_t = 5000)]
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
    #[arg(long, value_name = "SIZE", default_value = "20GiB")]
    pub max_bytes: ByteLen,
    /// Log one JSON object per line
    #[arg(long)]
    pub log_json: bool,
    /// Seconds until a tag is validated against its upstream again
    #[arg(long, value_name = "SECONDS", hide = true)]
    pub tag_ttl_seconds: Option<u64>,
}
