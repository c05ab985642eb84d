//! Tests of the buffer, the files and the search, with a simulated clock and disk.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use flotilla_aws::flotilla::{PullGapReason, PullRecord};
use flotilla_base::{ByteLen, NodeId, RequestId, Timestamp};
use flotilla_oci::{Digest, Tag};
use flotilla_peer::{MemoryNetwork, Router};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Clock, Disk, Fault, Host, MemoryDisk};
use flotilla_state::Op;
use prometheus_client::registry::Registry;

use super::{
    FailedPull, LIST_PULLS, PullFailure, PullLog, PullLogConfig, PullOutcome, PullPage, PullQuery, ServedPull,
    buffer::{MAX_RECORDS, USUAL_RECORDS},
    filter::Filter,
    scan::scan,
    search::{SearchPullLog, merge},
};
use crate::{
    Access, AccessConfig, Caller, KeyUses, Parts, Permit, Proposer,
    test_machine::{ACCOUNT, NetworkedMachine, record},
};

const START_MS: u64 = 1_800_000_000_000;

struct Node {
    machine: NetworkedMachine,
    log: Arc<PullLog>,
    disk: MemoryDisk,
    now_ms: Arc<AtomicU64>,
}

impl Node {
    async fn start(hub: &MemoryNetwork, id: u64, max_bytes: ByteLen) -> Self {
        let machine = NetworkedMachine::start(hub, NodeId(id), None).await;
        let (disk, now_ms) = (MemoryDisk::default(), Arc::new(AtomicU64::new(START_MS)));
        let log = Self::open(&machine.parts, &disk, &now_ms, max_bytes);
        machine.parts.peers.serve(Arc::new(log.mount(Router::new(machine.parts.view.clone()))));
        Self { machine, log, disk, now_ms }
    }

    fn open(parts: &Parts, disk: &MemoryDisk, now_ms: &Arc<AtomicU64>, max_bytes: ByteLen) -> Arc<PullLog> {
        let (proposer, registry) = (Proposer::from_consensus(parts.consensus.clone()), &mut Registry::default());
        let key_uses = KeyUses::start(&parts.host, proposer.clone());
        let access = Arc::new(Access::new(&parts.for_access(), AccessConfig::default(), proposer, key_uses, registry));
        let host = Host { disk: Arc::new(disk.clone()), clock: Clock::Simulated(now_ms.clone()), ..parts.host.clone() };
        let (parts, config) = (Parts { host, ..parts.clone() }, PullLogConfig { max_bytes });
        PullLog::start(&parts, access, &config, Some("/pulls".into()), registry)
    }

    async fn alone() -> Self {
        Self::start(&MemoryNetwork::default(), 1, ByteLen::mib(1)).await
    }

    async fn meet(&self, others: &[u64]) {
        for other in others {
            let op = Op::PutNode(Box::new(record(NodeId(*other))));
            self.machine.parts.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
        }
    }

    fn request(&self, principal: &str, tag: Option<&str>, is_download: bool) {
        let caller = Caller { source_ip: "::ffff:10.0.0.1".parse().ok(), ..caller(PrincipalArn(principal.into())) };
        let (tag, repository) = (tag.map(|tag| tag.parse::<Tag>().unwrap()), &"team/app".parse().unwrap());
        let digest = &Digest::Sha256([7; 32]);
        let pull = ServedPull { repository, tag: tag.as_ref(), digest, is_index: true, is_download };
        self.log.record(Permit::for_test(&caller, LIST_PULLS), pull);
    }

    /// Pulls the tag `tag` at `ms` after the start.
    fn pull(&self, principal: &str, tag: impl ToString, ms: u64) {
        self.now_ms.store(START_MS + ms, Ordering::Relaxed);
        self.request(principal, Some(&tag.to_string()), true);
    }

    async fn list(&self, query: PullQuery) -> PullPage {
        let root = caller(PrincipalArn::root(ACCOUNT));
        self.log.list(Permit::for_test(&root, LIST_PULLS), PullOutcome::Served, query).await
    }

