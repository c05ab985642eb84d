//! The cluster's regions and nodes, and whether it would survive the loss of a region. These pages change nothing.

use std::collections::BTreeMap;

use askama::Template;

use super::{durability, prelude::*, replication};
use crate::format::duration;

/// The gap between two nodes' arcs, in hundredths of the ring.
const ARC_GAP: f64 = 0.8;

#[derive(Template)]
#[template(path = "region.html")]
struct RegionPicture<'a> {
    name: &'a str,
    summary: Html,
    nodes: Vec<NodePicture<'a>>,
}

struct NodePicture<'a> {
    name: &'a str,
    badges: Html,
    facts: Html,
    /// The node's part of the ring, in hundredths.
    arc_start: f64,
    arc_length: f64,
}

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let status = cx.call::<GetStatus>(&GetStatusInput::default()).await?;
    // The key puts the home region first.
    let mut regions = BTreeMap::<(bool, &str), Vec<&ClusterNode>>::new();
    for node in &status.nodes {
        regions.entry((node.region != cx.request.home_region, &node.region)).or_default().push(node);
    }
    let mut page = Page::new("Cluster").live().intro(format!(
        "{} in {}. To add, drain, remove or promote a node, use the `flotilla` command.",
        count(status.nodes.len() as u64, "node"),
        count(regions.len() as u64, "region")
    ));
    page.parts.extend(status.warnings.iter().map(|warning| notice(Tone::Warning, sentence(warning))));
    for (name, work) in [("Repair", &status.cluster.repair), ("Rebalancing", &status.cluster.rebalance)] {
        page.parts.extend(work.as_ref().filter(|work| work.blobs_left > 0).map(|work| {
            let (blobs, size) = (count(work.blobs_left, "blob"), bytes(work.bytes_left));
            notice(Tone::Accent, format!("{name} is running, and has {blobs} ({size}) left to copy."))
        }));
    }
    page.parts.extend(regions.iter().map(|((_, name), nodes)| region(cx, name, nodes)));
    // That check counts the copies of every pushed blob, which can take seconds.
    let recovery = deferred("Check disaster recovery", &url("/cluster/recovery", &[]));
    Ok(page
        .add(durability::cards(cx, &status))
        .add(replication::lag(cx).await?)
        .add(super::image_uses::reporters(cx).await?)
        .add(cx.allows::<GetRecoveryStatus>(Scope::Cluster).then_some(recovery))
        .into())
}

fn region(cx: &Context<'_>, name: &str, nodes: &[&ClusterNode]) -> Html {
    let gap = if nodes.len() > 1 { ARC_GAP } else { 0.0 };
    let mut taken = 0.0;
    let pictures = nodes.iter().map(|node| {
        let arc_start = taken;
        taken += node.ring_share * 100.0;
        let arc_length = (taken - arc_start - gap).max(0.0);
        NodePicture { name: &node.node_name, badges: badges(cx, node), facts: node_facts(node), arc_start, arc_length }
    });
    let used = nodes.iter().filter_map(|node| node.report.as_ref()).map(|report| report.storage.used_bytes).sum();
    let home = (name == cx.request.home_region).then(|| badge(Tone::Plain, "Home region"));
    Html::of(&RegionPicture {
        name,
        summary: muted(format!("{} stored", bytes(used))) + home,
        nodes: pictures.collect(),
    })
}

fn badges(cx: &Context<'_>, node: &ClusterNode) -> Html {
    let role = match node.role {
        NodeRole::Leader => Some((Tone::Accent, "Leader")),
        NodeRole::Voter => Some((Tone::Plain, "Voter")),
        NodeRole::Learner => Some((Tone::Plain, "Learner")),
        NodeRole::None => None,
    };
    let state = match node.state {
        _ if node.maintenance_until.is_some_and(|until| until > cx.request.now.seconds()) => {
            (Tone::Warning, "In maintenance")
        }
        _ if node.report.is_none() => (Tone::Bad, "Unreachable"),
        _ if node.stopping => (Tone::Warning, "Stopping"),
        _ if node.disk_full => (Tone::Bad, "Disk full"),
        NodeState::Joining => (Tone::Warning, "Joining"),
        NodeState::Draining => (Tone::Warning, if node.drained { "Drained" } else { "Draining" }),
        NodeState::Removed | NodeState::Lost => (Tone::Bad, "Gone"),
        NodeState::Active if node.report.as_ref().is_some_and(|report| !report.ready) => (Tone::Warning, "Not ready"),
        NodeState::Active => (Tone::Good, "Up"),
    };
    role.into_iter().chain([state]).map(|(tone, text)| badge(tone, text)).collect()
}

