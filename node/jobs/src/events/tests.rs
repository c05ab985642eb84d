//! Tests of event delivery, with leaders that share one replicated state and a mock webhook. Tokio's clock is paused
//! and advances only when all tasks wait.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_consensus::ProposeError;
use flotilla_registry::{
    document::{DocumentId, DocumentType},
    event::{Envelope, EventKind, EventRule, Subscription, read_id},
};
use flotilla_runtime::{Blocking, BoxFuture, Clock, Disk, Host, MemoryDisk, Tasks, read_file};
use flotilla_state::Op;
use flotilla_upstream::WebhookError;
use prometheus_client::registry::Registry;
use serde_json::Value;

use super::{Deliver, DeliveryError, Events, EventsParts};
use crate::{EventsConfig, Propose, RaftGroup, tests::world::World};

/// A timeout that is much longer than any of these tests needs.
const TEST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const HOUR: Duration = Duration::from_secs(3600);

struct GroupMember {
    world: Arc<World>,
    leads: AtomicBool,
}

impl Propose for GroupMember {
    fn propose(&self, op: Op) -> BoxFuture<'_, Result<(), ProposeError>> {
        self.world.propose(op)
    }
}

impl RaftGroup for GroupMember {
    fn is_leader(&self) -> bool {
        self.leads.load(Ordering::Relaxed)
    }

    fn is_clock_wrong(&self) -> bool {
        false
    }

    fn barrier(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(!self.world.is_cut_off.load(Ordering::Relaxed)))
    }
}

/// A mock webhook receiver whose behaviour the test controls.
#[derive(Default)]
struct MockWebhook(Mutex<WebhookState>);

#[derive(Default)]
struct WebhookState {
    /// The numbers of the accepted events, in the order of acceptance.
    accepted: Vec<u64>,
    in_flight: usize,
    max_in_flight: usize,
    latency: Duration,
    is_down: bool,
    refuses: BTreeSet<u64>,
}

impl MockWebhook {
    fn state(&self) -> MutexGuard<'_, WebhookState> {
        self.0.lock().unwrap()
    }
}

impl Deliver for MockWebhook {
    fn deliver<'a>(
        &'a self,
        _: &'a Subscription,
        id: &'a str,
        event: Bytes,
    ) -> BoxFuture<'a, Result<(), DeliveryError>> {
        Box::pin(async move {
            let (_, number) = read_id(id).unwrap();
            let event: Value = serde_json::from_slice(&event).unwrap();
            assert_eq!((event["id"].as_str(), event["version"].as_str()), (Some(id), Some("0")));
            let takes = {
                let mut state = self.state();
                state.in_flight += 1;
                state.max_in_flight = state.max_in_flight.max(state.in_flight);
                state.latency
            };
            tokio::time::sleep(takes).await;
            let mut state = self.state();
            state.in_flight -= 1;
            if state.is_down || state.refuses.contains(&number) {
                return Err(WebhookError::Status(503).into());
            }
            state.accepted.push(number);
            Ok(())
        })
    }
}

struct Node {
    seat: Arc<GroupMember>,
    host: Host,
    registry: Registry,
}

struct Bench {
    world: Arc<World>,
    hook: Arc<MockWebhook>,
}

impl Bench {
    /// Creates a bench with the event rule `ops`, which matches every event.
    fn new() -> Self {
        let bench = Self { world: World::new(), hook: Arc::default() };
        bench.put(|_| {});
        bench
    }

    fn put(&self, change: impl FnOnce(&mut EventRule)) {
        let id = DocumentId::of::<EventRule>("ops");
        let held = self.world.views.load().documents.record(&id).cloned();
        let mut rule = held.as_ref().map_or_else(
            || EventRule {
                name: "ops".into(),
                detail_types: vec![],
                repository_prefixes: vec![],
                severities: vec![],
                url: "https://hooks.example/".into(),
                secret: None,
                enabled: true,
            },
            |held| EventRule::of(&held.document).unwrap().clone(),
        );
        change(&mut rule);
        let expect_revision = held.map_or(0, |held| held.revision);
        self.world.run(Op::PutDocument { expect_revision, document: Box::new(rule.into()) }).unwrap();
    }

