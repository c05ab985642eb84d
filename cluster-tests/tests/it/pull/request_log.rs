//! Tests the access log. Each request produces one line with the caller, the requested resource, the source of the
//! content and the upstream's status.

use std::fs;

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{
    Client, Flotilla, Image, Upstream,
    process::Builder,
    upstream::{Fault, On, Times},
    wait_for_some,
};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    access::robots::Robot,
    support::common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, blob_path, client, manifest_path, pull},
};

/// Fields that every access log line must have.
const REQUIRED_FIELDS: [&str; 11] = [
    "timestamp",
    "level",
    "request_id",
    "node",
    "region",
    "client_ip",
    "method",
    "path",
    "status",
    "bytes",
    "duration_ms",
];

/// Starts a node that has a 1 MiB cache, revalidates tags on every pull, and allows anonymous callers no cache misses.
fn start(folder: &TempDir, hub: &Upstream) -> Flotilla {
    let (data, config) = (folder.path().join("data"), folder.path().join("flotilla.toml"));
    let text = format!(
        "[node]\ndata_dir = \"{}\"\n[upstream.hosts.\"{DOCKER_HUB}\"]\nbase_url = \"{}\"\n[http]\nlisten = \
         [\"127.0.0.1:0\"]\ndrain_delay_seconds = 0\n[access.anonymous]\npull = true\n[limits.anonymous]\n\
         misses_per_minute = 0\n[storage]\nmax_bytes = \"1 MiB\"\nreserve = \"1 MiB\"\n[pull]\nrevalidate_after_seconds = 0\nrevalidate_wait_seconds = 60\n[log]\nformat = \
         \"json\"\n",
        data.display(),
        hub.url()
    );
    fs::write(&config, text).unwrap();
    let flotilla = Builder::new(crate::FLOTILLA).data(&data).serve(&config).arg("--init").start();
    flotilla.run(&["rule", "add", "docker-hub", "--mirror"]);
    flotilla
}

fn as_robot(flotilla: &Flotilla, robot: &Robot) -> Client {
    let basic = BASE64_STANDARD.encode(format!("{}:{}", robot.id, robot.secret));
    client(flotilla).with("Authorization", &format!("Basic {basic}"))
}

/// Waits for the access log line of request `id` and returns it. Asserts that there is exactly one, with all required
/// fields.
#[track_caller]
fn line(flotilla: &Flotilla, id: &str) -> Value {
    let lines = || -> Vec<Value> {
        let log = flotilla.log();
        let lines = log.iter().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.filter(|line| line["request_id"] == id && line["target"] == "flotilla::access").collect()
    };
    let found =
        wait_for_some("the line of the request", WAIT_TIMEOUT, || Some(lines()).filter(|found| !found.is_empty()));
    assert_eq!(found.len(), 1, "{found:?}");
    for field in REQUIRED_FIELDS {
        assert!(!found[0][field].is_null(), "no {field} in {:#}", found[0]);
    }
    found[0].clone()
}

/// Sends a GET request and returns the response status and the request's access log line.
#[track_caller]
fn get_logged(flotilla: &Flotilla, client: &Client, path: &str) -> (u16, Value) {
    let answer = client.get(path);
    (answer.status, line(flotilla, answer.header("x-request-id").unwrap()))
}

#[track_caller]
fn assert_fields(line: &Value, fields: &[(&str, &str)]) {
    for (field, wanted) in fields {
        let found = match &line[*field] {
            Value::String(text) => text.clone(),
            Value::Null => String::new(),
            other => other.to_string(),
        };
        assert_eq!(found, *wanted, "{field} of {line:#}");
    }
}

