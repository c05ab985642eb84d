use flotilla_base::Timestamp;
use flotilla_registry::{
    access::Action,
    policy::{ConditionContext, Kind, NO_TAGS, Policies, Policy, PolicySet, Request, Subject, SubjectKind},
};
use serde_json::{Value, json};

use super::*;

/// Decides a request that no policy statement matches.
fn decide(requester: &Requester<'_>, action: Action, cause: Cause, on: &Resource) -> Result<(), Denial> {
    let asked = AccessRequest { action: action.0, cause, on, imports_by_rule: false };
    super::decide(requester, &PolicyDecision::NoMatch, &asked).map(|_| ())
}

fn repository(name: &str) -> Resource {
    Resource::Repository(name.parse().unwrap())
}

/// A sample of actions that are neither reads nor imports.
const OTHER_ACTIONS: [&str; 14] = [
    "ecr:DeleteRepository",
    "ecr:BatchDeleteImage",
    "ecr:PutImage",
    "ecr:InitiateLayerUpload",
    "ecr:PutImageTagMutability",
    "ecr:TagResource",
    "ecr:GetRepositoryPolicy",
    "ecr:DescribePullThroughCacheRules",
    "ecr:CreatePullThroughCacheRule",
    "ecr:DeletePullThroughCacheRule",
    "secretsmanager:GetSecretValue",
    "flotilla:CreateRobot",
    "flotilla:ListAccessKeys",
    "flotilla:GetStatus",
];

#[test]
fn root_is_allowed_everything_and_unknown_principals_nothing() {
    for action in READS.into_iter().chain(IMPORTS).chain(OTHER_ACTIONS) {
        for on in [Resource::Registry, Resource::Cluster, Resource::Secret("s".into()), repository("a/b")] {
            assert_eq!(decide(&Requester::Root, Action(action), Cause::Call, &on), Ok(()));
            assert_eq!(decide(&Requester::Unknown, Action(action), Cause::Pull, &on), Err(Denial::Principal));
        }
    }
}

#[test]
fn a_robot_may_only_pull_from_its_own_repositories() {
    let globs = [Glob("hub/team-*".into()), Glob("own/app".into())];
    let robot = Requester::Robot { repositories: &globs, pushes: &[], expired: false };
    let may = |action, cause, on: &Resource| decide(&robot, Action(action), cause, on);
    let (own, foreign) = (repository("hub/team-a/x"), repository("hub/other"));
    for action in READS {
        assert_eq!(may(action, Cause::Call, &own), Ok(()), "{action}");
        assert_eq!(may(action, Cause::Call, &foreign), Err(Denial::Repository), "{action}");
    }
    for action in IMPORTS {
        assert_eq!(may(action, Cause::Pull, &own), Ok(()), "{action}");
        assert_eq!(may(action, Cause::Call, &own), Err(Denial::Action), "a robot must not call {action} directly");
        assert_eq!(may(action, Cause::Pull, &foreign), Err(Denial::Repository), "{action}");
        assert_eq!(may(action, Cause::Pull, &Resource::Registry), Err(Denial::Action), "{action}");
    }
    for action in OTHER_ACTIONS {
        for on in [&own, &Resource::Registry, &Resource::Cluster] {
            assert_eq!(may(action, Cause::Pull, on), Err(Denial::Action), "{action}");
        }
    }
    for action in ROBOT_REGISTRY_ACTIONS.into_iter().chain(ALWAYS_ALLOWED) {
        assert_eq!(may(action, Cause::Call, &Resource::Registry), Ok(()), "{action}");
    }
    assert_eq!(may("ecr:ListImages", Cause::Call, &repository("own/app")), Ok(()));
    assert_eq!(may("ecr:ListImages", Cause::Call, &repository("own/app2")), Err(Denial::Repository));
    let all = Requester::Robot { repositories: &[], pushes: &[], expired: false };
    assert_eq!(decide(&all, Action("ecr:ListImages"), Cause::Call, &foreign), Ok(()));
    let expired = Requester::Robot { repositories: &[], pushes: &[], expired: true };
    for action in READS.into_iter().chain(ROBOT_REGISTRY_ACTIONS) {
        assert_eq!(decide(&expired, Action(action), Cause::Call, &foreign), Err(Denial::Expired), "{action}");
    }
}

