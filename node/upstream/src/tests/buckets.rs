//! Tests the client against scripted faults. `cluster-tests/tests/it/bucket` tests it against real servers.

mod demands;
mod jobs;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_runtime::{Bucket, BucketError, ByteStream, Host};
use futures_util::TryStreamExt;
use prometheus_client::{encoding::text::encode, registry::Registry};
use tokio::{io::AsyncReadExt, net::TcpListener};

use crate::{
    BucketAccess, UpstreamConfig, Upstreams,
    tests::{
        TEST_TIMEOUT, blob, elapse,
        server::{Reply, Request, Server},
    },
};

const S3: &str = "s3://images/a b";
const AZURE: &str = "az://images";
const KEYS: [(&str, &str); 3] = [
    ("FLOTILLA_BUCKET_ACCESS_KEY_ID", "AKIDBUCKET"),
    ("FLOTILLA_BUCKET_SECRET_ACCESS_KEY", "hunter2"),
    ("FLOTILLA_BUCKET_SESSION_TOKEN", "hunter3"),
];
const SAS: [(&str, &str); 2] = [("AZURE_STORAGE_ACCOUNT", "account"), ("AZURE_STORAGE_SAS_TOKEN", "?sv=1&sig=hunter2")];
/// The size of the smallest object that is uploaded in parts.
const IN_PARTS: usize = (8 << 20) + 1;

fn config() -> UpstreamConfig {
    let (connect_timeout, head_timeout, progress_timeout) = (TEST_TIMEOUT, TEST_TIMEOUT, TEST_TIMEOUT);
    UpstreamConfig { connect_timeout, head_timeout, progress_timeout, ..UpstreamConfig::default() }
}

fn at(endpoint: String) -> BucketAccess {
    BucketAccess { endpoint: Some(endpoint), ..BucketAccess::default() }
}

fn open_with(
    config: UpstreamConfig,
    access: BucketAccess,
    variables: &[(&str, &str)],
    url: &str,
) -> Result<Arc<dyn Bucket>, String> {
    let upstreams = Upstreams::new(Host::system(), config, &mut Registry::default()).unwrap();
    upstreams.buckets_with(access, variables.iter().copied().collect(), None)(url)
}

fn open(server: &Server, variables: &[(&str, &str)], url: &str) -> Arc<dyn Bucket> {
    open_with(config(), at(server.url("")), variables, url).unwrap()
}

fn object(request: &Request, body: &[u8]) -> Reply {
    Reply::blob(request, body).header("ETag", "\"1\"").header("Last-Modified", "Tue, 01 Dec 2026 00:00:00 GMT")
}

/// Accepts any step of an upload.
fn stored(request: &Request) -> Reply {
    let body = if request.method == "POST" { "<Result><UploadId>7</UploadId><ETag>1</ETag></Result>" } else { "" };
    Reply::ok(body).header("ETag", "\"1\"")
}

