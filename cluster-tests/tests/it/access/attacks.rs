//! End-to-end attack tests against a node with a real secret and an upstream that requires it. The attackers are
//! anonymous callers, a robot with access to other repositories, the author of an upstream image, and clients that
//! forge headers or tokens. `docs/security.md` lists the attacks.

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{
    Content, Flotilla, Image, Upstream,
    aws::{Aws, AwsError},
    http::Response,
    image::{OCI_INDEX, OCI_MANIFEST},
    upstream::{Auth, Fault, On, Times},
};
use serde_json::{Value, json};

use crate::{
    access::{robots::Robot, secrets::assert_secret_not_leaked, upstream_credentials::signed_in},
    support::{
        common::{APP, DOCKER_HUB, blob_path, client, create_rule, manifest_path, pull, with_image},
        private_upstream::{PASSWORD, PrivateUpstream, SECRET, basic_auth},
    },
};

fn repositories(answer: &Response) -> Value {
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.json()["repositories"].clone()
}

#[test]
fn a_rule_with_a_credential_denies_anonymous_callers_without_contacting_the_upstream() {
    let login = Some(("robot".to_owned(), PASSWORD.to_owned()));
    for auth in [basic_auth(), Auth::Bearer { login, expires_in_seconds: 300, expired_status: 401 }] {
        let fixture = PrivateUpstream::start(4500, auth);
        let unsigned = |body: &Value| {
            let target = "AmazonEC2ContainerRegistry_V20150921.BatchGetImage";
            let headers = [("Content-Type", "application/x-amz-json-1.1"), ("X-Amz-Target", target)];
            fixture.flotilla.client().request("POST", "/", &headers, body.to_string().as_bytes())
        };
        let ids = [json!({"imageTag": "latest"}), json!({"imageDigest": fixture.image.digest()})];
        let assert_private = || {
            for requester in [fixture.anonymous_client(), fixture.anonymous_token_client()] {
                fixture.assert_denied(&requester, &fixture.mirror(), 401);
                assert_eq!(repositories(&requester.get("/v2/_catalog")), json!([]));
            }
            let refused = unsigned(&json!({"repositoryName": APP, "imageIds": ids}));
            assert!(matches!(refused.status, 400 | 403) && !refused.text().contains("imageManifest"), "{refused:?}");
        };
        assert_private();
        assert_eq!(
            fixture.aws.ecr("DescribeRepositories", &json!({}))["repositories"],
            json!([]),
            "a denied pull must not create a repository"
        );
        fixture.cache_image();
        assert_private();
        // Access was denied only because the rule has a credential. The rule can explicitly allow anonymous pulls.
        fixture
            .aws
            .flotilla("PutCacheRuleOptions", &json!({"ecrRepositoryPrefix": "docker-hub", "anonymousAllowed": true}));
        pull(&fixture.anonymous_client(), APP, "latest", &fixture.image);
        assert_secret_not_leaked(&fixture.flotilla, PASSWORD);
    }
}

#[test]
fn anonymous_callers_cannot_join_a_running_private_fill() {
    let fixture = PrivateUpstream::with_image(Image::oci(4501, &[8 << 20]), basic_auth());
    let quay = Upstream::start();
    quay.put("mallory/app", "v1", &Image::with_foreign_layer(4502, &fixture.image.layers()[0]));
    let layer = fixture.image.layers()[0].clone();
    // Trickle the layer instead of stalling it, so that the node does not time out and send a new request.
    let step = Fault::Trickle { step_bytes: 4096, every: std::time::Duration::from_millis(20) };
    fixture.hub.fault(On::blob(layer.digest()).by("GET"), Times::Always, step);
    let mut fill = signed_in(&fixture.flotilla).connect().unwrap();
    let basic = BASE64_STANDARD.encode(format!("{}:{}", fixture.aws.access_key_id, fixture.aws.secret));
    let authorization = [("Authorization", &*format!("Basic {basic}"))];
    assert_eq!(fill.send("GET", &blob_path(APP, &layer), &authorization, b"").unwrap().status, 200);
    assert!(fill.read_body(&mut [0; 1000]).unwrap() > 0, "the fill must have started");
    fixture.assert_denied(&fixture.anonymous_client(), &fixture.mirror(), 401);
    fixture.assert_denied(&fixture.anonymous_token_client(), &fixture.mirror(), 401);
}

