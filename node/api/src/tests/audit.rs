//! Tests that the audit log records callers' actions and never their secrets.

use std::os::unix::fs::PermissionsExt;

use flotilla_aws::{
    ecr::{CreateRepository, CreateRepositoryInput},
    flotilla::{
        AuditRecord, CreateRobot, CreateRobotInput, ListAuditRecords, ListAuditRecordsInput, PutEventRule,
        PutEventRuleInput,
    },
    secretsmanager::Sensitive,
};

use super::world::{KEY_ID, SECRET, World, basic};

async fn records(world: &World, input: ListAuditRecordsInput) -> Vec<AuditRecord> {
    world.call::<ListAuditRecords>(&input).await.unwrap().audit_records
}

#[tokio::test]
async fn changes_denials_and_wrong_keys_are_audited_without_secrets() {
    let world = World::new(false).await;
    let robot = CreateRobotInput { robot_name: "ci".into(), ..CreateRobotInput::default() };
    let made = world.call::<CreateRobot>(&robot).await.unwrap().access_key;
    let key = (made.access_key_id.as_str(), made.secret_access_key.as_str());
    let create = CreateRepositoryInput { repository_name: "team/app".into(), ..CreateRepositoryInput::default() };
    assert!(world.call_as::<CreateRepository>(key, &create).await.is_err());
    let wrong = "a password that is wrong";
    assert_eq!(world.get("/v2/", &[&basic(key.0, wrong)]).await.status, 401);
    assert_eq!(world.get("/v2/", &[&basic(wrong, wrong)]).await.status, 401);
    assert!(world.call_as::<CreateRepository>((key.0, wrong), &create).await.is_err());
    let hook = PutEventRuleInput {
        rule_name: "ops".into(),
        url: "https://hooks.example/".into(),
        signing_secret: Some(Sensitive("0123456789 hush".to_owned() + wrong)),
        ..PutEventRuleInput::default()
    };
    world.call::<PutEventRule>(&hook).await.unwrap();

    let all = records(&world, ListAuditRecordsInput::default()).await;
    assert!(all.iter().all(|record| record.source_ip.as_deref() == Some("127.0.0.1") && record.request_id.is_some()));
    let summarize = |record: &AuditRecord| {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        (record.outcome.clone(), text(&record.access_key_id), text(&record.action), text(&record.resource))
    };
    let row = |outcome: &str, key: &str, action: &str, resource: &str| {
        (outcome.to_owned(), key.to_owned(), action.to_owned(), resource.to_owned())
    };
    assert_eq!(
        all.iter().map(summarize).collect::<Vec<_>>(),
        [
            row("DONE", KEY_ID, "flotilla:PutEventRule", "event-rule/ops"),
            row("WRONG_KEY", key.0, "", ""),
            row("WRONG_KEY", "", "", ""),
            row("WRONG_KEY", key.0, "", ""),
            row("DENIED", key.0, "ecr:CreateRepository", "repository/team/app"),
            row("DONE", KEY_ID, "flotilla:CreateRobot", "robot/ci"),
            row("DONE", KEY_ID, "ecr:CreatePullThroughCacheRule", "cache-rule/quay"),
        ]
    );
    let denied = ListAuditRecordsInput {
        denied_only: Some(true),
        principal: Some("user/ci".into()),
        ..ListAuditRecordsInput::default()
    };
    assert_eq!(records(&world, denied).await.len(), 1);

    let mut files = 0;
    for file in std::fs::read_dir(world.dir().join("audit")).unwrap().map(Result::unwrap) {
        files += 1;
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert!(![SECRET, key.1, wrong, "hush"].iter().any(|secret| text.contains(secret)), "{text}");
    }
    assert_eq!(files, 3, "there must be one file for changes, one for refusals, and the mark of an open log");
}

#[tokio::test]
async fn audit_records_are_paginated_and_denied_to_robots() {
    let world = World::new(false).await;
    let robot = |name: &str| CreateRobotInput { robot_name: name.into(), ..CreateRobotInput::default() };
    let made = world.call::<CreateRobot>(&robot("a")).await.unwrap().access_key;
    world.call::<CreateRobot>(&robot("b")).await.unwrap();
    let mut input =
        ListAuditRecordsInput { max_results: Some(1), resource: Some("robot/".into()), ..Default::default() };
    let mut found = Vec::new();
    loop {
        let page = world.call::<ListAuditRecords>(&input).await.unwrap();
        found.extend(page.audit_records.into_iter().filter_map(|record| record.resource));
        input.next_token = page.next_token;
        if input.next_token.is_none() {
            break;
        }
    }
    assert_eq!(found, ["robot/b", "robot/a"]);
    input.next_token = Some("TOK1".into());
    assert_eq!(world.call::<ListAuditRecords>(&input).await.unwrap_err().code, "InvalidParameterException");
    let key = (made.access_key_id.as_str(), made.secret_access_key.as_str());
    let refused = world.call_as::<ListAuditRecords>(key, &ListAuditRecordsInput::default()).await.unwrap_err();
    assert_eq!(refused.code, "AccessDeniedException");
}