    fn start(&self, leads: bool, disk: &MemoryDisk, config: EventsConfig) -> Node {
        let host = Host {
            clock: Clock::Simulated(self.world.now.clone()),
            blocking: Blocking::Inline,
            disk: Arc::new(disk.clone()),
            tasks: Tasks::default(),
            ..Host::system()
        };
        let seat = Arc::new(GroupMember { world: self.world.clone(), leads: leads.into() });
        let parts = EventsParts {
            host: host.clone(),
            view: self.world.views.clone(),
            group: seat.clone(),
            deliver: self.hook.clone(),
            dir: "/events".into(),
            config,
        };
        let mut registry = Registry::default();
        Events::start(parts, &mut registry);
        Node { seat, host, registry }
    }

    fn leader(&self) -> Node {
        self.start(true, &MemoryDisk::default(), EventsConfig::default())
    }

    /// Records one event per letter of `images`, in order. The letter is the name of the event's image.
    fn record_events(&self, images: &str) {
        for image in images.chars() {
            let what = EventKind::Block { what: image.into(), reason: String::new(), lifted: false };
            self.world.run(Op::RecordEvents(vec![what])).unwrap();
        }
    }

    async fn until(&self, why: &str, is: impl Fn(&WebhookState) -> bool) {
        until(why, || is(&self.hook.state())).await;
    }

    fn position(&self) -> Option<u64> {
        self.world.views.load().tables().event_position("ops").unwrap()
    }
}

