//! A search of the audit log says when it may lack records, whatever its filter.

use std::fs;

use cluster_tests::{Cluster, cluster::Builder};
use serde_json::{Value, json};

use crate::console::sessions::{cookie, sign_in};

fn create(cluster: &Cluster, name: &str) -> f64 {
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": name}));
    let found = cluster.aws(0).flotilla("ListAuditRecords", &json!({"resource": name}));
    found["auditRecords"][0]["time"].as_f64().unwrap()
}

fn names_a_loss(cluster: &Cluster, mut query: Value) -> bool {
    query["action"] = "CreateRepository".into();
    let found = cluster.aws(0).flotilla("ListAuditRecords", &query);
    assert!(found["auditRecords"].as_array().unwrap().iter().all(|record| record["outcome"] == "DONE"), "{found}");
    found["nodesWithLostRecords"] == json!(["n1"])
}

#[test]
fn a_search_of_the_audit_log_names_a_crash_and_deleted_files_but_no_clean_stop() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).start();
    let audit = cluster.node(0).folder().join("audit");
    let restart = |cluster: &mut Cluster, meanwhile: &dyn Fn()| {
        assert!(cluster.node_mut(0).terminate().success());
        meanwhile();
        cluster.restart(0);
        cluster.wait_until_healthy();
    };
    let first = create(&cluster, "first");
    restart(&mut cluster, &|| {});
    assert!(!names_a_loss(&cluster, json!({})));

    // A log whose oldest file has the number 2 has deleted its first one.
    restart(&mut cluster, &|| fs::rename(audit.join("changes.jsonl"), audit.join("changes.jsonl.2")).unwrap());
    let second = create(&cluster, "second");
    for name in ["third", "fourth"] {
        create(&cluster, name);
    }
    assert!(names_a_loss(&cluster, json!({})));
    assert!(!names_a_loss(&cluster, json!({"since": second})) && !names_a_loss(&cluster, json!({"maxResults": 1})));

    cluster.kill(0);
    cluster.restart(0);
    cluster.wait_until_healthy();
    let last = create(&cluster, "last");
    assert!(names_a_loss(&cluster, json!({"since": second})));
    for period in [json!({"since": last}), json!({"since": first + 0.002, "until": first + 0.003})] {
        assert!(!names_a_loss(&cluster, period.clone()), "{period}");
    }
    let notes = cluster.node(0).command(&["audit", "--action", "CreateRepository"]).output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&notes).contains("may have lost lines, or have deleted them to make room: n1"));
    let session = cookie(&sign_in(&cluster.client(0), &cluster.aws(0)));
    let page = cluster.client(0).with("Cookie", &session).get("/console/audit").text();
    assert!(page.contains("may have lost records, or have deleted them to make room: n1."), "{page}");
}
