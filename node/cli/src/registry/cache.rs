//! `flotilla cache`: shows disk usage, evicts cached blobs, and fetches images ahead of time.

mod jobs;
mod warm;

use clap::{Args, Subcommand};
use flotilla_aws::flotilla::{
    BlobAmount, DescribeCache, DescribeCacheInput, EvictCache, EvictCacheInput, EvictCacheOutput, EvictionEnd,
    ListNodes, ListNodesInput, NodeCache, PutCacheBudget, PutCacheBudgetInput,
};
use flotilla_base::ByteLen;
use serde::Serialize;

pub use self::{jobs::JobsOptions, warm::WarmOptions};
use crate::{
    error::CliError,
    output::{
        plain,
        progress::{Progress, ProgressUpdate},
        table,
    },
    session::{Report, Session},
};

/// Maximum number of `EvictCache` calls per node. Each call works for ten seconds, so this is enough for any disk.
const MAX_EVICT_CALLS: usize = 10_000;

#[derive(Subcommand, Clone, Debug)]
pub enum CacheCommand {
    /// Show what is on each node's disk, and why
    Show {
        /// Also show how much space the cached blobs of each rule use, and the rule's budget
        #[arg(long)]
        rules: bool,
    },
    /// Evict cached blobs; the next pull fetches them again. Pushed images stay, unless the bucket has them
    #[command(
        after_long_help = "Copies that other nodes have as well go first, then the least recently used blobs. Without \
            --to and --bytes a node evicts down to its low watermark, or everything that came through the rule.\n\nExamples:\n  \
        flotilla cache evict --to 50% --dry-run\n  \
        flotilla cache evict --bytes 20GiB --node n2\n  \
        flotilla cache evict --rule docker-hub"
    )]
    Evict(EvictOptions),
    /// Fetch images before they are pulled
    Warm(WarmOptions),
    /// List the jobs of `flotilla cache warm --background`, with their progress
    #[command(name = "list", alias = "jobs")]
    Jobs(JobsOptions),
    /// End a job of `flotilla cache warm --background`; images that were fetched stay
    Cancel {
        /// Id of the job, as `flotilla cache list` shows it
        #[arg(value_name = "ID")]
        id: String,
    },
    /// Limit the space that the cached blobs of a rule use on each node
    #[command(
        after_long_help = "If a rule exceeds its budget, its least recently used blobs are evicted within a minute or \
            so.\n\n\
        Examples:\n  flotilla cache update docker-hub --budget 200GiB\n  flotilla cache update docker-hub --budget none"
    )]
    Update {
        /// Prefix of the rule, as `flotilla rule list` shows it
        prefix: String,
        /// The limit, such as 200GiB, or `none` for no limit
        #[arg(long = "budget", value_name = "SIZE", value_parser = budget)]
        size: Budget,
    },
    /// The earlier spelling of `update --budget`
    #[command(hide = true)]
    Budget {
        prefix: String,
        #[arg(value_parser = budget)]
        size: Budget,
    },
}

#[derive(Args, Clone, Debug)]
pub struct EvictOptions {
    /// Evict until each node's blobs use at most this percentage of its storage capacity
    #[arg(long, value_name = "PERCENT", value_parser = percent, conflicts_with = "bytes")]
    to: Option<u8>,
    /// Free this much space on each node, such as 20GiB
    #[arg(long, value_name = "SIZE")]
    bytes: Option<ByteLen>,
    /// Only blobs that were fetched through this cache rule
    #[arg(long, value_name = "PREFIX")]
    rule: Option<String>,
    /// Only on this node, by name or id; default: all
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Show what would be evicted, but do not evict it
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    None,
    Limit(ByteLen),
}

/// The result of the eviction on one node.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeEviction {
    node_name: String,
    edge_copies: BlobAmount,
    replicas: BlobAmount,
    end: EvictionEnd,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
}

#[derive(Debug, Serialize)]
struct EvictedNodes {
    nodes: Vec<NodeEviction>,
}

