//! Tests EventBridge's bus, connections, patterns and targets.

use flotilla_aws::Service::Events;
use flotilla_runtime::Host;
use flotilla_service::AccessConfig;
use serde_json::{Value, json};

use super::world::{ACCOUNT, World};

fn rule(pattern: &Value) -> Value {
    json!({ "Name": "r", "EventPattern": pattern.to_string() })
}

#[tokio::test]
async fn the_default_bus_and_a_connections_secret_can_be_named() {
    let world = World::new(false).await;
    let bus = json!({ "Name": "default", "Arn": format!("arn:aws:events:us-west-2:{ACCOUNT}:event-bus/default") });
    for input in [json!({}), json!({ "Name": "default" }), json!({ "Name": bus["Arn"] })] {
        assert_eq!(world.json(Events, "DescribeEventBus", input).await, bus);
    }
    assert_eq!(world.refusal(Events, "DescribeEventBus", json!({ "Name": "b" })).await, "ResourceNotFoundException");
    for (prefix, buses) in [("def", json!([bus])), ("b", json!([]))] {
        assert_eq!(world.json(Events, "ListEventBuses", json!({ "NamePrefix": prefix })).await["EventBuses"], buses);
    }

    let auth = json!({ "ApiKeyAuthParameters": { "ApiKeyName": "X-Key", "ApiKeyValue": "hush" } });
    let input = json!({ "Name": "hook", "AuthorizationType": "API_KEY", "AuthParameters": auth });
    let arn = world.json(Events, "CreateConnection", input).await["ConnectionArn"].take();
    let id = arn.as_str().unwrap().rsplit('/').next().unwrap();
    assert_eq!(
        world.json(Events, "DescribeConnection", json!({ "Name": "hook" })).await["SecretArn"],
        format!("arn:aws:secretsmanager:us-west-2:{ACCOUNT}:secret:events!connection/hook/{id}")
    );
    for (state, count) in [("AUTHORIZED", 1), ("DEAUTHORIZED", 0)] {
        let listed = world.json(Events, "ListConnections", json!({ "ConnectionState": state })).await;
        assert_eq!(listed["Connections"].as_array().unwrap().len(), count, "{state}");
    }
}

#[tokio::test]
async fn a_pattern_that_older_nodes_cannot_read_waits_for_the_upgrade() {
    let old = World::at_level(14, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    let new = World::new(false).await;
    for test in [json!({ "cidr": "10.0.0.0/8" }), json!({ "wildcard": r"a\*" })] {
        let input = rule(&json!({ "a": [test] }));
        assert_eq!(old.refusal(Events, "PutRule", input.clone()).await, "ConflictException");
        new.json(Events, "PutRule", input).await;
    }
    old.json(Events, "PutRule", rule(&json!({ "a.b": [{ "wildcard": "a*" }] }))).await;
}
