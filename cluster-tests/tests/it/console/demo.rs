//! A cluster with the content of a small company's registry, for screenshots. The vulnerabilities' ids are real, but
//! their ratings and the affected versions are made up.

use std::{env, thread, time::Duration};

use cluster_tests::{
    Cluster, Content, Image, Rng, Upstream,
    aws::Aws,
    clients::{Trivy, required},
    cluster::Builder,
    scanning::{Advisories, DATABASE_HOST, DATABASE_NAME, images},
    upstream::{Mock, PROFILES},
    wait_for,
};
use serde_json::{Value, json};

use super::fixture::{TEAM, index, key_of, labelled, referrer, script_input, user};
use crate::support::{
    common::{MIB, WAIT_TIMEOUT, blob_path, create_rule, manifest_path, pull},
    push,
};

const HOME: &str = "us-east-1";
const RECOVERY: &str = "eu-west-1";

/// Each rule's prefix, with the images that are pulled through it.
const CACHED: [(&str, &str); 4] = [
    (
        "docker-hub",
        "library/nginx:1.27 library/nginx:1.25 library/postgres:16 library/redis:7.4 library/python:3.12-slim \
         library/node:22 library/debian:bookworm library/golang:1.23 grafana/grafana:11.3.0 envoyproxy/envoy:v1.32.1",
    ),
    (
        "quay",
        "prometheus/prometheus:v3.0.1 prometheus/node-exporter:v1.8.2 cilium/cilium:v1.16.4 argoproj/argocd:v2.13.1 \
         jetstack/cert-manager-controller:v1.16.2",
    ),
    ("ghcr", "fluxcd/source-controller:v1.4.1 external-secrets/external-secrets:v0.11.0 actions/actions-runner:2.321"),
    ("k8s", "pause:3.10 coredns/coredns:v1.11.3 kube-proxy:v1.31.3 ingress-nginx/controller:v1.11.3"),
];

const PUSHED: &str = "team/checkout:v2.12.0 team/checkout:v2.13.0 team/checkout:v2.13.1 team/checkout:v2.14.0 \
    team/storefront:v5.2.0 team/storefront:v5.3.0 team/search:v1.8.4 team/payments:v3.0.2 team/notifications:v0.9.7 \
    platform/base-debian:12 platform/ci-runner:2026.12 data/etl-worker:v4.1.0 data/recommender:v0.6.3";

/// Each line has a Debian source package, a vulnerability, the fixed version, the severity, the score and the text.
const ADVISORIES: &str = "\
glibc|CVE-2023-4911|2.36-9+deb12u3|CRITICAL|9.8|A buffer overflow in the dynamic loader's handling of GLIBC_TUNABLES \
lets a local user run code with elevated privileges.
glibc|CVE-2024-2961|2.36-9+deb12u6|HIGH|8.2|iconv() overflows a buffer when it converts to ISO-2022-CN-EXT.
glibc|CVE-2023-4806|2.36-9+deb12u3|MEDIUM|5.9|getaddrinfo() may use freed memory with certain NSS modules.
glibc|CVE-2019-9192||LOW|3.3|Uncontrolled recursion in the regular expression matcher.
openssl|CVE-2024-5535|3.0.15-1~deb12u1|CRITICAL|9.1|SSL_select_next_proto() reads past a buffer if the list of \
protocols is empty, and may send memory contents to the peer.
openssl|CVE-2024-6119|3.0.14-1~deb12u2|HIGH|7.5|Checking a certificate's name may read an invalid address and crash.
openssl|CVE-2024-0727|3.0.13-1~deb12u1|MEDIUM|5.5|A malformed PKCS12 file causes a null pointer dereference.
curl|CVE-2023-38545|7.88.1-10+deb12u4|HIGH|8.8|A long host name overflows a heap buffer in the SOCKS5 handshake.
curl|CVE-2023-46218|7.88.1-10+deb12u5|MEDIUM|6.5|A server can set cookies for a public suffix by using mixed case.
curl|CVE-2024-2379||UNKNOWN|0|Certificate verification is skipped for QUIC connections under certain conditions.
zlib|CVE-2023-45853||MEDIUM|5.3|An integer overflow in MiniZip leads to a heap overflow through a long file name.
tar|CVE-2022-48303|1.34+dfsg-1.2+deb12u1|LOW|3.3|A one-byte read past a buffer when reading a V7 archive.";