#[test]
fn content_fetched_with_a_credential_stays_private_when_its_rule_changes() {
    let mut fixture = PrivateUpstream::start(4503, basic_auth());
    fixture.cache_image();
    // Restart the node, because a clean shutdown waits until all links are recorded.
    assert!(fixture.flotilla.terminate().success());
    fixture.flotilla.start_again();
    fixture.aws = Aws::root(&fixture.flotilla);
    let anonymous_client = fixture.anonymous_client();
    // Make the upstream public. From here on, only the content that was cached with the credential must stay private.
    fixture.hub.set_auth(Auth::None);
    let assert_private = |what: &str| {
        for (_, method, path, _) in
            fixture.probes(&anonymous_client, &anonymous_client).into_iter().filter(|way| way.2.contains(APP))
        {
            let answer = anonymous_client.request(method, &path, &[], b"");
            assert_eq!(answer.status, 401, "{what}: {method} {path}");
        }
        let listed = repositories(&anonymous_client.get("/v2/_catalog"));
        assert!(!listed.as_array().unwrap().contains(&json!(APP)), "{what}: {listed}");
        pull(&signed_in(&fixture.flotilla), APP, "latest", &fixture.image);
    };
    fixture.drop_rule();
    assert_private("the rule is gone");
    fixture.put_rule(None);
    assert_private("another rule without a credential");
    create_rule(&fixture.aws, "docker-hub/library", DOCKER_HUB);
    assert_private("a longer rule");
    // Other repositories of the new rule are public. This one becomes public only after it has been deleted with its
    // private content.
    fixture.drop_rule();
    fixture.aws.ecr("DeletePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "docker-hub/library"}));
    fixture.put_rule(None);
    fixture.hub.put("library/open", "latest", &fixture.image);
    pull(&anonymous_client, "docker-hub/library/open", "latest", &fixture.image);
    assert_private("its neighbour is open");
    fixture.aws.ecr("DeleteRepository", &json!({"repositoryName": APP, "force": true}));
    pull(&anonymous_client, APP, "latest", &fixture.image);
}

#[test]
fn a_robot_cannot_access_other_repositories_rules_or_secrets() {
    let fixture = PrivateUpstream::start(4504, basic_auth());
    let robot = Robot::create(&fixture.flotilla, "ci", &["--repositories", "open/*", "docker-hub/library/ap"]);
    let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("{}:{}", robot.id, robot.secret)));
    let as_robot = fixture.anonymous_client().with("Authorization", &basic);
    let mirror = fixture.mirror().with("Authorization", &basic);
    let aws = Aws { access_key_id: robot.id, secret: robot.secret, ..fixture.aws.clone() };
    for is_cached in [false, true] {
        if is_cached {
            fixture.cache_image();
        }
        fixture.assert_denied(&as_robot, &mirror, 403);
        // A token's scope only limits the token. It does not grant permissions that the robot lacks.
        let token = as_robot.get(&format!("/v2/token?scope=repository:{APP}:pull&scope=registry:catalog:*")).json();
        let bearer =
            fixture.anonymous_client().with("Authorization", &format!("Bearer {}", token["token"].as_str().unwrap()));
        assert_eq!(bearer.get(&manifest_path(APP, "latest")).status, 403);
        for requester in [&as_robot, &bearer] {
            assert_eq!(repositories(&requester.get("/v2/_catalog")), json!([]));
            // Pagination does not reveal the repository either.
            assert_eq!(repositories(&requester.get("/v2/_catalog?n=1&last=a")), json!([]));
        }
        let arn = format!("arn:aws:ecr:us-east-1:000000000000:repository/{APP}");
        let by_digest = json!([{"imageDigest": fixture.image.digest()}]);
        let layers = json!([fixture.image.layers()[0].digest()]);
        for (operation, input) in [
            ("BatchGetImage", json!({"repositoryName": APP, "imageIds": by_digest})),
            ("BatchGetImage", json!({"repositoryName": APP, "imageIds": [{"imageTag": "latest"}]})),
            ("DescribeImages", json!({"repositoryName": APP, "imageIds": by_digest})),
            ("ListImages", json!({"repositoryName": APP})),
            ("DescribeRepositories", json!({"repositoryNames": [APP]})),
            ("ListTagsForResource", json!({"resourceArn": arn})),
            ("DescribePullThroughCacheRules", json!({})),
            ("ValidatePullThroughCacheRule", json!({"ecrRepositoryPrefix": "docker-hub"})),
            ("DescribeRepositoryCreationTemplates", json!({})),
        ] {
            assert_eq!(aws.ecr_refusal(operation, &input), "AccessDeniedException", "{operation}");
        }
        for (operation, input) in
            [("BatchCheckLayerAvailability", "layerDigests"), ("GetDownloadUrlForLayer", "layerDigest")]
        {
            let layer = if input == "layerDigest" { &layers[0] } else { &layers };
            assert!(aws.try_ecr(operation, &json!({"repositoryName": APP, input: layer})).is_err(), "{operation}");
        }
        let image = format!("{APP}:latest");
        for (operation, input) in [
            ("DescribeCacheRuleOptions", json!({})),
            ("PutCacheRuleOptions", json!({"ecrRepositoryPrefix": "docker-hub", "anonymousAllowed": true})),
            ("ExplainImage", json!({"image": image})),
            ("ExplainImage", json!({"image": image, "live": true, "principal": "root"})),
            ("CheckImageReference", json!({"name": APP})),
            ("RefreshImage", json!({"repositoryName": APP, "imageTag": "latest"})),
            ("ListRobots", json!({})),
            ("CreateAccessKey", json!({"robotName": "ci"})),
            ("CreateAccessKey", json!({})),
            ("DeleteAccessKey", json!({"accessKeyId": fixture.aws.access_key_id})),
        ] {
            let refused = aws.try_flotilla(operation, &input).unwrap_err();
            assert_eq!(refused.code(), "AccessDeniedException", "{operation}");
        }
        let value = json!({"SecretId": SECRET, "SecretString": "x"});
        for operation in [
            "GetSecretValue",
            "DescribeSecret",
            "ListSecrets",
            "PutSecretValue",
            "UpdateSecret",
            "DeleteSecret",
            "RestoreSecret",
            "GetResourcePolicy",
            "ListSecretVersionIds",
            "CreateSecret",
        ] {
            let input = match operation {
                "PutSecretValue" | "UpdateSecret" => value.clone(),
                "CreateSecret" => json!({"Name": "ecr-pullthroughcache/other", "SecretString": "x"}),
                "ListSecrets" => json!({}),
                _ => json!({"SecretId": SECRET}),
            };
            match aws.try_secrets(operation, &input) {
                Err(AwsError::Refused { code, message, .. }) => {
                    assert_eq!(code, "AccessDeniedException", "{operation}: {message}");
                    assert!(!message.contains(PASSWORD));
                }
                other => panic!("{operation}: {other:?}"),
            }
        }
        assert!(fixture.hub.requests().is_empty(), "{:?}", fixture.hub.requests());
    }
}

