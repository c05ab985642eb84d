//! A client for signed AWS API calls. It implements SigV4 itself instead of using `flotilla_aws`, so that a signing bug
//! shared by client and server cannot go unnoticed.

use std::{
    fs, io,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::{digest, hmac};
use serde_json::{Value, json};

use crate::{Client, Flotilla, http::Response};

const ECR: &str = "AmazonEC2ContainerRegistry_V20150921";
const FLOTILLA: &str = "Flotilla_20261101";

/// How long to retry after a 503. On an overloaded machine, nodes occasionally elect a new leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The counter that gives each call a unique invocation id.
static NEXT_CALL_ID: AtomicU64 = AtomicU64::new(0);

/// An AWS API client for one endpoint, with one principal's credentials.
#[derive(Clone, Debug)]
pub struct Aws {
    pub client: Client,
    pub access_key_id: String,
    pub secret: String,
    pub region: String,
}

/// An error response from the service, or a transport failure.
#[derive(Debug, thiserror::Error)]
pub enum AwsError {
    #[error("{code}: {message}")]
    Refused { status: u16, code: String, message: String },
    /// No complete response arrived. The call may still have taken effect.
    #[error("no answer")]
    NoAnswer(#[source] io::Error),
}

impl AwsError {
    /// Returns the service's error code, or an empty string if there was no response.
    pub fn code(&self) -> &str {
        match self {
            Self::Refused { code, .. } => code,
            Self::NoAnswer(_) => "",
        }
    }
}

impl Aws {
    /// Returns a client for the root principal of a `dev` server.
    ///
    /// # Panics
    /// If the server's credentials file cannot be read.
    pub fn root(flotilla: &Flotilla) -> Self {
        let file = flotilla.credentials();
        let text = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let value = |key: &str| {
            let line = text.lines().find(|line| line.trim_start().starts_with(key));
            line.and_then(|line| line.split_once('=')).map(|(_, value)| value.trim().to_owned())
        };
        Self {
            client: flotilla.client(),
            access_key_id: value("aws_access_key_id").expect("the credentials file has a key id"),
            secret: value("aws_secret_access_key").expect("the credentials file has a secret"),
            region: "us-east-1".to_owned(),
        }
    }

    /// Calls an ECR operation once.
    ///
    /// # Errors
    /// Fails if the call is refused or gets no response.
    pub fn try_ecr(&self, operation: &str, input: &Value) -> Result<Value, AwsError> {
        self.try_call("ecr", &format!("{ECR}.{operation}"), input)
    }

    /// Calls a Secrets Manager operation once.
    ///
    /// # Errors
    /// Fails if the call is refused or gets no response.
    pub fn try_secrets(&self, operation: &str, input: &Value) -> Result<Value, AwsError> {
        self.try_call("secretsmanager", &format!("secretsmanager.{operation}"), input)
    }

    /// Calls one of Flotilla's own operations once.
    ///
    /// # Errors
    /// Fails if the call is refused or gets no response.
    pub fn try_flotilla(&self, operation: &str, input: &Value) -> Result<Value, AwsError> {
        self.try_call("flotilla", &format!("{FLOTILLA}.{operation}"), input)
    }

    /// Calls one of Flotilla's own operations, retrying on 503.
    ///
    /// # Panics
    /// If the call fails.
    #[track_caller]
    pub fn flotilla(&self, operation: &str, input: &Value) -> Value {
        let called = self.call_with_retries("flotilla", &format!("{FLOTILLA}.{operation}"), input);
        called.unwrap_or_else(|error| panic!("{operation} {input}: {error}"))
    }

    /// Calls a Secrets Manager operation, retrying on 503.
    ///
    /// # Panics
    /// If the call fails.
    #[track_caller]
    pub fn secrets(&self, operation: &str, input: &Value) -> Value {
        let called = self.call_with_retries("secretsmanager", &format!("secretsmanager.{operation}"), input);
        called.unwrap_or_else(|error| panic!("{operation}: {error}"))
    }

    /// Calls a KMS operation, retrying on 503.
    ///
    /// # Panics
    /// If the call fails.
    #[track_caller]
    pub fn kms(&self, operation: &str, input: &Value) -> Value {
        let called = self.call_with_retries("kms", &format!("TrentService.{operation}"), input);
        called.unwrap_or_else(|error| panic!("{operation} {input}: {error}"))
    }

    /// Creates a KMS key with the default policy, and returns its ARN.
    ///
    /// # Panics
    /// If the call fails.
    #[track_caller]
    pub fn create_key(&self) -> String {
        self.kms("CreateKey", &json!({}))["KeyMetadata"]["Arn"].as_str().expect("a key has an ARN").to_owned()
    }

    /// Calls a Secrets Manager operation that must fail, and returns its error code.
    ///
    /// # Panics
    /// If the call succeeds or gets no response.
    #[track_caller]
    pub fn secrets_refusal(&self, operation: &str, input: &Value) -> String {
        match self.call_with_retries("secretsmanager", &format!("secretsmanager.{operation}"), input) {
            Ok(_) => panic!("{operation} succeeded"),
            Err(error @ AwsError::NoAnswer(_)) => panic!("{operation}: {error:?}"),
            Err(error) => error.code().to_owned(),
        }
    }

    /// Makes one call with the AWS JSON protocol. `target` is the value of `X-Amz-Target`.
    ///
    /// # Errors
    /// Fails if the call is refused or gets no response.
    pub fn try_call(&self, service: &str, target: &str, input: &Value) -> Result<Value, AwsError> {
        self.call_with(service, &[("X-Amz-Target", target)], input)
    }

    /// Like [`Aws::try_call`], but retries on 503, as the AWS SDKs do. All attempts share one invocation id, so the
    /// change is applied only once.
    fn call_with_retries(&self, service: &str, target: &str, input: &Value) -> Result<Value, AwsError> {
        let (started, id) = (Instant::now(), format!("call-{}", NEXT_CALL_ID.fetch_add(1, Ordering::Relaxed)));
        loop {
            match self.call_with(service, &[("X-Amz-Target", target), ("amz-sdk-invocation-id", &id)], input) {
                Err(AwsError::Refused { status: 503, .. }) if started.elapsed() < RETRY_TIMEOUT => {
                    thread::sleep(Duration::from_millis(100));
                }
                answer => return answer,
            }
        }
    }

    fn call_with(&self, service: &str, headers: &[(&str, &str)], input: &Value) -> Result<Value, AwsError> {
        let body = input.to_string();
        let headers = [&[("Content-Type", "application/x-amz-json-1.1")], headers].concat();
        let response = self.post(service, &headers, body.as_bytes()).map_err(AwsError::NoAnswer)?;
        let value: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if response.status == 200 {
            return Ok(value);
        }
        let text = |key: &str| value[key].as_str().unwrap_or_default().to_owned();
        let code = text("__type").rsplit('#').next().unwrap_or_default().to_owned();
        Err(AwsError::Refused { status: response.status, code, message: text("message") })
    }

    /// Calls an ECR operation, retrying on 503.
    ///
    /// # Panics
    /// If the call fails.
    #[track_caller]
    pub fn ecr(&self, operation: &str, input: &Value) -> Value {
        let called = self.call_with_retries("ecr", &format!("{ECR}.{operation}"), input);
        called.unwrap_or_else(|error| panic!("{operation} {input}: {error}"))
    }

    /// Calls an ECR operation that must fail, and returns its error code.
    ///
    /// # Panics
    /// If the call succeeds or gets no response.
    #[track_caller]
    pub fn ecr_refusal(&self, operation: &str, input: &Value) -> String {
        match self.call_with_retries("ecr", &format!("{ECR}.{operation}"), input) {
            Ok(output) => panic!("{operation} {input} succeeded: {output}"),
            Err(error @ AwsError::NoAnswer(_)) => panic!("{operation} {input}: {error:?}"),
            Err(error) => error.code().to_owned(),
        }
    }

    /// Creates a signing profile, and returns its ARN.
    ///
    /// # Panics
    /// If the call fails.
    #[track_caller]
    pub fn create_signing_profile(&self, name: &str) -> String {
        let body = json!({"platformId": "Notation-OCI-SHA384-ECDSA"}).to_string();
        let (path, json) = (format!("/signing-profiles/{name}"), [("Content-Type", "application/json")]);
        let answer = self.send("signer", ["PUT", &path, ""], &json, body.as_bytes()).expect("an answer");
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()["arn"].as_str().expect("an ARN").to_owned()
    }

    /// Makes the profile with this ARN sign the pushes to the repositories that match one of `filters`.
    #[track_caller]
    pub fn sign_pushes(&self, profile: &str, filters: &[&str]) {
        let filters: Vec<_> = filters.iter().map(|it| json!({"filter": it, "filterType": "WILDCARD_MATCH"})).collect();
        let rules = json!([{"signingProfileArn": profile, "repositoryFilters": filters}]);
        self.ecr("PutSigningConfiguration", &json!({"signingConfiguration": {"rules": rules}}));
    }

    /// Waits until the image's first signing status is `COMPLETE`.
    ///
    /// # Panics
    /// If the signing fails, or takes two minutes.
    #[track_caller]
    pub fn wait_until_signed(&self, repository: &str, digest: &str) {
        let input = json!({"repositoryName": repository, "imageId": {"imageDigest": digest}});
        crate::wait_for("the image to be signed", Duration::from_secs(120), || {
            let status = self.try_ecr("DescribeImageSigningStatus", &input).unwrap_or_default();
            assert_ne!(status["signingStatuses"][0]["status"], "FAILED", "{status}");
            status["signingStatuses"][0]["status"] == "COMPLETE"
        });
    }

    /// Sends a signed `POST /`.
    ///
    /// # Errors
    /// Fails if no complete response arrives.
    pub fn post(&self, service: &str, headers: &[(&str, &str)], body: &[u8]) -> io::Result<Response> {
        self.send(service, ["POST", "/", ""], headers, body)
    }

    /// Sends a signed request to an S3 server. `path` and `query` must be in SigV4's canonical form.
    pub(crate) fn s3(&self, method: &str, path: &str, query: &str, body: &[u8]) -> io::Result<Response> {
        self.send("s3", [method, path, query], &[("X-Amz-Content-Sha256", &sha256(body))], body)
    }

    fn send(&self, service: &str, line: [&str; 3], headers: &[(&str, &str)], body: &[u8]) -> io::Result<Response> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is past 1970").as_secs();
        let signed = self.sign_request(service, line, headers, body, now);
        let headers = signed.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect::<Vec<_>>();
        let [method, path, query] = line;
        self.client.try_request(method, format!("{path}?{query}").trim_end_matches('?'), &headers, body)
    }

    /// Returns `headers` plus `Host`, `X-Amz-Date` and `Authorization`, signed for the time `now` (seconds since the
    /// Unix epoch).
    pub fn sign(&self, service: &str, headers: &[(&str, &str)], body: &[u8], now: u64) -> Vec<(String, String)> {
        self.sign_request(service, ["POST", "/", ""], headers, body, now)
    }

    fn sign_request(
        &self,
        service: &str,
        [method, path, query]: [&str; 3],
        headers: &[(&str, &str)],
        body: &[u8],
        now: u64,
    ) -> Vec<(String, String)> {
        let date = iso_basic(now);
        let host = self.client.address().to_string();
        let mut all: Vec<_> = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        all.push(("Host".to_owned(), host));
        all.push(("X-Amz-Date".to_owned(), date.clone()));
        let mut sorted: Vec<_> = all.iter().map(|(name, value)| (name.to_lowercase(), value.trim())).collect();
        sorted.sort();
        let names = sorted.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(";");
        let lines = sorted.iter().map(|(name, value)| format!("{name}:{value}\n")).collect::<String>();
        let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{}", sha256(body));
        let scope = format!("{}/{}/{service}/aws4_request", &date[..8], self.region);
        let to_sign = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", sha256(canonical.as_bytes()));
        let mut key = format!("AWS4{}", self.secret).into_bytes();
        for part in scope.split('/') {
            key = mac(&key, part);
        }
        let signature = hex::encode(mac(&key, &to_sign));
        let id = &self.access_key_id;
        let value = format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
        all.push(("Authorization".to_owned(), value));
        all
    }
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

/// Formats Unix time in the ISO 8601 basic format, such as `20261122T185830Z`.
fn iso_basic(seconds: u64) -> String {
    let (mut days, second) = (seconds / 86_400, seconds % 86_400);
    let mut year = 1970;
    let leap = |year: u64| year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    while days >= 365 + u64::from(leap(year)) {
        days -= 365 + u64::from(leap(year));
        year += 1;
    }
    let mut month = 0;
    let lengths = [31, 28 + u64::from(leap(year)), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    while days >= lengths[month] {
        days -= lengths[month];
        month += 1;
    }
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    format!("{year}{:02}{:02}T{hour:02}{minute:02}{second:02}Z", month + 1, days + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_are_written_as_calendar_dates() {
        assert_eq!(iso_basic(0), "19700101T000000Z");
        assert_eq!(iso_basic(951_782_400), "20000229T000000Z");
        assert_eq!(iso_basic(1_795_373_910), "20261122T185830Z");
    }

    #[test]
    fn the_signature_matches_botocore() {
        // The expected signature comes from `botocore.auth.SigV4Auth`, for the same request, key and time.
        let aws = Aws {
            client: Client::new("http://127.0.0.1:18765"),
            access_key_id: "AKIDEXAMPLE".into(),
            secret: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".into(),
            region: "us-east-1".into(),
        };
        let headers = [("Content-Type", "application/x-amz-json-1.1"), ("X-Amz-Target", "T.Op")];
        let signed = aws.sign("ecr", &headers, b"{}", 1_795_373_910);
        let (_, value) = signed.last().unwrap();
        assert!(
            value.ends_with("Signature=57b15f9ca222b0972ddc29a0bec9bc48c36785e70b4d050534e4c9d7cb04afe4"),
            "{value}"
        );
    }
}
