//! `flotilla dr`: disaster recovery. Shows what each region would still have if the others were lost, and promotes a
//! surviving node, which makes it the only voter of the cluster.

mod configure;
pub(crate) mod divergence;
pub(crate) mod drill;

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal, Write},
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand};
pub use configure::ConfigureOptions;
use flotilla_aws::flotilla::{
    AbortPromotion, AbortPromotionInput, GetRecoveryStatus, GetRecoveryStatusInput, GetRecoveryStatusOutput, GetStatus,
    GetStatusInput, PromoteNode, PromoteNodeInput, PromoteNodeOutput, RecoveryFence, RegionRecovery,
};
use flotilla_base::{ByteLen, Timestamp, count, count_with};

use crate::{
    admin,
    cluster::durability,
    dr::{divergence::DivergenceOptions, drill::DrillOptions},
    error::CliError,
    options::ClientOptions,
    output::{
        age, duration, facts, plain, plain_lines,
        progress::{Progress, ProgressUpdate},
        table, yes_no,
    },
    session::{Report, Session},
    settings::Environment,
};

/// Maximum number of polls while waiting for the node to restart after its promotion. At the default interval this
/// allows two minutes, since the node may have a long Raft log to apply.
const MAX_POLLS: u32 = 1_200;
/// Maximum number of repositories with missing blobs that the status lists.
const MAX_LISTED_REPOSITORIES: usize = 20;

#[derive(Subcommand, Clone, Debug)]
pub enum DrCommand {
    /// Show which changes and blobs would survive in each region if all other regions were lost now
    Status,
    /// Make a surviving node the only voter after most nodes are lost for good; run this on that node's machine
    #[command(after_long_help = "Examples:\n  \
        flotilla dr promote                       # more than half of the nodes in this node's region must agree\n  \
        flotilla dr promote --nodes n4,n5         # more than half of these\n  \
        flotilla dr promote --region eu-west-1    # more than half of the nodes there\n\n\
        It first says what is lost and what is unknown, and asks you. The node then restarts as the only member of the \
        cluster, with everything that it has, and the others join it by themselves. Make sure that the lost nodes are \
        off: whatever they acknowledge from now on is void. With `flotilla dr update --fence TIME` it waits for the \
        end of their lease instead of asking. See docs/disaster-recovery.md.")]
    Promote(PromoteOptions),
    /// Set or show whether changes must wait for the disaster recovery regions
    #[command(after_long_help = "Examples:\n  \
        flotilla dr update --fence 30s         # a node that has not heard them for 30 s acknowledges no changes\n  \
        flotilla dr update --fence operator    # whoever promotes one of them has to switch the others off\n  \
        flotilla dr update --sync              # they have every change that is acknowledged\n\n\
        With `--fence TIME` or `--sync`, changes stop while too few nodes there answer; pulls continue. \
        docs/disaster-recovery.md helps you choose.")]
    #[command(name = "update", alias = "configure")]
    Configure(ConfigureOptions),
    /// Rehearse a disaster: restore a backup into a temporary folder, pull every image from it, and delete it again
    ///
    /// The restored node is isolated: it uses a free port, contacts neither upstreams nor other nodes, and sends no
    /// events. The cluster does not notice.
    Drill(DrillOptions),
    /// List the pushes, deletions and other changes that were lost when `dr promote` continued the cluster without this
    /// node
    #[command(after_long_help = "Examples, on the machine of a node that was left behind and has joined again:\n  \
        flotilla dr divergence --data /var/lib/flotilla\n  \
        flotilla dr divergence --data /var/lib/flotilla --replay team/app:v7\n  \
        flotilla dr divergence --data /var/lib/flotilla --replay team/app:v7 --as team/app:v7-lost\n\n\
        This reads the log that the node set aside. Everything in it is void, and requests that were refused are \
        listed, too. For 7 days you can push such an image again, as root and without sending its layers. A tag that \
        names another image by now is only moved with --force.")]
    Divergence(DivergenceOptions),
    /// Cancel a `dr promote` before it becomes final; on another node, withdraw that node's agreement to it
    Abort {
        /// Data folder of the node (node.data_dir); default: as for `flotilla admin`
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
    },
}

