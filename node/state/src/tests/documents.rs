//! Tests documents: a change must name the current revision, and a document that is in use cannot be deleted.

use std::sync::Arc;

use flotilla_registry::{
    Refusal,
    access::{AccessKey, PrincipalArn},
    document::*,
};

use super::recount;
use crate::{KeyUse, LifecycleRun, Op, Outcome, Reply, View, policy_hash, tests::support::*};

fn put(world: &mut World, expect_revision: u64, document: impl Into<Document>) -> Reply {
    world.run(Op::PutDocument { expect_revision, document: Box::new(document.into()) })
}

fn revision(reply: Reply) -> u64 {
    match reply.unwrap() {
        Outcome::Document(record) => record.revision,
        other => panic!("{other:?}"),
    }
}

fn user(name: &str) -> User {
    User { name: name.into(), path: "/".into(), ..User::default() }
}

fn delete<T: DocumentType>(world: &mut World, name: &str, expect_revision: u64) -> Reply {
    world.run(Op::DeleteDocument { id: DocumentId::of::<T>(name), expect_revision })
}

#[test]
fn a_document_changes_only_from_the_revision_that_was_read() {
    let mut world = World::new();
    let first = revision(put(&mut world, 0, user("ci")));
    assert_eq!(put(&mut world, 0, user("ci")), Err(Refusal::DocumentExists(DocumentId::of::<User>("ci"))));
    let second = revision(put(&mut world, first, user("ci")));
    assert!(second > first);
    assert_eq!(put(&mut world, first, user("ci")), Err(Refusal::Moved));
    assert_eq!(delete::<User>(&mut world, "ci", first), Err(Refusal::Moved));
    assert!(delete::<User>(&mut world, "ci", second).is_ok());
    assert_eq!(put(&mut world, second, user("ci")), Err(Refusal::NoDocument(DocumentId::of::<User>("ci"))));
    assert!(revision(put(&mut world, 0, user("ci"))) > second, "a recreated document must get a higher revision");
    recount::check(&world.replica);
}

#[test]
fn an_attached_policy_and_a_user_with_keys_cannot_be_deleted() {
    let mut world = World::new();
    let arn = "arn:aws:iam::000000000000:policy/pull";
    let of = |attached: &[&str]| IdentityPolicies {
        attached: attached.iter().map(|arn| (*arn).into()).collect(),
        ..IdentityPolicies::default()
    };
    let missing = Refusal::NoDocument(DocumentId::of::<ManagedPolicy>("pull"));
    assert_eq!(put(&mut world, 0, User { policies: of(&[arn]), ..user("ci") }), Err(missing));
    let policy = ManagedPolicy { name: "pull".into(), path: "/".into(), ..ManagedPolicy::default() };
    let policy_revision = revision(put(&mut world, 0, policy));
    let aws = "arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryReadOnly";
    let attached = revision(put(&mut world, 0, User { policies: of(&[arn, aws]), ..user("ci") }));
    assert!(matches!(delete::<ManagedPolicy>(&mut world, "pull", policy_revision), Err(Refusal::InUse { .. })));
    let detached = revision(put(&mut world, attached, user("ci")));
    assert!(delete::<ManagedPolicy>(&mut world, "pull", policy_revision).is_ok());

    let key = |principal: &str| AccessKey {
        id: "AKIA1".into(),
        principal: PrincipalArn::user("000000000000", principal),
        ..access_key()
    };
    assert_eq!(world.run(Op::PutAccessKey(Box::new(key("nobody")))), Err(Refusal::NoRobot("nobody".into())));
    world.ok(Op::PutAccessKey(Box::new(key("ci"))));
    assert!(matches!(delete::<User>(&mut world, "ci", detached), Err(Refusal::InUse { .. })));
    let key_use = KeyUse { at: START, service: "ecr".into(), region: "r".into() };
    world.ok(Op::RecordKeyUses(vec![("AKIA1".into(), key_use.clone()), ("AKIA2".into(), key_use.clone())]));
    assert_eq!(world.tables().key_use("AKIA1").unwrap(), Some(key_use));
    assert_eq!(world.tables().key_use("AKIA2").unwrap(), None, "no use may be recorded for a key that does not exist");
    world.ok(Op::DeleteAccessKey { id: "AKIA1".into() });
    assert_eq!(world.tables().key_use("AKIA1").unwrap(), None);
    assert!(delete::<User>(&mut world, "ci", detached).is_ok());
}

#[test]
fn the_last_use_of_a_role_is_kept_until_the_role_is_deleted() {
    let mut world = World::new();
    let role = revision(put(&mut world, 0, Role { name: "ci".into(), path: "/".into(), ..Role::default() }));
    let used = KeyUse { at: START, service: "sts".into(), region: "r".into() };
    world.ok(Op::RecordKeyUses(["ci", "other"].map(|name| (KeyUse::id_of_role(name), used.clone())).into()));
    assert_eq!(world.tables().role_use("ci").unwrap(), Some(used));
    assert_eq!(world.tables().role_use("other").unwrap(), None, "a role that does not exist must get no row");
    assert!(delete::<Role>(&mut world, "ci", role).is_ok());
    assert_eq!(world.tables().role_use("ci").unwrap(), None);
}

#[test]
fn a_robot_and_a_user_cannot_share_a_name() {
    let mut world = World::new();
    let create = || Op::CreateRobot { robot: Box::new(robot("ci")), key: Box::new(access_key()) };
    world.ok(create());
    assert_eq!(put(&mut world, 0, user("ci")), Err(Refusal::RobotExists("ci".into())));
    world.ok(Op::DeleteRobot { name: "ci".into() });
    put(&mut world, 0, user("ci")).unwrap();
    assert_eq!(world.run(create()), Err(Refusal::DocumentExists(DocumentId::of::<User>("ci"))));
}