fn refusal(status: u16, code: &str) -> Reply {
    let rest = "<Message>No.</Message><CanonicalRequest>x-amz-security-token:hunter3</CanonicalRequest>";
    Reply::new(status).body(format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code>{rest}</Error>"))
}

async fn read(bucket: &dyn Bucket, name: &str) -> Result<Vec<u8>, BucketError> {
    let (mut body, mut bytes) = (bucket.get(name, 0).await?.body, Vec::new());
    while let Some(chunk) = body.chunk().await {
        bytes.extend(chunk.map_err(|error| BucketError::Content(error.0.to_string()))?);
    }
    Ok(bytes)
}

#[tokio::test]
async fn only_the_servers_own_code_says_that_an_object_is_missing_and_no_error_has_a_secret() {
    let server = Server::start(|request| match request.target.split('?').next().unwrap().rsplit('/').next().unwrap() {
        "missing" => refusal(404, "NoSuchKey"),
        "no-bucket" => refusal(404, "NoSuchBucket"),
        "signature" => refusal(403, "SignatureDoesNotMatch"),
        "expired" => refusal(400, "ExpiredToken"),
        "moved" => refusal(301, "PermanentRedirect").header("x-amz-bucket-region", "eu-west-1"),
        "skewed" => refusal(403, "RequestTimeTooSkewed"),
        _ => Reply::new(404).body("<html>nginx</html>"),
    })
    .await;
    for bucket in [open(&server, &KEYS, S3), open(&server, &SAS, AZURE)] {
        for (name, expected) in [
            ("missing", "the bucket has no object missing"),
            ("no-bucket", "unavailable: * has no bucket 'images'"),
            ("signature", "refuses access: * answered 403 SignatureDoesNotMatch: No."),
            ("expired", "refuses access: * answered 400 ExpiredToken"),
            ("moved", "unavailable: set the bucket's region to 'eu-west-1'"),
            ("skewed", "unavailable: check this machine's clock"),
            ("proxy", "unavailable: * answered 404, but not like a storage service"),
            ("../other", "unavailable: \"../other\" cannot be the name"),
        ] {
            let error = read(&*bucket, name).await.unwrap_err().to_string();
            assert!(error.contains(&expected.replace('*', &server.address().to_string())), "{name}: {error}");
            assert!(!error.contains("hunter"), "{error}");
        }
        let error = bucket.list("").try_collect::<Vec<_>>().await.unwrap_err();
        assert!(matches!(&error, BucketError::Unavailable(text) if !text.contains("hunter")), "{error}");
    }
    let first = &server.log()[0];
    assert_eq!((&*first.target, first.header("x-amz-security-token")), ("/images/a%20b/missing", Some("hunter3")));
}

#[tokio::test]
async fn a_brief_fault_is_retried_and_a_lasting_one_a_few_times() {
    let server = Server::start(|request| match (request.target.ends_with("down"), request.nth) {
        (false, 0) => Reply::hang_up(),
        (false, 2) => object(request, b"content"),
        _ => refusal(503, "SlowDown"),
    })
    .await;
    let bucket = open(&server, &KEYS, S3);
    assert_eq!(read(&*bucket, "brief").await.unwrap(), b"content");
    assert!(matches!(read(&*bucket, "down").await, Err(BucketError::Unavailable(_))));
    assert!((5..=8).contains(&server.log().len()), "{:?}", server.log());
}

#[tokio::test]
async fn a_server_that_does_not_answer_is_asked_once() {
    let server = Server::start(|_| Reply::no_response()).await;
    let bucket = open(&server, &KEYS, S3);
    let expire = async {
        server.wait_for_requests(1).await;
        // A download has three times the timeout.
        elapse(3 * TEST_TIMEOUT).await;
    };
    let error = tokio::join!(read(&*bucket, "a"), expire).0.unwrap_err();
    assert!(error.to_string().contains("sent no response in time") && server.log().len() == 1, "{error}");
}

#[tokio::test]
async fn a_download_continues_after_any_number_of_cuts_and_is_no_upstream_traffic() {
    let server = Server::start(|request| {
        let reply = object(request, &blob(7000));
        if request.range_start() < Some(6000) { reply.close_at(1000) } else { reply }
    })
    .await;
    let mut registry = Registry::default();
    let upstreams = Upstreams::new(Host::system(), config(), &mut registry).unwrap();
    let bucket = upstreams.buckets_with(at(server.url("")), KEYS.into_iter().collect(), None)(S3).unwrap();
    assert_eq!(read(&*bucket, "a").await.unwrap(), blob(7000));
    let mut metrics = String::new();
    encode(&mut metrics, &registry).unwrap();
    assert!(!metrics.contains("upstream=") && upstreams.received_bytes().get() == 0, "{metrics}");
}

#[tokio::test]
async fn a_slow_link_has_more_time_for_a_part_than_the_head_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bucket = open_with(config(), at(format!("http://{}", listener.local_addr().unwrap())), &KEYS, S3).unwrap();
    let mut upload = Box::pin(bucket.put_bytes("a", vec![0; 8 << 20].into()));
    let receive = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.read_u8().await.unwrap();
        elapse(7 * TEST_TIMEOUT).await;
        stream.read_exact(&mut vec![0; 8 << 20]).await.unwrap();
        stream
    };
    let _stream = tokio::select! {
        stream = receive => stream,
        ended = &mut upload => panic!("the upload must wait for the link: {ended:?}"),
    };
    assert!(tokio::join!(upload, elapse(10 * TEST_TIMEOUT)).0.is_err(), "the wait must have a bound");
}