#[derive(Args, Clone, Debug, Default)]
pub struct PromoteOptions {
    /// Surviving nodes, including this one; more than half of them must agree to the promotion. Default: all nodes in
    /// --region, which defaults to this node's region
    #[arg(long, value_name = "N1,N2", value_delimiter = ',')]
    pub nodes: Vec<String>,
    /// The region of the surviving nodes, copied from the global `--region`. If this is `None` and `nodes` is empty,
    /// the node's own region is used.
    #[arg(skip)]
    pub region: Option<String>,
    /// Promote this node even if too few nodes agree, or if they have agreed to promote another node. Promoting two
    /// nodes splits the cluster in two
    #[arg(long)]
    pub force: bool,
    /// Skip the prompt, and confirm that the lost nodes are switched off. This also skips a fence's safeguards: the
    /// agreement of most recovery nodes, and the wait for the lease's end. With `dr update --fence TIME`, leave it out
    #[arg(long)]
    pub yes: bool,
    /// Data folder of the node; default: FLOTILLA_NODE_DATA_DIR, then ./flotilla-data/n1, then /var/lib/flotilla
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Milliseconds between polls while the node restarts
    #[arg(long, value_name = "N", default_value_t = 100, hide = true)]
    pub every_ms: u64,
}

pub(crate) async fn run(
    command: DrCommand,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    match command {
        DrCommand::Status => status(&Session::with(options.one_endpoint()?, options, environment)?).await,
        DrCommand::Promote(promotion) => {
            let promotion = PromoteOptions { region: options.region.clone(), ..promotion };
            promote(&promotion, &local_session(promotion.data.clone(), options, environment)?, confirm).await
        }
        DrCommand::Configure(wanted) => {
            configure::run(&wanted, &Session::with(options.one_endpoint()?, options, environment)?).await
        }
        DrCommand::Drill(_) | DrCommand::Divergence(_) => Err(CliError::Usage(
            "this command does not work through `admin`: use --data to name a node's folder".into(),
        )),
        DrCommand::Abort { data } => abort(&local_session(data, options, environment)?).await,
    }
}

