//! Tests that the client keeps the contract of [`Bucket`] on a strict server, a lenient one, and Azure's emulator.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use cluster_tests::{
    Content,
    clients::{Azurite, ObjectServer, required},
    process::Builder,
    wait_for,
};
use flotilla_runtime::{Bucket, BucketError, ByteStream, Host, StreamError};
use flotilla_upstream::{BucketAccess, UpstreamConfig, Upstreams};
use futures_util::{StreamExt, TryStreamExt, stream};
use prometheus_client::registry::Registry;
use tempfile::NamedTempFile;
use tokio::{runtime::Runtime, sync::oneshot};

use crate::support::common::{MIB, WAIT_TIMEOUT};

/// Just more than one part.
const LARGE: u64 = 8 * MIB + 1;

fn open(access: BucketAccess, url: &str) -> Arc<dyn Bucket> {
    let config = UpstreamConfig { head_timeout: WAIT_TIMEOUT, progress_timeout: WAIT_TIMEOUT, ..Default::default() };
    Upstreams::new(Host::system(), config, &mut Registry::default()).unwrap().buckets(access)(url).unwrap()
}

fn access(server: &ObjectServer, file: &Path) -> BucketAccess {
    let (endpoint, region) = (Some(server.endpoint()), Some(server.region().to_owned()));
    BucketAccess { endpoint, region, credentials_file: Some(file.to_owned()), ..BucketAccess::default() }
}

fn file_with(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    file
}

/// Returns `bytes` in chunks that do not line up with the parts.
fn chunks(bytes: &Bytes) -> impl futures_util::Stream<Item = Result<Bytes, StreamError>> + use<> {
    stream::iter(bytes.chunks(1_000_003).map(|chunk| Ok(bytes.slice_ref(chunk))).collect::<Vec<_>>())
}

async fn read(bucket: &dyn Bucket, name: &str, from: u64) -> Result<(u64, Vec<u8>), BucketError> {
    let (mut content, mut bytes) = (bucket.get(name, from).await?, Vec::new());
    while let Some(chunk) = content.body.chunk().await {
        bytes.extend_from_slice(&chunk.unwrap());
    }
    Ok((content.len, bytes))
}

async fn list(bucket: &dyn Bucket, folder: &str) -> Result<Vec<(String, u64)>, BucketError> {
    let mut listed: Vec<_> = bucket.list(folder).map_ok(|object| (object.name, object.len)).try_collect().await?;
    listed.sort();
    Ok(listed)
}

async fn assert_stores_objects(bucket: &dyn Bucket) {
    let objects = [("a/empty", 0), ("a/in/ü +&%=", 1000), ("ab/parts", 2 * LARGE)];
    for (name, len) in objects {
        let bytes = Content::seeded(len, len).bytes();
        bucket.put_bytes(name, "replaced".into()).await.unwrap();
        bucket.put(name, len, ByteStream::new(chunks(&bytes))).await.unwrap();
        for from in [0, len / 2, len.saturating_sub(1)] {
            let (whole, rest) = read(bucket, name, from).await.unwrap();
            assert!(whole == len && rest == bytes[from as usize..], "{name} from {from}");
        }
    }
    let objects = objects.map(|(name, len)| (name.to_owned(), len));
    assert_eq!(list(bucket, "a").await.unwrap(), objects[..2]);

    for (len, sent, fails) in [(10, 9, false), (10, 11, false), (10, 10, true), (LARGE, LARGE, true)] {
        let failure = stream::iter(fails.then(|| Err(StreamError("a bad disk".into()))));
        let body = ByteStream::new(chunks(&vec![7; sent as usize].into()).chain(failure));
        let put = bucket.put("failed", len, body).await;
        assert!(matches!(put, Err(BucketError::Content(_))), "{len}, {sent}: {put:?}");
    }
    assert_eq!(list(bucket, "").await.unwrap(), objects, "a failed upload must leave nothing");

    for (name, _) in &objects {
        bucket.delete(name).await.unwrap();
        bucket.delete(name).await.unwrap();
        assert_eq!(read(bucket, name, 0).await, Err(BucketError::NotFound(name.clone())));
    }
}

/// Returns how each kind of call fails.
async fn errors(bucket: &dyn Bucket) -> [BucketError; 6] {
    let put = |len| bucket.put_bytes("a", vec![0; len as usize].into());
    [
        read(bucket, "a", 0).await.unwrap_err(),
        list(bucket, "").await.unwrap_err(),
        bucket.delete("a").await.unwrap_err(),
        put(1).await.unwrap_err(),
        put(8 * MIB).await.unwrap_err(),
        put(LARGE).await.unwrap_err(),
    ]
}

async fn assert_failures_are_named(with_wrong_key: &dyn Bucket, missing: &dyn Bucket) {
    let denied = errors(with_wrong_key).await;
    assert!(denied.iter().all(|error| matches!(error, BucketError::Denied(_))), "{denied:#?}");
    let errors = errors(missing).await;
    let names_cause = |text: &str| text.contains("no bucket 'missing'") || text.contains("container does not exist");
    let is_clear = |error: &_| matches!(error, BucketError::Unavailable(text) if names_cause(text));
    assert!(errors.iter().all(is_clear), "{errors:#?}");
}