#[test]
fn a_pushing_robot_may_add_images_to_its_repositories_and_change_nothing_else() {
    let (pulls, pushes) = ([Glob("hub/*".into())], [Glob("team/*".into())]);
    let robot = Requester::Robot { repositories: &pulls, pushes: &pushes, expired: false };
    let may = |action, cause, on: &Resource| decide(&robot, Action(action), cause, on);
    let (own, cached, foreign) = (repository("team/app"), repository("hub/a"), repository("team-b/app"));
    for (action, cause) in PUSHES.map(|action| (action, Cause::Call)).into_iter().chain([(CREATE, Cause::Push)]) {
        assert_eq!(may(action, cause, &own), Ok(()), "{action}");
        for on in [&cached, &foreign] {
            assert_eq!(may(action, cause, on), Err(Denial::PushRepository), "{action}");
        }
    }
    for action in READS {
        let decided = [&own, &cached, &foreign].map(|on| may(action, Cause::Call, on));
        assert_eq!(decided, [Ok(()), Ok(()), Err(Denial::Repository)], "{action}");
    }
    for action in OTHER_ACTIONS.into_iter().filter(|action| !PUSHES.contains(action)).chain([CREATE]) {
        for on in [&own, &Resource::Registry, &Resource::Cluster] {
            assert_eq!(may(action, Cause::Call, on), Err(Denial::NotPullOrPush), "{action}");
        }
    }
    let expired = Requester::Robot { repositories: &pulls, pushes: &pushes, expired: true };
    assert_eq!(decide(&expired, Action("ecr:PutImage"), Cause::Call, &own), Err(Denial::Expired));
}

#[test]
fn anonymous_callers_may_only_pull_public_images_from_allowed_networks() {
    let (hub, team) = ("hub".parse().unwrap(), "team".parse().unwrap());
    let rule =
        |prefix, has_credential, anonymous_allowed| Some(RuleFacts { prefix, has_credential, anonymous_allowed });
    let open = Anonymous { pull: true, ..Anonymous::default() };
    let some = Anonymous { rules: Some(vec!["hub".parse().unwrap()]), ..open.clone() };
    let none = Anonymous { rules: Some(vec![]), ..open.clone() };
    let plain = AnonymousFacts {
        config: &open,
        is_source_allowed: true,
        rule: rule(&hub, false, false),
        is_private: false,
        exists: false,
    };
    for (facts, expected) in [
        (plain, Ok(())),
        (AnonymousFacts { rule: None, ..plain }, Ok(())),
        (AnonymousFacts { is_source_allowed: false, ..plain }, Err(Denial::AnonymousDisabled)),
        (AnonymousFacts { rule: rule(&hub, true, false), ..plain }, Err(Denial::Credential)),
        (AnonymousFacts { rule: rule(&hub, true, true), ..plain }, Ok(())),
        (AnonymousFacts { rule: rule(&hub, true, true), is_private: true, ..plain }, Ok(())),
        // A private repository stays private after its rule is deleted, replaced or overridden by a more specific one.
        (AnonymousFacts { is_private: true, ..plain }, Err(Denial::Private)),
        (AnonymousFacts { rule: None, is_private: true, ..plain }, Err(Denial::Private)),
        // `anonymous_allowed` has no effect on a rule without a credential.
        (AnonymousFacts { rule: rule(&hub, false, true), is_private: true, ..plain }, Err(Denial::Private)),
        (AnonymousFacts { config: &some, ..plain }, Ok(())),
        (AnonymousFacts { config: &some, rule: rule(&team, false, false), ..plain }, Err(Denial::Rule)),
        (AnonymousFacts { config: &some, rule: None, ..plain }, Err(Denial::Rule)),
        (AnonymousFacts { config: &some, rule: rule(&hub, true, false), ..plain }, Err(Denial::Credential)),
        (AnonymousFacts { config: &none, ..plain }, Err(Denial::Rule)),
    ] {
        for action in READS {
            let decided = decide(&Requester::Anonymous(facts), Action(action), Cause::Call, &repository("hub/a"));
            assert_eq!(decided, expected, "{action} {facts:?}");
        }
        for action in IMPORTS {
            let decided = decide(&Requester::Anonymous(facts), Action(action), Cause::Pull, &repository("hub/a"));
            assert_eq!(decided, expected, "{action} {facts:?}");
        }
    }
    let may = |action, cause, on: &Resource| decide(&Requester::Anonymous(plain), Action(action), cause, on);
    for action in OTHER_ACTIONS.into_iter().chain(["ecr:GetAuthorizationToken", "sts:GetCallerIdentity"]) {
        for on in [&repository("hub/a"), &Resource::Registry, &Resource::Cluster] {
            assert_eq!(may(action, Cause::Pull, on), Err(Denial::Action), "{action}");
        }
    }
    assert_eq!(may(CREATE, Cause::Call, &repository("hub/a")), Err(Denial::Action));
    assert_eq!(may("ecr:DescribeRepositories", Cause::Call, &Resource::Registry), Ok(()));
}

