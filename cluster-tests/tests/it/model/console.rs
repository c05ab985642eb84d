//! Signs browsers in to the console. A session must last on every node, and neither one that has signed out nor a used
//! link may work again after any fault.

use serde_json::json;

use super::{
    client::{Attempt, Node, ensure, send},
    reference::Model,
    site::Site,
};
use crate::console::sessions::{cookie, post, sign_in, values_after};

const PAGE: &str = "/console/repositories/create";
const SIGN_IN: &str = "/console/sign-in";

pub struct Browsers {
    lasting_cookie: String,
    ended_cookie: String,
    used_link_token: String,
}

pub fn prepare(node: &Node) -> Browsers {
    let (client, link) = (node.anonymous(), node.aws.flotilla("CreateConsoleLink", &json!({})));
    let used_link_token = link["url"].as_str().unwrap().split_once("token=").unwrap().1.to_owned();
    let lasting_cookie = cookie(&post(&client, SIGN_IN, &[("token", &used_link_token)]));
    let ended_cookie = cookie(&sign_in(&client, &node.aws));
    let ended = client.with("Cookie", &ended_cookie);
    let csrf = values_after(&ended.get(PAGE).text(), "name=\"csrf\" value=\"").remove(0);
    assert_eq!(post(&ended, "/console/sign-out", &[("csrf", &csrf)]).status, 303);
    Browsers { lasting_cookie, ended_cookie, used_link_token }
}

pub fn compare(site: &Site<'_>, node: &Node, model: &Model<'_>) -> Attempt {
    let Browsers { lasting_cookie, ended_cookie, .. } = site.browsers.as_ref().unwrap();
    for (cookie, is_valid) in [(lasting_cookie, !model.state.has_ended_sessions), (ended_cookie, false)] {
        send(&node.anonymous().with("Cookie", cookie), "GET", PAGE, if is_valid { &[200] } else { &[303] })?;
    }
    Ok(())
}

/// Tries the used link. Do this rarely, because a node limits the failed sign-ins of an address.
pub fn compare_link(site: &Site<'_>, node: &Node) -> Attempt {
    let form = format!("token={}", site.browsers.as_ref().unwrap().used_link_token);
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    let answer = node.anonymous().try_request("POST", SIGN_IN, &headers, form.as_bytes());
    let status = answer.map_err(|error| format!("the used link: {error}"))?.status;
    assert_ne!(status, 303, "a link has signed a second browser in");
    ensure([403, 429].contains(&status), || format!("the used link gets {status}"))
}
