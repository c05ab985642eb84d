//! Tests over plain HTTP what protects a session, and what a session may see.

use std::collections::BTreeSet;

use cluster_tests::{Client, Cluster, Image, aws::Aws, cluster::Builder, http::Response, wait_for, wait_for_some};
use serde_json::{Value, json};

use super::fixture::{TEAM, user};
use crate::{
    node::serve::ServeFixture,
    support::{common::WAIT_TIMEOUT, push},
};

const CREATE: &str = "/console/repositories/create";

pub fn post(client: &Client, path: &str, fields: &[(&str, &str)]) -> Response {
    let body = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    client.request("POST", path, &[("Content-Type", "application/x-www-form-urlencoded")], body.as_bytes())
}

fn sign_in_at(client: &Client, path: &str, key: &Aws) -> Response {
    post(client, path, &[("accessKeyId", &key.access_key_id), ("secretAccessKey", &key.secret)])
}

pub fn sign_in(client: &Client, key: &Aws) -> Response {
    sign_in_at(client, "/console/sign-in", key)
}

/// Returns the `name=value` of the cookie that a successful sign-in sets.
#[track_caller]
pub fn cookie(answer: &Response) -> String {
    assert_eq!(answer.status, 303, "{}", answer.text());
    answer.header("set-cookie").unwrap().split(';').next().unwrap().to_owned()
}

#[track_caller]
fn assert_no_session(answer: &Response, status: u16) {
    assert_eq!((answer.status, answer.header("set-cookie")), (status, None), "{}", answer.text());
}

/// Returns the values that follow `start` in a page, each up to the next quotation mark.
pub fn values_after(page: &str, start: &str) -> Vec<String> {
    let values = page.split(start).skip(1).filter_map(|rest| rest.split('"').next());
    values.map(|value| value.replace("&#38;", "&").replace("&amp;", "&")).collect()
}

fn csrf_token(session: &Client) -> String {
    values_after(&session.get(CREATE).text(), "name=\"csrf\" value=\"").remove(0)
}

fn is_signed_in(session: &Client) -> bool {
    let answer = session.get(CREATE);
    assert!(answer.status == 200 || answer.header("location").unwrap().starts_with("/console/sign-in"));
    answer.status == 200
}

fn repositories(cluster: &Cluster) -> Value {
    cluster.aws(0).ecr("DescribeRepositories", &json!({}))["repositories"].take()
}

/// Starts a node that takes each client's address and scheme from the `X-Forwarded-` headers.
fn behind_proxy() -> Cluster {
    Builder::new(crate::FLOTILLA, 1).http("drain_delay_seconds = 0\ntrusted_proxies = [\"127.0.0.1/32\"]").start()
}

fn forwarded(client: Client, address: &str, scheme: &str) -> Client {
    client.with("X-Forwarded-For", address).with("X-Forwarded-Proto", scheme)
}

#[test]
fn a_change_needs_the_token_of_its_session_and_the_origin_of_the_console() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (node, root) = (cluster.node(0).client(), cluster.aws(0));
    let [session, other] = [(); 2].map(|()| node.clone().with("Cookie", &cookie(&sign_in(&node, &root))));
    let token = csrf_token(&session);
    let create = |client: &Client, token: &str| {
        post(client, CREATE, &[("csrf", token), ("repositoryName", "app"), ("imageTagMutability", "MUTABLE")])
    };
    assert_eq!(post(&session, CREATE, &[("repositoryName", "app")]).status, 403);
    for wrong in ["", "wrong", &csrf_token(&other)] {
        assert_eq!(create(&session, wrong).status, 403, "{wrong}");
    }
    for (header, value) in [
        ("Sec-Fetch-Site", "cross-site"),
        ("Sec-Fetch-Site", "same-site"),
        ("Origin", "https://other.example"),
        ("Origin", "http://127.0.0.1:1"),
        ("Origin", "null"),
    ] {
        assert_eq!(create(&session.clone().with(header, value), &token).status, 403, "{header}: {value}");
        assert_no_session(&sign_in(&node.clone().with(header, value), &root), 403);
    }
    assert!(create(&node, &token).header("location").unwrap().starts_with("/console/sign-in"));
    session.get(&format!("{CREATE}?csrf={token}&repositoryName=app&intent=save"));
    session.get("/console/sign-out");
    assert_eq!(repositories(&cluster), json!([]));

    assert_eq!(create(&session.with("Origin", cluster.node(0).endpoint()), &token).status, 303);
    assert_eq!(repositories(&cluster)[0]["repositoryName"], "app");
}