    fn fail(&self, principal: &str, tag: impl ToString, message: &str) {
        let pull = FailedPull {
            principal: Some(PrincipalArn(principal.into())),
            address: "10.0.0.1".parse().ok(),
            repository: "team/app".parse().unwrap(),
            namespace: None,
            manifest: tag.to_string().parse().ok(),
            layer: None,
        };
        self.log.record_failure(pull, PullFailure { reason: "blocked", message: message.into(), cause: None });
    }

    async fn failures(&self, query: PullQuery) -> PullPage {
        let root = caller(PrincipalArn::root(ACCOUNT));
        self.log.list(Permit::for_test(&root, LIST_PULLS), PullOutcome::Failed, query).await
    }
}

fn caller(principal: PrincipalArn) -> Caller {
    Caller::internal(principal, RequestId(1))
}

fn first(limit: u16) -> PullQuery {
    PullQuery { limit, ..PullQuery::default() }
}

fn by(principal: &str) -> PullQuery {
    PullQuery { principal: Some(principal.into()), ..first(1000) }
}

fn tags(page: &PullPage) -> Vec<String> {
    page.pulls.iter().map(|pull| pull.image_tag.clone().unwrap_or_default()).collect()
}

fn gaps(page: &PullPage) -> Vec<(PullGapReason, String)> {
    page.gaps.iter().map(|gap| (gap.reason, gap.node_names.join(" "))).collect()
}

#[tokio::test]
async fn repeats_and_the_download_after_a_check_share_one_record() {
    let node = Node::alone().await;
    let odd = "a \"name\"\n";
    for _ in 0..3 {
        node.request(odd, Some("v1"), false);
    }
    node.request(odd, None, true);
    node.request(odd, Some("v2"), true);
    node.request("other", None, true);
    let page = node.list(first(9)).await;
    assert_eq!(tags(&page), ["", "v2", "v1"]);
    let expected = PullRecord {
        time: Timestamp(START_MS).seconds(),
        principal: odd.into(),
        other_account_id: None,
        source_ip: Some("10.0.0.1".into()),
        repository_name: "team/app".into(),
        image_tag: Some("v1".into()),
        image_digest: Digest::Sha256([7; 32]).to_string(),
        is_index: true,
        downloads: 1,
        checks: 3,
        node_name: "n1".into(),
    };
    assert_eq!(page.pulls[2], expected);
    assert_eq!(tags(&node.list(by("\"name")).await), ["v2", "v1"]);
}

#[tokio::test]
async fn a_busy_client_pushes_out_only_its_own_records_and_the_files_stay_within_their_limit() {
    let node = Node::alone().await;
    node.pull("quiet", "early", 0);
    for n in 0..3 * u64::from(USUAL_RECORDS) {
        node.pull(&format!("arn:aws:sts::1:assumed-role/busy/{n}"), n, n);
    }
    let page = node.list(by("quiet")).await;
    assert_eq!((tags(&page), gaps(&page)), (vec!["early".into()], vec![(PullGapReason::Deleted, "n1".into())]));
    let newest = node.list(first(1)).await;
    assert_eq!((tags(&newest), gaps(&newest)), (vec!["5999".into()], vec![]));

    for n in 6_000..11_000 {
        node.pull(&format!("client-{n}"), n, n);
    }
    assert_eq!(tags(&node.list(by("quiet")).await), [""; 0]);
    let files = node.disk.list(Path::new("/pulls")).unwrap();
    let bytes: u64 = files.iter().map(|file| node.disk.stat(file).unwrap().len_bytes).sum();
    assert!((700 << 10..=1 << 20).contains(&bytes), "{bytes}");
}

#[tokio::test]
async fn a_crash_is_reported_from_shortly_before_the_last_record_until_the_restart() {
    let mut node = Node::alone().await;
    node.pull("user", "written", 100_000);
    node.list(first(1)).await;
    node.pull("user", "in-memory", 105_000);
    node.log = Node::open(&node.machine.parts, &node.disk, &node.now_ms, ByteLen::mib(64));
    let page = node.list(first(9)).await;
    assert_eq!((tags(&page), gaps(&page)), (vec!["written".into()], vec![(PullGapReason::Dropped, "n1".to_owned())]));
    let (earlier, later) = (Some(Timestamp(START_MS + 39_000)), Some(Timestamp(START_MS + 105_001)));
    for query in [PullQuery { until: earlier, ..first(9) }, PullQuery { since: later, ..first(9) }] {
        assert_eq!(gaps(&node.list(query).await), []);
    }
}

