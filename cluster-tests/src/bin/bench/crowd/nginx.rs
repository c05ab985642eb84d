//! The comparison for a crowd: one nginx serves all clients through one link.

use std::{fs, path::Path};

use cluster_tests::{
    Client, Content,
    clients::{Daemon, Tool, find},
    wire::{Network, WireEnd},
};
use tempfile::TempDir;

use super::{
    Crowd,
    chart::{self, Curve},
    client::Pull,
    note_missing_network,
};
use crate::{
    Effort,
    table::{Row, Table},
};

/// The blob is this many times smaller than Flotilla's, because every client adds one link's time.
const SHRINK: u64 = 8;
/// The link is faster than the nodes' links. On those, some of 64 connections starve until their clients give up.
const BITS_PER_SECOND: u64 = 40_000_000;
const REPOSITORY: &str = "app";

pub fn one_server(_flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    let Some(nginx) = find("nginx") else { return table.note("Skipped: nginx is not installed.".to_owned()) };
    let Some(network) = Network::open(1, 1) else { return note_missing_network(table) };
    let (folder, blob) = (TempDir::new().expect("a temporary folder"), Content::seeded(1, scale.blob_bytes / SHRINK));
    let (_daemon, client) = start(&nginx, &network.end(0), folder.path(), &blob);
    let crowd = Crowd { bits_per_second: BITS_PER_SECOND, ..scale.small };
    network.set_rate(0, crowd.bits_per_second);
    let pull = Pull::of_blob(REPOSITORY, &blob);
    for clients in [1, 4, scale.small.askers, scale.large.askers] {
        let slowest = std::thread::scope(|scope| {
            let pulls: Vec<_> =
                (0..clients).map(|_| scope.spawn(|| pull.run(&client).expect("a whole download"))).collect();
            pulls.into_iter().map(|pull| pull.join().expect("a whole download")).fold(0.0, f64::max)
        });
        let time = slowest / crowd.link_seconds(blob.len());
        let (kib, mbit) = (blob.len() >> 10, crowd.bits_per_second / 1_000_000);
        let mut row = Row::new(format!("{clients} asking, one nginx (a smaller blob: {kib} KiB, {mbit} Mbit/s)"), "×");
        row.figure("time", time, 2, format!("{slowest:.1} s"));
        table.add(row);
        chart::record(scale, Curve::Nginx, clients, time, table);
    }
}

/// Starts an nginx on `machine` that answers every path with `blob`. The returned client uses the limited link.
fn start(Tool(nginx): &Tool, machine: &WireEnd, folder: &Path, blob: &Content) -> (Daemon, Client) {
    let (here, address) = (folder.display(), machine.address);
    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {here};"));
    let config = format!(
        "daemon off; user root; pid {here}/pid; error_log {here}/error.log; events {{}}\n\
         http {{ access_log off; sendfile on; tcp_nopush on; {}\n\
         server {{ listen {address}:80; root {here}; try_files /blob =404; }} }}\n",
        temporary.join(" ")
    );
    fs::write(folder.join("nginx.conf"), config).expect("a configuration file");
    fs::write(folder.join("blob"), blob.bytes()).expect("a file for the blob");
    let mut command = machine.command(nginx);
    command.arg("-c").arg(folder.join("nginx.conf")).arg("-p").arg(folder);
    let client = Client::new(&format!("http://{address}:80"));
    (Daemon::start(&mut command, folder, || client.connect().is_ok()), client)
}
