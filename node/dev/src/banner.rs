//! The text that `flotilla dev` prints when it is ready.

use std::{fmt::Write, path::Path};

use super::layout::DevNode;

/// Returns example commands for the registry at `host`.
pub(super) fn commands(host: &str, data: &Path) -> String {
    let flag = data_flag(data);
    format!(
        "  docker pull {host}/docker-hub/library/alpine     anonymous pull through Docker Hub\n\
         \x20 eval \"$(flotilla env{flag})\"                       lets aws and flotilla talk to this node\n\
         \x20 aws ecr describe-pull-through-cache-rules        or: flotilla rule list\n\
         \x20 flotilla status                                  Ctrl-C stops it\n"
    )
}

pub(super) fn data_flag(data: &Path) -> String {
    if data == Path::new("flotilla-data") { String::new() } else { format!(" --data {}", data.display()) }
}

/// Formats a table with each node's name, location, addresses and process id.
pub(super) fn table<'a>(nodes: impl IntoIterator<Item = (&'a DevNode, &'a str, Option<u32>)>) -> String {
    let rows: Vec<[String; 5]> = nodes
        .into_iter()
        .map(|(node, url, pid)| {
            let place = format!("{}/{}", node.region, node.zone);
            let peer = format!("udp {}", node.peer);
            let pid = pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
            [node.name.clone(), place, url.to_owned(), peer, pid]
        })
        .collect();
    let header = ["node", "region/zone", "endpoint", "peers", "pid"].map(str::to_owned);
    let mut widths = header.clone().map(|cell| cell.len());
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.len());
        }
    }
    let mut text = String::new();
    for row in std::iter::once(&header).chain(&rows) {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            // Writing to a string does not fail.
            let _ = write!(line, "{cell:width$}  ");
        }
        let _ = writeln!(text, "  {}", line.trim_end());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let node = DevNode {
            name: "n1".to_owned(),
            region: "us-east-1".to_owned(),
            zone: "a".to_owned(),
            folder: "d/n1".into(),
            http: ([127, 0, 0, 1], 5000).into(),
            peer: ([127, 0, 0, 1], 6000).into(),
            mirror: None,
            is_founder: true,
        };
        let text = table([(&node, "http://127.0.0.1:5000", Some(7))]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "  node  region/zone  endpoint               peers               pid");
        assert_eq!(lines[1], "  n1    us-east-1/a  http://127.0.0.1:5000  udp 127.0.0.1:6000  7");
    }
}