#[test]
fn without_create_repositories_anonymous_callers_pull_only_existing_ones() {
    let config = Anonymous { pull: true, create_repositories: false, ..Anonymous::default() };
    let hub = "hub".parse().unwrap();
    let rule = Some(RuleFacts { prefix: &hub, has_credential: false, anonymous_allowed: false });
    for (exists, expected) in [(true, Ok(())), (false, Err(Denial::Create))] {
        let facts = AnonymousFacts { config: &config, is_source_allowed: true, rule, is_private: false, exists };
        let decided = decide(&Requester::Anonymous(facts), Action(CREATE), Cause::Pull, &repository("hub/a"));
        assert_eq!(decided, expected);
        let import = Action("ecr:BatchImportUpstreamImage");
        assert_eq!(decide(&Requester::Anonymous(facts), import, Cause::Pull, &repository("hub/a")), Ok(()));
    }
}

#[test]
fn an_explicit_deny_applies_to_every_kind_of_caller() {
    let ruling = DecidingStatement { policy: "registry policy".into(), statement: "#1".into() };
    let (denied, on) = (PolicyDecision::Denied(ruling.clone()), repository("hub/a"));
    let open = Anonymous { pull: true, ..Anonymous::default() };
    let facts = AnonymousFacts { config: &open, is_source_allowed: true, rule: None, is_private: false, exists: true };
    let robot = Requester::Robot { repositories: &[], pushes: &[], expired: false };
    let asked = |action| AccessRequest { action, cause: Cause::Pull, on: &on, imports_by_rule: true };
    for requester in [Requester::Root, Requester::Iam, robot, Requester::Anonymous(facts)] {
        for action in READS.into_iter().chain(IMPORTS) {
            let decided = super::decide(&requester, &denied, &asked(action));
            assert_eq!(decided, Err(Denial::Statement(ruling.clone())), "{requester:?} {action}");
        }
    }
    for requester in [Requester::Root, Requester::Iam, robot] {
        assert_eq!(
            super::decide(&requester, &denied, &asked(ALWAYS_ALLOWED[0])),
            Ok(AllowReason::AlwaysAllowed),
            "{requester:?}"
        );
    }
}

#[test]
fn iam_identities_need_a_policy_except_for_imports_allowed_by_rule() {
    let ruling = DecidingStatement { policy: "policy".into(), statement: "#1".into() };
    let (allowed, on) = (PolicyDecision::Allowed(ruling.clone()), repository("hub/a"));
    let decide = |decision, action, cause, imports_by_rule| {
        super::decide(&Requester::Iam, decision, &AccessRequest { action, cause, on: &on, imports_by_rule })
    };
    for action in READS.into_iter().chain(IMPORTS).chain(OTHER_ACTIONS) {
        assert_eq!(decide(&allowed, action, Cause::Call, false), Ok(AllowReason::Statement(&ruling)), "{action}");
        assert_eq!(
            decide(&PolicyDecision::NoMatch, action, Cause::Call, true),
            Err(Denial::NoPolicyAllows),
            "{action}"
        );
        assert_eq!(
            decide(&PolicyDecision::OutsideSession, action, Cause::Call, true),
            Err(Denial::Session),
            "{action}"
        );
    }
    for action in IMPORTS {
        assert_eq!(
            decide(&PolicyDecision::NoMatch, action, Cause::Pull, false),
            Err(Denial::NoPolicyAllows),
            "{action}"
        );
        for decision in [&PolicyDecision::NoMatch, &PolicyDecision::OutsideSession] {
            assert_eq!(decide(decision, action, Cause::Pull, true), Ok(AllowReason::Rule), "{action}");
        }
    }
}

