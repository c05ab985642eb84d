//! Tests secrets, robots, access keys and the options of cache rules.

use flotilla_registry::{
    Glob, Refusal,
    access::{AccessKey, PrincipalArn, Robot},
    cache_rule::{CacheRule, CacheRuleOptions},
    document::{Destination, Login, Remote, Requester},
    secret::{Deletion, Secret},
};

use crate::{CacheRuleUpdate, Op, Outcome, tests::support::*};

const NAME: &str = "ecr-pullthroughcache/hub";

fn put(expect_revision: u64, secret: Secret) -> Op {
    Op::PutSecret { expect_revision, secret: Box::new(secret) }
}

fn with_secret(prefix: &str, host: &str) -> Op {
    let rule = CacheRule { credential_arn: Some(NAME.into()), upstream_host: host.into(), ..rule(prefix) };
    Op::CreateCacheRule(Box::new(rule))
}

#[test]
fn a_secret_changes_only_from_the_revision_that_was_read() {
    let mut world = World::new();
    let Outcome::Secret(made) = world.ok(put(0, secret(NAME))) else { panic!() };
    assert_eq!(made.revision, 1);
    assert_eq!(world.run(put(0, secret(NAME))), Err(Refusal::SecretExists(NAME.into())));
    assert_eq!(world.run(put(7, *made.clone())), Err(Refusal::Moved));
    let another = Secret { suffix: "Other1".into(), ..*made.clone() };
    assert_eq!(world.run(put(1, another)), Err(Refusal::Moved));
    world.ok(put(1, *made.clone()));
    assert_eq!(world.run(put(1, *made)), Err(Refusal::Moved));
    let delete = |expect_revision| Op::DeleteSecret { name: NAME.into(), expect_revision };
    assert_eq!(world.run(delete(1)), Err(Refusal::Moved));
    world.ok(delete(2));
    assert_eq!(world.run(delete(2)), Err(Refusal::NoSecret(NAME.into())));
}

#[test]
fn a_secret_is_pinned_to_the_upstream_of_its_first_rule() {
    let mut world = World::new();
    assert_eq!(world.run(with_secret("a", "quay.io")), Err(Refusal::NoSecret(NAME.into())));
    assert_eq!(world.tables().rules().unwrap().get(&prefix("a")), None);
    world.ok(put(0, secret(NAME)));
    world.ok(with_secret("a", "quay.io"));
    world.ok(with_secret("b", "quay.io"));
    let pinned = Err(Refusal::SecretPinned { secret: NAME.into(), host: "quay.io".into() });
    assert_eq!(world.run(with_secret("c", "evil.example")), pinned);
    let (custom_role_arn, revalidate_after) = (None, None);
    let arn = world.tables().secret(NAME).unwrap().unwrap().arn("x", "000000000000");
    let update =
        CacheRuleUpdate { prefix: prefix("hub"), credential_arn: Some(arn), custom_role_arn, revalidate_after };
    assert_eq!(world.run(Op::UpdateCacheRule(update)), pinned);
    // Updating the secret cannot remove its pinned host.
    let stored = world.tables().secret(NAME).unwrap().unwrap();
    world.ok(put(stored.revision, Secret { pinned_host: None, ..stored }));
    assert_eq!(world.run(with_secret("c", "evil.example")), pinned);
}

fn put_remote(name: &str, host: &str, account_id: &str, login: Login) -> Op {
    let principal = PrincipalArn::user("000000000000", "admin");
    let remote = Remote {
        name: name.into(),
        host: host.into(),
        destination: Destination { region: "eu-west-1".into(), account_id: account_id.into() },
        prefix: None,
        login,
        by: Requester { principal, session_policy: None, source_ip: None, private: false, region: None },
    };
    Op::PutDocument { expect_revision: 0, document: Box::new(remote.into()) }
}