#[test]
fn an_html_blob_cannot_be_rendered_by_a_browser() {
    let page = Content::from_bytes("<!doctype html><script>fetch('/v2/_catalog')</script>");
    let image = Image::of_layers(4505, vec![page.clone()]);
    let (_hub, flotilla) = with_image(&image);
    let browser = flotilla
        .client()
        .with("Accept", "text/html,application/xhtml+xml,*/*;q=0.8")
        .with("Sec-Fetch-Dest", "document")
        .with("User-Agent", "Mozilla/5.0");
    let blob = blob_path(APP, &page);
    for (path, media_type, headers) in [
        (&blob, "application/octet-stream", &[][..]),
        (&blob, "application/octet-stream", &[("Range", "bytes=0-20")]),
        (&manifest_path(APP, "latest"), OCI_MANIFEST, &[]),
    ] {
        for method in ["GET", "HEAD"] {
            let answer = browser.request(method, path, headers, b"");
            assert!(matches!(answer.status, 200 | 206), "{}", answer.text());
            assert_eq!(answer.header("content-type"), Some(media_type));
            assert_eq!(answer.header("x-content-type-options"), Some("nosniff"));
            assert_eq!(answer.header("content-security-policy"), Some("default-src 'none'; sandbox"));
            assert_eq!(answer.header("x-frame-options"), Some("DENY"));
        }
    }
    // Error responses are never HTML either, even if the path contains markup.
    for path in ["/v2/%3Cscript%3E/manifests/x", "/v2/a/manifests/%3Cscript%3E", "/%3Cscript%3E"] {
        let answer = browser.get(path);
        assert!(answer.status >= 400);
        assert!(!answer.header("content-type").unwrap_or("text/plain").contains("html"), "{answer:?}");
        assert_eq!(answer.header("x-content-type-options"), Some("nosniff"));
    }
}

