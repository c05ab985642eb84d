//! The web console's pages on a node with very many repositories and findings, relative to a nearly empty node.

use std::{fmt::Write, path::Path, time::Instant};

use cluster_tests::{Client, Image, Rng, aws::Aws, scanning::Advisories};
use serde_json::{Value, json};

use crate::{
    Effort,
    access::REPOSITORY,
    cluster::filling,
    scanning::{Node, PACKAGES, packages},
    table::{Row, Table, median},
};

const TARGET_MS: f64 = 100.0;
const REQUESTS_PER_ROUND: usize = 4;
const SEVERITIES: [&str; 4] = ["CRITICAL", "HIGH", "MEDIUM", "LOW"];

/// A node, and its sessions.
struct Console {
    node: Node,
    root: Client,
    /// A user who may see only one repository, so that a listing must pass over all the others.
    member: Client,
}

/// Measures each page from the client's side, on loopback. The nodes have just started, so the worst time includes the
/// reading of whatever they cache.
pub fn pages(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (repositories, findings) = (effort.listed, effort.images * 5);
    // The image's repository and that of Trivy's database count too.
    let mut full = Console::start(flotilla, 2..repositories, findings);
    let empty = Console::start(flotilla, repositories - 1..repositories, SEVERITIES.len());
    let counts = full.node.cluster.aws(0).flotilla("GetStatus", &json!({}))["counts"].take();
    assert_eq!(counts["repositories"], repositories);

    let image = Image::of_layers(0, vec![packages()]);
    let (digest, last) = (image.digest(), format!("r{}", repositories - 1));
    let node_name = full.node.cluster.name(0).to_owned();
    let of_image = format!("name={REPOSITORY}&digest={digest}");
    let filters = "severity=HIGH&q=package1&fixable=on";
    // Each expected text is one that the request does not contain, because a page that fails may repeat its request.
    let pages: [(&str, String, &str); 18] = [
        ("overview", String::new(), "registry-1.docker.io"),
        ("repositories", "/repositories".into(), "filled/r"),
        ("search for one repository", format!("/repositories?q={last}"), &format!("filled/{last}")),
        ("repositories of a user who may see one", "/repositories".into(), REPOSITORY),
        ("repositories by size", "/repositories?sort=size".into(), REPOSITORY),
        ("repositories by pulls", "/repositories?sort=pulls".into(), &format!("filled/{last}")),
        ("repositories by worst finding", "/repositories?sort=worst-finding".into(), "Critical"),
        ("repositories by size, of a user who may see one", "/repositories?sort=size".into(), REPOSITORY),
        ("usage of prefixes", "/repositories/usage".into(), "All repositories</a></div>"),
        ("repository", format!("/repository?name={REPOSITORY}"), &digest[7..19]),
        ("image", format!("/image?{of_image}"), &image.blobs[1].digest()[7..19]),
        ("findings of an image", format!("/image/findings?{of_image}"), &id(0)),
        ("findings of an image, filtered", format!("/image/findings?{of_image}&{filters}"), &id(1)),
        ("images with findings", "/findings".into(), REPOSITORY),
        ("search for a vulnerability", format!("/findings?id={}", id(1)), REPOSITORY),
        ("cluster", "/cluster".into(), &node_name),
        ("events", "/events".into(), REPOSITORY),
        ("audit log", "/audit".into(), "CreatePullThroughCacheRule"),
    ];
    for (name, path, expected) in pages {
        if name == "search for a vulnerability" {
            // The pages before it have left the parsed report in memory.
            assert!(full.node.cluster.node_mut(0).terminate().success(), "the node must stop cleanly");
            full.node.cluster.restart(0);
        }
        let (mut on_full, mut on_empty) = (Vec::new(), Vec::new());
        for _ in 0..effort.rounds * REQUESTS_PER_ROUND {
            for (console, times) in [(&full, &mut on_full), (&empty, &mut on_empty)] {
                let client = if name.contains("user") { &console.member } else { &console.root };
                times.push(milliseconds(client, &format!("/console{path}"), expected));
            }
        }
        let mut row = Row::new(format!("page: {name}"), "ms");
        row.figure("full", median(&on_full), 1, String::new());
        row.figure("worst", on_full.iter().copied().fold(0.0, f64::max), 1, String::new());
        row.figure("nearly empty", median(&on_empty), 1, String::new());
        row.check_at_most("full", TARGET_MS);
        row.check_at_most("worst", TARGET_MS);
        row.compare("full", "nearly empty");
        table.add(row);
    }
    table.note(format!("The full node has {repositories} repositories, and one image with {findings} findings."));
}