#[test]
fn the_cookie_is_confined_to_the_console() {
    let cluster = behind_proxy();
    // This address may not pull anonymously.
    let (node, root) = (forwarded(cluster.node(0).client(), "192.0.2.1", "https"), cluster.aws(0));
    let attributes = |client: &Client| {
        let set = sign_in(client, &root).header("set-cookie").unwrap().to_owned();
        assert!(set.starts_with("flotilla_session=") && !set.contains(&root.secret), "{set}");
        let (age, others): (Vec<_>, Vec<_>) = set.split("; ").skip(1).partition(|it| it.starts_with("Max-Age="));
        assert!((1..=12 * 3600).contains(&age[0]["Max-Age=".len()..].parse::<u32>().unwrap()), "{set}");
        others.join(" ")
    };
    assert_eq!(attributes(&cluster.node(0).client()), "Path=/console HttpOnly SameSite=Lax");
    assert_eq!(attributes(&node), "Path=/console HttpOnly SameSite=Lax Secure");

    root.ecr("CreateRepository", &json!({"repositoryName": "app"}));
    let (cookie, tags) = (cookie(&sign_in(&node, &root)), "/v2/app/tags/list");
    let (session, token) = (node.clone().with("Cookie", &cookie), cookie.split_once('=').unwrap().1);
    assert!(is_signed_in(&session));
    assert_eq!(push::signed_in(node.clone(), &root).get(tags).status, 200);
    let as_password = Aws { access_key_id: "AWS".to_owned(), secret: token.to_owned(), ..root.clone() };
    let as_bearer = node.clone().with("Authorization", &format!("Bearer {token}"));
    for client in [&session, &as_bearer, &push::signed_in(node.clone(), &as_password)] {
        assert_eq!(client.get(tags).status, 401);
    }
    let target = "AmazonEC2ContainerRegistry_V20150921.DescribeRepositories";
    let headers = [("Content-Type", "application/x-amz-json-1.1"), ("X-Amz-Target", target)];
    for path in ["/", "/console"] {
        let answer = session.request("POST", path, &headers, b"{}");
        assert!(answer.status >= 400 && !answer.text().contains("repositoryArn"), "{path}: {}", answer.text());
    }

    for next in ["//other.example", "https://other.example/console", "/v2/", "/console/../v2/", "/console%0D%0Aa:b"] {
        let answer = sign_in_at(&node, &format!("/console/sign-in?next={next}"), &root);
        assert_eq!(answer.header("location"), Some("/console"), "{next}");
    }
    let page = "/console/repository?name=app";
    let form = node.get(page).header("location").unwrap().to_owned();
    assert_eq!(sign_in_at(&node, &form, &root).header("location"), Some(page));
}

#[test]
fn a_session_and_a_link_end_on_all_nodes() {
    let cluster = Builder::new(crate::FLOTILLA, 3).start();
    let (node, key) = (|index: usize| cluster.node(index).client(), user(&cluster, "dev", &["ecr:*"], TEAM));
    let everywhere = |answer: &Response| {
        let sessions = [0, 1, 2].map(|index| node(index).with("Cookie", &cookie(answer)));
        assert!(sessions.iter().all(is_signed_in));
        sessions
    };
    let wait_until_ended = |sessions: &[Client]| {
        wait_for("the session to end", WAIT_TIMEOUT, || !sessions.iter().any(is_signed_in));
    };
    let [first, second] = [0, 1].map(|index| everywhere(&sign_in(&node(index), &key)));
    let signed_out = post(&first[1], "/console/sign-out", &[("csrf", &csrf_token(&first[0]))]);
    assert_eq!(cookie(&signed_out), "flotilla_session=");
    wait_until_ended(&first);
    assert!(second.iter().all(is_signed_in), "the user's other session goes on");
    cluster.node(0).run(&["key", "disable", &key.access_key_id]);
    wait_until_ended(&second);
    assert_no_session(&sign_in(&node(0), &key), 403);

    let link = url::Url::parse(cluster.node(0).run(&["console"]).trim()).unwrap();
    let token = link.query_pairs().find(|(name, _)| name == "token").unwrap().1;
    assert_no_session(&node(0).get(&link[url::Position::BeforePath..]), 200);
    assert!(
        !is_signed_in(&node(0).with("Cookie", &format!("flotilla_session={token}"))),
        "a sign-in link's token must not work as a session"
    );
    let redeem = |index: usize| post(&node(index), "/console/sign-in", &[("token", &token)]);
    everywhere(&redeem(1));
    (0..3).for_each(|index| assert_no_session(&redeem(index), 403));
}

#[test]
fn failed_attempts_lock_out_only_their_own_address() {
    let cluster = behind_proxy();
    let (from, root) = (|address| forwarded(cluster.node(0).client(), address, "https"), cluster.aws(0));
    let wrong = Aws { secret: "wrong".to_owned(), ..root.clone() };
    (0..10).for_each(|_| assert_no_session(&sign_in(&from("192.0.2.1"), &wrong), 403));
    assert_no_session(&sign_in(&from("192.0.2.1"), &root), 429);
    assert_eq!(sign_in(&from("198.51.100.1"), &root).status, 303);
}

