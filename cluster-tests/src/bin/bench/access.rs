use std::path::Path;

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{Flotilla, Image, Upstream, aws::Aws};

use crate::{
    Effort, load,
    servers::start_with_upstream,
    table::{Bound, Table},
    weigh::{Workload, measure_workloads},
};

pub const REPOSITORY: &str = "docker-hub/library/app";
/// The path of a manifest in [`REPOSITORY`].
pub const MANIFEST: &str = "/v2/docker-hub/library/app/manifests/v1";

/// The label of the baseline: a caller that needs no authentication.
const ANONYMOUS: &str = "no credentials";

/// Authentication may lower the request rate, or raise the CPU cost, by at most 10%.
const MIN_RATE_RATIO: f64 = 0.9;
const MAX_COST_RATIO: f64 = 1.1;

/// Measures HEAD requests for a cached manifest by tag, with each authentication method.
pub fn heads(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (_hub, flotilla) = server_with_cached_manifest(flotilla);
    let callers = callers(&flotilla);
    for (name, authorization) in &callers {
        let client = flotilla.client();
        let client = authorization.iter().fold(client, |client, value| client.with("Authorization", value));
        assert_eq!(client.get(MANIFEST).status, 200, "{name}");
    }
    let address = flotilla.client().address();
    let all: Vec<_> = callers
        .iter()
        .map(|(name, authorization)| {
            let request = load::request("HEAD", address, MANIFEST, authorization.as_deref());
            Workload { name, server: &flotilla, request }
        })
        .collect();
    let (mut rate, mut cost) = measure_workloads("manifest HEAD by tag", &all, effort);
    for (name, _) in callers.iter().filter(|(name, _)| *name != ANONYMOUS) {
        rate.check_relative(name, ANONYMOUS, Bound::MinRatio(MIN_RATE_RATIO));
        cost.check_relative(name, ANONYMOUS, Bound::MaxRatio(MAX_COST_RATIO));
    }
    table.add(rate);
    table.add(cost);
    table.note(
        "The ratios are in the order of the callers, to one without credentials, whom anonymous pull admits."
            .to_owned(),
    );
}

/// Starts an upstream and a server that has cached [`MANIFEST`].
pub fn server_with_cached_manifest(program: &Path) -> (Upstream, Flotilla) {
    let hub = Upstream::start();
    hub.put("library/app", "v1", &Image::oci(1, &[1000]));
    let flotilla = start_with_upstream(program, &hub.url());
    assert_eq!(flotilla.client().get(MANIFEST).status, 200, "the first request must cache the manifest");
    (hub, flotilla)
}

/// Returns the label and the `Authorization` header of each authentication method.
fn callers(flotilla: &Flotilla) -> Vec<(&'static str, Option<String>)> {
    let root = Aws::root(flotilla);
    let key = basic(&root.access_key_id, &root.secret);
    let login = basic("AWS", flotilla.run(&["login-password"]).trim());
    let realm = format!("/v2/token?service=flotilla&scope=repository:{REPOSITORY}:pull");
    let token = flotilla.client().with("Authorization", &key).get(&realm).json();
    let bearer = format!("Bearer {}", token["token"].as_str().expect("a token"));
    let robot = flotilla.run(&["key", "create", "--push", "--name", "ci", "--prefix", "docker-hub", "--json"]);
    let robot: serde_json::Value = serde_json::from_str(&robot).expect("JSON");
    let member = |name: &str| robot["accessKey"][name].as_str().expect("a key");
    vec![
        (ANONYMOUS, None),
        ("Basic, access key", Some(key)),
        ("Basic, login token", Some(login)),
        ("Bearer token", Some(bearer)),
        ("Basic, key of a robot that pushes", Some(basic(member("accessKeyId"), member("secretAccessKey")))),
    ]
}

/// Returns the `Authorization` header value for Basic authentication.
pub fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
}