pub struct Demo {
    pub cluster: Cluster,
    limited: Aws,
    /// Repositories with a tag and its image.
    images: Vec<(String, &'static str, Image)>,
    _upstreams: (Vec<Mock>, Upstream),
}

impl Demo {
    pub fn start() -> Option<Self> {
        let trivy = required(Trivy::find(), "trivy")?;
        let profile = |name: &str| PROFILES.iter().find(|profile| profile.name == name).unwrap();
        let (mocks, publisher) = (CACHED.map(|(name, _)| Mock::start(profile(name))), Upstream::start());
        publisher.put(DATABASE_NAME, "2", &advisories().artifact(5));
        let program = env::var_os("FLOTILLA_DEMO_PROGRAM").unwrap_or_else(|| crate::FLOTILLA.into());
        let builder = Builder::new(program, 4).regions(&[HOME, HOME, HOME, RECOVERY, RECOVERY]).zones(3);
        // The mock of GHCR also stands in for the second source of the database.
        let builder = builder.recovery_region(RECOVERY).upstream(DATABASE_HOST, &publisher);
        let builder = builder.config(&Mock::configuration(&mocks)).config("[raft]\nprofile = \"wan\"");
        let mut cluster = builder.config(&format!("[scanning]\ntrivy = \"{}\"", trivy.path().display())).start();
        // The fifth node joins later, because the builder would wait for five voters, and recovery nodes do not vote.
        let (_, fifth) = cluster.newcomer(&cluster.token(&json!({})));
        cluster.adopt(fifth.start());
        configure(&cluster, &mocks);

        let mut images = Vec::new();
        for (mock, (prefix, names)) in mocks.iter().zip(CACHED) {
            for (name, tag) in names.split(' ').filter_map(|name| name.split_once(':')) {
                let (repository, image) = (format!("{prefix}/{name}"), image(name, tag, images.len() as u64));
                mock.put(name, tag, &image);
                pull(&push::root(&cluster, images.len() % 3), &repository, tag, &image);
                images.push((repository, tag, image));
            }
        }
        let node = push::root(&cluster, 0);
        for (name, tag) in PUSHED.split(' ').filter_map(|name| name.split_once(':')) {
            let image = image(name, tag, images.len() as u64);
            image.children.iter().for_each(|child| push::image(&node, name, child.digest(), child));
            push::image(&node, name, tag, &image);
            push::image(&node, name, "latest", &image);
            for kind in ["application/vnd.dev.sigstore.bundle.v0.3+json", "application/vnd.cyclonedx+json"] {
                let artifact = referrer(kind, &json!({}), &image);
                push::image(&node, name, artifact.digest(), &artifact);
            }
            images.push((name.to_owned(), tag, image));
        }
        cluster.node(0).run(&["image", "block", "team/checkout:v2.13.0", "--reason", "Logs card numbers; use v2.13.1"]);
        images.retain(|(_, tag, _)| *tag != "v2.13.0");
        let limited = user(&cluster, "team-developer", &["ecr:*"], TEAM);
        limited.ecr_refusal("DeleteRepository", &json!({"repositoryName": "platform/ci-runner"}));

        let demo = Self { cluster, limited, images, _upstreams: (mocks.into(), publisher) };
        let mut rng = Rng::new(1);
        (0..150).for_each(|_| demo.pull_one(&mut rng));
        Some(demo)
    }

    /// Returns the nodes' URLs and folders, root's key, and the key of a user who is limited to `team/`.
    pub fn description(&self) -> Value {
        let folders: Vec<_> = (0..self.cluster.len()).map(|node| self.cluster.node(node).folder()).collect();
        script_input(&self.cluster, json!({"folders": folders, "limited": key_of(&self.limited)}))
    }

    /// Pulls about one image every two seconds.
    pub fn pull_while(&self, go_on: impl Fn() -> bool) {
        let mut rng = Rng::new(2);
        while go_on() {
            self.pull_one(&mut rng);
            thread::sleep(Duration::from_millis(rng.below(4000)));
        }
    }

    pub fn wait_until_scanned(&self) {
        for (repository, tag, _) in &self.images {
            let input = json!({"repositoryName": repository, "imageId": {"imageTag": tag}});
            wait_for("the scans to end", 5 * WAIT_TIMEOUT, || {
                let found = self.cluster.aws(0).try_ecr("DescribeImageScanFindings", &input).unwrap_or_default();
                found["imageScanStatus"]["status"] != "PENDING"
            });
        }
    }