#[test]
fn the_secret_of_a_remote_serves_neither_a_cache_rule_nor_another_host() {
    let mut world = World::new();
    let remote = |name, host, account_id| put_remote(name, host, account_id, Login::Secret(NAME.into()));
    assert_eq!(world.run(remote("a", "quay.io", "1")), Err(Refusal::NoSecret(NAME.into())));
    world.ok(put(0, secret(NAME)));
    world.ok(remote("a", "quay.io", "1"));
    world.ok(remote("b", "quay.io", "2"));
    for op in [with_secret("a", "quay.io"), remote("c", "ghcr.io", "3")] {
        let refusal = world.run(op).unwrap_err().to_string();
        assert!(refusal.contains("belongs to a remote that writes to 'quay.io'"), "{refusal}");
    }
}

#[test]
fn the_secret_of_a_cache_rule_serves_no_remote() {
    let mut world = World::new();
    world.ok(put(0, secret(NAME)));
    world.ok(with_secret("a", "quay.io"));
    let refused = world.run(put_remote("a", "quay.io", "1", Login::Secret(NAME.into())));
    assert_eq!(refused, Err(Refusal::SecretPinned { secret: NAME.into(), host: "quay.io".into() }));
}

#[test]
fn a_second_remote_for_a_destination_is_refused_and_pins_nothing() {
    let mut world = World::new();
    world.ok(put(0, secret(NAME)));
    world.ok(put_remote("a", "quay.io", "1", Login::Anonymous));
    let refusal = world.run(put_remote("b", "ghcr.io", "1", Login::Secret(NAME.into()))).unwrap_err();
    assert_eq!(refusal.to_string(), "remote 'a' is in use: it already stands for account 1 in region eu-west-1");
    assert_eq!(world.tables().secret(NAME).unwrap().unwrap().pinned_host, None);
}

#[test]
fn a_new_secret_value_raises_the_version_of_the_rules_that_use_it() {
    let mut world = World::new();
    world.ok(put(0, secret(NAME)));
    world.ok(with_secret("a", "quay.io"));
    let rules = |world: &World| {
        let rules = world.tables().rules().unwrap();
        let of = |name: &str| rules.get(&prefix(name)).map(|rule| (rule.version, rule.updated_at)).unwrap();
        (of("a"), of("hub"))
    };
    let (before, other) = rules(&world);
    world.now.0 += MINUTE;
    let mut change = |change: &dyn Fn(&mut Secret)| {
        let mut stored = world.tables().secret(NAME).unwrap().unwrap();
        change(&mut stored);
        world.ok(put(stored.revision, stored));
        rules(&world)
    };
    assert_eq!(
        change(&|secret| secret.description = None),
        (before, other),
        "a change that keeps the secret's value must not affect any rule"
    );
    let (after, untouched) = change(&|secret| secret.versions[0].value.bytes = vec![9]);
    assert!(
        after.0 > before.0 && after.1 == before.1,
        "a new value must raise the rule's version, but keep its time of update"
    );
    assert_eq!(untouched, other);
    let deletion = Some(Deletion { requested_at: START, purge_at: START });
    assert!(change(&|secret| secret.deletion = deletion).0.0 > after.0);
}

#[test]
fn a_deleted_secret_is_purged_when_its_recovery_window_ends() {
    let mut world = World::new();
    let deletion = Some(Deletion { requested_at: START, purge_at: START.plus(std::time::Duration::from_secs(600)) });
    world.ok(put(0, Secret { deletion, ..secret(NAME) }));
    assert_eq!(world.run(with_secret("a", "quay.io")), Err(Refusal::SecretDeleted(NAME.into())));
    world.ok(Op::Tick);
    assert!(world.tables().secret(NAME).unwrap().is_some());
    world.now.0 += 11 * MINUTE;
    world.ok(Op::Tick);
    assert_eq!(world.tables().secret(NAME).unwrap(), None);
}