pub(crate) async fn run(command: CacheCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        CacheCommand::Show { rules: by_rule } => {
            let described = session.call::<DescribeCache>(&DescribeCacheInput { by_rule }).await?;
            Ok(session.report(&described, || match by_rule {
                true => format!("{}\n{}", stats(&described.nodes), rule_stats(&described.nodes)),
                false => stats(&described.nodes),
            }))
        }
        CacheCommand::Update { prefix, size } | CacheCommand::Budget { prefix, size } => {
            let max_bytes = if let Budget::Limit(size) = size { Some(size.0) } else { None };
            let input = PutCacheBudgetInput { ecr_repository_prefix: prefix, max_bytes };
            let put = session.call::<PutCacheBudget>(&input).await?;
            let prefix = plain(&put.ecr_repository_prefix);
            Ok(session.report(&put, || match put.max_bytes {
                Some(bytes) => format!("cached blobs of {prefix} take at most {} on each node\n", ByteLen(bytes)),
                None => format!("cached blobs of {prefix} have no limit\n"),
            }))
        }
        CacheCommand::Evict(options) => evict(&options, session).await,
        CacheCommand::Warm(options) => warm::run(&options, session).await,
        CacheCommand::Jobs(options) => jobs::show(options, session).await,
        CacheCommand::Cancel { id } => jobs::cancel(id, session).await,
    }
}

fn percent(text: &str) -> Result<u8, String> {
    let number = text.trim().trim_end_matches('%').trim_end().parse().ok();
    number.filter(|number| *number <= 100).ok_or_else(|| "write a number from 0 to 100, such as 70%".to_owned())
}

fn budget(text: &str) -> Result<Budget, String> {
    match text {
        "none" => Ok(Budget::None),
        size => size.parse::<ByteLen>().map(Budget::Limit).map_err(|error| error.to_string()),
    }
}

fn stats(nodes: &[NodeCache]) -> String {
    let rows = nodes.iter().map(|node| match &node.failure {
        Some(why) => [node.node_name.clone(), why.clone(), "-".into(), "-".into(), "-".into()],
        None => [
            node.node_name.clone(),
            format!("{} of {}", ByteLen(node.used_bytes), ByteLen(node.max_bytes)),
            amount(&node.pushed),
            amount(&node.replicas),
            amount(&node.edge_copies),
        ],
    });
    table(["NODE", "DISK", "PUSHED", "CACHED REPLICAS", "CACHED EDGE COPIES"], rows)
}

fn rule_stats(nodes: &[NodeCache]) -> String {
    let rules = nodes.iter().flat_map(|node| node.rules.iter().map(move |rule| (node, rule)));
    table(
        ["RULE", "NODE", "CACHED", "BUDGET"],
        rules.map(|(node, rule)| {
            [
                rule.ecr_repository_prefix.clone(),
                node.node_name.clone(),
                amount(&rule.held),
                rule.max_bytes.map_or_else(|| "-".into(), |bytes| ByteLen(bytes).to_string()),
            ]
        }),
    )
}

fn amount(amount: &BlobAmount) -> String {
    match amount.blobs {
        0 => "-".to_owned(),
        1 => format!("{} in 1 blob", ByteLen(amount.bytes)),
        blobs => format!("{} in {blobs} blobs", ByteLen(amount.bytes)),
    }
}

async fn evict(options: &EvictOptions, session: &Session) -> Result<Report, CliError> {
    let nodes = match &options.node {
        Some(node) => vec![(node.clone(), node.clone())],
        None => {
            let listed = session.call::<ListNodes>(&ListNodesInput::default()).await?;
            listed.nodes.into_iter().map(|node| (node.node_id, node.node_name)).collect()
        }
    };
    let (mut progress, mut evicted) = (Progress::new(), Vec::new());
    for (id, name) in nodes {
        let mut done = NodeEviction { node_name: name, ..NodeEviction::default() };
        let outcome = evict_on(id, options, session, &mut done, &mut progress).await;
        if let Err(error) = outcome {
            // Stop if the user named just this node. Also stop on invalid input, which every node would reject.
            // Otherwise note the failure and go on to the next node.
            if options.node.is_some() || matches!(error, CliError::Invalid(_)) {
                progress.end();
                return Err(error);
            }
            done.failure = Some(error.chain());
        }
        evicted.push(done);
    }
    progress.end();
    let failures = evicted.iter().filter(|node| node.failure.is_some()).count();
    let evicted = EvictedNodes { nodes: evicted };
    let mut report = session.report(&evicted, || evicted_table(&evicted.nodes, options.dry_run));
    if failures > 0 {
        report.outcome =
            Err(CliError::Outcome(format!("eviction failed or was incomplete on {failures} of the nodes")));
    }
    Ok(report)
}