fn node_facts(node: &ClusterNode) -> Html {
    let of_report = |show: fn(&NodeReport) -> Html| node.report.as_ref().map(show).unwrap_or_default();
    let disk = of_report(|NodeReport { storage, .. }| {
        let used = format!("{} of {}", bytes(storage.used_bytes), bytes(storage.max_bytes));
        // A disk without any room is full, although it may hold no blob.
        let share = if storage.max_bytes == 0 { 1.0 } else { storage.used_bytes as f64 / storage.max_bytes as f64 };
        text(used) + meter(share, Tone::Accent) + detail(format!("{} free on the disk", bytes(storage.free_bytes)))
    });
    facts(vec![
        ("Disk", disk.or("Unknown")),
        ("Ring share", text(format!("{:.0}%", node.ring_share * 100.0))),
        ("Zone", text(&node.zone)),
        ("Version", of_report(|report| text(&report.version))),
        ("Up for", of_report(|report| text(duration(report.uptime_seconds)))),
    ])
}

pub(crate) async fn recovery(cx: &Context<'_>) -> Reply {
    let status = cx.call::<GetRecoveryStatus>(&GetRecoveryStatusInput::default()).await?;
    let standby: Vec<&RegionRecovery> = status.regions.iter().filter(|region| region.dr).collect();
    let (tone, verdict, why) = match standby.iter().find(|region| !region.safe) {
        _ if status.missing_blobs > 0 => {
            (Tone::Bad, "Not safe", format!("No reachable node has {}.", count(status.missing_blobs, "pushed blob")))
        }
        _ if standby.is_empty() => (
            Tone::Warning,
            "Not set up",
            "No node has `node.dr = true`, so no region stands by to take over.".to_owned(),
        ),
        Some(RegionRecovery { region, changes_behind: Some(0), blobs_behind: 0, bucket_blobs: 1.., .. })
            if status.complete =>
        {
            (Tone::Warning, "Not safe", format!("{region} relies on the bucket, and none of its nodes can use it."))
        }
        Some(RegionRecovery { changes_behind: Some(0), blobs_behind: 0, .. }) => {
            (Tone::Warning, "Unknown", "Nothing was found missing.".to_owned())
        }
        Some(RegionRecovery { region, .. }) => (
            Tone::Warning,
            "Not safe",
            format!("If all other regions were lost now, {region} would lack recent changes or blobs."),
        ),
        None if standby.iter().any(|region| region.bucket_blobs > 0) => (
            Tone::Good,
            "Safe with the bucket",
            "If all other regions were lost now, nothing acknowledged would be, unless the bucket is too.".to_owned(),
        ),
        None => (Tone::Good, "Safe", "If all other regions were lost now, nothing acknowledged would be.".to_owned()),
    };
    let rows = status.regions.iter().map(|region| {
        [
            text(&region.region) + region.dr.then(|| badge(Tone::Accent, "Recovery region")),
            text(format!("{} of {}", region.answering, region.nodes)),
            region.changes_behind.map_or_else(|| muted("Unknown"), |changes| text(number(changes))),
            text(number(region.blobs_behind))
                + (region.blobs_behind > 0).then(|| muted(format!("({})", bytes(region.bytes_behind)))),
            match (region.safe, region.bucket_blobs) {
                (true, 0) => badge(Tone::Good, "Yes"),
                (true, _) => badge(Tone::Good, "With the bucket"),
                (false, _) => badge(Tone::Plain, "No"),
            },
        ]
    });
    let table = table(["Region", "Nodes answering", "Changes behind", "Blobs behind", "Has everything"], rows, "");
    let partial = (!status.complete).then(|| paragraph("This page did not check all blobs. Run `flotilla dr status`."));
    // Live updates do not repeat this check, so the card says how old it is.
    let aside = muted("Checked at") + exact_time(cx.request.now) + muted("UTC") + badge(tone, verdict);
    let card = card("Disaster recovery", aside, paragraph(why) + partial + table);
    Ok(Page::new("Disaster recovery").below("Cluster", url("/cluster", &[])).add(card).into())
}
