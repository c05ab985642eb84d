//! Tests the limits on upstream traffic that a caller may cause. Cached content is served regardless of them. All test
//! clients share one address, so the tests simulate different sources with `X-Forwarded-For`.

use std::{fs, path::PathBuf};

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{
    Client, Flotilla, Image, Upstream,
    aws::Aws,
    process::{ANY_DISK, Builder},
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::json;
use tempfile::TempDir;

use crate::support::common::{APP, DOCKER_HUB, WAIT_TIMEOUT, client, create_rule, manifest_path, pull};

/// A mock Docker Hub, and a node in front of it that trusts `X-Forwarded-For` from localhost.
struct LimitsFixture {
    hub: Upstream,
    flotilla: Flotilla,
    _folder: TempDir,
}

impl LimitsFixture {
    /// Starts the upstream and the node. `extra_config` holds additional TOML tables for the node.
    fn new(extra_config: &str) -> Self {
        let (hub, folder) = (Upstream::start(), TempDir::new().unwrap());
        let (data, config): (PathBuf, PathBuf) = (folder.path().join("data"), folder.path().join("flotilla.toml"));
        let text = format!(
            "[node]\ndata_dir = \"{}\"\n{ANY_DISK}[upstream.hosts.\"{DOCKER_HUB}\"]\nbase_url = \"{}\"\n[http]\nlisten = \
             [\"127.0.0.1:0\"]\ndrain_delay_seconds = 0\ntrusted_proxies = [\"127.0.0.0/8\"]\n[access.anonymous]\npull = \
             true\nnetworks = [\"0.0.0.0/0\", \"::/0\"]\n{extra_config}\n",
            data.display(),
            hub.url()
        );
        fs::write(&config, text).unwrap();
        let flotilla = Builder::new(crate::FLOTILLA).data(&data).serve(&config).arg("--init").start();
        create_rule(&Aws::root(&flotilla), "docker-hub", DOCKER_HUB);
        Self { hub, flotilla, _folder: folder }
    }

    /// Returns an anonymous client that appears to come from `address`.
    fn anonymous(&self, address: &str) -> Client {
        client(&self.flotilla).with("X-Forwarded-For", address)
    }

    fn root(&self) -> Client {
        let root = Aws::root(&self.flotilla);
        let basic = BASE64_STANDARD.encode(format!("AWS:{}", login_token(&root)));
        client(&self.flotilla).with("Authorization", &format!("Basic {basic}"))
    }

    fn limited(&self, limit_kind: &str, caller_kind: &str) -> Option<f64> {
        let labels = [format!("what=\"{limit_kind}\""), format!("who=\"{caller_kind}\"")];
        self.flotilla.metrics().sum("flotilla_limited_total", &[&labels[0], &labels[1]])
    }
}

fn login_token(root: &Aws) -> String {
    let token = root.ecr("GetAuthorizationToken", &json!({}));
    let token = token["authorizationData"][0]["authorizationToken"].as_str().unwrap().to_owned();
    let pair = String::from_utf8(BASE64_STANDARD.decode(token).unwrap()).unwrap();
    pair.strip_prefix("AWS:").unwrap().to_owned()
}

#[test]
fn a_rate_limited_source_gets_retry_after_but_can_pull_cached_images() {
    let fixture = LimitsFixture::new("[limits.anonymous]\nmisses_per_minute = 3");
    let image = Image::oci(350, &[1000]);
    fixture.hub.put("library/app", "latest", &image);
    let source = fixture.anonymous("192.0.2.7");
    pull(&source, APP, "latest", &image);
    // An address in the same /24 shares the limit. The bucket regains one miss every 20 s, so on a slow machine it can
    // take several requests to be refused.
    let neighbour = fixture.anonymous("192.0.2.8");
    let mut asked = (2..10).map(|n| manifest_path(APP, &format!("v{n}"))).map(|path| (neighbour.get(&path), path));
    let (refused, path) =
        asked.find(|(answer, _)| answer.status != 404).expect("the neighbour's misses must reach the limit");
    assert_eq!((refused.status, refused.error_code().as_str()), (429, "TOOMANYREQUESTS"), "{}", refused.text());
    let wait: u64 = refused.header("retry-after").unwrap().parse().unwrap();
    assert!((1..=60).contains(&wait), "{wait}");
    assert!(refused.json()["errors"][0].get("detail").is_none(), "an anonymous caller must get no details");
    pull(&source, APP, "latest", &image);
    for other in [fixture.anonymous("192.0.3.7"), fixture.anonymous("2001:db8::7"), fixture.root()] {
        assert_eq!(other.get(&path).status, 404, "another source must not be limited");
    }
    assert_eq!(fixture.limited("misses", "anonymous"), Some(1.0));
    wait_for("the log to name the network", WAIT_TIMEOUT, || {
        fixture
            .flotilla
            .log()
            .iter()
            .any(|line| line.contains("caller reached a rate limit") && line.contains("192.0.2.0/24"))
    });
}

#[test]
fn a_rate_limited_principal_gets_the_matching_error_from_each_api() {
    let fixture = LimitsFixture::new("[limits.principal]\nmisses_per_minute = 1\nnew_repositories_per_minute = 1");
    let image = Image::oci(351, &[1000]);
    fixture.hub.put("library/app", "latest", &image);
    let root = fixture.root();
    assert_eq!(root.get(&manifest_path(APP, "latest")).status, 200);
    let refused = root.get(&manifest_path(APP, "v2"));
    assert_eq!(refused.status, 429);
    let error_body = &refused.json()["errors"][0];
    assert_eq!(
        (error_body["code"].as_str(), error_body["detail"]["reason"].as_str()),
        (Some("TOOMANYREQUESTS"), Some("limit-misses"))
    );
    assert!(error_body["detail"]["hint"].as_str().unwrap().contains("[limits]"));
    let refused = root.get(&manifest_path("docker-hub/library/new", "v1")).json();
    assert_eq!(refused["errors"][0]["detail"]["reason"], "limit-new-repositories");
    let aws = Aws::root(&fixture.flotilla);
    let ids = json!([{"imageTag": "latest"}, {"imageTag": "v2"}]);
    let images = aws.ecr("BatchGetImage", &json!({"repositoryName": APP, "imageIds": ids}));
    assert_eq!(images["images"].as_array().unwrap().len(), 1, "{images}");
    assert_eq!(images["failures"][0]["failureCode"], "UpstreamTooManyRequests", "{images}");
    assert!(fixture.limited("misses", "principal").is_some_and(|count| count >= 2.0));
    assert_eq!(fixture.limited("new_repositories", "principal"), Some(1.0));
}

/// Simulates an attack: anonymous callers from many networks request manifests that the upstream never answers. Each
/// caller stays within its own limit.
#[test]
fn anonymous_misses_leave_upstream_capacity_for_signed_in_callers() {
    let fixture = LimitsFixture::new("[upstream]\nconcurrency = 4\nhead_timeout_seconds = 60");
    let image = Image::oci(352, &[100_000, 100_000]);
    fixture.hub.put("library/app", "latest", &image);
    let attacks = 24;
    for n in 0..attacks {
        fixture.hub.fault(On::manifest(&format!("slow{n}")), Times::Always, Fault::HoldHead);
    }
    let attackers: Vec<Client> = (0..attacks).map(|n| fixture.anonymous(&format!("198.51.{n}.1"))).collect();
    std::thread::scope(|scope| {
        for (n, attacker) in attackers.iter().enumerate() {
            scope.spawn(move || attacker.try_request("GET", &manifest_path(APP, &format!("slow{n}")), &[], b""));
        }
        let under_attack =
            || fixture.hub.requests().iter().filter(|request| request.path.contains("/manifests/slow")).count();
        wait_for("the attack to take the places that it can", WAIT_TIMEOUT, || under_attack() >= 2);
        // If this pull queued behind the attackers, it would block until the upstream recovers.
        pull(&fixture.root(), APP, "latest", &image);
        assert_eq!(under_attack(), 2, "anonymous misses must take only half of the slots");
        fixture.hub.heal();
    });
}

/// Measures the growth of the process's memory while 10,000 sources each create a rate limit entry.
#[test]
fn ten_thousand_sources_take_less_than_20_mib() {
    let fixture = LimitsFixture::new("[limits.anonymous]\nmisses_per_minute = 1\nnew_repositories_per_minute = 1");
    let misses = |from: u32, to: u32| {
        std::thread::scope(|scope| {
            for part in 0..8 {
                let fixture = &fixture;
                scope.spawn(move || {
                    for n in (from..to).filter(|n| n % 8 == part) {
                        let source = fixture.anonymous(&format!("10.{}.{}.1", n >> 8, n & 255));
                        assert_eq!(source.get(&manifest_path(APP, &format!("none{n}"))).status, 404);
                    }
                });
            }
        });
    };
    misses(0, 1000);
    let before = fixture.flotilla.memory().anonymous;
    misses(1000, 11_000);
    let entries = fixture.flotilla.metrics().sum("flotilla_limit_entries", &["who=\"anonymous\""]);
    // A bucket is dropped once it has refilled, so a slow run ends with fewer than 10,000 entries.
    assert!(entries.is_some_and(|entries| entries >= 1000.0), "{entries:?}");
    let grown = fixture.flotilla.memory().anonymous.saturating_sub(before);
    assert!(grown < 20 << 20, "{grown} B for 10,000 sources, absent tags included");
}
