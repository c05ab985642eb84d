//! Fetching, checking and replacing the databases.

use std::process::Command;

use cluster_tests::{
    Content, Image,
    clients::{Python, required, run},
    scanning::{Advisories, DATABASE_NAME, artifact, images},
    wait_for, wait_for_some,
};
use serde_json::json;

use super::fixture::{DATABASE, Fixture, assert_status, ended, ids, status};
use crate::support::{
    common::{WAIT_TIMEOUT, manifest_path},
    push,
};

#[test]
fn a_database_that_is_empty_broken_or_older_is_never_used() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    fixture.publisher.put(DATABASE_NAME, "2", &Advisories::default().artifact(30));
    let found = fixture.scan("team/app", &images::with_old_glibc(1));
    assert_status(&found, "FAILED", "There is no vulnerability database.");
    assert_status(&found, "FAILED", "it has no advisory");

    // The failed scan is repeated when a usable database arrives.
    fixture.publish(&Advisories::common().artifact(100));
    wait_for("the scan to succeed", WAIT_TIMEOUT, || status(&ended(&fixture.aws(), "team/app")) == "COMPLETE");
    assert!(fixture.run("status").1.contains("warning: The vulnerability database is 4 days old"));

    let (in_use, file) = (fixture.scanning(0)["databaseUpdatedAt"].clone(), Advisories::common().to_file());
    for (database, reason) in [
        (artifact("trivy.db", file[..3 * 4096].to_vec(), 2, 1), "Trivy failed"),
        (artifact("../trivy.db", file, 2, 1), "has no file trivy.db"),
        (Advisories::common().artifact(200), "not after the one in use"),
    ] {
        fixture.publish(&database);
        let scanning = wait_for_some(reason, WAIT_TIMEOUT, || {
            Some(fixture.scanning(0)).filter(|scanning| scanning["scanners"][0]["problem"].to_string().contains(reason))
        });
        assert_eq!(scanning["databaseUpdatedAt"], in_use);
    }
    assert_eq!(ids(&fixture.scan("team/other", &images::with_old_glibc(2))), ["CVE-2023-4911"]);
}

