//! Tests of downloads from a node that sends scripted replies.

use std::sync::Arc;

use flotilla_aws::{
    flotilla::{Base64, ReadBackupBlobOutput, STREAM_MEDIA_TYPE},
    json,
};
use flotilla_base::Secret;
use flotilla_cli::Credentials;
use flotilla_runtime::{Host, MemoryBucket};
use flotilla_state::{BlobRecord, Placement};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;
use crate::backup::{
    bucket::BucketWriter,
    check::check,
    contents::StateBlob,
    encrypted::StoredForm,
    folder::FolderWriter,
    holdings::CopyName,
    location::Location,
    storage::{Content, Machine},
    writer::Writer,
};
use futures_util::TryStreamExt;

const LEN: usize = 2 * PART_BYTES + 1000;
/// The digest of [`blob`].
const DIGEST: &str = "sha256:890b17beea9ed946007405b834357145b1f9b104f723eadcf3f1c55629a23592";

fn blob() -> Vec<u8> {
    (0..LEN).map(|at| (at % 251) as u8).collect()
}

fn reply(media_type: &str, announced_len: usize, body: &[u8]) -> Vec<u8> {
    let head = format!("content-type: {media_type}\r\ncontent-length: {announced_len}\r\nconnection: close");
    [format!("HTTP/1.1 200 OK\r\n{head}\r\n\r\n").as_bytes(), body].concat()
}

/// Returns a stream that announces the blob from `start` on, and breaks at `end` unless the blob ends there.
fn stream(start: usize, end: usize) -> Vec<u8> {
    reply(STREAM_MEDIA_TYPE, LEN - start, &blob()[start..end])
}

fn output(status: BackupBlobStatus, start: usize, end: usize) -> Vec<u8> {
    let part = Base64(blob()[start..end].to_vec());
    let body = json::encode(&ReadBackupBlobOutput { status, unreadable: false, size_in_bytes: LEN as u64, part });
    reply("application/x-amz-json-1.1", body.len(), &body)
}

struct Fetched {
    outcome: FetchOutcome,
    /// The offset of each request, and whether it accepted a stream.
    requests: Vec<(usize, bool)>,
    file: Option<Content>,
}

async fn fetch_with(to_bucket: bool, form: &StoredForm, replies: Vec<Vec<u8>>) -> Fetched {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    let secret_access_key = Secret::from("secret".to_owned());
    let keys = Credentials { access_key_id: "AKID".into(), secret_access_key, session_token: None };
    let node = Client::new(endpoint, keys, "us-east-1", None).unwrap();
    let mut requests = Vec::new();
    let serve = async {
        for reply in replies {
            let (mut socket, mut request) = (listener.accept().await.unwrap().0, Vec::new());
            while !request.ends_with(b"}") {
                assert_ne!(socket.read_buf(&mut request).await.unwrap(), 0);
            }
            let body = request.rsplit(|byte| *byte == b'\n').next().unwrap();
            let input: ReadBackupBlobInput = json::decode(body).unwrap();
            requests.push((input.first_byte as usize, input.streams));
            socket.write_all(&reply).await.unwrap();
        }
        drop(listener);
        std::future::pending::<()>().await;
    };
    let (dir, digest) = (tempfile::tempdir().unwrap(), DIGEST.parse().unwrap());
    let bucket = MemoryBucket::default();
    let buckets = Arc::new(move |_: &str| Ok(Arc::new(bucket.clone()) as _));
    let location = Location::parse(if to_bucket { "s3://images".as_ref() } else { dir.path().as_ref() }).unwrap();
    let storage = Machine { host: Host::system(), buckets, scratch: dir.path().into() }.open(location).unwrap();
    let record = BlobRecord {
        size: Some(ByteLen(LEN as u64)),
        links: 1,
        cached_references: 0,
        pushed_references: 0,
        homes: Vec::new(),
        unreferenced_since: None,
        condemned: false,
        placement: Placement::Placed,
    };
    let (blob, new) = (StateBlob { digest, record, form: form.clone() }, CreateBackupOutput::default());
    let fetch = async {
        let download = Download::new(&node, &digest);
        if to_bucket {
            let mut writer = BucketWriter::begin(&storage, &new, None).await.unwrap();
            (writer.put_blob(download, &blob, |_| {}).await, CopyName::list(writer.set()))
        } else {
            let mut writer = FolderWriter::begin(&storage, dir.path(), &new, None).await.unwrap();
            (writer.put_blob(download, &blob, |_| {}).await, CopyName::list(writer.set()))
        }
    };
    let (outcome, mut copies) = tokio::select! {
        fetched = Box::pin(fetch) => fetched,
        () = serve => unreachable!(),
    };
    assert!(!dir.path().join("unfinished").exists());
    let file = match copies.try_next().await.unwrap() {
        Some((copy, _)) => storage.read(&copy.file()).await.unwrap(),
        None => None,
    };
    Fetched { outcome: outcome.unwrap(), requests, file }
}