#[test]
fn each_request_logs_its_caller_resource_source_and_upstream_status() {
    let (hub, folder) = (Upstream::start(), TempDir::new().unwrap());
    let (small, large) = (Image::oci(130, &[1000]), Image::oci(131, &[3 * MIB]));
    hub.put("library/app", "latest", &small);
    hub.put("library/large", "latest", &large);
    let flotilla = start(&folder, &hub);
    let robot = Robot::create(&flotilla, "ci", &["--repositories", "docker-hub/library/*"]);
    let (robot_client, anonymous) = (as_robot(&flotilla, &robot), client(&flotilla));
    let arn = "arn:aws:iam::000000000000:user/ci";

    // The first pull comes from a client that uses the node as a mirror.
    let mirrored = "/v2/library/app/manifests/latest";
    let (status, first) = get_logged(&flotilla, &robot_client, &format!("{mirrored}?ns=docker.io"));
    assert_eq!(status, 200);
    assert_fields(&first, &[("principal", arn), ("client_ip", "127.0.0.1"), ("method", "GET"), ("path", mirrored)]);
    assert_fields(&first, &[("ns", DOCKER_HUB), ("repository", APP), ("reference", "latest"), ("status", "200")]);
    assert_fields(&first, &[("source", "upstream"), ("upstream_status", "200"), ("error", "")]);
    assert_eq!(first["bytes"], small.manifest.len());
    assert!(first["ttfb_ms"].is_u64(), "{first:#}");

    // Fetch the blobs from the upstream, so that later requests are served locally.
    pull(&robot_client, APP, "latest", &small);
    // Retry, because the client can receive the last byte shortly before the fill is marked complete.
    let cached = wait_for_some("the layer to be held", WAIT_TIMEOUT, || {
        let (_, line) = get_logged(&flotilla, &anonymous, &blob_path(APP, &small.layers()[0]));
        Some(line).filter(|line| line["source"] == "local")
    });
    assert_fields(&cached, &[("principal", "anonymous"), ("source", "local"), ("upstream_status", ""), ("ns", "")]);

    // A layer that is larger than the cache is passed through.
    let big = "docker-hub/library/large";
    assert_eq!(get_logged(&flotilla, &robot_client, &manifest_path(big, "latest")).0, 200);
    let (status, passed) = get_logged(&flotilla, &robot_client, &blob_path(big, &large.layers()[0]));
    assert_eq!(status, 200);
    assert_fields(&passed, &[("source", "passthrough"), ("upstream_status", "200"), ("repository", big)]);
    assert_eq!(passed["bytes"], large.layers()[0].len());

    // A cached image is served although the upstream fails.
    hub.fault(On::manifests(), Times::Always, Fault::status(503));
    let (status, stale) = get_logged(&flotilla, &robot_client, &manifest_path(APP, "latest"));
    assert_eq!(status, 200);
    assert_fields(&stale, &[("source", "local"), ("upstream_status", "503")]);
    hub.heal();

    // Check three failures: access denied, rate limited, and refused by the upstream.
    let (status, denied) = get_logged(&flotilla, &robot_client, &manifest_path("docker-hub/team/app", "v1"));
    assert_eq!(status, 403);
    assert_fields(
        &denied,
        &[("principal", arn), ("repository", "docker-hub/team/app"), ("source", ""), ("upstream_status", "")],
    );
    assert!(denied["error"].as_str().unwrap().contains("ecr:BatchGetImage"), "{denied:#}");
    let (status, limited) = get_logged(&flotilla, &anonymous, &manifest_path("docker-hub/library/other", "v1"));
    assert_eq!(status, 429);
    assert_fields(
        &limited,
        &[("principal", "anonymous"), ("repository", "docker-hub/library/other"), ("upstream_status", "")],
    );
    assert!(!limited["error"].is_null(), "{limited:#}");
    hub.fault(On::manifests(), Times::Always, Fault::status(403));
    let (status, refused) = get_logged(&flotilla, &robot_client, &manifest_path("docker-hub/library/closed", "v1"));
    assert_eq!(status, 403);
    assert_fields(&refused, &[("upstream_status", "403")]);

    // Neither the query of a token request nor a password in a header may appear in the log.
    let (status, token) =
        get_logged(&flotilla, &robot_client, &format!("/v2/token?service=x&scope=repository:{APP}:pull"));
    assert_eq!(status, 200);
    assert_fields(&token, &[("principal", arn), ("path", "/v2/token")]);
    let wrong = BASE64_STANDARD.encode(format!("{}:a-wrong-password", robot.id));
    let wrong = anonymous.with("Authorization", &format!("Basic {wrong}"));
    assert_eq!(get_logged(&flotilla, &wrong, "/v2/").0, 401);
    let log = flotilla.log().join("\n");
    let basic = BASE64_STANDARD.encode(format!("{}:{}", robot.id, robot.secret));
    for secret in [robot.secret.as_str(), &basic, "a-wrong-password", "Basic ", "scope=", "ns=docker.io"] {
        assert!(!log.contains(secret), "the log has '{secret}'");
    }
}
