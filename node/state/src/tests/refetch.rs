//! Tests which repositories could be fetched again after their rules have changed.

use flotilla_registry::cache_rule::CacheRule;

use crate::{format::SUPPLIERS, tests::support::*, *};

const APP: &str = "ext/vendor/app";

fn create(world: &mut World, prefix: &str, host: &str, upstream_prefix: Option<&str>) {
    let rule = CacheRule { upstream_host: host.into(), upstream_prefix: upstream_prefix.map(name), ..rule(prefix) };
    world.ok(Op::CreateCacheRule(Box::new(rule)));
}

fn can_refetch(world: &World) -> bool {
    let tables = world.tables();
    let (rules, documents) = (&tables.rules().unwrap(), &tables.watched_documents().unwrap());
    RefetchInputs { rules, documents, settings: &tables.settings().unwrap(), tables }.can_refetch(&name(APP)).unwrap()
}

#[test]
fn content_is_replaceable_only_by_the_rule_or_the_upstream_that_supplied_it() {
    // The first rule and whether it is deleted, and then the second rule with its host and upstream prefix.
    let changes = [
        ("ext/vendor", true, "ROOT", "other.example", None, false),
        ("ext/vendor", true, "ext", "other.example", None, false),
        ("ext", true, "ext/vendor", "other.example", None, false),
        ("ext", false, "ext/vendor", "other.example", None, false),
        ("ext", false, "ext/vendor", "first.example", Some("vendor"), true),
        ("ext", true, "ext/vendor", "first.example", Some("vendor"), true),
        ("ext", true, "ext", "other.example", None, true),
    ];
    for (first, is_deleted, second, host, upstream_prefix, expected) in changes {
        for is_created_by_hand in [false, true] {
            let (mut world, case) =
                (World::new(), format!("{first} {is_deleted} {second} {host} {is_created_by_hand}"));
            create(&mut world, first, "first.example", None);
            if is_created_by_hand {
                world.ok(Op::CreateRepository { name: name(APP), settings: Box::default() });
            }
            world.pull(APP, Some("v1"), &image(&[1], None));
            if is_deleted {
                world.ok(Op::DeleteCacheRule { prefix: prefix(first) });
            }
            create(&mut world, second, host, upstream_prefix);
            assert_eq!(can_refetch(&world), expected, "{case}");
            world.pull(APP, Some("v2"), &image(&[2], None));
            assert!(can_refetch(&world), "a repository that its rule fills must stay evictable: {case}");
            world.ok(Op::DeleteRepository { name: name(APP), force: true });
            assert!(world.tables().scan_prefix(SUPPLIERS, &[], None, 1).unwrap().is_empty());
        }
    }
}

#[test]
fn below_level_30_the_rule_that_created_a_repository_counts_as_its_supplier() {
    let mut world = World::with_join_token_at(29);
    create(&mut world, "ext", "first.example", None);
    world.pull(APP, Some("v1"), &image(&[1], None));
    assert!(world.tables().scan_prefix(SUPPLIERS, &[], None, 1).unwrap().is_empty());
    create(&mut world, "ext/vendor", "first.example", Some("vendor"));
    assert!(can_refetch(&world));
    world.ok(Op::DeleteCacheRule { prefix: prefix("ext") });
    assert!(!can_refetch(&world));
}

#[test]
fn a_repository_keeps_its_upstreams_name_until_another_upstream_fills_it() {
    for (is_pushed, is_shadowed) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut world = World::with_join_token_at(29);
        create(&mut world, "ext", "first.example", None);
        for created in ["extra/app"].into_iter().chain(is_pushed.then_some(APP)) {
            world.ok(Op::CreateRepository { name: name(created), settings: Box::default() });
        }
        if !is_pushed {
            world.pull(APP, Some("v1"), &image(&[1], None));
        }
        super::foreign_layers::raise_level(&mut world);
        if !is_shadowed {
            world.ok(Op::DeleteCacheRule { prefix: prefix("ext") });
        }
        create(&mut world, "ext/vendor", "other.example", None);
        let caches =
            |world: &World| world.tables().rules_with_suppliers().unwrap().caches_of(&name("first.example/vendor/app"));
        assert_eq!((caches(&world), world.replica.rows(SUPPLIERS).len()), (vec![name(APP)], 1));
        world.pull(APP, Some("v2"), &image(&[2], None));
        assert_eq!(caches(&world), []);
    }
}

#[test]
fn a_rule_leaves_no_name_on_repositories_that_were_not_meant_for_it() {
    for (rule, is_older) in [("ROOT", false), ("ROOT", true), ("ext", true)] {
        let (mut world, own) = (World::new(), || Op::CreateRepository { name: name(APP), settings: Box::default() });
        if is_older {
            world.ok(own());
            super::undelete::advance_by(&mut world, std::time::Duration::from_secs(1));
        }
        create(&mut world, rule, "first.example", None);
        if !is_older {
            world.ok(own());
        }
        world.ok(Op::DeleteCacheRule { prefix: prefix(rule) });
        assert!(world.replica.rows(SUPPLIERS).is_empty(), "{rule} {is_older}");
    }
}