    /// Ignores failures, because a person who looks at the console may delete images or stop nodes.
    fn pull_one(&self, rng: &mut Rng) {
        let (repository, tag, image) = &self.images[rng.below(self.images.len() as u64) as usize];
        let (node, child) = (push::root(&self.cluster, rng.below(3) as usize), &image.children[0]);
        let manifests = [tag, child.digest()].map(|reference| manifest_path(repository, reference));
        for path in manifests.into_iter().chain(child.blobs.iter().map(|blob| blob_path(repository, blob))) {
            node.fetch(&path, &[]);
        }
    }
}

/// Creates the rules, templates and policies, and turns on scanning and replication.
fn configure(cluster: &Cluster, mocks: &[Mock]) {
    let aws = cluster.aws(0);
    for mock in mocks {
        create_rule(&aws, mock.profile().name, mock.profile().host);
    }
    let secret = json!({"Name": "ecr-pullthroughcache/ghcr", "SecretString": mocks[2].secret().to_string()});
    let arn = &aws.secrets("CreateSecret", &secret)["ARN"];
    aws.ecr("UpdatePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "ghcr", "credentialArn": arn}));

    let lifecycle = json!({"rules": [{
        "rulePriority": 1, "description": "Keep the last five releases", "action": {"type": "expire"},
        "selection": {
            "tagStatus": "tagged", "tagPrefixList": ["v"], "countType": "imageCountMoreThan", "countNumber": 5,
        },
    }]});
    let lifecycle = lifecycle.to_string();
    for template in [
        json!({"prefix": "ROOT", "description": "All other repositories", "appliedFor": ["CREATE_ON_PUSH"]}),
        json!({
            "prefix": "docker-hub", "description": "Public base images", "appliedFor": ["PULL_THROUGH_CACHE"],
            "resourceTags": [{"Key": "owner", "Value": "platform"}],
        }),
        json!({
            "prefix": "team", "description": "Product services", "appliedFor": ["CREATE_ON_PUSH"],
            "imageTagMutability": "IMMUTABLE_WITH_EXCLUSION", "lifecyclePolicy": lifecycle,
            "imageTagMutabilityExclusionFilters": [{"filterType": "WILDCARD", "filter": "latest"}],
            "resourceTags": [{"Key": "owner", "Value": "shop"}, {"Key": "cost-centre", "Value": "4200"}],
        }),
    ] {
        aws.ecr("CreateRepositoryCreationTemplate", &template);
    }
    let policy = json!({"Version": "2012-10-17", "Statement": [{
        "Sid": "KeepPlatformImages", "Effect": "Deny", "Principal": "*", "Action": "ecr:DeleteRepository",
        "Resource": "arn:aws:ecr:*:000000000000:repository/platform/*",
    }]});
    aws.ecr("PutRegistryPolicy", &json!({"policyText": policy.to_string()}));

    let scan = |frequency: &str, filter: &str| {
        let filters = [json!({"filter": filter, "filterType": "WILDCARD"})];
        json!({"scanFrequency": frequency, "repositoryFilters": filters})
    };
    let rules = [scan("CONTINUOUS_SCAN", "team/*"), scan("SCAN_ON_PUSH", "docker-hub/*")];
    aws.ecr("PutRegistryScanningConfiguration", &json!({"scanType": "ENHANCED", "rules": rules}));
    let filters = ["team/", "platform/", "data/"].map(|prefix| json!({"filter": prefix, "filterType": "PREFIX_MATCH"}));
    let rule =
        json!({"destinations": [{"region": RECOVERY, "registryId": "000000000000"}], "repositoryFilters": filters});
    aws.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": [rule]}}));
}

fn advisories() -> Advisories {
    ADVISORIES.lines().fold(Advisories::default(), |advisories, line| {
        let [package, id, fixed, severity, score, text] = line.split('|').collect::<Vec<_>>().try_into().unwrap();
        let details = json!({
            "Description": text, "Severity": severity, "CVSS": {"nvd": {"V3Score": score.parse::<f64>().unwrap()}},
        });
        advisories.with("debian 12", package, id, fixed, severity).with_details(id, &details)
    })
}

/// Returns an image for two platforms. Its `number` selects its layers' sizes and how outdated its packages are.
fn image(name: &str, tag: &str, number: u64) -> Image {
    let outdated = [
        ("tar", "tar", "1.34+dfsg-1.2"),
        images::ZLIB,
        ("libcurl4", "curl", "7.88.1-10+deb12u1"),
        ("libssl3", "openssl", "3.0.11-1~deb12u2"),
        images::OLD_GLIBC,
    ];
    let packages = [&[("bash", "bash", "5.2.15-2")], &outdated[..[5, 3, 0, 2, 4, 1][number as usize % 6]]].concat();
    let labels = json!({
        "org.opencontainers.image.title": name.rsplit('/').next(),
        "org.opencontainers.image.version": tag,
        "org.opencontainers.image.source": format!("https://git.example.com/{name}"),
        "org.opencontainers.image.revision": Content::seeded(number, 8).digest()[7..47],
        "org.opencontainers.image.licenses": "Apache-2.0",
    });
    let platform = |(base, architecture): (u64, &str)| {
        let own = Content::layer("app", 10 + 2 * number + base, MIB / 2 + number * 7919 * 211 % (4 * MIB));
        let layers = vec![Content::layer("base", base, 7 * MIB + 300_000), images::debian("12.7", &packages), own];
        labelled(architecture, &labels, layers)
    };
    index(&labels, [(0, "amd64"), (1, "arm64")].map(platform).into())
}