#[test]
fn plain_http_from_another_machine_has_no_session_even_if_the_apis_allow_it() {
    let site = ServeFixture::new("trusted_proxies = [\"127.0.0.1/32\"]\nallow_plaintext = true");
    let flotilla = site.builder().arg("--init").start();
    let (over, root) = (|scheme| forwarded(flotilla.client(), "192.0.2.1", scheme), Aws::root(&flotilla));
    assert_eq!(push::signed_in(over("http"), &root).get("/v2/").status, 200);
    let form = over("http").get("/console/sign-in");
    assert!(form.text().contains("not encrypted") && !form.text().contains("secretAccessKey"), "{}", form.text());
    assert_no_session(&sign_in(&over("http"), &root), 403);
    let link = Aws { client: over("http"), ..Aws::root(&flotilla) }.try_flotilla("CreateConsoleLink", &json!({}));
    assert!(format!("{link:?}").contains("refuses to sign in over plain HTTP"), "{link:?}");
    let cookie = cookie(&sign_in(&over("https"), &root));
    assert_eq!(["https", "http"].map(|scheme| is_signed_in(&over(scheme).with("Cookie", &cookie))), [true, false]);
}

#[test]
fn in_a_pod_the_link_leads_to_a_forwarded_port_instead_of_the_pods_name() {
    let site = ServeFixture::new("advertise = [\"https://flotilla-0.flotilla.invalid:5000\"]");
    let flotilla = site.builder().arg("--init").start();
    let console = |variables: &[(&str, &str)]| {
        let mut command = flotilla.command(&["admin", "--data", flotilla.folder().to_str().unwrap(), "console"]);
        let output = command.env_remove("KUBERNETES_SERVICE_HOST").envs(variables.iter().copied()).output().unwrap();
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
    };
    let [link, notes] = console(&[]);
    assert!(link.starts_with("https://flotilla-0.") && !notes.contains("kubectl"), "{link}{notes}");

    let [link, notes] = console(&[("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("HOSTNAME", "flotilla-0")]);
    let token = link.trim().strip_prefix(&format!("{}/console/link?token=", flotilla.endpoint())).expect(&link);
    let port = flotilla.host().rsplit(':').next().unwrap();
    assert!(notes.contains(&format!("`kubectl port-forward pod/flotilla-0 {port}`")), "{notes}");
    let session = cookie(&post(&flotilla.client(), "/console/sign-in", &[("token", token)]));
    assert!(is_signed_in(&flotilla.client().with("Cookie", &session)));
}

#[test]
fn one_setting_turns_the_console_off() {
    let cluster = Builder::new(crate::FLOTILLA, 1).http("drain_delay_seconds = 0\nconsole = false").start();
    let browser = cluster.node(0).client().with("Accept", "text/html");
    for path in ["/console", "/console/sign-in", "/console/assets/console.js"] {
        assert_eq!(browser.get(path).status, 404, "{path}");
    }
    let answer = sign_in(&browser, &cluster.aws(0));
    assert!(answer.status >= 400 && answer.header("set-cookie").is_none(), "{}", answer.text());
    assert!(browser.get("/").text().starts_with("flotilla: a pull through container registry cache"));
}

#[test]
fn a_limited_user_sees_no_other_repository_and_no_link_leads_to_a_refusal() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (node, root) = (cluster.node(0).client(), cluster.aws(0));
    for (seed, name) in (2320..).zip(["team/app", "hidden/ledger"]) {
        root.ecr("CreateRepository", &json!({"repositoryName": name}));
        push::image(&push::root(&cluster, 0), name, "v1", &Image::oci(seed, &[100]));
        cluster.node(0).run(&["image", "block", &format!("{name}:v1"), "--reason", "old"]);
    }
    let session = node.clone().with("Cookie", &cookie(&sign_in(&node, &user(&cluster, "dev", &["ecr:*"], TEAM))));
    let open = |path: &str| {
        let answer = session.get(path);
        assert!(!answer.text().contains("ledger"), "{path}: {}", answer.text());
        answer
    };
    let (mut seen, mut waiting) = (BTreeSet::new(), vec!["/console".to_owned()]);
    while let Some(path) = waiting.pop() {
        if seen.insert(path.clone()) {
            let answer = open(&path);
            assert!([200, 303].contains(&answer.status), "{path}: {}", answer.text());
            let links = values_after(&answer.text(), "<a href=\"");
            let targets = links.into_iter().chain(answer.header("location").map(str::to_owned));
            waiting.extend(targets.filter(|target| target.starts_with("/console")));
        }
    }
    assert!(seen.iter().any(|path| path.starts_with("/console/image/findings?name=team/app")), "{seen:?}");

    // The log is written in order, so this refusal shows that all earlier ones would be in it.
    assert_eq!(session.get("/console/repository?name=hidden/ledger").status, 403);
    let denied = wait_for_some("the refusal to be audited", WAIT_TIMEOUT, || {
        let records = root.flotilla("ListAuditRecords", &json!({"deniedOnly": true}))["auditRecords"].take();
        records.to_string().contains("ledger").then_some(records)
    });
    assert_eq!(denied.as_array().unwrap().len(), 1, "{denied:#}");
    for page in ["cluster", "events", "audit", "repositories/blocks", "registry/replication", "explain?image=team/app"]
    {
        assert_eq!(open(&format!("/console/{page}")).status, 403, "{page}");
    }
    assert_eq!(open("/console/repositories?q=hidden").status, 200);
}
