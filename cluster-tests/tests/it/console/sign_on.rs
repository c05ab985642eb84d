//! Tests single sign-on to the console over plain HTTP, against a real OpenID Connect provider.

use std::fs;

use cluster_tests::{
    Client, Cluster,
    clients::{IdentityProvider, identity_provider::CONFIDENTIAL_CLIENT, required},
    cluster::Builder,
    http::Response,
    wait_for,
};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::sessions::{cookie, post, sign_in, values_after};
use crate::support::common::WAIT_TIMEOUT;

const NEEDED: &str = "Node.js with oidc-provider";

/// A sign-in that has been started.
struct Flow {
    cookie: String,
    /// The provider's page.
    url: String,
}

impl Flow {
    #[track_caller]
    fn begin(node: &Client, path: &str) -> Self {
        let answer = node.get(path);
        Self { cookie: cookie(&answer), url: answer.header("location").unwrap().to_owned() }
    }

    /// Signs in at the provider, and returns the path to which it sends the browser back.
    fn callback(&self, provider: &IdentityProvider, account: Option<&str>) -> String {
        let url = provider.authorize(&self.url, account);
        url[url.find("/console/callback").unwrap()..].to_owned()
    }

    fn at(&self, node: &Client) -> Client {
        node.clone().with("Cookie", &self.cookie)
    }
}

fn create_role(cluster: &Cluster, provider: &IdentityProvider, name: &str, group: &str) {
    let issuer = provider.issuer().strip_prefix("http://").unwrap();
    let statement = json!({
        "Effect": "Allow", "Action": "sts:AssumeRoleWithWebIdentity",
        "Principal": {"Federated": format!("arn:aws:iam::000000000000:oidc-provider/{issuer}")},
        "Condition": {"ForAnyValue:StringEquals": {format!("{issuer}:groups"): group}},
    });
    let trust = json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
    iam(cluster, "CreateRole", &json!({"RoleName": name, "AssumeRolePolicyDocument": trust}));
}

fn iam(cluster: &Cluster, operation: &str, input: &Value) -> Value {
    cluster.aws(0).try_call("iam", &format!("AWSIdentityManagementV20100508.{operation}"), input).unwrap()
}

fn tickets(page: &Response) -> Vec<String> {
    values_after(&page.text(), "name=\"ticket\" value=\"")
}

#[track_caller]
fn assert_refused(answer: &Response, status: u16, reason: &str) {
    assert_eq!((answer.status, answer.header("set-cookie")), (status, None), "{}", answer.text());
    assert!(answer.text().contains(reason), "{reason} is not in {}", answer.text());
}

fn sign_in_records(cluster: &Cluster, outcome: &str) -> Vec<Value> {
    let found = cluster.aws(0).flotilla("ListAuditRecords", &json!({"action": "ConsoleSignIn"}));
    found["auditRecords"].as_array().unwrap().iter().filter(|it| it["outcome"] == outcome).cloned().collect()
}

#[test]
fn a_person_signs_in_across_nodes_chooses_a_role_and_outlasts_the_provider() {
    let many: Vec<_> = (0..600).map(|n| format!("{n:036}")).collect();
    let groups: Vec<_> = many.iter().map(String::as_str).chain(["admins", "shop"]).collect();
    let accounts = [("admin", &groups[..]), ("member", &["shop"])];
    let Some(provider) = required(IdentityProvider::start(&accounts), NEEDED) else { return };
    let cluster = Builder::new(crate::FLOTILLA, 2).config(&provider.config()).start();
    let [first, second] = [0, 1].map(|node| cluster.node(node).client());
    create_role(&cluster, &provider, "admins", "admins");
    create_role(&cluster, &provider, "shop", "shop");
    let page = first.get("/console/sign-in?next=/console/repositories").text();
    assert!(page.contains(">Sign in with single sign-on</a>"), "{page}");
    let link = values_after(&page, "accent\" href=\"").remove(0);

    let flow = Flow::begin(&first, &link);
    let choice = flow.at(&second).get(&flow.callback(&provider, Some("admin")));
    let (action, offered) = (values_after(&choice.text(), "action=\"").remove(0), tickets(&choice));
    assert_eq!((choice.header("set-cookie"), offered.len()), (None, 2), "{}", choice.text());
    let entered = post(&flow.at(&first), &action, &[("ticket", &offered[0])]);
    assert_eq!(entered.header("location"), Some("/console/repositories"));
    assert!(entered.headers.iter().any(|(_, value)| value.starts_with("flotilla_sign_on=;")));
    let admin = second.clone().with("Cookie", &cookie(&entered));
    let page = admin.get("/console/repositories").text();
    assert!(page.contains("<strong>admin@example.com</strong> <small>as admins on"), "{page}");
    assert_refused(&post(&first, &action, &[("ticket", &offered[1])]), 403, "This sign-in has expired");

    let flow = Flow::begin(&second, "/console/sso");
    let session = cookie(&flow.at(&first).get(&flow.callback(&provider, Some("member"))));
    let member = first.clone().with("Cookie", &session);
    assert_eq!(member.get("/console").header("location"), Some("/console/repositories"));
    // A running session is replaced only by a choice, even if there is one role.
    let flow = Flow::begin(&member, "/console/sso");
    let switching = first.clone().with("Cookie", &format!("{session}; {}", flow.cookie));
    let choice = switching.get(&flow.callback(&provider, Some("member")));
    assert_eq!((choice.header("set-cookie"), tickets(&choice).len()), (None, 1));

    wait_for("both sign-ins to be audited", WAIT_TIMEOUT, || sign_in_records(&cluster, "DONE").len() == 2);
    let record = sign_in_records(&cluster, "DONE").remove(0);
    assert!(record["principal"].as_str().unwrap().contains(":assumed-role/shop/member@example.com~"), "{record}");
    assert_eq!(record["resource"], format!("{}:member", provider.issuer().replace("http://", "oidc-provider/")));

    let flow = Flow::begin(&first, "/console/sso");
    let callback = flow.callback(&provider, Some("member"));
    drop(provider);
    for _ in 0..11 {
        assert_refused(&flow.at(&first).get(&callback), 503, "The identity provider cannot be used");
    }
    cookie(&sign_in(&first, &cluster.aws(0)));
    let token = values_after(&member.get("/console/repositories").text(), "name=\"csrf\" value=\"").remove(0);
    let signed_out = post(&member, "/console/sign-out", &[("csrf", &token)]);
    assert_eq!(signed_out.header("location"), Some("/console/sign-in?done=signed-out"));
    assert!(member.get("/console/repositories").header("location").unwrap().starts_with("/console/sign-in"));
}

