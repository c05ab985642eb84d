use proptest::prelude::*;

use super::*;

fn digest_text() -> String {
    format!("sha256:{}", "ab".repeat(32))
}

#[test]
fn the_reference_gives_each_route_its_methods_and_actions() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/api.md")).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let rows: Vec<_> = rows.filter_map(|(route, purpose)| Some((route.split_once(" /v2/")?, purpose))).collect();
    assert!(rows.len() >= 15, "{rows:?}");
    for ((_, pattern), _) in &rows {
        let path = format!("/v2/{pattern}").replace("NAME", "a/b").replace("DIGEST", &digest_text());
        for method in [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
            let row = rows.iter().find(|((methods, other), _)| other == pattern && methods.contains(method.as_str()));
            let listed = row.map(|(_, purpose)| Vec::from_iter(purpose.split('`').skip(1).step_by(2)));
            let endpoint = Endpoint::parse(&method, &path).ok();
            let needed = endpoint.map(|it| Vec::from_iter(it.actions(false).iter().map(|action| action.0)));
            assert_eq!(listed, needed, "{method} {path}");
        }
    }
}

#[test]
fn read_paths_parse_to_their_endpoints() {
    let digest = digest_text();
    let name: Name = "a/manifests/blobs".parse().unwrap();
    let read = |path: &str| Endpoint::parse(&Method::GET, path).unwrap();
    assert_eq!(read("/v2"), Endpoint::Ping);
    assert_eq!(read("/v2/"), Endpoint::Ping);
    assert_eq!(read("/v2/token"), Endpoint::Token);
    assert_eq!(read("/v2/_catalog"), Endpoint::Catalog);
    assert_eq!(read("/v2/a/manifests/blobs/tags/list"), Endpoint::Tags { name: name.clone() });
    for text in ["latest", digest.as_str()] {
        let reference = text.parse().unwrap();
        let expected = Endpoint::Manifest { name: name.clone(), reference };
        assert_eq!(read(&format!("/v2/{name}/manifests/{text}")), expected);
    }
    let blob = Endpoint::Blob { name: name.clone(), digest: digest.parse().unwrap() };
    assert_eq!(read(&format!("/v2/{name}/blobs/{digest}")), blob);
    assert_eq!(read(&format!("/v2/{name}/blobs/{}", digest.replace(':', "%3A"))), blob);
    let referrers = Endpoint::Referrers { name, digest: digest.parse().unwrap() };
    assert_eq!(read(&format!("/v2/a/manifests/blobs/referrers/{digest}")), referrers);
}

#[test]
fn write_requests_parse_to_write_endpoints_with_their_action() {
    let (text, name): (_, Name) = (digest_text(), "a/b".parse().unwrap());
    let (digest, tag): (Digest, Reference) = (text.parse().unwrap(), "latest".parse().unwrap());
    let upload = |step| Endpoint::Upload { name: name.clone(), upload: "some-id".into(), step };
    for (method, path, endpoint, action) in [
        (Method::POST, "blobs/uploads/", Endpoint::BeginUpload { name: name.clone() }, "ecr:InitiateLayerUpload"),
        (Method::POST, "blobs/uploads", Endpoint::BeginUpload { name: name.clone() }, "ecr:InitiateLayerUpload"),
        (Method::GET, "blobs/uploads/some-id", upload(UploadStep::Status), "ecr:UploadLayerPart"),
        (Method::PATCH, "blobs/uploads/some-id", upload(UploadStep::Append), "ecr:UploadLayerPart"),
        (Method::PUT, "blobs/uploads/some-id", upload(UploadStep::Finish), "ecr:CompleteLayerUpload"),
        (Method::DELETE, "blobs/uploads/some-id", upload(UploadStep::Cancel), "ecr:UploadLayerPart"),
        (
            Method::PUT,
            "manifests/latest",
            Endpoint::PutManifest { name: name.clone(), reference: tag.clone() },
            "ecr:PutImage",
        ),
        (
            Method::DELETE,
            "manifests/latest",
            Endpoint::DeleteManifest { name: name.clone(), reference: tag },
            "ecr:BatchDeleteImage",
        ),
        (
            Method::DELETE,
            &format!("blobs/{text}"),
            Endpoint::DeleteBlob { name: name.clone(), digest },
            "ecr:BatchDeleteImage",
        ),
    ] {
        let parsed = Endpoint::parse(&method, &format!("/v2/a/b/{path}")).unwrap();
        assert_eq!(parsed, endpoint, "{method} {path}");
        assert!(parsed.is_write() && parsed.required_scope() == RequiredScope::Push(&name), "{method} {path}");
        assert_eq!(parsed.actions(true).first(), Some(&Action(action)), "{method} {path}");
    }
    assert_eq!(Endpoint::parse(&Method::PUT, "/v2/a/b/blobs/uploads/").unwrap_err().status(), 405);
}