/// Starts an upload whose body stops after its first part, and returns it once that part has been read.
async fn stalled_upload<'a>(bucket: &'a dyn Bucket, name: &'a str) -> impl Sized + 'a {
    let (stalls, has_stalled) = oneshot::channel();
    let stall = stream::once(async {
        stalls.send(()).unwrap();
        std::future::pending().await
    });
    let body = ByteStream::new(chunks(&vec![0; LARGE as usize].into()).chain(stall));
    let mut upload = bucket.put(name, 2 * LARGE, body);
    tokio::select! {
        ended = &mut upload => panic!("{ended:?}"),
        _ = has_stalled => upload,
    }
}

fn assert_keeps_the_contract(server: &mut ObjectServer) {
    let (runtime, keys) = (Runtime::new().unwrap(), access(server, &server.credentials_file()));
    let bucket = open(keys.clone(), &server.url("below/here"));
    server.put("below/here-too", b"another program's");
    runtime.block_on(assert_stores_objects(&*bucket));
    let beyond_the_end = runtime.block_on(read(&*open(keys.clone(), &server.url("below")), "here-too", 99));
    assert_eq!(beyond_the_end, Ok((17, Vec::new())), "a truncated object must not look like an outage");
    assert_eq!((server.list("").len(), server.unfinished_uploads()), (1, Vec::new()));

    let id = ObjectServer::ACCESS_KEY_ID;
    let wrong = file_with(&format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = wrong\n"));
    let (wrong, missing) = (open(access(server, wrong.path()), &server.url("")), open(keys.clone(), "s3://missing"));
    runtime.block_on(assert_failures_are_named(&*wrong, &*missing));

    runtime.block_on(async { drop(stalled_upload(&*bucket, "cancelled").await) });
    let is_clean = || server.unfinished_uploads().is_empty() && server.list("below/here/").is_empty();
    wait_for("a cancelled upload to be aborted", WAIT_TIMEOUT, is_clean);

    // A killed process runs no destructor either.
    std::mem::forget(runtime.block_on(stalled_upload(&*bucket, "killed")));
    server.put("below/here/uploads/readme", b"another program's");
    let other = open(keys, &server.url("below/here"));
    assert_eq!(runtime.block_on(other.abort_uploads(Duration::from_secs(600))), Ok(0), "the upload may be running");
    assert_eq!(server.unfinished_uploads(), ["below/here/killed"]);
    let abort = || runtime.block_on(other.abort_uploads(Duration::from_secs(1))) == Ok(1);
    wait_for("the upload to count as abandoned", WAIT_TIMEOUT, abort);
    let left = ["uploads/clock", "uploads/readme"];
    assert!(runtime.block_on(list(&*other, "")).unwrap().iter().map(|(name, _)| name).eq(left));
    assert_eq!(server.unfinished_uploads(), [""; 0]);

    server.stop();
    let (began, failed) = (Instant::now(), runtime.block_on(read(&*bucket, "a", 0)));
    assert!(matches!(failed, Err(BucketError::Unavailable(_))) && began.elapsed().as_secs() < 10, "{failed:?}");
}

#[test]
fn minio_keeps_the_contract() {
    required(ObjectServer::minio(), "minio").iter_mut().for_each(assert_keeps_the_contract);
}

#[test]
fn garage_keeps_the_contract_and_names_its_region() {
    let Some(mut server) = required(ObjectServer::garage(), "garage") else { return };
    let elsewhere =
        BucketAccess { region: Some("us-east-1".to_owned()), ..access(&server, &server.credentials_file()) };
    let error = Runtime::new().unwrap().block_on(read(&*open(elsewhere, &server.url("")), "a", 0)).unwrap_err();
    assert!(error.to_string().contains("set the bucket's region to 'garage'"), "{error}");
    assert_keeps_the_contract(&mut server);
}

#[test]
#[ignore = "needs Azurite; cluster-tests/run-slow runs it"]
fn azurite_keeps_the_contract() {
    let Some(server) = required(Azurite::start(), "azurite") else { return };
    let open = |text: &str, url| {
        let file = file_with(text);
        open(BucketAccess { credentials_file: Some(file.path().to_owned()), ..BucketAccess::default() }, url)
    };
    let (right, wrong) = (server.connection_string(), server.connection_string_with("AccountKey=d3Jvbmc="));
    Runtime::new().unwrap().block_on(async {
        assert_stores_objects(&*open(&right, "az://images/below/here")).await;
        assert_failures_are_named(&*open(&wrong, "az://images"), &*open(&right, "az://missing")).await;
    });
}

#[test]
fn an_endpoint_that_is_flotilla_is_named() {
    let node = Builder::new(crate::FLOTILLA).start();
    let (endpoint, credentials_file) = (Some(node.endpoint().to_owned()), Some(node.credentials()));
    let bucket = open(BucketAccess { endpoint, credentials_file, ..BucketAccess::default() }, "s3://images");
    let errors = Runtime::new().unwrap().block_on(errors(&*bucket));
    assert!(errors.iter().all(|error| error.to_string().contains("is Flotilla itself")), "{errors:#?}");
}
