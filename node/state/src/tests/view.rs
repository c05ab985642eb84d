use std::sync::Arc;

use flotilla_base::{AppliedPosition, Epoch, LogIndex, NodeId, store::Store};
use flotilla_registry::NodeState;

use crate::{Op, Overlay, View, apply, tests::support::*};

/// Applies one operation, and returns the view that follows `view`.
fn after(world: &mut World, view: &View, op: Op) -> View {
    let command = world.command(op);
    let entry = crate::CommandBatch { at: world.now, commands: vec![command] }.encode().unwrap();
    let mut overlay = Overlay::over(&world.replica.store).unwrap();
    assert!(apply(&mut overlay, &entry).unwrap()[0].is_ok());
    world.replica.applied += 1;
    let index = LogIndex(world.replica.applied);
    let (batch, changes, _) = overlay.finish(index, None);
    world.replica.store.write(batch).unwrap();
    view.after(index, changes).unwrap()
}

#[test]
fn the_cluster_is_shared_between_views_until_it_changes() {
    let mut world = World::with_join_token();
    let first = View::load(Arc::new(world.replica.store.clone())).unwrap();
    assert_eq!(first.cluster.map.epoch(), 1);
    let second = after(&mut world, &first, Op::Tick);
    let third = after(&mut world, &second, Op::CreateCacheRule(Box::new(rule("quay"))));
    let fourth = after(&mut world, &third, Op::RecordRoots(vec![(blob(1), [1; 32])]));
    assert!(Arc::ptr_eq(&first.cluster, &fourth.cluster));
    let joined = after(&mut world, &fourth, Op::Join(Box::new(join(2, 1))));
    assert!(!Arc::ptr_eq(&first.cluster, &joined.cluster) && Arc::ptr_eq(&third.rules, &joined.rules));
    assert_eq!(joined.cluster.nodes.len(), 2);
    let active = after(&mut world, &joined, Op::SetNodeState { node: NodeId(2), state: NodeState::Active });
    assert_eq!(active.cluster.map.epochs().collect::<Vec<_>>(), [2, 1]);
    assert_eq!(active.seen(), AppliedPosition { epoch: Epoch(1), index: active.applied });
    let loaded = View::load(Arc::new(world.replica.store.clone())).unwrap();
    assert_eq!(
        (&loaded.cluster.nodes, loaded.cluster.map.nodes()),
        (&active.cluster.nodes, active.cluster.map.nodes())
    );
}

#[test]
fn the_names_of_repositories_follow_creations_and_deletions() {
    let mut world = World::with_join_token();
    let mut view = View::load(Arc::new(world.replica.store.clone())).unwrap();
    for text in ["c", "a", "d", "b"] {
        view = after(&mut world, &view, Op::CreateRepository { name: name(text), settings: Box::default() });
    }
    view = after(&mut world, &view, Op::PutScanOnPush { name: name("a"), scan_on_push: true });
    view = after(&mut world, &view, Op::DeleteRepository { name: name("c"), force: false });
    for view in [view, View::load(Arc::new(world.replica.store.clone())).unwrap()] {
        assert_eq!(view.repository_names.page(None, 9), ["a", "b", "d"].map(name));
        assert_eq!(view.repository_names.page(Some(&name("a")), 1), [name("b")]);
    }
}

#[test]
fn summaries_follow_the_state_and_are_the_same_after_a_restart() {
    let (mut world, app, repository) = (World::new(), image(&[1], None), name("hub/b"));
    let mut view = View::load(Arc::new(world.replica.store.clone())).unwrap();
    for text in ["hub/a", "hub/b", "hub/c"] {
        let import = world.import_op(world.import(text, None, &app));
        view = after(&mut world, &view, import);
    }
    for op in [
        Op::LinkBlob(world.link("hub/b", blob(1), 300)),
        Op::CountPulls(vec![(repository.clone(), START.0 / crate::HOUR_MS, 7)]),
        Op::RecordUse(crate::UsageReport { validated: vec![], pulled: vec![(repository.clone(), app.digest, START)] }),
        Op::PutRepositoryPolicy { name: repository.clone(), policy: Some("{}".into()) },
    ] {
        view = after(&mut world, &view, op);
    }
    for view in [&view, &View::load(Arc::new(world.replica.store.clone())).unwrap()] {
        let summary = view.repository_names.summary(&repository).unwrap();
        assert_eq!((summary.size.0, summary.pulls.recent(START), summary.last_pulled_at), (300, 7, Some(START)));
        assert!(summary.policy.is_some());
        let mut untouched = crate::RepositorySummary::default();
        untouched.images = 1;
        assert_eq!(view.repository_names.summary(&name("hub/c")), Some(untouched));
        assert_eq!(view.repository_names.counts(), (3, 3));
    }
    view = after(&mut world, &view, Op::DeleteRepository { name: repository.clone(), force: true });
    view = after(&mut world, &view, Op::CreateRepository { name: repository.clone(), settings: Box::default() });
    assert_eq!(view.repository_names.summary(&repository), Some(Default::default()));
    assert_eq!(view.repository_names.counts(), (3, 2));
}

#[test]
fn a_later_epoch_sorts_after_any_index_of_an_earlier_epoch() {
    let seen = |epoch, index| AppliedPosition { epoch: Epoch(epoch), index: LogIndex(index) };
    assert!(seen(2, 1) > seen(1, 100) && seen(1, 2) > seen(1, 1));
}

#[test]
fn a_state_without_a_cluster_has_an_empty_map() {
    let view = View::load(Arc::new(World::unfounded().replica.store)).unwrap();
    assert!(view.cluster.nodes.is_empty() && view.cluster.map.nodes().is_empty());
}

#[test]
fn operations_that_revoke_something_wait_for_all_nodes() {
    let world = World::with_join_token();
    let moves = Op::ImportImage(Box::new({
        let mut import = world.import("hub/a", Some("latest"), &image(&[], None));
        import.tag.as_mut().unwrap().expect_version = 1;
        import
    }));
    let makes = Op::ImportImage(Box::new(world.import("hub/a", Some("latest"), &image(&[], None))));
    let state = |state| Op::SetNodeState { node: NodeId(1), state };
    for (op, expected) in [
        (moves, true),
        (makes, false),
        (state(NodeState::Removed), true),
        (state(NodeState::Lost), true),
        (state(NodeState::Active), false),
        (Op::DeleteRobot { name: "ci".into() }, true),
        (Op::DeleteImages { repository: name("hub/a"), images: vec![] }, true),
        (Op::Tick, false),
        (Op::Condemn(vec![]), false),
    ] {
        assert_eq!(op.properties().waits_for == crate::WaitsFor::AllNodes, expected, "{op:?}");
    }
}