#[test]
fn a_manifest_with_an_ambiguous_or_invalid_type_is_rejected() {
    let (hub, flotilla) = with_image(&Image::oci(4506, &[10]));
    let layer = Image::oci(4507, &[10]);
    let descriptor = |media_type: &str, content: &Content| json!({"mediaType": media_type, "digest": content.digest(), "size": content.len()});
    let config = descriptor("application/vnd.oci.image.config.v1+json", &layer.blobs[0]);
    let child = descriptor(OCI_MANIFEST, &layer.manifest);
    let manifest = |media_type: Value, layers: bool, manifests: bool| {
        let mut manifest = json!({"schemaVersion": 2, "mediaType": media_type});
        if layers {
            (manifest["config"], manifest["layers"]) = (config.clone(), json!([]));
        }
        if manifests {
            manifest["manifests"] = json!([child]);
        }
        manifest
    };
    let forged = "x\n2026-11-27T00:00:00Z ERROR forged line";
    let cases = [
        ("both", OCI_MANIFEST, manifest(json!(OCI_MANIFEST), true, true)),
        ("both-index", OCI_INDEX, manifest(json!(OCI_INDEX), true, true)),
        ("header", OCI_INDEX, manifest(json!(OCI_MANIFEST), true, false)),
        ("members", OCI_INDEX, manifest(json!(OCI_INDEX), true, false)),
        ("html", "text/html", manifest(json!("text/html"), true, false)),
        ("newline", OCI_MANIFEST, manifest(json!(forged), true, false)),
        ("null", OCI_MANIFEST, manifest(json!({"a": 1}), true, false)),
    ];
    for (tag, media_type, manifest) in &cases {
        let mut image = Image::oci(4508, &[10]);
        (image.media_type, image.manifest) = (media_type, Content::from_bytes(manifest.to_string()));
        hub.put("library/app", tag, &image);
        for reference in [tag, image.digest()] {
            let answer = client(&flotilla).get(&manifest_path(APP, reference));
            assert_eq!(answer.status, 502, "{tag}: {}", answer.text());
            assert!(!answer.text().contains("forged line"), "{}", answer.text());
        }
    }
    let images = Aws::root(&flotilla).try_ecr("ListImages", &json!({"repositoryName": APP}));
    assert_eq!(
        images.unwrap_err().code(),
        "RepositoryNotFoundException",
        "a rejected manifest must not create a repository"
    );
    assert!(
        !flotilla.log().iter().any(|line| line.starts_with("2026-11-27T00:00:00Z ERROR")),
        "a request must not forge a log line"
    );
}

