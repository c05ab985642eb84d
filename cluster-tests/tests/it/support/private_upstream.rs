//! The fixture for the attack tests: an upstream that requires a password, and a node that stores this password as a
//! secret.

use cluster_tests::{Client, Flotilla, Image, Upstream, aws::Aws, image::ACCEPT_ALL, upstream::Auth, wait_for};
use serde_json::{Value, json};

use crate::{
    access::upstream_credentials::signed_in,
    support::common::{APP, DOCKER_HUB, WAIT_TIMEOUT, blob_path, client, manifest_path, pull, server_with_hub},
};

pub const PASSWORD: &str = "pW8-of-the-upstream-account-51";
pub const SECRET: &str = "ecr-pullthroughcache/hub";
const LAYER_BYTES: u64 = 200_000;

/// A password-protected mock Docker Hub, and a node whose `docker-hub` rule has the credential. The rule also serves as
/// the Docker Hub mirror.
pub struct PrivateUpstream {
    pub hub: Upstream,
    pub flotilla: Flotilla,
    pub aws: Aws,
    pub image: Image,
}

impl PrivateUpstream {
    pub fn start(seed: u64, auth: Auth) -> Self {
        Self::with_image(Image::oci(seed, &[LAYER_BYTES]), auth)
    }

    pub fn with_image(image: Image, auth: Auth) -> Self {
        let hub = Upstream::with_auth(auth);
        hub.put("library/app", "latest", &image);
        let flotilla = server_with_hub(&hub).arg("--no-default-rules").arg("--mirror-port").arg("0").start();
        let aws = Aws::root(&flotilla);
        let value = json!({"username": "robot", "accessToken": PASSWORD}).to_string();
        let secret = aws.secrets("CreateSecret", &json!({"Name": SECRET, "SecretString": value}));
        let fixture = Self { hub, flotilla, aws, image };
        fixture.put_rule(Some(&secret["ARN"]));
        fixture
    }

    pub fn put_rule(&self, credential: Option<&Value>) {
        let mut rule = json!({"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": DOCKER_HUB});
        if let Some(arn) = credential {
            rule["credentialArn"] = arn.clone();
        }
        self.aws.ecr("CreatePullThroughCacheRule", &rule);
        self.flotilla.run(&["rule", "set", "docker-hub", "--mirror"]);
    }

    pub fn drop_rule(&self) {
        self.aws.ecr("DeletePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "docker-hub"}));
    }

    /// Pulls the image as root, repeatedly, until a pull no longer causes any upstream request.
    pub fn cache_image(&self) {
        let root = signed_in(&self.flotilla);
        wait_for("all of the image to be linked", WAIT_TIMEOUT, || {
            self.hub.forget_requests();
            pull(&root, APP, "latest", &self.image);
            self.hub.requests().is_empty()
        });
        super::signatures::wait_for_signature_fetch(&self.flotilla);
        self.hub.forget_requests();
    }

    pub fn anonymous_client(&self) -> Client {
        client(&self.flotilla)
    }

    /// Returns a client that sends the bearer token issued to anonymous callers.
    pub fn anonymous_token_client(&self) -> Client {
        let scope = format!("/v2/token?service=x&scope=repository:{APP}:pull&scope=registry:catalog:*");
        let token = self.anonymous_client().get(&scope).json();
        self.anonymous_client().with("Authorization", &format!("Bearer {}", token["token"].as_str().unwrap()))
    }

    pub fn mirror(&self) -> Client {
        let line = self.flotilla.log().into_iter().find_map(|line| Some(line.strip_prefix("mirror ")?.to_owned()));
        Client::new(&line.expect("a mirror listener")).with("Accept", ACCEPT_ALL)
    }

    /// Returns every kind of request that could reveal the image's content or its existence.
    pub fn probes(&self, requester: &Client, mirror: &Client) -> Vec<Probe> {
        let (digest, blobs) = (self.image.digest(), &self.image.blobs);
        let tag = format!("\"{digest}\"");
        let mut probes = Vec::new();
        for (client, name, ns) in [(requester, APP, ""), (requester, "app", "?ns=docker.io"), (mirror, "app", "")] {
            for method in ["GET", "HEAD"] {
                for reference in ["latest", digest] {
                    let path = manifest_path(name, reference) + ns;
                    probes.push((client.clone(), method, path.clone(), vec![]));
                    probes.push((client.clone(), method, path, vec![("If-None-Match", tag.clone())]));
                }
                for blob in blobs {
                    let path = blob_path(name, blob) + ns;
                    probes.push((client.clone(), method, path.clone(), vec![]));
                    probes.push((client.clone(), method, path.clone(), vec![("Range", "bytes=0-9".to_owned())]));
                    probes.push((client.clone(), method, path.clone(), vec![("Range", "bytes=0-1,5-9".to_owned())]));
                    probes.push((client.clone(), method, path, vec![("If-None-Match", "*".to_owned())]));
                }
                probes.push((client.clone(), method, format!("/v2/{name}/tags/list{ns}"), vec![]));
                probes.push((client.clone(), method, format!("/v2/{name}/referrers/{digest}{ns}"), vec![]));
            }
        }
        probes
    }

    #[track_caller]
    pub fn assert_denied(&self, requester: &Client, mirror: &Client, status: u16) {
        self.hub.forget_requests();
        for (client, method, path, headers) in self.probes(requester, mirror) {
            let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            let answer = client.request(method, &path, &headers, b"");
            assert_eq!(answer.status, status, "{method} {path} {headers:?}: {}", answer.text());
            assert!(!answer.text().contains(PASSWORD));
        }
        assert!(self.hub.requests().is_empty(), "upstream was asked: {:?}", self.hub.requests());
    }
}

/// A request to try: the client that sends it, the method, the path and the headers.
type Probe = (Client, &'static str, String, Vec<(&'static str, String)>);

pub fn basic_auth() -> Auth {
    Auth::Basic { user: "robot".into(), password: PASSWORD.into() }
}