#[test]
fn deleting_a_rule_deletes_its_content_settings() {
    let mut world = World::new();
    let content = |text| CacheRuleContent {
        prefix: prefix(text),
        allow_push: true,
        offline: false,
        on_upstream_missing: OnUpstreamMissing::Serve,
        max_bytes: None,
    };
    assert_eq!(put(&mut world, 0, content("quay")), Err(Refusal::NoRule(prefix("quay"))));
    put(&mut world, 0, content("hub")).unwrap();
    world.ok(Op::DeleteCacheRule { prefix: prefix("hub") });
    assert_eq!(world.tables().document(&DocumentId::of::<CacheRuleContent>("hub")).unwrap(), None);
}

#[test]
fn deleting_a_secret_deletes_its_policy() {
    let mut world = World::new();
    let policy = || SecretPolicy { secret: "ecr-pullthroughcache/a".into(), text: "{}".into() };
    assert_eq!(put(&mut world, 0, policy()), Err(Refusal::NoSecret(policy().secret)));
    world.ok(Op::PutSecret { expect_revision: 0, secret: Box::new(secret(&policy().secret)) });
    put(&mut world, 0, policy()).unwrap();
    let expect_revision = world.tables().secret(&policy().secret).unwrap().unwrap().revision;
    world.ok(Op::DeleteSecret { name: policy().secret, expect_revision });
    assert_eq!(world.tables().document(&DocumentId::of::<SecretPolicy>(policy().secret)).unwrap(), None);
}

#[test]
fn a_view_contains_only_the_documents_needed_for_decisions() {
    let mut world = World::new();
    put(&mut world, 0, user("ci")).unwrap();
    put(&mut world, 0, Stack { part: "a/0".into(), ..Stack::default() }).unwrap();
    let view = View::load(Arc::new(world.replica.store.clone())).unwrap();
    assert!(view.documents.get::<User>("ci").is_some() && view.documents.get::<Stack>("a/0").is_none());
    assert_eq!(view.tables().documents(Family::Stack, None, 10).unwrap().len(), 1);
}

#[test]
fn repository_and_lifecycle_policies_can_be_set_and_removed() {
    let mut world = World::new();
    let repository = || name("own/app");
    let policy =
        |policy: Option<&str>| Op::PutRepositoryPolicy { name: repository(), policy: policy.map(str::to_owned) };
    let lifecycle =
        |policy: Option<&str>| Op::PutLifecyclePolicy { name: repository(), policy: policy.map(str::to_owned) };
    assert_eq!(world.run(policy(Some("{}"))), Err(Refusal::NoRepository(repository())));
    world.ok(Op::CreateRepository { name: repository(), settings: Box::default() });
    assert_eq!(world.run(policy(None)), Err(Refusal::NoRepositoryPolicy(repository())));
    assert_eq!(world.run(lifecycle(None)), Err(Refusal::NoLifecyclePolicy(repository())));
    world.ok(policy(Some("{}")));
    world.ok(lifecycle(Some("{1}")));
    let incarnation = world.tables().repository(&repository()).unwrap().unwrap().incarnation;
    let run = |text| {
        let run = LifecycleRun { repository: repository(), incarnation, policy: policy_hash(text), images: Vec::new() };
        Op::RunLifecycle(Box::new(run))
    };
    assert_eq!(world.run(run("{2}")), Err(Refusal::Moved), "a run that followed another policy must be refused");
    world.ok(run("{1}"));
    assert_eq!(world.tables().lifecycle_run(&repository()).unwrap(), Some(START));
    let Outcome::Repository(before) = world.ok(lifecycle(None)) else { panic!() };
    assert_eq!(before.settings.lifecycle.as_deref(), Some("{1}"));
    assert_eq!(world.tables().lifecycle_run(&repository()).unwrap(), None);
    let stored = world.tables().repository(&repository()).unwrap().unwrap();
    assert_eq!((stored.settings.policy.as_deref(), stored.settings.lifecycle), (Some("{}"), None));
}

#[test]
fn a_lifecycle_run_skips_images_that_changed_since_their_evaluation() {
    let mut world = World::new();
    let images: Vec<Image> = (1..5).map(|byte| image(&[byte], None)).collect();
    for (image, text) in images.iter().zip(["old", "tagged", "kept", "cold"]) {
        world.pull("hub/a", Some(text), image);
    }
    let list = index(&[&images[2]]);
    world.pull("hub/a", None, &list);
    world.ok(Op::PutLifecyclePolicy { name: name("hub/a"), policy: Some("{}".into()) });
    let incarnation = world.tables().repository(&name("hub/a")).unwrap().unwrap().incarnation;
    let due = Vec::from_iter((0..4).map(|at| world.due("hub/a", images[at].digest, at == 3)));
    world.pull("hub/a", Some("prod"), &images[1]);
    let run = |images| {
        let run = LifecycleRun { repository: name("hub/a"), incarnation, policy: policy_hash("{}"), images };
        Op::RunLifecycle(Box::new(run))
    };
    assert_eq!(world.ok(run(due.clone())), Outcome::Blobs(vec![images[0].digest, images[3].digest]));
    let is_here = |world: &World, image: &Image| world.tables().image(&name("hub/a"), &image.digest).unwrap().is_some();
    assert!(!is_here(&world, &images[0]) && images[1..].iter().all(|image| is_here(&world, image)));
    assert!(world.tables().archive(&name("hub/a"), &images[3].digest).unwrap().unwrap().archived);
    assert!(matches!(world.run(run(vec![due[0].clone(); 201])), Err(Refusal::Limit { .. })));
    recount::check(&world.replica);
}
