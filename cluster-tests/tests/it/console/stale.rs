//! Tests over plain HTTP that forms refuse a stale save and a second submit.

use std::thread;

use cluster_tests::{Client, Cluster, Image, Upstream, cluster::Builder, http::Response, upstream::Auth};
use serde_json::{Value, json};

use super::{
    refusals::session,
    sessions::{post, values_after},
};
use crate::{
    access::upstream_credentials::signed_in,
    support::common::{APP, DOCKER_HUB, manifest_path, pull},
};

const POLICY: &str = "/console/registry/permissions";
const STALE: &str = "somebody changed this after you opened the form";
const REPEATED: &str = "already submitted";

/// A form as a browser has received it.
struct Opened {
    path: String,
    page: String,
}

impl Opened {
    fn new(session: &Client, path: &str) -> Self {
        Self { path: path.to_owned(), page: session.get(path).text() }
    }

    /// Submits the form with these values. Every other field keeps the value that it had when the form was opened.
    fn submit(&self, session: &Client, typed: &[(&str, &str)]) -> Response {
        let form = &self.page[self.page.find("class=\"editor\"").expect(&self.page)..];
        let hidden = form.split("<input type=\"hidden\"").skip(1);
        let hidden = hidden.map(|it| [" name=\"", " value=\""].map(|key| values_after(it, key).remove(0)));
        let hidden: Vec<_> = hidden.map(|[name, value]| (name, value.replace("&#34;", "\""))).collect();
        let hidden = || hidden.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let untouched = hidden().filter_map(|(name, value)| Some((name.strip_prefix("was.")?, value)));
        let untouched = untouched.filter(|(name, _)| typed.iter().all(|(other, _)| other != name));
        post(session, &self.path, &hidden().chain(untouched).chain(typed.iter().copied()).collect::<Vec<_>>())
    }

    /// Asserts that the submission is refused for the reason `why`, and returns the form that the answer has.
    #[track_caller]
    fn refused(&self, session: &Client, typed: &[(&str, &str)], why: &str) -> Self {
        let answer = self.submit(session, typed);
        assert!(answer.status == 409 && answer.text().contains(why), "{}: {}", answer.status, answer.text());
        Self { path: self.path.clone(), page: answer.text() }
    }
}

fn policy(sid: &str) -> String {
    let deny = json!({"Sid": sid, "Effect": "Deny", "Principal": "*", "Action": "ecr:PutImage", "Resource": "*"});
    json!({"Version": "2012-10-17", "Statement": [deny]}).to_string()
}

fn start() -> (Cluster, Client) {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let session = session(&cluster, &cluster.aws(0));
    (cluster, session)
}

#[test]
fn a_stale_save_is_refused_until_the_user_has_seen_the_change() {
    let (cluster, session) = start();
    let root = cluster.aws(0);
    let stored = || root.ecr("GetRegistryPolicy", &json!({}))["policyText"].to_string();
    root.ecr("PutRegistryPolicy", &json!({"policyText": policy("Old")}));
    let [untouched, edited] = [POLICY; 2].map(|path| Opened::new(&session, path));
    let delete = Opened::new(&session, &format!("{POLICY}/delete"));
    root.ecr("PutRegistryPolicy", &json!({"policyText": policy("Theirs")}));

    let again = untouched.refused(&session, &[], STALE);
    assert!(again.page.contains("Theirs") && !again.page.contains("&#34;Old"), "{}", again.page);
    delete.refused(&session, &[], STALE);
    let mine = policy("Mine");
    let again = edited.refused(&session, &[("policyText", &mine)], STALE);
    assert!(again.page.contains("Theirs") && again.page.contains("Mine"), "{}", again.page);
    assert!(stored().contains("Theirs"));
    assert_eq!(again.submit(&session, &[("policyText", &mine)]).status, 303);
    assert!(stored().contains("Mine"));

    // Of several saves at the same moment, one succeeds.
    let forms = ["A", "B", "C", "D"].map(|sid| (Opened::new(&session, POLICY), policy(sid)));
    let mut statuses = thread::scope(|scope| {
        let save = |(form, text): &(Opened, String)| form.submit(&session, &[("policyText", text)]).status;
        forms.each_ref().map(|form| scope.spawn(move || save(form))).map(|save| save.join().unwrap())
    });
    statuses.sort_unstable();
    assert_eq!(statuses, [303, 409, 409, 409]);

    let app = json!({"repositoryName": "app"});
    root.ecr("CreateRepository", &app);
    let delete = Opened::new(&session, "/console/repository/delete?name=app");
    let settings = Opened::new(&session, "/console/repository/settings?name=app");
    root.ecr("DeleteRepository", &app);
    let gone = settings.submit(&session, &[("tags", "typed = kept")]);
    assert!(gone.status == 404 && gone.text().contains("typed = kept"), "{}", gone.text());
    root.ecr("CreateRepository", &app);
    delete.refused(&session, &[], "created again");
}

