//! Tests of webhook rules and of listing events.

use flotilla_aws::{
    Operation,
    flotilla::{
        CreateRobot, CreateRobotInput, DeleteEventRule, DeleteEventRuleInput, ListEventRules, ListEventRulesInput,
        ListEvents, ListEventsInput, PutEventRule, PutEventRuleInput, RotateClusterKey, RotateClusterKeyInput,
        TestEventRule, TestEventRuleInput,
    },
    secretsmanager::Sensitive,
};

use super::world::World;

fn rule(url: &str) -> PutEventRuleInput {
    PutEventRuleInput { rule_name: "ops".into(), url: url.into(), ..PutEventRuleInput::default() }
}

#[tokio::test]
async fn an_event_rule_is_created_updated_tested_and_deleted() {
    let world = World::new(true).await;
    let made = world.call::<PutEventRule>(&rule("https://127.0.0.1:9/hush")).await.unwrap();
    assert_eq!(made.signing_secret.map(|secret| secret.0.len()), Some(64));
    assert!(made.event_rule.enabled && made.event_rule.created_at > 0.0);
    world.upstream.put_image("x/y", "v1", b"layer");
    assert_eq!(world.get("/v2/quay/x/y/manifests/v1", &[]).await.status, 200);
    let changed = PutEventRuleInput { enabled: Some(false), ..rule("https://127.0.0.1:9/hush") };
    let changed = world.call::<PutEventRule>(&changed).await.unwrap();
    assert_eq!(
        (changed.signing_secret, changed.event_rule.enabled),
        (None, false),
        "an update must not return the signing secret again"
    );
    let outdated = PutEventRuleInput { expected_version: made.event_rule.version, ..rule("https://127.0.0.1:9/") };
    assert!(world.call::<PutEventRule>(&outdated).await.unwrap_err().message.contains("has changed"));
    let listed = world.call::<ListEventRules>(&ListEventRulesInput {}).await.unwrap().event_rules;
    assert_eq!((listed.len(), listed[0].waiting), (1, 1));

    let test = TestEventRuleInput { rule_name: "ops".into() };
    let tested = world.call::<TestEventRule>(&test).await.unwrap();
    let failure = tested.failure.unwrap();
    assert!(!tested.delivered && failure.contains("on this machine") && !failure.contains("hush"), "{failure}");
    world.call::<RotateClusterKey>(&RotateClusterKeyInput {}).await.unwrap();
    let again = world.call::<TestEventRule>(&test).await.unwrap().failure.unwrap();
    assert_eq!(again, failure, "the rule's secret must still decrypt after a key rotation");

    let delete = DeleteEventRuleInput { rule_name: "ops".into() };
    world.call::<DeleteEventRule>(&delete).await.unwrap();
    for code in [
        world.call::<DeleteEventRule>(&delete).await.unwrap_err().code,
        world.call::<TestEventRule>(&test).await.unwrap_err().code,
    ] {
        assert_eq!(code, "ResourceNotFoundException");
    }
}

#[tokio::test]
async fn unsafe_webhook_urls_are_rejected_and_robots_cannot_use_event_operations() {
    let world = World::new(false).await;
    for url in ["http://hooks.example/", "ftp://hooks.example/", "https://u:p@hooks.example/", "hooks.example"] {
        let failure = world.call::<PutEventRule>(&rule(url)).await.unwrap_err();
        assert_eq!(failure.code, "InvalidParameterException", "{url}");
        assert!(failure.message.contains("'url'") && !failure.message.contains("u:p"), "{}", failure.message);
    }
    let made = world.call::<CreateRobot>(&CreateRobotInput { robot_name: "ci".into(), ..Default::default() }).await;
    let made = made.unwrap().access_key;
    let key = (made.access_key_id.as_str(), made.secret_access_key.as_str());
    async fn refused<O: Operation>(world: &World, key: (&str, &str), input: &O::Input) {
        assert_eq!(world.call_as::<O>(key, input).await.err().unwrap().code, "AccessDeniedException", "{}", O::NAME);
    }
    let secret = PutEventRuleInput {
        signing_secret: Some(Sensitive("0123456789abcdef".into())),
        ..rule("https://hooks.example/")
    };
    refused::<PutEventRule>(&world, key, &secret).await;
    refused::<DeleteEventRule>(&world, key, &DeleteEventRuleInput { rule_name: "ops".into() }).await;
    refused::<ListEventRules>(&world, key, &ListEventRulesInput {}).await;
    refused::<TestEventRule>(&world, key, &TestEventRuleInput { rule_name: "ops".into() }).await;
    refused::<ListEvents>(&world, key, &ListEventsInput::default()).await;
}

#[tokio::test]
async fn events_are_read_by_their_numbers() {
    let world = World::new(true).await;
    for tag in ["v1", "v2", "v3"] {
        world.upstream.put_image("x/y", tag, b"layer");
        assert_eq!(world.get(&format!("/v2/quay/x/y/manifests/{tag}"), &[]).await.status, 200);
    }
    let list = async |from_number, max_results| {
        world.call::<ListEvents>(&ListEventsInput { from_number, max_results }).await.unwrap()
    };
    let latest = list(None, Some(2)).await;
    assert_eq!((latest.events.len(), latest.next_number, latest.missed), (2, 3, 0));
    let event = &latest.events[1].event;
    assert_eq!(
        (event["detail-type"].as_str(), event["source"].as_str()),
        (Some("ECR Pull Through Cache Action"), Some("aws.ecr"))
    );
    assert_eq!((event["detail"]["image-tag"].as_str(), event["region"].as_str()), (Some("v3"), Some("eu-central-1")));
    let first = list(Some(0), Some(2)).await;
    assert_eq!((first.events[0].number, first.next_number), (0, 2));
    let rest = list(Some(first.next_number), None).await;
    assert_eq!((rest.events.len(), rest.next_number), (1, 3));
    let none = list(Some(rest.next_number), None).await;
    assert_eq!((none.events.len(), none.next_number, none.missed), (0, 3, 0));
    // A client may ask for a number from before a restore, which is beyond the newest event.
    assert_eq!(list(Some(1000), None).await.next_number, 3);
}
