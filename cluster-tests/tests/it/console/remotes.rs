//! Tests the console's forms for remotes and for rules that name them, and its pages about migrations.

use cluster_tests::{Image, Upstream, cluster::Builder, upstream::Auth, wait_for};
use serde_json::json;

use super::{
    opened::{Opened, page, session, words},
    sessions::values_after,
};
use crate::support::common::WAIT_TIMEOUT;

const LIST: &str = "/registry/replication";

#[test]
fn a_remote_is_added_and_removed_and_an_edit_keeps_the_rest_of_its_rule() {
    let registry = Upstream::with_auth(Auth::Basic { user: "robot".into(), password: "right".into() });
    let cluster = Builder::new(crate::FLOTILLA, 1).upstream("quay.io", &registry).start();
    let (root, session) = (cluster.aws(0), session(&cluster, &cluster.aws(0)));
    let rule = |prefix: &str| {
        json!([{
            "destinations": [
                {"region": "eu-west-1", "registryId": "222222222222"},
                {"region": "eu-west-1", "registryId": "333333333333"},
            ],
            "repositoryFilters": [
                {"filter": prefix, "filterType": "PREFIX_MATCH"}, {"filter": "v*", "filterType": "TAG_MATCH"},
            ],
            "deleteReplication": {"enabled": true},
        }])
    };
    let rules = || root.ecr("DescribeRegistry", &json!({}))["replicationConfiguration"]["rules"].clone();
    root.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": rule("prod/")}}));
    assert!(words(&page(&session, LIST)).contains("nothing is sent there"));

    let typed = [
        ("name", "dr"),
        ("host", "quay.io"),
        ("credentialArn", "new"),
        ("username", "robot"),
        ("accessToken", "right"),
    ];
    let add = || Opened::new(&session, &format!("{LIST}/remotes/create"));
    add().refused(&typed, 400, "any 12 digits");
    let typed = [&typed[..], &[("registryId", "222222222222")]].concat();
    add().save(&typed);
    add().refused(&typed, 400, "exists already");
    assert_eq!(root.flotilla("CheckRemote", &json!({"name": "dr"}))["isValid"], true);
    assert!(words(&page(&session, "/registry/secrets")).contains("remote/dr remote dr"));

    let edit = || {
        let fingerprint = values_after(&page(&session, LIST), "/edit?rule=").remove(0);
        Opened::new(&session, &format!("{LIST}/edit?rule={fingerprint}"))
    };
    edit().refused(&[("destinations", "us-east-1")], 400, "has every tag");
    edit().save(&[("repositoryFilters", "team/")]);
    assert_eq!(rules(), rule("team/"));
    edit().save(&[("destinations", "222222222222/eu-west-1")]);
    assert_eq!(rules()[0]["destinations"], json!([{"region": "eu-west-1", "registryId": "222222222222"}]));
    let listed = words(&page(&session, LIST));
    assert!(listed.contains("remote dr Deletions follow. team/ Tags for remotes: v*"), "{listed}");
    assert!(listed.contains("dr quay.io Up to date") && !listed.contains("nothing is sent"), "{listed}");

    Opened::new(&session, &format!("{LIST}/remotes/delete?remote=dr")).save(&[]);
    assert_eq!(root.flotilla("DescribeRemotes", &json!({}))["remotes"], json!([]));
}

#[test]
fn a_migration_is_started_shown_with_its_notes_and_stopped() {
    let source = Upstream::start();
    source.put("app", "v1", &Image::oci(1, &[100]));
    let cluster = Builder::new(crate::FLOTILLA, 1).upstream("quay.io", &source).start();
    let (root, session) = (cluster.aws(0), session(&cluster, &cluster.aws(0)));
    let open = || Opened::new(&session, "/registry/migrations/create");
    let typed = [("host", "quay.io"), ("repositories", "app\r\nabsent"), ("intervalSeconds", "1h")];
    open().refused(&[&typed[..], &[("mode", "--dry-run")]].concat(), 400, "must not be given for a dry run");
    assert!(open().command(&typed).contains("app absent | flotilla migrate quay.io --every 1h --file -"));
    open().save(&typed);
    open().refused(&typed, 400, "There is such a migration");
    let migrations = || root.flotilla("DescribeMigrations", &json!({}))["migrations"].clone();
    let listed = || words(&page(&session, "/registry/migrations"));
    wait_for("the end of the run", WAIT_TIMEOUT, || !listed().contains("In progress"));
    assert!(listed().contains("quay.io Copy, every 1 hour Incomplete 2 of 2 1 of 1 copied"), "{}", listed());
    let id = migrations()[0]["migrationId"].as_str().unwrap().to_owned();
    let shown = words(&page(&session, &format!("/registry/migrations/show?id={id}")));
    assert!(shown.contains("Failure absent") && shown.contains("Stop migration"), "{shown}");
    Opened::new(&session, &format!("/registry/migrations/delete?id={id}")).save(&[]);
    assert_eq!(migrations(), json!([]));
}