#[tokio::test]
async fn a_part_that_keeps_failing_aborts_the_upload() {
    let server = Server::start(|request| match (&*request.method, request.target.contains("partNumber=2")) {
        ("POST", _) => {
            Reply::ok("<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>")
        }
        (_, true) => refusal(507, "XMinioStorageFull"),
        _ => Reply::ok("").header("ETag", "\"1\""),
    })
    .await;
    let len = (8 << 20) + 1;
    let put = open(&server, &KEYS, S3).put("a", len, ByteStream::from(Bytes::from(vec![0; len as usize]))).await;
    assert!(matches!(&put, Err(BucketError::Unavailable(text)) if text.contains("XMinioStorageFull")), "{put:?}");
    let log = server.log();
    let targets = |method: &str| log.iter().filter(|it| it.method == method).map(|it| &*it.target).collect::<Vec<_>>();
    assert_eq!(targets("POST").len(), 1, "the upload must not be completed");
    assert_eq!(targets("DELETE"), ["/images/a%20b/a?uploadId=7", targets("PUT")[0]]);
}

#[tokio::test]
async fn the_rules_for_egress_and_proxies_apply() {
    let server = Server::start(|request| object(request, b"content")).await;
    for (config, expected) in [
        (UpstreamConfig { is_drill: true, ..config() }, "drill"),
        (UpstreamConfig { own_addresses: vec![server.address()], ..config() }, "is Flotilla itself"),
    ] {
        let error = read(&*open_with(config, at(server.url("")), &KEYS, S3).unwrap(), "a").await.unwrap_err();
        assert!(error.to_string().contains(expected) && server.accepted() == 0, "{error}");
    }
    let proxied = UpstreamConfig { http_proxy: Some(server.url("").into()), ..config() };
    read(&*open_with(proxied, at("http://minio.test:9000".to_owned()), &KEYS, S3).unwrap(), "a").await.unwrap();
    assert_eq!(server.log()[0].target, "http://minio.test:9000/images/a%20b/a");
}

#[tokio::test]
async fn the_endpoint_and_region_come_from_the_settings_then_the_variables_then_the_profile() {
    let server = Server::start(|request| object(request, b"content")).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let (of_profile, general, of_s3) = (server.url("/profile"), server.url("/general"), server.url("/s3/"));
    let keys = "aws_access_key_id = AKIDPROFILE\naws_secret_access_key = hunter2";
    std::fs::write(&file, format!("[profile work]\nregion = r1\nendpoint_url = {of_profile}\n{keys}\n")).unwrap();
    let mut config = config();
    config.aws.variables =
        [("AWS_CONFIG_FILE", file.path().to_str().unwrap()), ("AWS_PROFILE", "work")].into_iter().collect();
    let variables =
        [("AWS_ENDPOINT_URL", &*general), ("AWS_REGION", "r2"), ("AWS_ENDPOINT_URL_S3", &of_s3), KEYS[0], KEYS[1]];
    let own = BucketAccess { region: Some("r3".to_owned()), ..at(server.url("/own")) };
    for (access, set, path, key, region) in [
        (BucketAccess::default(), 0, "/profile/images/", "=AKIDPROFILE/", "/r1/"),
        (BucketAccess::default(), 2, "/general/images/", "=AKIDPROFILE/", "/r2/"),
        (BucketAccess::default(), 3, "/s3/images/", "=AKIDPROFILE/", "/r2/"),
        (own, 5, "/own/images/", "=AKIDBUCKET/", "/r3/"),
    ] {
        read(&*open_with(config.clone(), access, &variables[..set], S3).unwrap(), "a").await.unwrap();
        let request = server.log().pop().unwrap();
        let signed = request.header("authorization").unwrap();
        assert!(request.target.starts_with(path) && signed.contains(key) && signed.contains(region), "{request:?}");
    }
}