#[test]
fn each_refusal_names_its_cause_and_starts_no_session() {
    let accounts = [("member", &["shop", "depot"][..]), ("guest", &["<i>visitors</i>"])];
    let Some(provider) = required(IdentityProvider::start(&accounts), NEEDED) else { return };
    let ((client_id, secret), file) = (CONFIDENTIAL_CLIENT, NamedTempFile::new().unwrap());
    let (issuer, path) = (provider.issuer(), file.path().display());
    let config =
        format!("[[access.oidc]]\nissuer = '{issuer}'\nclient_id = '{client_id}'\nclient_secret_file = '{path}'");
    fs::write(&file, "another secret\n").unwrap();
    let cluster = Builder::new(crate::FLOTILLA, 1).config(&config).start();
    let node = cluster.node(0).client();
    create_role(&cluster, &provider, "depot", "depot");
    create_role(&cluster, &provider, "shop", "shop");
    let begin = || Flow::begin(&node, "/console/sso");
    let finish = |flow: Flow, account| flow.at(&node).get(&flow.callback(&provider, account));
    assert_refused(&finish(begin(), Some("member")), 403, "invalid_client");
    fs::write(&file, format!("{secret}\r\n")).unwrap();

    assert_refused(&finish(begin(), Some("guest")), 403, "<code>&#60;i&#62;visitors&#60;/i&#62;</code>");
    assert_refused(&finish(begin(), None), 403, "The person &#60;b&#62;cancelled&#60;/b&#62; (access_denied)");
    for (parameter, reason) in [("&nonce=", "another sign-in"), ("&code_challenge=", "invalid_grant")] {
        let mut flow = begin();
        flow.url = flow.url.replace(parameter, &format!("{parameter}x"));
        assert_refused(&finish(flow, Some("member")), 403, reason);
    }
    let flow = begin();
    let (browser, callback) = (flow.at(&node), flow.callback(&provider, Some("member")));
    assert_refused(&node.get(&callback), 403, "This sign-in has expired");
    assert_refused(&begin().at(&node).get(&callback), 403, "This sign-in has expired");
    assert_refused(&browser.get(&callback.replace("iss=", "iss=x")), 403, "another sign-in");
    assert!(!browser.get("/console/callback?error=forged").text().contains("forged"));
    let offered = tickets(&browser.get(&callback));
    assert_refused(&browser.get(&callback), 403, "invalid_grant");

    let choose = |browser: &Client, at: usize| post(browser, "/console/sso", &[("ticket", &offered[at])]);
    assert_refused(&choose(&begin().at(&node), 0), 403, "This sign-in has expired");
    assert_refused(&choose(&browser.clone().with("Sec-Fetch-Site", "cross-site"), 0), 403, "another site");
    iam(&cluster, "DeleteRole", &json!({"RoleName": "depot"}));
    create_role(&cluster, &provider, "depot", "others");
    assert_refused(&choose(&browser, 0), 403, "The role was changed");
    cookie(&choose(&browser, 1));

    let denied = sign_in_records(&cluster, "DENIED");
    assert!(denied[0]["principal"].as_str().unwrap().contains(":federated-user/guest@example.com~"), "{denied:?}");
    assert_eq!((denied.len(), sign_in_records(&cluster, "WRONG_KEY").len()), (1, 9));
}