/// Opens a session with the node on this machine through its admin socket.
fn local_session(
    data: Option<PathBuf>,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Session, CliError> {
    let socket = options.socket.clone().unwrap_or_else(|| admin::socket(data, environment));
    Session::with(None, &ClientOptions { socket: Some(socket), ..options.clone() }, environment)
}

async fn status(session: &Session) -> Result<Report, CliError> {
    let mut progress = Progress::new();
    let status = whole_status(session, &mut progress).await;
    progress.end();
    status.map(|status| session.report(&status, || status_text(&status, session.now)))
}

/// Continues the check of the blobs to its end. The node adds up the counts.
async fn whole_status(session: &Session, progress: &mut Progress) -> Result<GetRecoveryStatusOutput, CliError> {
    let mut status = session.call::<GetRecoveryStatus>(&GetRecoveryStatusInput::default()).await?;
    while status.next_token.is_some() {
        progress.show(&ProgressUpdate {
            text: format!("{} checked", count(status.blobs, "blob")),
            ..ProgressUpdate::default()
        });
        let next = session.call::<GetRecoveryStatus>(&GetRecoveryStatusInput { next_token: status.next_token }).await?;
        let names = BTreeSet::from_iter(status.missing_in.into_iter().chain(next.missing_in));
        let missing_in = names.into_iter().take(MAX_LISTED_REPOSITORIES).collect();
        status = GetRecoveryStatusOutput { missing_in, ..next };
    }
    Ok(status)
}

fn status_text(status: &GetRecoveryStatusOutput, now: Timestamp) -> String {
    let promoted = status.promotion.as_ref().map(|promotion| format!("{} ago", age(promotion.promoted_at, now)));
    let no_leader = format!("none with a majority for {}", duration(status.leader_heard_seconds_ago));
    let lines = [
        ("epoch", Some(status.cluster_epoch.to_string())),
        ("promoted", promoted),
        ("leader", Some(if status.has_leader { "yes".to_owned() } else { no_leader })),
        (
            "promised",
            status.promised_to.as_ref().map(|node| format!("to {node}, which may be promoted; this node is waiting")),
        ),
        ("fence", (status.settings.fence == RecoveryFence::Lease).then(|| configure::fence_text(&status.settings))),
        (
            "changes",
            (status.has_leader && status.lease_left_seconds == Some(0))
                .then(|| "not acknowledged by this node: its lease has expired".into()),
        ),
        ("sync", status.settings.sync.then(|| yes_no(true))),
        ("missing", (status.missing_blobs > 0).then(|| missing_blobs(status))),
        ("no disk", (status.bucket_only_blobs > 0).then(|| bucket_only_blobs(status))),
        ("blobs", (!status.complete).then(|| format!("only the first {} were checked", status.blobs))),
    ];
    let durability = durability::facts(status.backups.as_ref(), status.bucket.as_ref(), now);
    let failures = status.bucket.iter().flat_map(|bucket| &bucket.failures);
    let failures =
        failures.map(|it| ("error", Some(format!("{} cannot use the bucket: {}", it.node_name, it.message))));
    let text = facts(lines.into_iter().chain(durability).chain(failures));
    let behind = |count: u64| if count == 0 { "-".to_owned() } else { count.to_string() };
    let row = |region: &RegionRecovery| {
        let dr = if region.dr { " (dr)" } else { "" };
        [
            format!("{}{dr}", region.region),
            format!("{} of {}", region.answering, region.nodes),
            region.changes_behind.map_or_else(|| "?".to_owned(), behind),
            behind(region.blobs_behind),
            if region.bytes_behind == 0 { "-".to_owned() } else { ByteLen(region.bytes_behind).to_string() },
            region.oldest_at.map_or_else(|| "-".to_owned(), |at| age(at, now)),
            region.last_heard_at.map_or_else(|| "-".to_owned(), |at| format!("{} ago", age(at, now))),
            region.verified_at.map_or_else(|| "-".to_owned(), |at| format!("{} ago", age(at, now))),
            if region.safe && region.bucket_blobs > 0 { "with the bucket".to_owned() } else { yes_no(region.safe) },
        ]
    };
    let header = ["REGION", "NODES", "CHANGES BEHIND", "BLOBS BEHIND", "SIZE", "OLDEST", "HEARD", "VERIFIED", "SAFE"];
    text + "\n" + &table(header, status.regions.iter().map(row))
}

fn missing_blobs(status: &GetRecoveryStatusOutput) -> String {
    let of = if status.missing_in.is_empty() { "unknown repositories".into() } else { status.missing_in.join(", ") };
    format!(
        "{} of {} on no reachable node, in {of}",
        status.missing_blobs,
        count_with(status.blobs, "blob", "is", "are")
    )
}

fn bucket_only_blobs(status: &GetRecoveryStatusOutput) -> String {
    format!("{} of {} only in the bucket", status.bucket_only_blobs, count_with(status.blobs, "blob", "is", "are"))
}

/// Promotes the node, which makes it the only voter of the cluster.
///
/// First calls `confirm` with a description of what will be lost, and a flag that says whether to skip asking the
/// operator. The flag is `true` in two cases:
/// - `--yes` was given.
/// - The cluster uses a recovery lease, which makes unreachable nodes stop acknowledging changes by themselves. Nobody
///   then has to confirm that they are off.
async fn promote(
    options: &PromoteOptions,
    session: &Session,
    confirm: impl FnOnce(&str, bool) -> Result<bool, CliError>,
) -> Result<Report, CliError> {
    let status = session.call::<GetRecoveryStatus>(&GetRecoveryStatusInput::default()).await?;
    if status.has_leader {
        return Err(CliError::Outcome("there is a leader with a majority: no promotion is needed".into()));
    }
    let by_lease = status.settings.fence == RecoveryFence::Lease && !options.yes;
    if !confirm(&losses(&status, by_lease), options.yes || by_lease)? {
        return Err(CliError::Outcome("nothing was done".into()));
    }
    let PromoteOptions { nodes, region, force, .. } = options.clone();
    let done = session.call::<PromoteNode>(&PromoteNodeInput { nodes, region, force, by_lease }).await?;
    wait(done.promotion.cluster_epoch, Duration::from_millis(options.every_ms), session).await?;
    Ok(session.report(&done, || done_text(&status, &done)))
}

fn losses(status: &GetRecoveryStatusOutput, by_lease: bool) -> String {
    let name = plain(&status.node_name);
    let missing = match status.missing_changes {
        0 => "the silent nodes are not known to have further changes".to_owned(),
        changes => format!("{} known to be missing", count_with(changes, "change", "is", "are")),
    };
    let ago = duration(status.leader_heard_seconds_ago);
    let blobs = match (status.missing_blobs, status.bucket_only_blobs) {
        (0, 0) => "every pushed blob is on a reachable node".to_owned(),
        (0, _) => format!("{}, and are lost if it is", bucket_only_blobs(status)),
        (_, 0) => plain(&missing_blobs(status)),
        _ => format!("{}; {}", plain(&missing_blobs(status)), bucket_only_blobs(status)),
    };
    let rest = if status.complete { "" } else { "; further blobs were not checked" };
    let fence = if by_lease {
        "Nodes that do not answer count as lost. The node waits until their lease has expired. It cannot tell whether \
         `dr update --force` has released them since it last heard them. If so, switch them off: what they acknowledge \
         from now on is void."
    } else {
        "Nodes that do not answer count as lost. Make sure that they are off, or that no client reaches them: what they \
         acknowledge from now on is void."
    };
    format!(
        "{name} will continue with the {} changes that it has, unless a node that answers has more.\n- \
         Lost: {missing}.\n- Unknown: any change acknowledged since it last heard from a leader, {ago} \
         ago.\n- Content: {blobs}{rest}.\n{fence}\n",
        status.last_applied
    )
}

fn done_text(status: &GetRecoveryStatusOutput, done: &PromoteNodeOutput) -> String {
    let name = plain(&status.node_name);
    let others: Vec<String> =
        done.agreed.iter().filter(|node| **node != status.node_name).map(|node| plain(node)).collect();
    let joining = match others.as_slice() {
        [] => "Other nodes join it automatically when they return.".to_owned(),
        others => format!("{} and all other nodes join it automatically.", others.join(", ")),
    };
    format!("{name} is promoted: epoch {}. {joining}\n", done.promotion.cluster_epoch)
}

/// Prints `losses` and, unless `is_confirmed`, asks for confirmation. Fails if it has to ask and standard input is not
/// a terminal.
fn confirm(losses: &str, is_confirmed: bool) -> Result<bool, CliError> {
    let mut out = crate::output::terminal::stderr();
    out.write_all(plain_lines(losses).as_bytes()).and_then(|()| out.write_all(b"\n")).map_err(CliError::Write)?;
    if is_confirmed {
        return Ok(true);
    }
    if !io::stdin().is_terminal() {
        return Err(CliError::Usage("this is not a terminal: confirm with --yes that the lost nodes are off".into()));
    }
    out.write_all(b"Are they off, and should it continue? Type yes: ")
        .and_then(|()| out.flush())
        .map_err(CliError::Write)?;
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    read.map_err(|source| CliError::ReadFile { path: "standard input".into(), source })?;
    Ok(answer.trim() == "yes")
}

/// Waits until the promoted node has restarted as the cluster's only voter and is ready. This may take a minute or two.
///
/// A promotion raises the cluster's epoch to `epoch`. A node that reports a lower one has not restarted yet.
async fn wait(epoch: u64, every: Duration, session: &Session) -> Result<(), CliError> {
    let mut progress = Progress::new();
    progress.show(&ProgressUpdate {
        text: "the promotion is decided, and the node is restarting".into(),
        ..ProgressUpdate::default()
    });
    let serves = becomes_ready(epoch, every, session).await;
    progress.end();
    if serves {
        return Ok(());
    }
    Err(CliError::Outcome(
        "the promotion is decided, but the node is not ready yet: check its log, and start it if it has exited".into(),
    ))
}

async fn becomes_ready(epoch: u64, every: Duration, session: &Session) -> bool {
    for _ in 0..MAX_POLLS {
        // Errors are expected while the node restarts.
        if let Ok(status) = session.call::<GetStatus>(&GetStatusInput::default()).await
            && status.ready
            && status.cluster.cluster_epoch >= epoch
        {
            return true;
        }
        tokio::time::sleep(every).await;
    }
    false
}

async fn abort(session: &Session) -> Result<Report, CliError> {
    let done = session.call::<AbortPromotion>(&AbortPromotionInput {}).await?;
    Ok(session.report(&done, || format!("{} is no longer part of a promotion\n", plain(&done.node_name))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line, session},
    };

    const LEFT: &str = r#"{"nodeName": "n4", "clusterEpoch": 1, "leaderHeardSecondsAgo": 600, "lastApplied": 41,
        "missingChanges": 2, "blobs": 9, "missingBlobs": 1, "missingIn": ["team/app"], "complete": true,
        "regions": [{"region": "eu", "dr": true, "nodes": 2, "answering": 2, "changesBehind": 0, "blobsBehind": 1,
                     "bytesBehind": 1536, "oldestAt": 9e12},
                    {"region": "us", "nodes": 3, "answering": 0, "blobsBehind": 9, "lastHeardAt": 0}]}"#;
    const DONE: &str = r#"{"promotion": {"clusterEpoch": 2, "nodeId": "04", "lastIndex": 41}, "agreed": ["n4", "n5"]}"#;

    #[tokio::test]
    async fn status_shows_how_far_each_region_is_behind() {
        let safe = r#"{"clusterEpoch": 1, "hasLeader": true, "complete": true,
            "regions": [{"region": "eu", "nodes": 3, "answering": 3, "changesBehind": 0, "safe": true}]}"#;
        let node = FakeNode::start(&[(200, safe), (200, LEFT)]).await;
        let report = execute_line(&node, &["dr", "status"]).await.unwrap();
        assert_eq!(
            report.text,
            "epoch   1\n\
             leader  yes\n\
             \n\
             REGION  NODES   CHANGES BEHIND  BLOBS BEHIND  SIZE  OLDEST  HEARD  VERIFIED  SAFE\n\
             eu      3 of 3  -               -             -     -       -      -         yes\n"
        );
        let report = execute_line(&node, &["dr", "status"]).await.unwrap();
        assert!(report.text.contains("1 of 9 blobs are on no reachable node, in team/app"), "{}", report.text);
        assert!(
            report.text.contains("eu (dr)  2 of 2  -               1             1.5 KiB  0s")
                && report.text.contains("us       0 of 3  ?"),
            "{}",
            report.text
        );
    }

    #[tokio::test]
    async fn status_follows_a_check_of_many_pages() {
        let first = r#"{"blobs": 3, "missingBlobs": 1, "missingIn": ["own/db"], "nextToken": "a"}"#;
        let second = r#"{"blobs": 6, "missingBlobs": 2, "missingIn": ["own/db"], "nextToken": "b"}"#;
        let last = r#"{"blobs": 9, "missingBlobs": 3, "missingIn": ["app"], "complete": true}"#;
        let node = FakeNode::start(&[(200, first), (200, second), (200, last)]).await;
        let text = execute_line(&node, &["dr", "status"]).await.unwrap().text;
        assert!(text.contains("3 of 9 blobs are on no reachable node, in app, own/db\n\n"), "{text}");
        let inputs = Vec::from_iter(calls(&node).into_iter().map(|call| call.1));
        assert_eq!(inputs, ["{}", r#"{"nextToken":"a"}"#, r#"{"nextToken":"b"}"#]);
    }

    #[test]
    fn blobs_that_depend_on_the_bucket_are_named_as_such() {
        let status = r#"{"blobs": 9, "bucketOnlyBlobs": 4, "complete": true, "backups": {},
            "bucket": {"url": "s3://b", "on": true, "failures": [{"nodeName": "n5", "message": "timed out"}]},
            "regions": [{"region": "eu", "bucketBlobs": 6, "safe": true}, {"region": "us", "bucketBlobs": 9}]}"#;
        let status = serde_json::from_str(status).unwrap();
        let text = status_text(&status, Timestamp(0));
        for said in ["4 of 9 blobs are only in", "none recorded", "n5 cannot use the bucket: timed out"] {
            assert!(text.contains(said), "the output must contain {said}: {text}");
        }
        assert!(text.contains("  with the bucket\nus ") && text.ends_with("  no\n"), "{text}");
        let losses = losses(&status, false);
        assert!(losses.contains("Content: 4 of 9 blobs are only in the bucket, and are lost if it is."), "{losses}");
    }

    #[tokio::test]
    async fn losses_are_shown_before_a_promotion_starts() {
        let node = FakeNode::start(&[(200, LEFT)]).await;
        let mut shown = String::new();
        let refuse = |losses: &str, _: bool| {
            shown = losses.to_owned();
            Ok(false)
        };
        let refused = promote(&PromoteOptions::default(), &session(&node), refuse).await.unwrap_err();
        assert_eq!((refused.code(), calls(&node).len()), (1, 1));
        for said in ["n4 will continue with the 41 changes", "2 changes are known", "10m ago", "team/app", "void"] {
            assert!(shown.contains(said), "the output must contain {said}: {shown}");
        }
    }

    #[tokio::test]
    async fn a_promotion_ends_when_the_node_serves_again() {
        let before = r#"{"ready": true, "cluster": {"clusterEpoch": 1}}"#;
        let after = r#"{"ready": true, "cluster": {"clusterEpoch": 2}}"#;
        let replies = [(200, LEFT), (200, DONE), (200, before), (FakeNode::DISCONNECT, ""), (200, after)];
        let node = FakeNode::start(&replies).await;
        let options =
            PromoteOptions { nodes: vec!["n4".into(), "n5".into()], every_ms: 1, ..PromoteOptions::default() };
        let report = promote(&options, &session(&node), |_, _| Ok(true)).await.unwrap();
        assert_eq!(report.text, "n4 is promoted: epoch 2. n5 and all other nodes join it automatically.\n");
        let calls = calls(&node);
        assert_eq!((calls.len(), calls[1].0.as_str()), (5, "PromoteNode"));
        assert_eq!(calls[1].1, r#"{"nodes":["n4","n5"],"force":false}"#);
    }

    #[tokio::test]
    async fn with_a_lease_a_promotion_needs_no_confirmation() {
        let left = LEFT.replacen('{', r#"{"settings": {"fence": "LEASE", "leaseSeconds": 30},"#, 1);
        let after = r#"{"ready": true, "cluster": {"clusterEpoch": 2}}"#;
        let node = FakeNode::start(&[(200, left.as_str()), (200, DONE), (200, after)]).await;
        let options = PromoteOptions { every_ms: 1, ..PromoteOptions::default() };
        let sure = |losses: &str, is_confirmed: bool| {
            assert!(losses.contains("until their lease has expired") && !losses.contains("Make sure"), "{losses}");
            Ok(is_confirmed)
        };
        promote(&options, &session(&node), sure).await.unwrap();
        assert_eq!(calls(&node)[1].1, r#"{"force":false,"byLease":true}"#);
    }

    #[tokio::test]
    async fn promotion_is_refused_while_there_is_a_leader() {
        let node = FakeNode::start(&[(200, r#"{"hasLeader": true}"#)]).await;
        let refused = promote(&PromoteOptions::default(), &session(&node), |_, _| Ok(true)).await.unwrap_err();
        assert!(refused.to_string().contains("no promotion is needed"), "{refused}");
    }
}