#[tokio::test]
async fn missing_or_wrong_settings_are_named_before_any_request() {
    let server = Server::start(|_| Reply::new(500)).await;
    let here = || at(server.url(""));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "{\"private_key\": [\"hunter2\"]}").unwrap();
    let with_file = || BucketAccess { credentials_file: Some(file.path().to_owned()), ..here() };
    for (access, variables, url, expected) in [
        (here(), &KEYS[..1], S3, "set both"),
        (at("127.0.0.1:9000".to_owned()), &KEYS, S3, "endpoint: must be a URL"),
        (at("http://key:hunter2@127.0.0.1".to_owned()), &KEYS, S3, "no user, password"),
        (here(), &[("AWS_REGION", "a/b")], S3, "AWS_REGION: must be a name"),
        (here(), &[], AZURE, "AZURE_STORAGE_ACCOUNT"),
        (here(), &SAS[..1], AZURE, "aws.instance_role"),
        (here(), &[SAS[0], ("AZURE_STORAGE_KEY", "hunter2!")], AZURE, "Base64"),
        (with_file(), &SAS, AZURE, "has no credentials for Azure"),
        (here(), &[], "gs://images", "aws.instance_role"),
        (with_file(), &[], "gs://images", "is not the JSON key"),
    ] {
        let error = open_with(config(), access, variables, url).err().unwrap_or_else(|| panic!("{expected}"));
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
    assert!(matches!(read(&*open(&server, &[], S3), "a").await, Err(BucketError::Denied(_))));
    assert_eq!(server.accepted(), 0);
}

#[tokio::test]
async fn azure_and_google_read_their_credentials_from_a_file_in_any_encoding() {
    let server = Server::start(|request| match &*request.target {
        "/tenant/oauth2/v2.0/token" => Reply::ok(r#"{"access_token": "issued", "expires_in": 3600}"#),
        _ => object(request, b"content"),
    })
    .await;
    let (root, key) = (server.url("/"), rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap().serialize_pem());
    let application = format!(
        "AZURE_STORAGE_ACCOUNT=a # x\r\nAZURE_CLIENT_ID=id\r\nAZURE_TENANT_ID=tenant\r\nAZURE_CLIENT_SECRET='x;y'\r\n\
         AZURE_AUTHORITY_HOST={root}\r\n"
    );
    let google = serde_json::json!({
        "type": "service_account", "private_key": key, "private_key_id": "1", "client_email": "a@example.com",
    });
    for (url, text, authorization) in [
        (
            AZURE,
            "# From the portal\r\nDefaultEndpointsProtocol=https;AccountName=a;AccountKey=aGk=\r\n",
            "SharedKey a:",
        ),
        (AZURE, "export AZURE_STORAGE_CONNECTION_STRING=\"AccountName=b;AccountKey=aGk=\"", "SharedKey b:"),
        (AZURE, &application, "Bearer issued"),
        ("gs://images", &google.to_string(), "Bearer ey"),
    ] {
        let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [format!("\u{feff}{text}").into_bytes(), utf16] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, bytes).unwrap();
            let access = BucketAccess { credentials_file: Some(file.path().to_owned()), ..at(server.url("")) };
            assert_eq!(read(&*open_with(config(), access, &[], url).unwrap(), "a").await.unwrap(), b"content");
            let request = server.log().pop().unwrap();
            assert!(request.header("authorization").unwrap().starts_with(authorization), "{request:?}");
        }
    }
}

#[tokio::test]
async fn a_running_upload_renews_its_note() {
    let server = Server::start(|request| match &*request.method {
        "POST" => Reply::ok("<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>"),
        _ => Reply::ok("").header("ETag", "\"1\""),
    })
    .await;
    let (started, is_started) = tokio::sync::oneshot::channel();
    let body = futures_util::stream::once(async {
        started.send(()).unwrap();
        std::future::pending().await
    });
    let bucket = open(&server, &KEYS, S3);
    let renewal = async {
        is_started.await.unwrap();
        tokio::task::yield_now().await;
        elapse(Duration::from_secs(31)).await;
        server.wait_for_requests(3).await;
    };
    tokio::select! {
        () = renewal => assert_eq!(server.log()[1].target, server.log()[2].target),
        ended = bucket.put("a", 9 << 20, ByteStream::new(body)) => panic!("{ended:?}"),
    }
}