#[test]
fn forged_headers_are_neither_trusted_nor_forwarded() {
    let fixture = PrivateUpstream::start(4509, basic_auth());
    let path = manifest_path(APP, "latest");
    let forged = fixture
        .anonymous_client()
        .with("X-Forwarded-For", "127.0.0.1")
        .with("X-Forwarded-Host", "evil.example")
        .with("X-Forwarded-Proto", "https")
        .with("Forwarded", "for=127.0.0.1;host=evil.example;proto=https")
        .with("X-Original-URL", "/v2/")
        .with("X-HTTP-Method-Override", "DELETE");
    let refused = forged.get(&path);
    let challenge = refused.header("www-authenticate").unwrap_or_default();
    assert_eq!(refused.status, 401);
    assert!(challenge.contains(fixture.flotilla.endpoint()) && !challenge.contains("evil"), "{challenge}");

    let cluster = fixture.aws.flotilla("GetStatus", &json!({}))["clusterId"].as_str().unwrap().to_owned();
    let root = signed_in(&fixture.flotilla);
    for hops in [cluster.clone(), format!("a, {cluster}"), ["x"; 9].join(",")] {
        assert_eq!(root.request("GET", &path, &[("flotilla-hop", &hops)], b"").status, 508, "{hops}");
    }
    assert!(fixture.hub.requests().is_empty());
    let odd = "a b, \"quoted\", <x>, other";
    assert_eq!(root.request("GET", &path, &[("flotilla-hop", odd)], b"").status, 200);
    for request in fixture.hub.requests() {
        assert_eq!(request.header("flotilla-hop"), Some(&*format!("other, {cluster}")), "{request:?}");
        for name in ["x-forwarded-for", "forwarded", "x-original-url", "cookie"] {
            assert_eq!(request.header(name), None);
        }
    }
}

#[test]
fn a_token_is_bound_to_its_kind_operation_principal_and_cluster() {
    let (_hub, flotilla) = with_image(&Image::oci(4510, &[10]));
    let (_other_hub, other) = with_image(&Image::oci(4510, &[10]));
    let aws = Aws::root(&flotilla);
    let login = flotilla.run(&["login-password"]).trim().to_owned();
    for name in ["own/a", "own/b", "own/c"] {
        aws.ecr("CreateRepository", &json!({"repositoryName": name}));
    }
    let page = aws.ecr("DescribeRepositories", &json!({"maxResults": 1}))["nextToken"].as_str().unwrap().to_owned();
    let basic = |password: &str| format!("Basic {}", BASE64_STANDARD.encode(format!("AWS:{password}")));
    let bearer = |token: &str| format!("Bearer {token}");
    let at = |flotilla: &Flotilla, authorization: &str, path: &str| {
        client(flotilla).with("Authorization", authorization).get(path)
    };
    let scope = "/v2/token?service=x&scope=repository:own/a:pull";
    let token = at(&flotilla, &basic(&login), scope).json()["token"].as_str().unwrap().to_owned();
    assert_eq!(at(&flotilla, &bearer(&token), "/v2/").status, 200);
    assert_eq!(at(&flotilla, &basic(&login), "/v2/").status, 200);
    for (what, authorization) in [
        ("a login as bearer", bearer(&login)),
        ("a bearer as login", basic(&token)),
        ("a page as bearer", bearer(&page)),
        ("a page as login", basic(&page)),
        ("two in one", bearer(&format!("{token}{login}"))),
    ] {
        for path in ["/v2/", "/v2/own/a/tags/list", "/v2/token"] {
            assert_eq!(at(&flotilla, &authorization, path).status, 401, "{what} {path}");
        }
    }
    assert_eq!(at(&flotilla, &bearer(&token), scope).status, 401, "a bearer token must not obtain another token");
    assert_eq!(at(&flotilla, &bearer(&token), "/v2/own/a/tags/list").status, 200);
    for path in ["/v2/own/b/tags/list", "/v2/_catalog"] {
        assert_eq!(at(&flotilla, &bearer(&token), path).status, 401, "a token for another scope must not open {path}");
    }
    for authorization in [bearer(&token), basic(&login)] {
        assert_eq!(
            at(&other, &authorization, "/v2/").status,
            401,
            "another cluster must refuse this cluster's credentials"
        );
    }

    let robot = Robot::create(&flotilla, "ci", &[]);
    let as_robot = Aws { access_key_id: robot.id, secret: robot.secret, ..aws.clone() };
    for (what, caller, operation, token) in [
        ("of another operation", &aws, "DescribePullThroughCacheRules", page.as_str()),
        ("of another principal", &as_robot, "DescribeRepositories", &page),
        ("of another cluster", &Aws::root(&other), "DescribeRepositories", &page),
        ("a login", &aws, "DescribeRepositories", &login),
    ] {
        let refusal = caller.ecr_refusal(operation, &json!({"nextToken": token}));
        assert_eq!(refusal, "InvalidParameterException", "{what}");
    }
    let next = aws.ecr("DescribeRepositories", &json!({"nextToken": page}));
    assert_eq!(next["repositories"][0]["repositoryName"], "own/b");
}

