//! Tests which faults a job outlasts, and that pulls and mistakes still fail fast.

use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_runtime::{Blocking, Clock, OpenBucket};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::*;
use crate::{JOB_PATIENCE, is_bucket_busy};

/// Number of failures in a row whose pauses add up to more than a minute.
const MANY: usize = 18;
/// Number of attempts at a request that gets only a job's quick retries.
const FEW: usize = 7;

/// A machine whose time passes quickly.
struct Machine {
    now: Arc<AtomicU64>,
    buckets: OpenBucket,
}

impl Machine {
    fn new(server: &Server, patience: Duration) -> Self {
        Self::with(server, patience, &KEYS)
    }

    fn with(server: &Server, patience: Duration, variables: &[(&str, &str)]) -> Self {
        let (now, mut config) = (Arc::<AtomicU64>::default(), config());
        config.aws.variables = variables.iter().copied().collect();
        let host = Host { clock: Clock::Simulated(now.clone()), blocking: Blocking::Inline, ..Host::system() };
        let upstreams = Upstreams::new(host, config, &mut Registry::default()).unwrap();
        let access = BucketAccess { patience, ..at(server.url("")) };
        Self { now, buckets: upstreams.buckets_with(access, variables.iter().copied().collect(), None) }
    }

    fn open(&self) -> Arc<dyn Bucket> {
        (self.buckets)(S3).unwrap()
    }

    /// Runs `work` while the clocks advance in steps. The sockets get several turns between two steps.
    async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let hurry = async {
            loop {
                sleep(Duration::from_millis(1)).await;
                for _ in 0..20 {
                    tokio::task::yield_now().await;
                }
                self.now.fetch_add(1000, Ordering::Relaxed);
                elapse(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            done = work => done,
            never = hurry => never,
        }
    }
}

#[tokio::test]
async fn a_job_waits_for_a_busy_server_at_once_and_for_other_faults_after_a_success() {
    type Fault = fn() -> Reply;
    let faults: [(Fault, bool); 7] = [
        (|| refusal(503, "SlowDown"), true),
        (|| refusal(400, "KMS.ThrottlingException"), true),
        (|| refusal(400, "ExpiredToken"), false),
        (|| refusal(403, "InvalidAccessKeyId"), false),
        (|| Reply::new(502), false),
        (|| Reply::new(524), false),
        (Reply::hang_up, false),
    ];
    for (fault, is_busy) in faults {
        let server = Server::start(move |request| match request.target.ends_with("good") || request.nth >= MANY {
            true => object(request, b"content"),
            false => fault(),
        })
        .await;
        let (node, job) = (Machine::new(&server, Duration::ZERO), Machine::new(&server, JOB_PATIENCE));
        let (for_pulls, first) = (node.open(), job.open());
        read(&*for_pulls, "good").await.unwrap();
        let error = node.run(read(&*for_pulls, "pull")).await.unwrap_err();
        assert_eq!(is_bucket_busy(&error), is_busy, "{error}");

        read(&*first, "good").await.unwrap();
        assert_eq!(job.run(read(&*job.open(), "same-job")).await.unwrap(), b"content");
        drop(first);
        assert_eq!(job.run(read(&*job.open(), "next-job")).await.is_ok(), is_busy, "{error}");
    }
}

#[tokio::test]
async fn a_job_waits_for_no_refusal_and_only_once_for_a_lasting_fault() {
    let server = Server::start(|request| match request.target.rsplit('/').next().unwrap() {
        "missing" => refusal(404, "NoSuchKey"),
        "denied" => refusal(403, "AccessDenied"),
        "no-bucket" => refusal(404, "NoSuchBucket"),
        "no-key" => refusal(400, "KMS.DisabledException"),
        _ => refusal(503, "SlowDown"),
    })
    .await;
    let (job, began) = (Machine::new(&server, TEST_TIMEOUT), Instant::now());
    let bucket = job.open();
    for name in ["missing", "denied", "no-bucket", "no-key"] {
        job.run(read(&*bucket, name)).await.unwrap_err();
    }
    assert_eq!(server.log().len(), 4);
    job.run(read(&*bucket, "first")).await.unwrap_err();
    assert!(began.elapsed() >= TEST_TIMEOUT);
    job.run(read(&*bucket, "second")).await.unwrap_err();
    assert!(server.log().pop().unwrap().nth < FEW);
}

#[tokio::test]
async fn a_job_outlasts_a_throttled_sts_and_signs_again_with_new_keys() {
    let server = Server::start(|request| match (&*request.target, request.header("x-amz-security-token")) {
        ("/sts", _) if request.nth < MANY => refusal(400, "Throttling"),
        ("/sts", _) => Reply::ok(format!(
            "<AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey><SessionToken>{}</SessionToken>",
            request.nth - MANY
        )),
        (target, Some("0")) if target.ends_with("later") => refusal(400, "ExpiredToken"),
        _ => object(request, b"content"),
    })
    .await;
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "token").unwrap();
    let variables = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.path().to_str().unwrap()),
        ("AWS_ROLE_ARN", "arn:aws:iam::111122223333:role/backup"),
        ("AWS_ENDPOINT_URL_STS", &server.url("/sts")),
    ];
    let job = Machine::with(&server, JOB_PATIENCE, &variables);
    for name in ["first", "later"] {
        job.run(read(&*job.open(), name)).await.unwrap();
    }
}

