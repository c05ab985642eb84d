//! Tests over plain HTTP the pages for teams, robots and keys.

use cluster_tests::{Client, Cluster, aws::Aws, cluster::Builder, http::Response, wait_for};
use serde_json::{Value, json};

use super::sessions::{cookie, post, sign_in, values_after};
use crate::support::common::WAIT_TIMEOUT;

fn session(cluster: &Cluster, key: &Aws) -> Client {
    let node = cluster.node(0).client();
    let cookie = cookie(&sign_in(&node, key));
    node.with("Cookie", &cookie)
}

/// Opens a form, and returns a function that submits its hidden inputs with further fields.
fn open<'a>(session: &'a Client, path: &str) -> impl Fn(&[(&str, &str)]) -> Response + use<'a> {
    let (page, path) = (session.get(path).text(), path.to_owned());
    let hidden = page.split("<input type=\"hidden\"").skip(1);
    let hidden: Vec<_> =
        hidden.map(|it| [" name=\"", " value=\""].map(|key| values_after(it, key).remove(0))).collect();
    move |fields| {
        let hidden = hidden.iter().map(|[name, value]| (name.as_str(), value.as_str()));
        post(session, &path, &hidden.chain(fields.iter().copied()).collect::<Vec<_>>())
    }
}

/// Returns the key that a page shows with its secret.
#[track_caller]
fn shown_key(cluster: &Cluster, answer: &Response) -> Aws {
    let page = answer.text();
    let value = |name: &str| {
        let rest = page.split_once(&format!("<dt>{name}</dt><dd><code>")).unwrap_or_else(|| panic!("{page}")).1;
        rest.split('<').next().unwrap().to_owned()
    };
    Aws { access_key_id: value("Access key"), secret: value("Secret"), ..cluster.aws(0) }
}

fn works(key: &Aws) -> bool {
    key.try_ecr("GetAuthorizationToken", &json!({})).is_ok()
}

fn team(cluster: &Cluster) -> Value {
    serde_json::from_str(&cluster.node(0).run(&["team", "show", "shop", "--json"])).unwrap()
}

#[test]
fn a_team_is_onboarded_and_its_robots_key_is_rotated() {
    // No request reaches this provider, because nobody signs in there.
    let provider = "[[access.oidc]]\nissuer = \"https://127.0.0.1:1\"\nclient_id = \"flotilla\"\n";
    let cluster = Builder::new(crate::FLOTILLA, 1).config(provider).start();
    let admin = session(&cluster, &cluster.aws(0));
    let onboard = open(&admin, "/console/teams/create");
    let fields = [("prefix", "shop"), ("writerGroups", "a, b\r\nc"), ("quota", "1500000"), ("createsRobot", "on")];
    let first = shown_key(&cluster, &onboard(&fields));
    assert!(works(&first));
    assert!(!onboard(&fields).text().contains(&first.secret), "a second submit must not show the secret");
    assert_eq!(team(&cluster)["writers"]["groups"], json!(["a, b", "c"]));
    for wrong in [[("prefix", "shop"), ("writerGroups", "d")], [("prefix", "other"), ("quota", "much")]] {
        assert_eq!(open(&admin, "/console/teams/create")(&wrong).status, 400, "{wrong:?}");
    }

    let saved = open(&admin, "/console/teams/edit?prefix=shop")(&[("writerGroups", "c"), ("quota", "1500000")]);
    assert_eq!(saved.status, 200, "{}", saved.text());
    let changed = team(&cluster);
    assert_eq!((&changed["writers"]["groups"], &changed["limitBytes"]), (&json!(["c"]), &json!(1_500_000)));

    for link in ["teams/delete?prefix=--json", "identities/keys/create?root=root&replaces=--cluster"] {
        assert_eq!(admin.get(&format!("/console/{link}")).status, 400, "{link}");
    }
    let rotate = open(&admin, "/console/identities/keys/create?robot=shop-ci");
    let second = shown_key(&cluster, &rotate(&[("expiresAt", "30")]));
    assert!(works(&first) && works(&second) && team(&cluster)["robots"][0]["expiresAt"].is_number());
    for (action, is_working) in [("disable", false), ("enable", true), ("delete", false)] {
        let path = format!("/console/identities/keys/{action}?id={}", first.access_key_id);
        assert_eq!(open(&admin, &path)(&[]).status, 303, "{action}");
        assert_eq!((works(&first), works(&second)), (is_working, true), "{action}");
    }

    cluster.node(0).run(&["user", "create", "member"]);
    cluster.node(0).run(&["user", "policy", "attach", "member", "shop-read"]);
    let member = shown_key(&cluster, &open(&admin, "/console/identities/keys/create?user=member")(&[]));
    let member = session(&cluster, &member);
    for (path, text) in [
        ("teams", "shop-ci"),
        ("teams/show?prefix=shop", "shop-writers"),
        ("identities/robots", "shop/*"),
        ("identities/robots/show?name=shop-ci", &second.access_key_id),
        ("identities/roles", "shop-writers"),
        ("identities/roles/show?name=shop-writers", "ecr:PutImage"),
        ("identities/users", "member"),
        ("identities/users/show?name=member", "repository/shop/*"),
        ("identities/keys", &second.access_key_id),
    ] {
        let page = admin.get(&format!("/console/{path}")).text();
        assert!(page.contains(text) && !page.contains(&second.secret), "{path}: {page}");
        assert_eq!(member.get(&format!("/console/{path}")).status, 403, "{path}");
    }

    let builder = [("robotName", "builder"), ("access", "push"), ("prefix", "shop/web")];
    let builder = shown_key(&cluster, &open(&admin, "/console/identities/robots/create")(&builder));
    cluster.node(0).run(&["user", "policy", "detach", "member", "shop-read"]);
    let removed = open(&admin, "/console/teams/delete?prefix=shop")(&[]).text();
    assert!(removed.contains("robot builder keeps its access"), "{removed}");
    assert!(works(&builder) && !works(&second));
    assert_eq!(open(&admin, "/console/identities/robots/delete?name=builder")(&[]).status, 303);
    assert!(!works(&builder));
}

#[test]
fn another_accounts_key_is_never_shown_or_rotated_as_roots() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    cluster.node(0).run(&["key", "create", "--for-account", "111111111111"]);
    let admin = session(&cluster, &cluster.aws(0));
    let page = admin.get("/console/identities/keys").text();
    assert!(page.contains("keys/create?account=111111111111") && page.contains("another account"), "{page}");
    assert_eq!(admin.get("/console/identities/keys/create?account=--cluster").status, 400);

    let key = shown_key(&cluster, &open(&admin, "/console/identities/keys/create?account=111111111111")(&[]));
    assert!(works(&key) && key.try_ecr("CreateRepository", &json!({"repositoryName": "app"})).is_err());
    wait_for("the denial's audit record", WAIT_TIMEOUT, || {
        cluster.node(0).run(&["audit", "--denied"]).contains("account 111111111111")
    });
    assert!(admin.get("/console/audit").text().contains("account 111111111111"));
}