#[test]
fn a_second_submit_changes_nothing_on_any_node() {
    let cluster = Builder::new(crate::FLOTILLA, 2).start();
    let root = cluster.aws(0);
    let key = [("accessKeyId", root.access_key_id.as_str()), ("secretAccessKey", root.secret.as_str())];
    let cookie = super::sessions::cookie(&post(&cluster.node(0).client(), "/console/sign-in", &key));
    let [first, second] = [0, 1].map(|node| cluster.node(node).client().with("Cookie", &cookie));
    let count = |listed: &Value| listed.as_array().unwrap().len();

    let create = Opened::new(&first, "/console/repositories/create");
    assert_eq!(create.submit(&first, &[("repositoryName", "app")]).status, 303);
    root.ecr("DeleteRepository", &json!({"repositoryName": "app"}));
    create.refused(&second, &[("repositoryName", "app")], REPEATED);
    assert_eq!(count(&root.ecr("DescribeRepositories", &json!({}))["repositories"]), 0);

    let add = Opened::new(&first, "/console/registry/replication/create");
    let rule = [("destinations", "us-east-1"), ("repositoryFilters", "prod/")];
    assert_eq!(add.submit(&first, &rule).status, 303);
    let again = add.refused(&second, &rule, REPEATED);
    assert_eq!(again.submit(&second, &rule).status, 400, "an equal rule exists");
    assert_eq!(count(&root.ecr("DescribeRegistry", &json!({}))["replicationConfiguration"]["rules"]), 1);

    let create = Opened::new(&first, "/console/identities/keys/create?root=root");
    assert!(create.submit(&first, &[]).text().contains("Copy the secret now"));
    create.refused(&second, &[], REPEATED);
    assert_eq!(count(&root.flotilla("ListAccessKeys", &json!({}))["accessKeys"]), 2);
}

#[test]
fn a_refused_credential_is_named_and_the_rules_form_replaces_its_token() {
    let login = Some(("robot".to_owned(), "right".to_owned()));
    let hub = Upstream::with_auth(Auth::Bearer { login, expires_in_seconds: 300, expired_status: 401 });
    let image = Image::oci(2340, &[100]);
    hub.put("library/app", "latest", &image);
    let cluster = Builder::new(crate::FLOTILLA, 1).upstream(DOCKER_HUB, &hub).start();
    let (root, client) = (cluster.aws(0), signed_in(cluster.node(0)));
    let value = json!({"username": "robot", "accessToken": "wrong"}).to_string();
    let secret = root.secrets("CreateSecret", &json!({"Name": "ecr-pullthroughcache/hush", "SecretString": value}));
    let rule =
        json!({"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": DOCKER_HUB, "credentialArn": secret["ARN"]});
    root.ecr("CreatePullThroughCacheRule", &rule);

    let refused = client.get(&manifest_path(APP, "latest"));
    let text = refused.text();
    assert_eq!((refused.status, &refused.json()["errors"][0]["code"]), (403, &json!("UNAUTHORIZED")), "{text}");
    assert!(text.contains("refuses the credential") && !text.contains("exist") && !text.contains("hush"), "{text}");

    let session = session(&cluster, &root);
    let [mine, stale] = ["/console/registry/cache-rules/edit?prefix=docker-hub"; 2].map(|it| Opened::new(&session, it));
    let replace = |token| [("credentialArn", "replace"), ("username", "robot"), ("accessToken", token)];
    assert_eq!(mine.submit(&session, &replace("right")).status, 303);
    stale.refused(&session, &replace("older"), STALE);
    pull(&client, APP, "latest", &image);
}