#[tokio::test]
async fn a_job_continues_a_body_and_a_listing_where_they_broke_off() {
    let page = |key: &str, rest: &str| {
        let row = format!("<Key>a b/{key}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>");
        Reply::ok(format!("<ListBucketResult><Contents>{row}</Contents>{rest}</ListBucketResult>"))
    };
    let server = Server::start(move |request| match (&request.target, request.nth) {
        (target, ..MANY) if target.contains("token=more") => page("2", "").close_at(9),
        (target, _) if target.contains("token=more") => page("2", ""),
        (target, _) if target.contains('?') => page("1", "<NextContinuationToken>more</NextContinuationToken>"),
        (_, 0) => object(request, b"content").stall_at(3),
        (_, 1..MANY) => object(request, b"content").close_at(0),
        _ => object(request, b"content"),
    })
    .await;
    let job = Machine::new(&server, JOB_PATIENCE);
    assert_eq!(job.run(read(&*job.open(), "a")).await.unwrap(), b"content");
    let names = job.open().list("").map_ok(|object| object.name).try_collect::<Vec<_>>();
    assert_eq!(job.run(names).await.unwrap(), ["1", "2"]);
}

#[tokio::test]
async fn a_job_gives_a_write_more_time_and_then_repeats_it() {
    let server = Server::start(|request| if request.nth == 0 { Reply::no_response() } else { stored(request) }).await;
    let (job, began) = (Machine::new(&server, JOB_PATIENCE), Instant::now());
    job.run(job.open().put_bytes("a", "content".into())).await.unwrap();
    assert!(began.elapsed() >= 6 * TEST_TIMEOUT);
}

#[tokio::test]
async fn each_step_of_an_upload_is_repeated_and_a_lost_completion_is_recognised() {
    for last_byte in [0, 1] {
        let mut content = vec![0; IN_PARTS];
        content[IN_PARTS - 1] = last_byte;
        let completions =
            Mutex::new(vec![refusal(404, "NoSuchUpload"), Reply::hang_up(), refusal(200, "InternalError")]);
        let server = Server::start(move |request| match &*request.method {
            "POST" if request.target.contains("uploadId") => completions.lock().pop().unwrap(),
            _ if request.nth == 0 => refusal(503, "SlowDown"),
            "GET" => object(request, &content),
            _ => stored(request),
        })
        .await;
        let put = Machine::new(&server, JOB_PATIENCE).open().put_bytes("a", vec![0; IN_PARTS].into()).await;
        assert_eq!(put.is_ok(), last_byte == 0, "only the uploaded object counts: {put:?}");
    }
}

#[tokio::test]
async fn a_refusal_whose_answer_is_lost_is_not_taken_for_a_fault() {
    let server = Server::start(|request| match (&*request.method, &*request.body) {
        ("PUT", "") => refusal(403, "AccessDenied"),
        ("PUT", _) => Reply::hang_up(),
        _ => refusal(404, "NoSuchKey"),
    })
    .await;
    let put = Machine::new(&server, JOB_PATIENCE).open().put_bytes("a", "content".into()).await;
    assert!(matches!(put, Err(BucketError::Denied(_))), "{put:?}");
}

#[tokio::test]
async fn only_a_whole_listing_says_that_a_folder_is_empty() {
    let replies = [
        ("<ListBucketResult></ListBucketResult>\n", true),
        ("<ListBucketResult/>", true),
        ("<ListBucketResult>", false),
        ("<html><body>maintenance</body></html>", false),
        ("<Error><Code>InternalError</Code></Error>", false),
    ];
    for (reply, is_empty) in replies {
        let server = Server::start(move |_| Reply::ok(reply.to_owned())).await;
        let node = Machine::new(&server, Duration::ZERO);
        assert_eq!(node.run(node.open().list("").try_collect::<Vec<_>>()).await.is_ok(), is_empty, "{reply}");
    }
}