/// Calls `EvictCache` for one node repeatedly until the eviction is finished.
async fn evict_on(
    node: String,
    options: &EvictOptions,
    session: &Session,
    done: &mut NodeEviction,
    progress: &mut Progress,
) -> Result<(), CliError> {
    let mut input = EvictCacheInput {
        node,
        dry_run: options.dry_run,
        to_percent: options.to,
        bytes: options.bytes.map(|bytes| bytes.0),
        ecr_repository_prefix: options.rule.clone(),
    };
    for _ in 0..MAX_EVICT_CALLS {
        let EvictCacheOutput { edge_copies, replicas, end } = session.call::<EvictCache>(&input).await?;
        for (sum, more) in [(&mut done.edge_copies, &edge_copies), (&mut done.replicas, &replicas)] {
            sum.blobs = sum.blobs.saturating_add(more.blobs);
            sum.bytes = sum.bytes.saturating_add(more.bytes);
        }
        done.end = end;
        // A dry run evicts nothing, so a second call would count the same blobs again.
        if end != EvictionEnd::Unfinished || options.dry_run {
            break;
        }
        let freed = edge_copies.bytes.saturating_add(replicas.bytes);
        input.bytes = input.bytes.map(|bytes| bytes.saturating_sub(freed));
        let evicted_bytes = done.edge_copies.bytes.saturating_add(done.replicas.bytes);
        progress.show(&ProgressUpdate {
            text: format!("{}: {} evicted", done.node_name, ByteLen(evicted_bytes)),
            ..ProgressUpdate::default()
        });
    }
    Ok(())
}