#[test]
fn malformed_requests_get_400_404_or_405() {
    let digest = digest_text();
    let status = |method: &Method, path: &str| Endpoint::parse(method, path).unwrap_err().status().as_u16();
    for (path, expected) in [
        ("/v2/UPPER/manifests/latest".to_owned(), 400),
        ("/v2/a/manifests/.bad".to_owned(), 400),
        ("/v2/a/manifests/sha256:short".to_owned(), 400),
        ("/v2/a/manifests/".to_owned(), 400),
        ("/v2/a/blobs/latest".to_owned(), 400),
        (format!("/v2/../blobs/{digest}"), 400),
        (format!("/v2/a/..%2Fb/blobs/{digest}"), 400),
        ("/v2/manifests/latest".to_owned(), 404),
        ("/v2/a".to_owned(), 404),
        ("/v2/a%zz/manifests/x".to_owned(), 404),
        ("/v2/a/manifests/x%".to_owned(), 404),
        ("/v2/a/manifests/x%4".to_owned(), 404),
        ("/v2/a/manifests/x%%41".to_owned(), 404),
        ("/v2/a%ff/manifests/x".to_owned(), 404),
        ("/v2x/a/manifests/x".to_owned(), 404),
    ] {
        assert_eq!(status(&Method::GET, &path), expected, "{path}");
    }
    assert_eq!(status(&Method::POST, "/v2/a/manifests/latest"), 405);
    assert_eq!(status(&Method::PUT, "/v2/"), 405);
    assert_eq!(status(&Method::DELETE, "/v2/_catalog"), 405);
}

#[test]
fn every_read_endpoint_requires_a_permission() {
    let name: Name = "a".parse().unwrap();
    let digest: Digest = digest_text().parse().unwrap();
    let reference = Reference::Digest(digest);
    for (endpoint, action) in [
        (Endpoint::Catalog, "ecr:DescribeRepositories"),
        (Endpoint::Tags { name: name.clone() }, "ecr:ListImages"),
        (Endpoint::Manifest { name: name.clone(), reference }, "ecr:BatchGetImage"),
        (Endpoint::Blob { name: name.clone(), digest }, "ecr:GetDownloadUrlForLayer"),
        (Endpoint::BlobHead { name: name.clone(), digest }, "ecr:BatchCheckLayerAvailability"),
        (Endpoint::Referrers { name, digest }, "ecr:BatchGetImage"),
    ] {
        assert_eq!(endpoint.actions(false), [Action(action)], "{endpoint:?}");
        assert_eq!(endpoint.actions(true).first(), Some(&Action(action)), "{endpoint:?}");
    }
}

proptest! {
    #[test]
    fn no_path_panics(path in "(/v2)?[a-zA-Z0-9/%._:é-]{0,80}", method in 0usize..5) {
        let methods = [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::DELETE];
        let _ = Endpoint::parse(&methods[method], &path);
    }

    #[test]
    fn well_formed_requests_round_trip(
        name in "[a-z0-9]{1,5}(/(manifests|blobs|tags|uploads|referrers|[a-z]{1,4})){0,3}",
        tag in "[a-zA-Z0-9_][a-z0-9._-]{0,8}",
    ) {
        let path = format!("/v2/{name}/manifests/{tag}");
        // A repository name ending in `blobs/uploads` is ambiguous with the upload endpoint, so it need not round-trip.
        let is_ambiguous = name.ends_with("blobs/uploads");
        let endpoint = Endpoint::parse(&Method::GET, &path).unwrap();
        let expected = Endpoint::Manifest { name: name.parse().unwrap(), reference: tag.parse().unwrap() };
        prop_assert!(is_ambiguous || endpoint == expected, "{endpoint:?}");
    }
}
