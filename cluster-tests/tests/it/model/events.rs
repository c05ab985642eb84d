//! Sends all events to a webhook, to an EventBridge rule's target and to each node's file. Every image must be
//! announced, whatever happens to the leader. Receivers drop repeats by their id, so not even a promotion or a restore
//! may give two events the same one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use serde_json::{Value, json};

use super::{
    catalogue::REPOSITORIES,
    client::{Attempt, Node, ensure},
    reference::Model,
    site::{Site, eventually},
};
use crate::support::webhook::{KEY_HEADER, SECRET};

pub fn prepare(site: &Site<'_>, node: &Node) {
    let (url, secret) = (site.webhook.url(), site.write_private("webhook-secret", SECRET));
    eventually(|| node.run(&format!("events rule create all --url {url} --secret-file {}", secret.display())));
    let call = |name: &str, input| node.aws.try_call("events", &format!("AWSEvents.{name}"), &input).unwrap();
    let key = json!({"ApiKeyAuthParameters": {"ApiKeyName": KEY_HEADER, "ApiKeyValue": SECRET}});
    let connection =
        call("CreateConnection", json!({"Name": "key", "AuthorizationType": "API_KEY", "AuthParameters": key}));
    let destination = json!({
        "Name": "handler",
        "HttpMethod": "POST",
        "ConnectionArn": connection["ConnectionArn"],
        "InvocationEndpoint": site.destination.url(),
    });
    let arn = call("CreateApiDestination", destination)["ApiDestinationArn"].take();
    call("PutRule", json!({"Name": "bridged", "EventPattern": json!({"source": ["aws.ecr"]}).to_string()}));
    call("PutTargets", json!({"Rule": "bridged", "Targets": [{"Id": "handler", "Arn": arn}]}));
}

pub fn compare(site: &Site<'_>, model: &Model<'_>) -> Attempt {
    announce_images("the webhook", &site.webhook.events(), model)?;
    announce_images("the API destination", &site.destination.events(), model)?;
    site.machines.iter().try_for_each(|machine| {
        let text = fs::read_to_string(site.event_file(machine.http)).unwrap_or_default();
        let events = Vec::from_iter(text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()));
        // A restore changes the start of an id, but not the number at its end.
        let number = |event: &Value| event["id"].as_str().unwrap().rsplit('-').next().unwrap().to_owned();
        let distinct =
            BTreeSet::from_iter(events.iter().map(|it| format!("{} {} {}", number(it), it["time"], it["detail"])));
        assert_eq!(distinct.len(), events.len(), "the file of {} has an event twice:\n{text}", machine.name);
        announce_images(&format!("the file of {}", machine.name), &events, model)
    })
}

fn announce_images(receiver: &str, events: &[Value], model: &Model<'_>) -> Attempt {
    let mut details = BTreeMap::new();
    for event in events {
        let first = details.entry(event["id"].as_str().unwrap()).or_insert(&event["detail"]);
        assert_eq!(*first, &event["detail"], "two events have the id {}", event["id"]);
    }
    model.state.held().try_for_each(|(repository, item)| {
        let (name, digest) = (REPOSITORIES[repository].name, model.catalogue.items[item].image.digest());
        let is_announced = details.values().any(|detail| {
            let is_arrival = detail["action-type"] == "PUSH" || detail["sync-status"] == "SUCCESS";
            is_arrival && detail["repository-name"] == name && detail["image-digest"] == digest
        });
        ensure(is_announced, || format!("no event in {receiver} announces item {item} in {name}"))
    })
}