fn evicted_table(nodes: &[NodeEviction], is_dry_run: bool) -> String {
    let rows = nodes.iter().map(|node| {
        let end = match (&node.failure, node.end) {
            (Some(why), _) => why.as_str(),
            (None, EvictionEnd::Reached) => "done",
            (None, EvictionEnd::NothingLeft) => "nothing more can be evicted",
            (None, EvictionEnd::Unfinished) if is_dry_run => "and more",
            (None, EvictionEnd::Unfinished) => "not done",
        };
        [node.node_name.clone(), amount(&node.edge_copies), amount(&node.replicas), end.to_owned()]
    });
    let [edge_copies, replicas] = match is_dry_run {
        true => ["EDGE COPIES TO GO", "REPLICAS TO GO"],
        false => ["EDGE COPIES GONE", "REPLICAS GONE"],
    };
    table(["NODE", edge_copies, replicas, ""], rows)
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const NODES: &str = r#"{"nodes": [{"nodeId": "01", "nodeName": "n1"}, {"nodeId": "02", "nodeName": "n2"}]}"#;

    fn evicted(bytes: u64, end: &str) -> (u16, String) {
        (200, format!(r#"{{"replicas": {{"blobs": 1, "bytes": {bytes}}}, "end": "{end}"}}"#))
    }

    #[tokio::test]
    async fn stats_have_a_row_per_node_including_unreachable_ones() {
        let reply = r#"{"nodes": [{"nodeName": "n1", "usedBytes": 3072, "maxBytes": 4096,
            "pushed": {"blobs": 1, "bytes": 1024}, "replicas": {"blobs": 2, "bytes": 2048}},
            {"nodeName": "n2", "failure": "it is unreachable"}]}"#;
        let node = FakeNode::start(&[(200, reply)]).await;
        let report = execute_line(&node, &["cache", "stats"]).await.unwrap();
        assert_eq!(
            report.text,
            "NODE  DISK               PUSHED           CACHED REPLICAS   CACHED EDGE COPIES\n\
             n1    3 KiB of 4 KiB     1 KiB in 1 blob  2 KiB in 2 blobs  -\n\
             n2    it is unreachable  -                -                 -\n"
        );
    }

    #[tokio::test]
    async fn eviction_is_repeated_on_each_node_until_the_target_is_reached() {
        let (first, last) = (evicted(600, "UNFINISHED"), evicted(400, "REACHED"));
        let refused = r#"{"__type": "ConflictException", "message": "'n2' did not evict"}"#;
        let replies = [(200, NODES), (200, &first.1), (200, &last.1), (400, refused)];
        let node = FakeNode::start(&replies).await;
        let report = execute_line(&node, &["cache", "evict", "--bytes", "1000"]).await.unwrap();
        assert!(report.text.contains("n1    -                 1000 B in 2 blobs  done"), "{}", report.text);
        assert!(report.text.contains("'n2' did not evict"), "{}", report.text);
        assert_eq!(report.outcome.unwrap_err().code(), 1);
        let bodies: Vec<String> = calls(&node).into_iter().map(|(_, body)| body).collect();
        assert_eq!(bodies[1], r#"{"node":"01","dryRun":false,"bytes":1000}"#);
        assert_eq!(
            bodies[2], r#"{"node":"01","dryRun":false,"bytes":400}"#,
            "the second call must ask only for the remaining bytes"
        );
    }

    #[tokio::test]
    async fn a_dry_run_makes_one_call_and_bad_eviction_arguments_fail() {
        let unfinished = evicted(600, "UNFINISHED");
        let node = FakeNode::start(&[(200, &unfinished.1)]).await;
        let line = ["cache", "evict", "--to", "70%", "--dry-run", "--node", "n1", "--rule", "hub"];
        assert!(execute_line(&node, &line).await.unwrap().text.contains("and more"));
        let body = r#"{"node":"n1","dryRun":true,"toPercent":70,"ecrRepositoryPrefix":"hub"}"#;
        assert_eq!(calls(&node), [("EvictCache".to_owned(), body.to_owned())]);
        let no_node = r#"{"__type": "ResourceNotFoundException", "message": "no node is named 'n9'"}"#;
        let node = FakeNode::start(&[(400, no_node)]).await;
        assert_eq!(execute_line(&node, &["cache", "evict", "--node", "n9"]).await.unwrap_err().code(), 1);
        for wrong in ["101", "-1", "half"] {
            assert_eq!(execute_line(&node, &["cache", "evict", "--to", wrong]).await.unwrap_err().code(), 2, "{wrong}");
        }
    }

    #[tokio::test]
    async fn a_rules_budget_is_set_cleared_and_shown() {
        let node = FakeNode::start(&[
            (200, r#"{"ecrRepositoryPrefix": "hub", "maxBytes": 1073741824}"#),
            (200, r#"{"ecrRepositoryPrefix": "hub"}"#),
            (200, r#"{"nodes": [{"nodeName": "n1", "rules": [{"ecrRepositoryPrefix": "hub", "maxBytes": 2048}]}]}"#),
        ])
        .await;
        let text = execute_line(&node, &["cache", "budget", "hub", "1GiB"]).await.unwrap().text;
        assert_eq!(text, "cached blobs of hub take at most 1 GiB on each node\n");
        assert!(execute_line(&node, &["cache", "budget", "hub", "none"]).await.is_ok());
        let stats = execute_line(&node, &["cache", "stats", "--rules"]).await.unwrap().text;
        assert!(stats.ends_with("\n\nRULE  NODE  CACHED  BUDGET\nhub   n1    -       2 KiB\n"), "{stats}");
        let bodies: Vec<String> = calls(&node).into_iter().map(|(_, body)| body).collect();
        assert_eq!(bodies[0], r#"{"ecrRepositoryPrefix":"hub","maxBytes":1073741824}"#);
        assert_eq!(bodies[1..], [r#"{"ecrRepositoryPrefix":"hub"}"#, r#"{"byRule":true}"#]);
        assert_eq!(execute_line(&node, &["cache", "budget", "hub", "much"]).await.unwrap_err().code(), 2);
    }
}