/// Decides a request of the account 111111111111 on `app`, under a registry policy and a repository policy.
fn decide_for_sender(registry: &[Value], resource: &[Value], action: &str, cause: Cause) -> Result<(), Denial> {
    let policies = |statements: &[Value], kind| {
        let text = json!({"Version": "2012-10-17", "Statement": statements}).to_string();
        (!statements.is_empty()).then(|| Policies::one("policy", Policy::parse(&text, kind).unwrap()))
    };
    let (registry, resource) = (policies(registry, Kind::Registry), policies(resource, Kind::Repository));
    let (kind, arn, account) = (SubjectKind::Root, SENDER, "111111111111");
    let request = Request {
        subject: Subject { kind, arn, role_arn: None, account, id: None, name: None, tags: &NO_TAGS },
        action,
        resource: "arn:aws:ecr::000000000000:repository/app",
        context: ConditionContext::at(Timestamp(0)),
    };
    let set = PolicySet { registry: registry.as_ref(), resource: resource.as_ref(), ..PolicySet::default() };
    let decision = set.evaluate_for_other_account(&request, grants_for(action)).decision;
    let asked = AccessRequest { action, cause, on: &repository("app"), imports_by_rule: true };
    super::decide(&Requester::OtherAccount, &decision, &asked).map(|_| ())
}

const SENDER: &str = "arn:aws:iam::111111111111:root";
const REPLICATE: &str = "ecr:ReplicateImage";
const DELETE: &str = "ecr:BatchDeleteImage";

fn statement(effect: &str, principal: &str, actions: &[&str]) -> Value {
    json!({"Effect": effect, "Principal": {"AWS": principal}, "Action": actions, "Resource": "*"})
}

#[test]
fn another_account_may_do_what_the_registry_policy_grants_it() {
    let allow = |principal, actions| statement("Allow", principal, actions);
    let deny = |actions| statement("Deny", "*", actions);
    let all = || allow(SENDER, &[REPLICATE, CREATE, DELETE]);
    let mut elsewhere = all();
    elsewhere["Resource"] = json!("arn:aws:ecr:*:000000000000:repository/other/*");
    // The registry policy, the repository policy, and whether the account may push, create and delete.
    for (registry, resource, expected) in [
        (vec![], vec![], [false, false, false]),
        (vec![allow(SENDER, &[REPLICATE])], vec![], [true, false, false]),
        (vec![allow("111111111111", &[REPLICATE, CREATE])], vec![], [true, true, false]),
        (vec![all()], vec![], [true, true, true]),
        (vec![elsewhere], vec![], [false, false, false]),
        (vec![allow("222222222222", &["ecr:*"]), allow("000000000000", &["ecr:*"])], vec![], [false, false, false]),
        (vec![allow("*", &[CREATE, DELETE, "ecr:PutImage"])], vec![], [false, false, false]),
        (vec![allow(SENDER, &["ecr:*"])], vec![], [true, true, false]),
        (vec![allow(SENDER, &[REPLICATE]), allow("*", &[DELETE])], vec![], [true, false, false]),
        (vec![], vec![allow("*", &["ecr:*"]), all()], [false, false, false]),
        (vec![allow(SENDER, &[REPLICATE])], vec![all()], [true, false, false]),
        (vec![all(), deny(&[REPLICATE])], vec![], [false, false, false]),
        (vec![all()], vec![deny(&[REPLICATE])], [false, false, false]),
        (vec![all()], vec![deny(&["ecr:PutImage", DELETE])], [false, true, false]),
    ] {
        let decided = [("ecr:PutImage", Cause::Call), (CREATE, Cause::Push), (DELETE, Cause::Call)]
            .map(|(action, cause)| decide_for_sender(&registry, &resource, action, cause).is_ok());
        assert_eq!(decided, expected, "{registry:?} {resource:?}");
    }
}

#[test]
fn no_policy_lets_another_account_do_more_than_replicate() {
    let everything = [statement("Allow", SENDER, &["ecr:*"])];
    let may = |action, cause| decide_for_sender(&everything, &everything, action, cause);
    let others = OTHER_ACTIONS.into_iter().filter(|action| !PUSHES.contains(action) && *action != DELETE);
    for action in others.chain(["ecr:GetDownloadUrlForLayer", "ecr:ListImages", "sts:GetSessionToken"]) {
        assert_eq!(may(action, Cause::Call), Err(Denial::NotReplication), "{action}");
    }
    for action in IMPORTS {
        assert_eq!(may(action, Cause::Pull), Err(Denial::NotReplication), "{action}");
    }
    for action in SIGN_INS {
        assert_eq!(decide(&Requester::OtherAccount, Action(action), Cause::Call, &Resource::Registry), Ok(()));
    }
}