#[tokio::test]
async fn drops_by_a_full_disk_or_buffer_are_counted_and_reported_for_their_time_even_after_a_restart() {
    let mut node = Node::alone().await;
    node.pull("user", "before", 0);
    node.list(first(1)).await;
    node.disk.fail(Some(Fault::cut(1)));
    node.pull("user", "lost", 10);
    let dropped = vec![(PullGapReason::Dropped, "n1".to_owned())];
    let page = node.list(first(9)).await;
    assert_eq!((tags(&page), gaps(&page), node.log.metrics.dropped.get()), (vec!["before".into()], dropped.clone(), 1));

    node.disk.fail(None);
    node.pull("user", "after", 20);
    node.log.flush(0).await.unwrap().close().unwrap();
    node.log = Node::open(&node.machine.parts, &node.disk, &node.now_ms, ByteLen::mib(64));
    assert_eq!(gaps(&node.list(first(9)).await), dropped);
    let (earlier, later) = (Some(Timestamp(START_MS + 10)), Some(Timestamp(START_MS + 11)));
    for (query, tag) in
        [(PullQuery { until: earlier, ..first(9) }, "before"), (PullQuery { since: later, ..first(9) }, "after")]
    {
        let page = node.list(query).await;
        assert_eq!((tags(&page), gaps(&page)), (vec![tag.to_owned()], vec![]));
    }

    // The writer cannot run in between, as with a disk that hangs.
    (0..usize::from(USUAL_RECORDS) + MAX_RECORDS + 5).for_each(|n| node.pull("busy", n, 30));
    node.pull("quiet", "kept", 40);
    let page = node.list(PullQuery { since: later, ..by("quiet") }).await;
    assert_eq!((tags(&page), gaps(&page), node.log.metrics.dropped.get()), (vec!["kept".into()], dropped, 5));
}