#[test]
fn options_are_versioned_and_deleted_with_their_rule() {
    let mut world = World::new();
    let options = CacheRuleOptions { mirror: true, ..CacheRuleOptions::default() };
    let set = |prefix, expect_version, revalidate_after| Op::PutCacheRuleOptions {
        prefix,
        expect_version,
        options: Box::new(options.clone()),
        revalidate_after,
    };
    assert_eq!(world.run(set(prefix("absent"), 1, None)), Err(Refusal::NoRule(prefix("absent"))));
    let read = world.tables().rules().unwrap().get(&prefix("hub")).unwrap().clone();
    let minute = Some(std::time::Duration::from_secs(60));
    world.ok(set(prefix("hub"), read.version, minute));
    let rules = world.tables().rules().unwrap();
    assert_eq!(rules.options(&prefix("hub")), &options);
    let changed = rules.get(&prefix("hub")).unwrap();
    assert!(changed.version > read.version && changed.revalidate_after == minute);
    assert_eq!(
        world.run(set(prefix("hub"), read.version, None)),
        Err(Refusal::Moved),
        "options for an older version of the rule must be refused"
    );
    world.ok(set(prefix("hub"), changed.version, None));
    assert_eq!(
        world.tables().rules().unwrap().get(&prefix("hub")).unwrap().revalidate_after,
        minute,
        "an omitted `revalidate_after` must keep its value"
    );
    world.ok(Op::DeleteCacheRule { prefix: prefix("hub") });
    world.ok(Op::CreateCacheRule(Box::new(rule("hub"))));
    assert_eq!(world.tables().rules().unwrap().options(&prefix("hub")), &CacheRuleOptions::default());
}

#[test]
fn a_rule_is_created_with_its_options_in_one_step() {
    let mut world = World::new();
    let options = CacheRuleOptions { deny: vec![Glob("a/*".into())], ..CacheRuleOptions::default() };
    let create = |text: &str, is_default| Op::CreateCacheRuleWithOptions {
        rule: Box::new(CacheRule { is_default, ..rule(text) }),
        options: Box::new(options.clone()),
    };
    world.ok(create("new", true));
    assert_eq!(world.tables().rules().unwrap().options(&prefix("new")), &options);
    world.ok(Op::CreateCacheRule(Box::new(rule("new"))));
    assert_eq!(world.tables().rules().unwrap().options(&prefix("new")), &CacheRuleOptions::default());
    assert_eq!(world.run(create("new", false)), Err(Refusal::RuleExists(prefix("new"))));
    assert_eq!(world.tables().rules().unwrap().options(&prefix("new")), &CacheRuleOptions::default());
}

#[test]
fn deleting_a_robot_deletes_its_keys_and_the_last_root_key_cannot_be_deleted() {
    let mut world = World::new();
    let key = |id: &str, principal| AccessKey { id: id.into(), principal, ..access_key() };
    let create = |robot: Robot, id: &str| Op::CreateRobot {
        key: Box::new(key(id, PrincipalArn::user("000000000000", &robot.name))),
        robot: Box::new(robot),
    };
    world.ok(create(robot("ci"), "K1"));
    assert_eq!(world.run(create(robot("ci"), "K2")), Err(Refusal::RobotExists("ci".into())));
    world.ok(create(robot("ci2"), "K3"));
    world.ok(Op::DeleteRobot { name: "ci".into() });
    assert_eq!(world.run(Op::DeleteRobot { name: "ci".into() }), Err(Refusal::NoRobot("ci".into())));
    let ids = |world: &World| {
        let keys = world.tables().access_keys(None, 10).unwrap();
        keys.into_iter().map(|key| key.id).collect::<Vec<_>>()
    };
    let root = access_key().id;
    assert_eq!(ids(&world), [root.clone(), "K3".to_owned()]);
    let delete = |id: &str| Op::DeleteAccessKey { id: id.into() };
    assert_eq!(world.run(delete("K1")), Err(Refusal::NoAccessKey("K1".into())));
    assert_eq!(world.run(delete(&root)), Err(Refusal::LastRootKey(root.clone())));
    world.ok(Op::PutAccessKey(Box::new(key("R2", access_key().principal))));
    world.ok(delete(&root));
    assert_eq!(world.run(delete("R2")), Err(Refusal::LastRootKey("R2".into())));
}