#[test]
fn the_second_source_provides_the_first_database_and_newer_ones_while_the_first_source_fails() {
    let Some(mut fixture) = Fixture::start(1, "") else { return };
    fixture.publisher.untag(DATABASE_NAME, "2");
    fixture.fallback.put(DATABASE_NAME, "2", &Advisories::common().artifact(9));
    assert_eq!(ids(&fixture.scan("team/app", &images::with_old_glibc(1))), ["CVE-2023-4911"]);
    fixture.publish(&Advisories::common().artifact(5));
    wait_for("the first source's database", WAIT_TIMEOUT, || fixture.run("status").1.contains("database 5h old"));

    fixture.publisher.off();
    fixture.fallback.put(DATABASE_NAME, "2", &Advisories::common().artifact(1));
    for rule in ["flotilla-scanning", "flotilla-scanning/fallback"] {
        fixture.must(&format!("rule set {rule} --revalidate-after 1"));
    }
    wait_for("the cached tag to become stale", WAIT_TIMEOUT, || {
        push::root(&fixture.cluster, 0).get(&manifest_path(DATABASE, "2"));
        fixture.cluster.sum("flotilla_pulls_total", &[r#"result="stale""#]) > 0.0
    });
    // A node looks for a database when it starts, and then once a minute.
    fixture.cluster.kill(0);
    fixture.cluster.restart(0);
    wait_for("the second source's database", WAIT_TIMEOUT, || fixture.run("status").1.contains("database 1h old"));
    assert_eq!(fixture.publisher.count("GET", "trivy-java-db/manifests/1"), 0, "no image has needed the Java index");
}

/// Writes two JAR files, of which only the first names its artifact, and a Java index that knows the second's hash.
const JAVA_FILES: &str = r#"
import hashlib, sqlite3, zipfile
with zipfile.ZipFile('named.jar', 'w') as jar:
    jar.writestr('META-INF/maven/a/b/pom.properties',
                 'groupId=org.apache.logging.log4j\nartifactId=log4j-core\nversion=2.14.0\n')
with zipfile.ZipFile('bare.jar', 'w') as jar:
    jar.writestr('Main.class', 'x')
index = sqlite3.connect('trivy-java.db')
index.execute('CREATE TABLE artifacts(id INTEGER PRIMARY KEY, group_id TEXT, artifact_id TEXT)')
index.execute('CREATE TABLE indices(artifact_id INTEGER, version TEXT, sha1 BLOB, archive_type TEXT)')
index.execute("INSERT INTO artifacts VALUES (1, 'org.apache.logging.log4j', 'log4j-core')")
sha1 = hashlib.sha1(open('bare.jar', 'rb').read()).digest()
index.execute("INSERT INTO indices VALUES (1, '2.13.0', ?, 'jar')", [sha1])
index.commit()
"#;

#[test]
fn only_enhanced_scanning_fetches_the_java_index() {
    let Some(python) = required(Python::find(), "the aws command line and boto3") else { return };
    let Some(fixture) = Fixture::start(1, "") else { return };
    let folder = tempfile::tempdir().unwrap();
    run(Command::new(python.programs().join("python3")).args(["-c", JAVA_FILES]).current_dir(folder.path()));
    let read = |name: &str| std::fs::read(folder.path().join(name)).unwrap();
    fixture.publisher.put("aquasecurity/trivy-java-db", "1", &artifact("trivy-java.db", read("trivy-java.db"), 1, 1));
    let jars = Content::files(&["named.jar", "bare.jar"].map(|name| (name, 0o644, read(name).into())));
    fixture.aws().ecr("CreateRepository", &json!({"repositoryName": "manual"}));
    fixture.push("manual", &Image::of_layers(1, vec![images::debian("12.1", &[images::OLD_GLIBC]), jars]));
    let search = "image affected --package org.apache.logging.log4j:log4j-core --exact --scan --wait";
    let text = fixture.must(search);
    assert!(text.contains("2.14.0") && text.contains("1 image not searched") && text.contains("Java index"), "{text}");
    assert_eq!(status(&ended(&fixture.aws(), "manual")), "COMPLETE");
    assert_eq!(fixture.publisher.count("GET", "trivy-java-db/manifests/1"), 0);

    fixture.use_enhanced("CONTINUOUS_SCAN");
    wait_for("the bare JAR to be recognised", WAIT_TIMEOUT, || fixture.must(search).contains("2.13.0"));
}

#[test]
fn a_site_without_a_network_pushes_the_database_and_may_add_the_java_index() {
    let Some(python) = required(Python::find(), "the aws command line and boto3") else { return };
    let Some(mut fixture) = Fixture::start(1, "") else { return };
    let folder = tempfile::tempdir().unwrap();
    run(Command::new(python.programs().join("python3")).args(["-c", JAVA_FILES]).current_dir(folder.path()));
    let read = |name: &str| std::fs::read(folder.path().join(name)).unwrap();
    let jars = Content::files(&["named.jar", "bare.jar"].map(|name| (name, 0o644, read(name).into())));
    let image = |seed| Image::of_layers(seed, vec![jars.clone()]);
    let root = push::root(&fixture.cluster, 0);
    fixture.aws().ecr("CreateRepository", &json!({"repositoryName": DATABASE}));
    push::image(&root, DATABASE, "2", &Advisories::common().artifact(1));
    fixture.use_enhanced("SCAN_ON_PUSH");
    assert_eq!(ids(&fixture.scan("team/without", &image(1))), ["CVE-2021-44228"]);
    let (code, text) = fixture.run("image scan team/without --wait");
    assert!(code == 0 && text.contains("Its JARs went unchecked"), "{text}");
    fixture.must("repository gate team/without --severity high --refuse-unchecked --accept CVE-2021-44228");
    let (code, text) = fixture.run("image scan team/without --fail-on critical");
    assert!(code == 1 && text.contains("not fully scanned: Its JARs went unchecked"), "{text}");
    assert_eq!(root.get(&manifest_path("team/without", "latest")).status, 429);

    let java = "flotilla-scanning/trivy-java-db";
    fixture.aws().ecr("CreateRepository", &json!({"repositoryName": java}));
    push::image(&root, java, "1", &artifact("trivy-java.db", b"no database".to_vec(), 1, 2));
    wait_for("the damaged index to be refused", WAIT_TIMEOUT, || {
        fixture.scanning(0)["scanners"][0]["problem"].to_string().contains("Trivy cannot read the Java index")
    });
    push::image(&root, java, "1", &artifact("trivy-java.db", read("trivy-java.db"), 1, 1));
    assert_eq!(ids(&fixture.scan("team/with", &image(2))), ["CVE-2021-44228"; 2]);

    wait_for("the first image to be scanned again", WAIT_TIMEOUT, || {
        ids(&ended(&fixture.aws(), "team/without")).len() == 2
    });
    fixture.must("image scan team/without --fail-on critical");
    assert_eq!(root.get(&manifest_path("team/without", "latest")).status, 200);

    fixture.cluster.kill(0);
    fixture.cluster.restart(0);
    assert_eq!(ids(&fixture.scan("team/restarted", &image(3))), ["CVE-2021-44228"; 2]);
    assert!(fixture.publisher.requests().is_empty() && fixture.fallback.requests().is_empty());
}
