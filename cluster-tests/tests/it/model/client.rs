//! A user's connection to one node. Nothing here retries: an error is a failure that may pass, and an answer that is
//! never right panics.

use std::{path::PathBuf, process::Command, time::Duration};

use cluster_tests::{Client, Content, Image, aws::Aws, http::Response, image::ACCEPT_ALL};
use serde_json::Value;

use super::site::program;
use crate::support::{
    common::{blob_path, manifest_path},
    push::signed_in,
};

/// The result of one attempt. The error says what happened.
pub type Attempt<T = ()> = Result<T, String>;

#[derive(Clone)]
pub struct Node {
    pub aws: Aws,
    pub credentials: PathBuf,
    /// The environment variables with which commands reach the bucket.
    pub variables: Vec<(&'static str, String)>,
    /// How long a request may take.
    pub patience: Duration,
}

impl Node {
    pub fn anonymous(&self) -> Client {
        self.aws.client.clone().with_timeout(self.patience).with("Accept", ACCEPT_ALL)
    }

    pub fn root(&self) -> Client {
        signed_in(self.anonymous(), &self.aws)
    }

    /// Returns a client with a token for pushing to `repository`, as container engines get one.
    pub fn pusher(&self, repository: &str, mount_from: Option<&str>) -> Attempt<Client> {
        let source = mount_from.map(|source| format!("&scope=repository:{source}:pull")).unwrap_or_default();
        let path = format!("/v2/token?scope=repository:{repository}:pull,push{source}");
        let token = send(&self.root(), "GET", &path, &[200])?.json()["token"].take();
        Ok(self.anonymous().with("Authorization", &format!("Bearer {}", token.as_str().unwrap())))
    }

    pub fn ecr(&self, operation: &str, input: &Value) -> Attempt<Value> {
        self.patient().try_ecr(operation, input).map_err(|error| format!("{operation}: {error:?}"))
    }

    pub fn kms(&self, operation: &str, input: &Value) -> Attempt<Value> {
        let called = self.patient().try_call("kms", &format!("TrentService.{operation}"), input);
        called.map_err(|error| format!("{operation}: {error:?}"))
    }

    pub fn flotilla(&self, operation: &str, input: &Value) -> Attempt<Value> {
        self.patient().try_flotilla(operation, input).map_err(|error| format!("{operation}: {error:?}"))
    }

    /// Runs a command of `flotilla`, and returns its standard output.
    pub fn run(&self, line: &str) -> Attempt<String> {
        let mut command = Command::new("timeout");
        command.arg((4 * self.patience.as_secs()).to_string()).arg(program()).args(line.split(' '));
        command.env("FLOTILLA_ENDPOINT", format!("http://{}", self.aws.client.address())).env_remove("AWS_PROFILE");
        command.envs(self.variables.clone());
        let output = command.env("AWS_SHARED_CREDENTIALS_FILE", &self.credentials).output().unwrap();
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure(output.status.success(), || format!("flotilla {line}: {}: {out}{err}", output.status))?;
        Ok(out.into_owned())
    }

    fn patient(&self) -> Aws {
        Aws { client: self.aws.client.clone().with_timeout(self.patience), ..self.aws.clone() }
    }
}

pub fn ensure(is_met: bool, otherwise: impl FnOnce() -> String) -> Attempt {
    if is_met { Ok(()) } else { Err(otherwise()) }
}

/// Treats an error that contains `text` as success, because it shows that an earlier attempt has done the work.
pub fn done_if<T>(text: &str, attempt: Attempt<T>) -> Attempt {
    attempt.map(drop).or_else(|error| ensure(error.contains(text), || error))
}

/// Sends a request without a body, and expects one of `statuses`.
pub fn send(client: &Client, method: &str, path: &str, statuses: &[u16]) -> Attempt<Response> {
    send_body(client, method, path, &[], b"", statuses)
}

fn send_body(
    client: &Client,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
    statuses: &[u16],
) -> Attempt<Response> {
    let request = format!("{method} {}{path}", client.address());
    let answer = client.try_request(method, path, headers, body).map_err(|error| format!("{request}: {error}"))?;
    let is_expected = statuses.contains(&answer.status);
    ensure(is_expected, || format!("{request}: status {}, not {statuses:?}: {}", answer.status, answer.text()))?;
    Ok(answer)
}

/// Uploads a blob unless the repository links it. With `mount_from`, the node may mount it instead.
pub fn upload(client: &Client, repository: &str, blob: &Content, mount_from: Option<&str>) -> Attempt {
    if send(client, "HEAD", &blob_path(repository, blob), &[200, 404])?.status == 200 {
        return Ok(());
    }
    let mount = mount_from.map(|source| format!("?mount={}&from={source}", blob.digest())).unwrap_or_default();
    let begun = send(client, "POST", &format!("/v2/{repository}/blobs/uploads/{mount}"), &[201, 202])?;
    if begun.status == 202 {
        let path = format!("{}?digest={}", begun.header("location").unwrap(), blob.digest());
        send_body(client, "PUT", &path, &[], &blob.bytes(), &[201])?;
    }
    Ok(())
}

/// Sends a manifest. Like containerd, it first asks what the reference names now.
pub fn put_manifest(client: &Client, repository: &str, reference: &str, image: &Image) -> Attempt {
    let path = manifest_path(repository, reference);
    send(client, "HEAD", &path, &[200, 404])?;
    send_body(client, "PUT", &path, &[("Content-Type", image.media_type)], &image.manifest.bytes(), &[201]).map(drop)
}

/// Downloads something that exists. A node may fail, but must never deny that it exists or send other bytes.
pub fn download(client: &Client, path: &str, content: &Content) -> Attempt {
    let answer = send(client, "GET", path, &[200, 404])?;
    assert_eq!(answer.status, 200, "{}{path} exists, but the node denies that: {}", client.address(), answer.text());
    assert!(answer.body == content.bytes(), "{}{path} has wrong bytes", client.address());
    Ok(())
}
