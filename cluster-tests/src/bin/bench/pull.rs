//! `bench pull`: compares one node with docker-registry and nginx on the same machine.

use std::path::Path;

use crate::{Case, Effort, cold, layers, servers::Servers, table::Table, warm};

pub const CASES: &[(&str, Case)] = &[
    ("pulls", cached),
    ("curl", warm::curl),
    ("tls", warm::tls),
    ("cold", cold::pulls),
    ("limited", cold::limited_streams),
    ("layers", layers::cold_image),
];

/// Measures cached blobs and manifests without TLS, with this program as the client.
fn cached(flotilla: &Path, effort: Effort, table: &mut Table) {
    let servers = Servers::start(flotilla, effort.blob_bytes);
    for clients in [1, 8, 32] {
        warm::blobs(&servers, effort, clients, table);
    }
    for method in ["HEAD", "GET"] {
        warm::manifests(&servers, effort, method, table);
    }
}
