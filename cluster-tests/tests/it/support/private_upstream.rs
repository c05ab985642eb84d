//! What attacks are tried on: an upstream that wants a password, and a node that has it.

use cluster_tests::{Client, Flotilla, Image, Upstream, aws::Aws, image::ACCEPT_ALL, upstream::Auth, wait_for};
use serde_json::{Value, json};

use crate::{
    access::upstream_credentials::signed_in,
    support::common::{APP, DOCKER_HUB, SOON, before, blob_path, client, manifest_path, pull},
};

pub const PASSWORD: &str = "pW8-of-the-upstream-account-51";
pub const SECRET: &str = "ecr-pullthroughcache/hub";
const LAYER_BYTES: u64 = 200_000;

/// A hub that wants a password, and a server that has it for the rule `docker-hub`, which is Docker Hub's mirror, too.
pub struct Sealed {
    pub hub: Upstream,
    pub flotilla: Flotilla,
    pub aws: Aws,
    pub image: Image,
}

impl Sealed {
    pub fn start(seed: u64, auth: Auth) -> Self {
        Self::of(Image::oci(seed, &[LAYER_BYTES]), auth)
    }

    pub fn of(image: Image, auth: Auth) -> Self {
        let hub = Upstream::with_auth(auth);
        hub.put("library/app", "latest", &image);
        let flotilla = before(&hub).arg("--no-default-rules").arg("--mirror-port").arg("0").start();
        let aws = Aws::root(&flotilla);
        let value = json!({"username": "robot", "accessToken": PASSWORD}).to_string();
        let secret = aws.secrets("CreateSecret", &json!({"Name": SECRET, "SecretString": value}));
        let sealed = Self { hub, flotilla, aws, image };
        sealed.put_rule(Some(&secret["ARN"]));
        sealed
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

    /// Pulls all of it as root until nothing of it is asked for any more.
    pub fn hold(&self) {
        let root = signed_in(&self.flotilla);
        wait_for("all of the image to be linked", SOON, || {
            self.hub.forget_requests();
            pull(&root, APP, "latest", &self.image);
            self.hub.requests().is_empty()
        });
    }

    pub fn nobody(&self) -> Client {
        client(&self.flotilla)
    }

    /// With the token that anybody is given.
    pub fn anonymous_token(&self) -> Client {
        let scope = format!("/v2/token?service=x&scope=repository:{APP}:pull&scope=registry:catalog:*");
        let token = self.nobody().get(&scope).json();
        self.nobody().with("Authorization", &format!("Bearer {}", token["token"].as_str().unwrap()))
    }

    pub fn mirror(&self) -> Client {
        let line = self.flotilla.log().into_iter().find_map(|line| Some(line.strip_prefix("mirror ")?.to_owned()));
        Client::new(&line.expect("a mirror listener")).with("Accept", ACCEPT_ALL)
    }

    /// Every way to ask for the image, or for whether it is there: with the client that asks and the headers.
    pub fn ways(&self, asker: &Client, mirror: &Client) -> Vec<Way> {
        let (digest, blobs) = (self.image.digest(), &self.image.blobs);
        let tag = format!("\"{digest}\"");
        let mut ways = Vec::new();
        for (client, name, ns) in [(asker, APP, ""), (asker, "app", "?ns=docker.io"), (mirror, "app", "")] {
            for method in ["GET", "HEAD"] {
                for reference in ["latest", digest] {
                    let path = manifest_path(name, reference) + ns;
                    ways.push((client.clone(), method, path.clone(), vec![]));
                    ways.push((client.clone(), method, path, vec![("If-None-Match", tag.clone())]));
                }
                for blob in blobs {
                    let path = blob_path(name, blob) + ns;
                    ways.push((client.clone(), method, path.clone(), vec![]));
                    ways.push((client.clone(), method, path.clone(), vec![("Range", "bytes=0-9".to_owned())]));
                    ways.push((client.clone(), method, path.clone(), vec![("Range", "bytes=0-1,5-9".to_owned())]));
                    ways.push((client.clone(), method, path, vec![("If-None-Match", "*".to_owned())]));
                }
                ways.push((client.clone(), method, format!("/v2/{name}/tags/list{ns}"), vec![]));
                ways.push((client.clone(), method, format!("/v2/{name}/referrers/{digest}{ns}"), vec![]));
            }
        }
        ways
    }

    #[track_caller]
    pub fn shut_to(&self, asker: &Client, mirror: &Client, status: u16) {
        self.hub.forget_requests();
        for (client, method, path, headers) in self.ways(asker, mirror) {
            let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            let answer = client.request(method, &path, &headers, b"");
            assert_eq!(answer.status, status, "{method} {path} {headers:?}: {}", answer.text());
            assert!(!answer.text().contains(PASSWORD));
        }
        assert!(self.hub.requests().is_empty(), "upstream was asked: {:?}", self.hub.requests());
    }
}

/// Who asks, and how: method, path, headers.
type Way = (Client, &'static str, String, Vec<(&'static str, String)>);

pub fn basic_auth() -> Auth {
    Auth::Basic { user: "robot".into(), password: PASSWORD.into() }
}