#[tokio::test]
async fn pages_list_each_record_of_all_nodes_once_and_in_order_although_a_clock_goes_back() {
    let hub = MemoryNetwork::default();
    let nodes = [Node::start(&hub, 1, ByteLen::mib(1)).await, Node::start(&hub, 2, ByteLen::mib(1)).await];
    tokio::join!(nodes[0].meet(&[2]), nodes[1].meet(&[1]));
    (0..60).for_each(|n| nodes[n as usize % 2].pull("user", n, n % 25 / 4));
    let (mut seen, mut after) = (Vec::new(), None);
    for turn in 0.. {
        let page = nodes[turn % 2].list(PullQuery { after, ..first(7) }).await;
        assert_eq!(gaps(&page), []);
        seen.extend(page.pulls);
        nodes[0].pull("user", "later", 100);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert!(seen.is_sorted_by(|a, b| a.time >= b.time));
    let mut found: Vec<u64> = seen.iter().map(|pull| pull.image_tag.as_ref().unwrap().parse().unwrap()).collect();
    found.sort_unstable();
    assert_eq!(found, Vec::from_iter(0..60));
}

#[tokio::test]
async fn a_search_that_runs_out_of_time_continues_without_losing_or_repeating_a_record() {
    let node = Node::alone().await;
    (0..2_300).for_each(|n| node.pull("user", n, n / 3));
    let snapshot = node.log.flush(0).await.unwrap().snapshot(PullOutcome::Served).unwrap();
    let (view, mut query, mut pages) = (node.machine.parts.view.load(), first(1000), Vec::new());
    loop {
        let mut filter = Filter::new(&query, PullOutcome::Served, &view, &|_| true);
        let (coverage, lines) = scan(&snapshot, "n1", &query, &mut filter, &|| true).unwrap();
        let page = merge(&[("n1".into(), Ok((coverage, lines.into())))], PullOutcome::Served, &query);
        pages.push(tags(&page));
        assert_ne!(page.next, query.after, "each page must make progress");
        query.after = page.next;
        if query.after.is_none() {
            break;
        }
    }
    assert!(pages.len() > 10, "each page must stop after a file");
    assert_eq!(pages.concat(), (0..2_300).rev().map(|n| n.to_string()).collect::<Vec<_>>());
}

#[tokio::test]
async fn every_node_whose_pulls_are_missing_is_named_with_the_reason() {
    let hub = MemoryNetwork::default();
    let (one, off) = (Node::start(&hub, 1, ByteLen::mib(1)).await, Node::start(&hub, 2, ByteLen(0)).await);
    let older = NetworkedMachine::start(&hub, NodeId(3), None).await;
    older.parts.peers.serve(Arc::new(Router::new(older.parts.view.clone())));
    tokio::join!(one.meet(&[2, 3, 4, 5]), off.meet(&[1, 3, 4, 5]));
    one.machine.hears_not(NodeId(5));
    one.pull("user", "v1", 0);
    off.pull("user", "v2", 0);
    let page = one.list(first(9)).await;
    let expected =
        [(PullGapReason::OlderRelease, "n3"), (PullGapReason::Disabled, "n2"), (PullGapReason::NoAnswer, "n4 n5")];
    assert_eq!((tags(&page), gaps(&page)), (vec!["v1".into()], expected.map(|(it, nodes)| (it, nodes.into())).into()));
    assert_eq!(off.disk.list(Path::new("/pulls")).unwrap(), [Path::new("/pulls/open")]);

    off.now_ms.fetch_add(5, Ordering::Relaxed);
    let log = Node::open(&off.machine.parts, &off.disk, &off.now_ms, ByteLen::mib(1));
    let on = Node { log, ..off };
    assert!(gaps(&on.list(first(9)).await).contains(&(PullGapReason::Dropped, "n2".into())));
}

#[tokio::test]
async fn a_flood_of_failures_pushes_out_neither_served_pulls_nor_the_failures_of_others() {
    let node = Node::alone().await;
    node.pull("flood", "before", 0);
    (0..3).for_each(|_| node.fail("quiet", "v1", &"é\"\n".repeat(9_000)));
    (0..8_000).for_each(|n| node.fail("flood", n, "no"));
    node.pull("flood", "after", 1);
    let served = node.list(first(9)).await;
    assert_eq!((tags(&served), gaps(&served)), (vec!["after".into(), "before".into()], vec![]));
    let page = node.failures(by("quiet")).await;
    assert_eq!(gaps(&page), [(PullGapReason::Deleted, "n1".into())]);
    assert_eq!((page.failures.len(), page.failures[0].requests), (1, 3));
    assert_eq!(page.failures[0].message, "é\" ".repeat(200) + "…");
    let files = node.disk.list(Path::new("/pulls")).unwrap();
    assert!(files.iter().map(|file| node.disk.stat(file).unwrap().len_bytes).sum::<u64>() < 128 << 10);
}

#[tokio::test]
async fn failures_come_from_all_nodes_and_a_release_that_records_only_served_pulls_is_named() {
    let hub = MemoryNetwork::default();
    let (one, two) = (Node::start(&hub, 1, ByteLen::mib(1)).await, Node::start(&hub, 2, ByteLen::mib(1)).await);
    let older = NetworkedMachine::start(&hub, NodeId(3), None).await;
    older.parts.peers.serve(Arc::new(Router::new(older.parts.view.clone()).mount::<SearchPullLog>(&two.log)));
    tokio::join!(one.meet(&[2, 3]), two.meet(&[1, 3]));
    two.fail("user", "v1", "no");
    let page = one.failures(first(9)).await;
    assert_eq!(gaps(&page), [(PullGapReason::OlderRelease, "n3".into())]);
    assert_eq!(Vec::from_iter(page.failures.iter().map(|it| it.node_name.as_str())), ["n2"]);
}

#[tokio::test]
async fn busy_clients_keep_the_quarter_that_older_releases_may_have_filled() {
    let node = Node::alone().await;
    (0..3 * u64::from(USUAL_RECORDS)).for_each(|n| node.pull("busy", n, n));
    node.list(first(1)).await;
    let files = node.disk.list(Path::new("/pulls")).unwrap();
    let busy = files.iter().filter(|file| file.to_string_lossy().starts_with("/pulls/busy"));
    let bytes: u64 = busy.map(|file| node.disk.stat(file).unwrap().len_bytes).sum();
    assert!((210 << 10..=240 << 10).contains(&bytes), "{bytes}");
}