impl Console {
    fn start(flotilla: &Path, repositories: std::ops::Range<usize>, findings: usize) -> Self {
        let mut node = Node::with(flotilla, &advisories(findings));
        let digest = Image::of_layers(0, vec![packages()]).digest().to_owned();
        let input = json!({"repositoryName": REPOSITORY, "imageDigest": digest});
        assert_eq!(node.cluster.aws(0).flotilla("ListFindings", &input)["matching"], findings);
        let member = create_member(&node);
        assert!(node.cluster.node_mut(0).terminate().success(), "the node must stop cleanly");
        filling::repositories(node.cluster.node(0).folder(), repositories.clone());
        filling::pulls(node.cluster.node(0).folder(), repositories);
        node.cluster.restart(0);
        let root = node.cluster.aws(0);
        let member = Aws { access_key_id: member.0, secret: member.1, ..node.cluster.aws(0) };
        Self { root: sign_in(&root), member: sign_in(&member), node }
    }
}

/// Creates a user who may see only the image's repository, and returns the id and the secret of their key.
fn create_member(node: &Node) -> (String, String) {
    let resource = format!("arn:aws:ecr:*:*:repository/{REPOSITORY}");
    let statement = json!({"Effect": "Allow", "Action": "ecr:*", "Resource": resource});
    let (node, policy) = (node.cluster.node(0), tempfile::NamedTempFile::new().expect("a temporary file"));
    std::fs::write(&policy, json!({"Version": "2012-10-17", "Statement": [statement]}).to_string()).expect("a write");
    node.run(&["user", "create", "member"]);
    node.run(&["user", "policy", "put", "member", "own", &policy.path().to_string_lossy()]);
    let key: Value = serde_json::from_str(&node.run(&["key", "create", "--user", "member", "--json"])).expect("JSON");
    let text = |member: &str| key["accessKey"][member].as_str().expect("a key").to_owned();
    (text("accessKeyId"), text("secretAccessKey"))
}

/// Returns a client that sends the cookie of a new session.
pub fn sign_in(user: &Aws) -> Client {
    let form = format!("accessKeyId={}&secretAccessKey={}", user.access_key_id, user.secret.replace('+', "%2B"));
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    let answer = user.client.request("POST", "/console/sign-in", &headers, form.as_bytes());
    assert_eq!(answer.status, 303, "{}", answer.text());
    let cookie = answer.header("set-cookie").and_then(|cookie| cookie.split(';').next()).expect("a session cookie");
    user.client.clone().with("Cookie", cookie)
}

/// Requests a page, checks that it contains `expected`, and returns how long it took.
pub fn milliseconds(client: &Client, path: &str, expected: &str) -> f64 {
    let start = Instant::now();
    let page = client.get(path);
    let took = start.elapsed();
    assert!(page.status == 200 && page.text().contains(expected), "{path} lacks {expected}: {}", page.text());
    took.as_secs_f64() * 1000.0
}

fn id(number: usize) -> String {
    format!("CVE-2026-1{number:04}")
}

/// Returns a database that gives the image `count` findings. Each has a description of about 600 characters, two
/// ratings and ten references, which is the most that a report keeps.
fn advisories(count: usize) -> Advisories {
    let mut rng = Rng::new(1);
    (0..count).fold(Advisories::common(), |advisories, number| {
        let (id, package) = (id(number), format!("package{}", number % PACKAGES));
        // Words from a small vocabulary compress about as well as English does.
        let description = (0..100).fold(String::new(), |mut text, _| {
            write!(text, "{:05x} ", (rng.draw() % 500).wrapping_mul(0x9e37_79b9) >> 4 & 0xf_ffff).expect("memory");
            text
        });
        let link = |_| format!("https://git.kernel.org/stable/c/{:016x}{:016x}", rng.draw(), rng.draw());
        let references: Vec<String> = (0..10).map(link).collect();
        let rating = json!({"V3Score": 7.8, "V3Vector": "CVSS:3.1/AV:L/AC:L/PR:L/UI:N/S:U/C:H/I:H/A:H"});
        let at = number % SEVERITIES.len();
        let details = json!({
            "Title": id, "Description": description, "Severity": SEVERITIES[at], "References": references,
            "VendorSeverity": {"nvd": SEVERITIES.len() - at}, "CVSS": {"nvd": rating, "redhat": rating},
            "PublishedDate": "2026-01-03T18:15:10.463Z",
        });
        let fixed = if number % 3 == 2 { "" } else { "2" };
        advisories.with("debian 12", &package, &id, fixed, SEVERITIES[at]).with_details(&id, &details)
    })
}