async fn until(why: &str, is: impl Fn() -> bool) {
    let waited = tokio::time::timeout(TEST_TIMEOUT, async {
        while !is() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    waited.await.unwrap_or_else(|_| panic!("{why}"));
}

/// Reads a JSON Lines file and returns the event number of each line.
fn numbers(disk: &MemoryDisk, path: &str, event: impl Fn(&Value) -> &Value) -> Vec<u64> {
    let text = read_file(disk, Path::new(path), u64::MAX).unwrap().unwrap_or_default();
    let text = String::from_utf8(text).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.map(|line| read_id(event(&line)["id"].as_str().unwrap()).unwrap().1).collect()
}

#[tokio::test(start_paused = true)]
async fn a_rejected_event_delays_only_its_own_repository() {
    let bench = Bench::new();
    bench.hook.state().refuses.insert(0);
    let _leader = bench.leader();
    bench.record_events("aabab");
    bench.until("the other repository's events must be delivered", |hook| hook.accepted.len() == 2).await;
    tokio::time::sleep(HOUR / 2).await;
    assert_eq!((bench.hook.state().accepted.as_slice(), bench.position()), (&[2, 4][..], Some(0)));
    bench.hook.state().refuses.clear();
    bench.until("all events must be delivered", |hook| hook.accepted.len() == 5).await;
    assert_eq!(bench.hook.state().accepted, [2, 4, 0, 1, 3]);
    until("the rule's position must be saved", || bench.position() == Some(5)).await;
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_was_down_gets_every_event_in_order() {
    let bench = Bench::new();
    bench.hook.state().is_down = true;
    let disk = MemoryDisk::default();
    let leader = bench.start(true, &disk, EventsConfig::default());
    bench.record_events(&"abc".repeat(50));
    tokio::time::sleep(HOUR / 2).await;
    assert!(bench.hook.state().accepted.is_empty());
    bench.hook.state().is_down = false;
    bench.until("all events must be delivered", |hook| hook.accepted.len() == 150).await;
    let got = std::mem::take(&mut bench.hook.state().accepted);
    for image in 0..3 {
        assert!(got.iter().filter(|number| *number % 3 == image).is_sorted(), "{got:?}");
    }
    assert!(disk.stat(Path::new("/events/dead-letters.jsonl")).is_err());
    assert!(leader.has_metric("flotilla_event_deliveries_total{result=\"delivered\"} 150"));
}

#[tokio::test(start_paused = true)]
async fn undelivered_events_expire_into_a_private_dead_letter_file() {
    let bench = Bench::new();
    bench.hook.state().is_down = true;
    let disk = MemoryDisk::default();
    let leader = bench.start(true, &disk, EventsConfig::default());
    bench.record_events("aab");
    tokio::time::sleep(HOUR / 2).await;
    let letters = || numbers(&disk, "/events/dead-letters.jsonl", |line| &line["event"]);
    assert!(letters().is_empty(), "events must not expire within half an hour");
    for _ in 0..3 {
        bench.world.now.fetch_add(50 * 60_000, Ordering::Relaxed);
        bench.world.run(Op::Tick).unwrap();
    }
    until("the three expired events must become dead letters", || letters().len() == 3).await;
    assert_eq!(letters().into_iter().collect::<BTreeSet<_>>(), [0, 1, 2].into());
    assert_eq!(disk.stat(Path::new("/events/dead-letters.jsonl")).unwrap().mode & 0o777, 0o600);
    bench.hook.state().is_down = false;
    bench.record_events("a");
    bench.until("a new event must be delivered", |hook| hook.accepted == [3]).await;
    until("the rule's position must be saved", || bench.position() == Some(4)).await;
    assert!(leader.has_metric("flotilla_event_deliveries_total{result=\"dead\"} 3"));
    assert!(leader.has_metric("flotilla_events_waiting{rule=\"ops\"} 0"));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_continues_without_skipping_events() {
    let bench = Bench::new();
    bench.hook.state().latency = Duration::from_secs(1);
    let (first, second) = (bench.leader(), bench.start(false, &MemoryDisk::default(), EventsConfig::default()));
    bench.record_events(&"ab".repeat(30));
    bench.until("the first leader must deliver over 20 events", |hook| hook.accepted.len() > 20).await;
    second.seat.leads.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(2)).await;
    first.seat.leads.store(false, Ordering::Relaxed);
    let all = |hook: &WebhookState| hook.accepted.iter().collect::<BTreeSet<_>>().len() == 60;
    bench.until("all events must be delivered", all).await;
    let got = std::mem::take(&mut bench.hook.state().accepted);
    let mut first_at = BTreeMap::new();
    for (at, number) in got.iter().enumerate() {
        first_at.entry(*number).or_insert(at);
    }
    for image in 0..2 {
        let order = first_at.iter().filter(|(number, _)| *number % 2 == image).map(|(_, at)| at);
        assert!(order.is_sorted(), "a repository's events must first arrive in order: {got:?}");
    }
    assert!(got.len() > 60, "the two leaders must overlap and deliver some events twice");
    until("the rule's position must be saved", || bench.position() == Some(60)).await;
}

#[tokio::test(start_paused = true)]
async fn deliveries_are_limited_in_concurrency_and_a_stop_saves_the_position() {
    let bench = Bench::new();
    bench.hook.state().latency = Duration::from_secs(10);
    let leader = bench.leader();
    bench.record_events("abcdefgh");
    bench.until("the first four events must be delivered", |hook| hook.accepted.len() == 4).await;
    assert!(leader.host.tasks.finish(Duration::from_secs(1)).await);
    assert_eq!((bench.position(), bench.hook.state().max_in_flight), (Some(4), 4));
}

#[tokio::test(start_paused = true)]
async fn an_old_event_is_retried_for_the_whole_time_but_a_failing_backlog_only_once() {
    let (bench, disk) = (Bench::new(), MemoryDisk::default());
    bench.record_events("aaabaa");
    bench.world.now.fetch_add(2 * 3_600_000, Ordering::Relaxed);
    bench.hook.state().refuses.extend([0, 2, 3, 5]);
    let _leader = bench.start(true, &disk, EventsConfig::default());
    let dead = || numbers(&disk, "/events/dead-letters.jsonl", |line| &line["event"]);
    tokio::time::sleep(HOUR / 2).await;
    bench.hook.state().refuses.remove(&3);
    tokio::time::sleep(HOUR / 4).await;
    assert_eq!((bench.hook.state().accepted.clone(), dead()), (vec![3], vec![]));
    tokio::time::sleep(HOUR / 2).await;
    assert_eq!((bench.hook.state().accepted.clone(), dead()), (vec![3, 1, 4], vec![0, 2, 5]));
}

#[tokio::test(start_paused = true)]
async fn a_rule_disabled_for_too_long_counts_its_missed_events() {
    let bench = Bench::new();
    bench.put(|rule| rule.enabled = false);
    let leader = bench.leader();
    let what = |n: u64| EventKind::Block { what: format!("x{n}"), reason: String::new(), lifted: false };
    for _ in 0..101 {
        bench.world.run(Op::RecordEvents((0..100).map(what).collect())).unwrap();
    }
    tokio::time::sleep(HOUR).await;
    assert!(bench.hook.state().accepted.is_empty());
    bench.put(|rule| (rule.enabled, rule.repository_prefixes) = (true, vec!["y".into()]));
    bench.record_events("y");
    bench.until("only the event that matches the rule must be delivered", |hook| hook.accepted == [10_100]).await;
    // The log had already dropped 100 events, and recording the newest one dropped another.
    assert!(leader.has_metric("flotilla_events_missed_total 101"));
}

#[tokio::test(start_paused = true)]
async fn the_event_file_has_every_event_once_across_restarts_and_rotation() {
    let bench = Bench::new();
    let disk = MemoryDisk::default();
    let config = || EventsConfig {
        file: Some("/log/events.jsonl".into()),
        file_bytes: ByteLen::kib(2),
        all_files_bytes: ByteLen::mib(1),
        ..EventsConfig::default()
    };
    let written = || {
        let mut files = disk.list(Path::new("/log")).unwrap_or_default();
        // The file without a numeric suffix is the newest.
        files.sort_by_key(|file| file.extension().and_then(|end| end.to_str()?.parse().ok()).unwrap_or(u64::MAX));
        let lines = files.iter().flat_map(|file| numbers(&disk, file.to_str().unwrap(), |line| line));
        (files.len(), lines.collect::<Vec<_>>())
    };
    bench.record_events("abc");
    for round in 1..=3 {
        let node = bench.start(false, &disk, config());
        bench.record_events(&"a".repeat(10));
        until("all events must be written to the file", || written().1.len() == round * 10 + 3).await;
        assert!(node.host.tasks.finish(Duration::from_secs(1)).await);
    }
    let (files, numbers) = written();
    assert_eq!(numbers, (0..33).collect::<Vec<_>>());
    assert!(files > 2, "{files}");
}

#[tokio::test(start_paused = true)]
async fn the_event_file_continues_where_a_void_history_began() {
    for (later, expected) in [("x", &[0, 1, 2, 3, 2][..]), ("xyz", &[0, 1, 2, 3, 2, 3, 4])] {
        let disk = MemoryDisk::default();
        let written = || numbers(&disk, "/log/events.jsonl", |line| line);
        for (pause, images, lines) in [(0, "cd", &expected[..4]), (7, later, expected)] {
            let bench = Bench::new();
            bench.record_events("ab");
            bench.world.now.fetch_add(pause, Ordering::Relaxed);
            bench.record_events(images);
            let config = EventsConfig { file: Some("/log/events.jsonl".into()), ..EventsConfig::default() };
            let node = bench.start(false, &disk, config);
            until("the file must have the last event", || written().last() == lines.last()).await;
            assert!(node.host.tasks.finish(Duration::from_secs(1)).await);
            assert_eq!(written(), lines);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_behind_its_event_file_repeats_no_event() {
    let disk = MemoryDisk::default();
    let written = || numbers(&disk, "/log/events.jsonl", |line| line);
    for (later, last) in [("cd", 3), ("cde", 4)] {
        let bench = Bench::new();
        bench.record_events("ab");
        bench.world.is_cut_off.store(true, Ordering::Relaxed);
        let config = EventsConfig { file: Some("/log/events.jsonl".into()), ..EventsConfig::default() };
        let node = bench.start(false, &disk, config);
        tokio::time::sleep(HOUR).await;
        bench.record_events(later);
        bench.world.is_cut_off.store(false, Ordering::Relaxed);
        until("the file must have the last event", || written().last() == Some(&last)).await;
        assert!(node.host.tasks.finish(Duration::from_secs(1)).await);
    }
    assert_eq!(written(), [0, 1, 2, 3, 4]);
}

#[test]
fn events_keep_their_ids_when_the_level_rises() {
    let bench = Bench { world: World::at_level(26), hook: Arc::default() };
    let ids = || {
        let view = bench.world.views.load();
        let events = view.tables().events(0, 9).unwrap();
        Vec::from_iter(events.iter().map(|(number, event)| Envelope::of(&view.registrar(), *number, event).id))
    };
    bench.world.now.fetch_add(7, Ordering::Relaxed);
    bench.record_events("a");
    let before = ids();
    let announce = Op::Announce { node: NodeId(1), peer_addresses: vec![], http_addresses: vec![], max_level: 27 };
    for op in [announce, Op::RaiseClusterVersion { to: 27 }] {
        bench.world.run(op).unwrap();
    }
    bench.record_events("b");
    let after = ids();
    assert!(after[0] == before[0] && before[0].ends_with("00-000000000000"), "{before:?}, {after:?}");
    assert!(!after[1].ends_with("00-000000000001") && read_id(&after[1]).unwrap().1 == 1, "{after:?}");
}

impl Node {
    fn has_metric(&self, line: &str) -> bool {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        text.lines().any(|found| found == line)
    }
}