async fn is_intact(file: Option<Content>, is_encrypted: bool) -> bool {
    check(file.unwrap(), &DIGEST.parse().unwrap(), is_encrypted, |_| {}).await.unwrap()
}

#[tokio::test]
async fn a_blob_is_copied_from_streams_and_from_json() {
    let (part, cut) = (|start, end| output(BackupBlobStatus::Held, start, end), PART_BYTES + 7);
    for (case, replies, requests) in [
        ("one stream", vec![stream(0, LEN)], vec![(0, true)]),
        ("an earlier release", vec![part(0, cut), part(cut, LEN)], vec![(0, true), (cut, true)]),
        (
            "a broken stream",
            vec![stream(0, cut), part(cut, cut + 9), stream(cut + 9, LEN)],
            vec![(0, true), (cut, false), (cut + 9, true)],
        ),
    ] {
        for to_bucket in [false, true] {
            let fetched = fetch_with(to_bucket, &StoredForm::default(), replies.clone()).await;
            assert_eq!((fetched.outcome, &fetched.requests), (FetchOutcome::Copied(LEN as u64), &requests), "{case}");
            assert!(is_intact(fetched.file, false).await, "{case}");
        }
    }
}

#[tokio::test]
async fn a_blob_that_does_not_arrive_intact_is_not_stored() {
    let [absent, gone] = [BackupBlobStatus::Absent, BackupBlobStatus::Gone].map(|status| output(status, 0, 0));
    let mut flipped = stream(0, LEN);
    flipped[PART_BYTES] ^= 1;
    for (case, replies, outcome) in [
        ("absent", vec![absent.clone()], FetchOutcome::Absent),
        ("quarantined meanwhile", vec![stream(0, PART_BYTES), absent], FetchOutcome::Unreadable),
        ("deleted meanwhile", vec![stream(0, 5), gone], FetchOutcome::Gone),
        ("a flipped bit", vec![flipped], FetchOutcome::Unreadable),
        ("too short", vec![reply(STREAM_MEDIA_TYPE, 5, &blob()[..5])], FetchOutcome::Unreadable),
    ] {
        for to_bucket in [false, true] {
            let fetched = fetch_with(to_bucket, &StoredForm::default(), replies.clone()).await;
            assert_eq!((fetched.outcome, fetched.file.is_some()), (outcome, false), "{case}");
        }
    }
}

#[tokio::test]
async fn an_encrypted_file_ends_with_the_hash_of_its_bytes() {
    let form = StoredForm { recipients: vec![[9; 32]], tag: "00".into(), needs_cluster_keys: true };
    for to_bucket in [false, true] {
        let file = fetch_with(to_bucket, &form, vec![stream(0, LEN)]).await.file;
        assert_eq!(form.blob_len(file.as_ref().unwrap().len), LEN as u64);
        assert!(is_intact(file, true).await);
    }
}
