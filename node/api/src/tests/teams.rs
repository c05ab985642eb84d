//! Tests of onboarding, changing and removing teams, and of their robots.

use flotilla_aws::{ecr::*, flotilla::*, iam};
use flotilla_runtime::Host;
use flotilla_server::test_client::send;
use flotilla_service::{AccessConfig, OidcIssuer};
use serde_json::{Value, json};

use super::{
    policies::{policy_set, user},
    push::{manifest, sha256},
    world::{ACCOUNT, World, basic},
};

/// Starts a node with an identity provider, which no test contacts.
async fn world_at(level: u16) -> World {
    let provider: OidcIssuer =
        serde_json::from_value(json!({"issuer": "https://127.0.0.1:1", "client_id": "flotilla"})).unwrap();
    let access = AccessConfig { oidc: vec![provider], ..AccessConfig::default() };
    World::at_level(level, Host::system(), access, |listeners| listeners).await
}

async fn world() -> World {
    world_at(flotilla_state::MAX_LEVEL).await
}

fn team(prefix: &str) -> PutTeamInput {
    PutTeamInput { prefix: prefix.into(), ..Default::default() }
}

fn whole_team(prefix: &str) -> PutTeamInput {
    PutTeamInput {
        reader_groups: Some(vec!["support".into()]),
        writer_groups: Some(vec!["developers".into()]),
        limit_bytes: Some(1 << 20),
        robot: Some(TeamRobotSettings::default()),
        ..team(prefix)
    }
}

async fn teams(world: &World) -> Vec<Team> {
    world.call::<ListTeams>(&ListTeamsInput::default()).await.unwrap().teams
}

async fn refusal(world: &World, input: &PutTeamInput) -> String {
    world.call::<PutTeam>(input).await.unwrap_err().message
}

/// Pushes an image with one blob, and returns the status of the first refusal or of the manifest.
async fn push(world: &World, (id, secret): (&str, &str), name: &str) -> u16 {
    let (login, blob) = (basic(id, secret), name.as_bytes());
    let target = format!("/v2/{name}/blobs/uploads/?digest={}", sha256(blob));
    let uploaded = send(world.to, "POST", &target, &[&login], blob).await;
    if uploaded.status != 201 {
        return uploaded.status;
    }
    let lines = [login.as_str(), "Content-Type: application/vnd.oci.image.manifest.v1+json"];
    send(world.to, "PUT", &format!("/v2/{name}/manifests/v1"), &lines, &manifest(&[blob], Value::Null)).await.status
}

fn pair(key: &NewAccessKey) -> (&str, &str) {
    (&key.access_key_id, &key.secret_access_key)
}

#[tokio::test]
async fn a_teams_robot_pushes_below_its_prefix_and_does_nothing_else() {
    let world = world().await;
    let key = world.call::<PutTeam>(&whole_team("team/")).await.unwrap().robot_key.unwrap();
    let other = world.call::<PutTeam>(&whole_team("team-b")).await.unwrap().robot_key.unwrap();
    assert_eq!(push(&world, pair(&other), "team-b/app").await, 201);
    for (name, status) in [("team/app", 201), ("team/a/b", 201), ("team", 403), ("team-b/app", 403)] {
        assert_eq!(push(&world, pair(&key), name).await, status, "{name}");
    }
    let login = basic(&key.access_key_id, &key.secret_access_key);
    let status = async |method, target: &str| send(world.to, method, target, &[&login], b"").await.status;
    assert_eq!(status("GET", "/v2/team/app/manifests/v1").await, 200);
    assert_eq!(status("DELETE", "/v2/team/app/manifests/v1").await, 403);
    let mounting = PutAccountSettingInput { name: "BLOB_MOUNTING".into(), value: "ENABLED".into() };
    world.call::<PutAccountSetting>(&mounting).await.unwrap();
    for (from, expected) in [("team/app", 201), ("team-b/app", 202)] {
        let target = format!("/v2/team/a/b/blobs/uploads/?mount={}&from={from}", sha256(from.as_bytes()));
        assert_eq!(status("POST", &target).await, expected, "{from}");
    }
    let direct = CreateRepositoryInput { repository_name: "team/own-settings".into(), ..Default::default() };
    assert_eq!(world.call_as::<CreateRepository>(pair(&key), &direct).await.unwrap_err().code, "AccessDeniedException");

    let deny = json!({"Version": "2012-10-17", "Statement": [{"Effect": "Deny", "Action": "ecr:PutImage",
        "Resource": "*", "Principal": {"AWS": key.principal_arn}}]});
    world.call::<PutRegistryPolicy>(&PutRegistryPolicyInput { policy_text: Some(deny.to_string()) }).await.unwrap();
    assert_eq!(push(&world, pair(&key), "team/denied").await, 403);
}

