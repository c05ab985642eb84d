//! Helpers for running `flotilla dev` as a single node in this process. The binary calls them before and after it
//! starts the node.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::Path,
};

use flotilla_base::ByteLen;
use flotilla_runtime::{Disk, RealDisk};
use flotilla_storage::data_folder::write_private;

use super::{console, rules};
use crate::{DevArguments, DevError, LocalNode};

/// Creates the folder that `--data` names.
///
/// # Errors
/// [`DevError::Usage`] if the folder cannot be created.
pub(super) fn create_folder(arguments: &DevArguments) -> Result<(), DevError> {
    RealDisk
        .create_dir(&arguments.data)
        .map_err(|error| DevError::Usage(format!("cannot create {}: {error}", arguments.data.display())))
}

/// Removes the `endpoint` file, from which clients read the node's URL, so that they do not try to reach a node that is
/// not running.
pub fn remove_endpoint(data: &Path) {
    let _absent = fs::remove_file(data.join("endpoint"));
}

/// Creates the default rules, writes the `endpoint` file and prints the banner.
///
/// # Errors
/// Fails if the rules cannot be set up or the file cannot be written.
pub async fn announce(
    arguments: &DevArguments,
    node: &LocalNode<'_>,
    url: &str,
    mirror_urls: &[String],
    storage_max: ByteLen,
) -> Result<(), DevError> {
    rules::import_by_rule(node).await?;
    if !arguments.no_default_rules {
        rules::create_defaults(node).await?;
    }
    write_private(node.host, &arguments.data.join("endpoint"), &format!("{url}\n"))?;
    let console = console::banner_line(url, &arguments.data.join("credentials")).await;
    print_banner(url, &arguments.data, &console, mirror_urls, storage_max);
    Ok(())
}

/// Returns an error message that names the busy port and suggests the next free one.
pub fn port_busy_message(address: SocketAddr) -> String {
    let free = (address.port().saturating_add(1)..=u16::MAX)
        .take(100)
        .find(|port| TcpListener::bind((address.ip(), *port)).is_ok());
    let other = free.map_or_else(|| "0".to_owned(), |port| port.to_string());
    format!("{address} is in use by another process: stop it, or choose another port with --port {other}")
}

#[expect(clippy::print_stdout, reason = "prints the banner, and the line that scripts wait for")]
fn print_banner(url: &str, data: &Path, console: &str, mirror_urls: &[String], storage_max: ByteLen) {
    let host = url.trim_start_matches("http://");
    println!("Flotilla {} keeps up to {} of images in {}", env!("CARGO_PKG_VERSION"), storage_max, data.display());
    print!("{}{console}", super::banner::commands(host, data));
    for url in mirror_urls {
        println!("mirror {url}");
    }
    crate::quiet::end();
    println!("ready {url}");
}