#[test]
fn errors_never_echo_a_secret() {
    const DIGITS: u64 = 7_261_948_350_172;
    let (_hub, flotilla) = with_image(&Image::oci(4511, &[10]));
    let aws = Aws::root(&flotilla);
    aws.secrets("CreateSecret", &json!({"Name": SECRET, "SecretString": "first"}));
    let long = PASSWORD.repeat(3000);
    let wrong = [
        ("SecretString", json!(DIGITS)),
        ("SecretString", json!({"accessToken": PASSWORD})),
        ("SecretString", json!([PASSWORD])),
        ("SecretString", json!(long)),
        ("SecretBinary", json!(format!("{PASSWORD}!"))),
        ("SecretBinary", json!(DIGITS)),
        ("Tags", json!(PASSWORD)),
        ("ClientRequestToken", json!({"a": PASSWORD})),
    ];
    for (member, value) in wrong {
        for operation in ["CreateSecret", "PutSecretValue", "UpdateSecret"] {
            if operation == "PutSecretValue" && member == "Tags" {
                continue;
            }
            if operation == "UpdateSecret" && member == "Tags" {
                continue;
            }
            let id = if operation == "CreateSecret" { "Name" } else { "SecretId" };
            let id_value = if operation == "CreateSecret" { "ecr-pullthroughcache/new" } else { SECRET };
            match aws.try_secrets(operation, &json!({id: id_value, member: value})) {
                Err(AwsError::Refused { code, message, .. }) => {
                    let error_text = format!("{code}: {message}");
                    assert!(
                        !error_text.contains(PASSWORD) && !error_text.contains(&DIGITS.to_string()),
                        "{operation}: {error_text}"
                    );
                }
                other => panic!("{operation} {member}: {other:?}"),
            }
        }
    }
    // Some clients send passwords in queries and forms. These must not be logged or stored either.
    let anonymous_client = client(&flotilla);
    anonymous_client.get(&format!("/v2/token?service=x&account=a&username=a&password={PASSWORD}"));
    let form = format!("grant_type=password&username=somebody&password={PASSWORD}");
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    assert_eq!(anonymous_client.request("POST", "/v2/token", &headers, form.as_bytes()).status, 401);
    let basic = BASE64_STANDARD.encode(format!("AKIAAAAAAAAAAAAAAAAA:{PASSWORD}"));
    assert_eq!(anonymous_client.with("Authorization", &format!("Basic {basic}")).get("/v2/").status, 401);
    assert_secret_not_leaked(&flotilla, PASSWORD);
    assert!(!flotilla.log().join("\n").contains(&DIGITS.to_string()));
}