#[test]
fn a_key_changes_only_from_the_generation_that_was_read() {
    let mut world = World::new();
    let put = |id: &str, principal: &PrincipalArn, generation, enabled| {
        let principal = principal.clone();
        Op::PutAccessKey(Box::new(AccessKey { id: id.into(), principal, generation, enabled, ..access_key() }))
    };
    let (root, ci) = (access_key().principal, PrincipalArn::user("000000000000", "ci"));
    assert_eq!(world.run(put("K1", &ci, 1, true)), Err(Refusal::NoRobot("ci".into())));
    let key = AccessKey { id: "K1".into(), principal: ci.clone(), ..access_key() };
    world.ok(Op::CreateRobot { robot: Box::new(robot("ci")), key: Box::new(key) });
    world.ok(put("K2", &ci, 1, true));
    assert!(matches!(world.run(put("K3", &ci, 1, true)), Err(Refusal::Limit { limit: 2, .. })));
    // A change is refused if it names the wrong generation or would move the key to another principal.
    world.ok(put("K2", &ci, 2, false));
    for stale in [put("K2", &ci, 2, true), put("K2", &ci, 4, true), put("K2", &root, 3, true)] {
        assert_eq!(world.run(stale), Err(Refusal::Moved));
    }
    // An update must not recreate a key that was deleted, either directly or together with its robot.
    world.ok(Op::DeleteAccessKey { id: "K2".into() });
    assert_eq!(world.run(put("K2", &ci, 3, true)), Err(Refusal::NoAccessKey("K2".into())));
    world.ok(Op::DeleteRobot { name: "ci".into() });
    assert_eq!(world.run(put("K1", &ci, 2, true)), Err(Refusal::NoAccessKey("K1".into())));
    // The root user must keep at least one enabled key.
    let id = access_key().id;
    assert_eq!(world.run(put(&id, &root, 2, false)), Err(Refusal::LastRootKey(id.clone())));
    world.ok(put("R2", &root, 1, true));
    world.ok(put(&id, &root, 2, false));
    assert_eq!(world.run(put("R2", &root, 2, false)), Err(Refusal::LastRootKey("R2".into())));
}

#[test]
fn a_repository_filled_with_a_credential_stays_private_until_it_is_deleted() {
    let mut world = World::new();
    world.ok(put(0, secret(NAME)));
    world.ok(with_secret("team", "quay.io"));
    let is_private = |world: &World, name: &str| world.tables().is_private(&self::name(name)).unwrap();
    world.pull("team/app", Some("v1"), &image(&[1], None));
    let link = world.link("team/base", blob(1), 100);
    world.ok(Op::LinkBlob(link));
    world.pull("hub/app", Some("v1"), &image(&[1], None));
    for (name, private) in [("team/app", true), ("team/base", true), ("hub/app", false), ("team", false)] {
        assert_eq!(is_private(&world, name), private, "{name}");
    }
    // Neither a longer rule, nor the end of the rule, nor another one in its place opens it.
    world.ok(Op::CreateCacheRule(Box::new(rule("team/app"))));
    world.ok(Op::DeleteCacheRule { prefix: prefix("team") });
    world.ok(Op::CreateCacheRule(Box::new(rule("team"))));
    world.pull("team/app", Some("v2"), &image(&[2], None));
    assert!(is_private(&world, "team/app") && is_private(&world, "team/base"));
    world.ok(Op::DeleteRepository { name: name("team/app"), force: true });
    assert!(!is_private(&world, "team/app"));
    world.pull("team/app", Some("v1"), &image(&[1], None));
    assert!(!is_private(&world, "team/app"), "a repository that is recreated without a credential must not be private");
}