#[tokio::test]
async fn a_writer_creates_a_repository_with_tags() {
    let world = world().await;
    world.call::<PutTeam>(&whole_team("team")).await.unwrap();
    let key = user(&world, "write", policy_set("", &[])).await;
    let attachment =
        iam::user::PolicyAt { owner: "write".into(), policy_arn: format!("arn:aws:iam::{ACCOUNT}:policy/team-write") };
    world.call::<iam::user::AttachUserPolicy>(&attachment).await.unwrap();
    let input =
        serde_json::from_str(r#"{"repositoryName": "team/app", "tags": [{"Key": "a", "Value": "b"}]}"#).unwrap();
    world.call_as::<CreateRepository>(key.pair(), &input).await.unwrap();
}

#[tokio::test]
async fn readers_and_writers_reach_only_their_prefix_and_removal_keeps_the_images() {
    let world = world().await;
    world.call::<PutTeam>(&whole_team("team")).await.unwrap();
    let other = world.call::<PutTeam>(&whole_team("team-b")).await.unwrap().robot_key.unwrap();
    assert_eq!(push(&world, pair(&other), "team-b/app").await, 201);
    let attachment = |name: &str| iam::user::PolicyAt {
        owner: name.into(),
        policy_arn: format!("arn:aws:iam::{ACCOUNT}:policy/team-{name}"),
    };
    for (name, status) in [("write", 201), ("read", 403)] {
        let key = user(&world, name, policy_set("", &[])).await;
        world.call::<iam::user::AttachUserPolicy>(&attachment(name)).await.unwrap();
        assert_eq!(push(&world, key.pair(), "team/app").await, status, "{name}");
        assert_eq!(push(&world, key.pair(), "team-b/app").await, 403, "{name}");
        world.call_as::<GetAuthorizationToken>(key.pair(), &Default::default()).await.unwrap();
        let seen = world.call_as::<DescribeRepositories>(key.pair(), &Default::default()).await.unwrap().repositories;
        assert_eq!(seen.iter().map(|it| &*it.repository_name).collect::<Vec<_>>(), ["team/app"]);
        let settings = world.call_as::<DescribeRepositorySettings>(key.pair(), &Default::default()).await.unwrap();
        assert_eq!(settings.repository_settings.len(), 1);
        let usage = world.call_as::<DescribeUsage>(key.pair(), &Default::default()).await.unwrap().prefixes;
        assert_eq!(usage.iter().map(|it| &*it.prefix).collect::<Vec<_>>(), ["team/"]);
    }
    assert!(teams(&world).await[0].size_bytes.is_some_and(|bytes| bytes > 0));

    let removal = DeleteTeamInput { prefix: "team".into() };
    let refused = world.call::<DeleteTeam>(&removal).await.unwrap_err().message;
    assert!(refused.contains("flotilla user policy detach read team-read"), "{refused}");
    assert_eq!(teams(&world).await[0].robots.len(), 1);
    for name in ["read", "write"] {
        world.call::<iam::user::DetachUserPolicy>(&attachment(name)).await.unwrap();
    }
    world.call::<DeleteTeam>(&removal).await.unwrap();
    assert_eq!(teams(&world).await.iter().map(|team| &*team.prefix).collect::<Vec<_>>(), ["team-b"]);
    assert_eq!(world.push("GET", "/v2/team/app/manifests/v1", &[], b"").await.status, 200);
    let PutTeamOutput { team: again, notes, .. } = world.call::<PutTeam>(&team("team")).await.unwrap();
    assert!(notes[0].contains("images that are already below it"), "{notes:?}");
    assert_eq!((again.limit_bytes, again.writers.role_name, again.robots.len()), (None, None, 0));
}

#[tokio::test]
async fn a_role_loses_its_policies_only_together_with_its_sessions() {
    let world = world().await;
    let role_name = world.call::<PutTeam>(&whole_team("team")).await.unwrap().team.writers.role_name.unwrap();
    let deny = |action: &str| json!({"Version": "2012-10-17", "Statement": [{"Effect": "Deny", "Action": action, "Resource": "*"}]});
    let lock_out = json!({"RoleName": role_name, "PolicyName": "leaver", "PolicyDocument": deny("*").to_string()});
    world.call::<iam::role::PutRolePolicy>(&serde_json::from_value(lock_out).unwrap()).await.unwrap();
    let (deletion, role) = (
        DeleteRoleWithPoliciesInput { role_name: role_name.clone(), only_policies: None },
        json!({"RoleName": role_name}),
    );
    let role = serde_json::from_value(role).unwrap();
    for action in ["DeleteRole", "DeleteRolePolicy", "DetachRolePolicy"] {
        let policies = policy_set(&deny(&format!("iam:{action}")).to_string(), &["AdministratorAccess"]);
        let key = user(&world, &action.to_lowercase(), policies).await;
        let refused = world.call_as::<DeleteRoleWithPolicies>(key.pair(), &deletion).await.unwrap_err().message;
        assert!(refused.contains(action), "{refused}");
        assert_eq!(world.call::<iam::role::ListRolePolicies>(&role).await.unwrap().policy_names, ["leaver"]);
    }
    world.call::<DeleteRoleWithPolicies>(&deletion).await.unwrap();
    assert_eq!(world.call::<iam::role::ListRolePolicies>(&role).await.unwrap_err().code, "NoSuchEntityException");
}

#[tokio::test]
async fn a_repetition_completes_and_changes_only_what_it_names() {
    let world = world().await;
    let first = world.call::<PutTeam>(&whole_team("org/team")).await.unwrap().team;
    let role_name = first.writers.role_name.clone().unwrap();
    let policy_arn = format!("arn:aws:iam::{ACCOUNT}:policy/org+team-write");
    let attachment = iam::role::PolicyAt { owner: role_name.clone(), policy_arn };
    world.call::<iam::role::DetachRolePolicy>(&attachment).await.unwrap();
    let template = DeleteRepositoryCreationTemplateInput { prefix: "org/team".into() };
    world.call::<DeleteRepositoryCreationTemplate>(&template).await.unwrap();
    assert_eq!(teams(&world).await[0].missing, ["the writers' policy", "the creation template"]);
    let repeated = world.call::<PutTeam>(&whole_team("org/team")).await.unwrap();
    assert_eq!((&repeated.team, repeated.robot_key), (&first, None));

    let writer_groups = Some(vec!["others".to_owned()]);
    let change =
        PutTeamInput { writer_groups, reader_groups: Some(Vec::new()), immutable_tags: Some(true), ..team("org/team") };
    let changed = world.call::<PutTeam>(&change).await.unwrap().team;
    assert_eq!((changed.writers.groups, changed.readers.role_name), (vec!["others".to_owned()], None));
    assert_eq!((changed.immutable_tags, changed.limit_bytes), (true, first.limit_bytes));

    let policy_document = iam::trust::subject_trust(ACCOUNT, "https://ci.example", None, &["job".into()]);
    let edit = iam::UpdateAssumeRolePolicyInput { role_name, policy_document };
    world.call::<iam::UpdateAssumeRolePolicy>(&edit).await.unwrap();
    assert!(refusal(&world, &change).await.contains("was edited"));
}

#[tokio::test]
async fn foreign_parts_and_overlapping_prefixes_are_refused_before_anything_changes() {
    let world = world().await;
    world.call::<PutTeam>(&team("org/team")).await.unwrap();
    let trust = iam::trust::subject_trust(ACCOUNT, "https://ci.example", None, &["job".into()]);
    let role_name = "taken-writers".to_owned();
    let role = iam::CreateRoleInput { role_name, assume_role_policy_document: trust, ..Default::default() };
    world.call::<iam::CreateRole>(&role).await.unwrap();
    user(&world, "named-ci", policy_set("", &[])).await;
    for (prefix, scenario) in [("idle", "REPLICATION"), ("kept", "CREATE_ON_PUSH"), ("ROOT", "CREATE_REPOSITORY")] {
        let template = CreateRepositoryCreationTemplateInput {
            prefix: prefix.into(),
            applied_for: Some(vec![scenario.into()]),
            image_tag_mutability: Some("IMMUTABLE".into()),
            ..Default::default()
        };
        world.call::<CreateRepositoryCreationTemplate>(&template).await.unwrap();
    }
    for (prefix, cause) in [
        ("org", "overlaps the team org/team"),
        ("org/team/a", "overlaps the team org/team"),
        ("quay", "the cache rule quay covers quay/ and refuses pushes"),
        ("flotilla-scanning", "reserved"),
        ("taken", "the role taken-writers exists"),
        ("named", "the user named-ci exists"),
        ("idle", "the template idle was not made for the team"),
    ] {
        let message = refusal(&world, &whole_team(prefix)).await;
        assert!(message.contains(cause), "{prefix}: {message}");
    }
    assert!(refusal(&world, &PutTeamInput { limit_bytes: Some(0), ..team("empty") }).await.contains("limitBytes"));
    assert_eq!(teams(&world).await.len(), 1);

    assert!(world.call::<PutTeam>(&team("heir")).await.unwrap().team.immutable_tags, "ROOT's settings must hold");
    let direct = CreateRepositoryInput { repository_name: "heir/app".into(), ..Default::default() };
    assert_eq!(world.call::<CreateRepository>(&direct).await.unwrap().repository.image_tag_mutability, "IMMUTABLE");
    for prefix in ["kept", "taken"] {
        world.call::<PutTeam>(&team(prefix)).await.unwrap();
        world.call::<DeleteTeam>(&DeleteTeamInput { prefix: prefix.into() }).await.unwrap();
    }
    world.call::<iam::GetRole>(&iam::RoleInput { role_name: role.role_name }).await.unwrap();
    let kept = DeleteRepositoryCreationTemplateInput { prefix: "kept".into() };
    world.call::<DeleteRepositoryCreationTemplate>(&kept).await.unwrap();
}

#[tokio::test]
async fn onboarding_needs_the_permission_of_every_part() {
    let world = world().await;
    let lacking = ["iam:CreatePolicy", "iam:AttachRolePolicy", "flotilla:PutQuota", "flotilla:CreatePushingRobot"];
    for (at, action) in lacking.into_iter().enumerate() {
        let policy = json!({"Statement": [{"Effect": "Allow", "NotAction": action, "Resource": "*"}]});
        let key = user(&world, &format!("admin-{at}"), policy_set(&policy.to_string(), &[])).await;
        let refused = world.call_as::<PutTeam>(key.pair(), &whole_team("team")).await.unwrap_err();
        assert!(refused.code == "AccessDeniedException" && refused.message.contains(action), "{refused:?}");
        assert_eq!(teams(&world).await, []);
        let push_repositories = vec!["team/*".to_owned()];
        let robot = CreateRobotInput { robot_name: format!("ci-{at}"), push_repositories, ..Default::default() };
        let pulls = world.call_as::<CreateRobot>(key.pair(), &robot).await.map(|made| made.robot.repositories);
        assert_eq!(pulls.ok(), (action != "flotilla:CreatePushingRobot").then_some(robot.push_repositories));
    }
}

#[tokio::test]
async fn a_missing_provider_or_level_is_named() {
    let message = refusal(&World::new(false).await, &whole_team("team")).await;
    assert!(message.contains("[[access.oidc]]"), "{message}");
    let old = world_at(13).await;
    for input in [whole_team("team"), PutTeamInput { limit_bytes: None, ..whole_team("team") }] {
        let message = refusal(&old, &input).await;
        assert!(message.contains("all its nodes are upgraded"), "{message}");
    }
    assert_eq!(teams(&old).await[0].writers.groups, ["developers"]);
}
