//! Gives a robot one prefix and two keys, one of which is disabled. Neither that key nor its login may work again, on
//! any node and after any fault.

use cluster_tests::aws::Aws;
use serde_json::{Value, json};

use super::{
    client::{Attempt, Node, send},
    reference::Model,
    site::{Site, eventually},
};
use crate::support::push::authorization;

/// The values of `Authorization` for a key, and for a login that it has obtained.
pub struct Key {
    itself: String,
    login: String,
}

/// Returns the enabled key and the disabled one.
pub fn prepare(node: &Node) -> [Key; 2] {
    let created = node.run("robot create builder --prefix plain --json").unwrap();
    let second = node.aws.flotilla("CreateAccessKey", &json!({"robotName": "builder"}));
    let keys = [&serde_json::from_str::<Value>(&created).unwrap(), &second].map(|created| {
        let text = |member: &str| created["accessKey"][member].as_str().unwrap().to_owned();
        let aws = Aws { access_key_id: text("accessKeyId"), secret: text("secretAccessKey"), ..node.aws.clone() };
        let login = aws.ecr("GetAuthorizationToken", &json!({}))["authorizationData"][0]["authorizationToken"].take();
        Key { itself: authorization(&aws), login: format!("Basic {}", login.as_str().unwrap()) }
    });
    eventually(|| node.run(&format!("key disable {}", second["accessKey"]["accessKeyId"].as_str().unwrap())));
    keys
}

pub fn compare(site: &Site<'_>, node: &Node, model: &Model<'_>) -> Attempt {
    let [enabled, disabled] = site.robot_keys.as_ref().unwrap();
    for (authorization, repository, status) in [
        (&enabled.itself, "plain/a", 200),
        (&enabled.itself, "secret/a", 403),
        (&enabled.login, "plain/a", if model.state.has_ended_sessions { 401 } else { 200 }),
        (&disabled.itself, "plain/a", 401),
        (&disabled.login, "plain/a", 401),
    ] {
        let client = node.anonymous().with("Authorization", authorization);
        send(&client, "GET", &format!("/v2/{repository}/tags/list"), &[status])?;
    }
    Ok(())
}
