//! Creates logins on demand for kubelet (`credentialprovider.kubelet.k8s.io/v1`) and for docker (its credential helper
//! protocol).
//!
//! Invariant: a login is returned only for the cluster's own hosts. This matters because docker asks its helper about
//! every registry.

use std::{collections::BTreeMap, path::Path};

use clap::{Args, ValueEnum};
use flotilla_aws::ecr::{GetAuthorizationToken, GetAuthorizationTokenInput};
use flotilla_base::ByteLen;
use serde::{Deserialize, Serialize};

use crate::{
    access::login::password,
    error::CliError,
    files::input,
    session::{Report, Session, json},
};

/// The exact text that docker treats as "no stored login" rather than as a failure (docker-credential-helpers,
/// `credentials.go`).
const NOT_FOUND: &str = "credentials not found in native keychain";
const KUBELET_API: &str = "credentialprovider.kubelet.k8s.io/v1";
/// Maximum size of a request on standard input, far more than kubelet or docker sends.
const INPUT_LIMIT: ByteLen = ByteLen::kib(64);
/// The user name that goes with a login token.
const USER: &str = "AWS";

#[derive(Args, Clone, Debug)]
pub struct CredentialProviderOptions {
    /// Action that docker asks its credential helper to perform. If omitted, the command serves a request from kubelet
    #[arg(value_enum)]
    pub action: Option<DockerAction>,

    /// Also provide logins for this host, in addition to the endpoint's host; HOST or HOST:PORT (repeatable)
    #[arg(long = "host", value_name = "HOST", env = "FLOTILLA_REGISTRY_HOSTS", value_delimiter = ',')]
    pub hosts: Vec<String>,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DockerAction {
    Get,
    Store,
    Erase,
    List,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct KubeletRequest {
    api_version: String,
    image: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct KubeletResponse {
    api_version: &'static str,
    kind: &'static str,
    cache_key_type: &'static str,
    cache_duration: String,
    auth: BTreeMap<String, KubeletAuth>,
}

#[derive(Serialize)]
struct KubeletAuth {
    username: &'static str,
    password: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DockerLogin {
    #[serde(rename = "ServerURL")]
    server_url: String,
    username: &'static str,
    secret: String,
}

/// A password and its remaining lifetime in seconds.
struct Login {
    password: String,
    seconds: u64,
}

pub(crate) async fn run(options: &CredentialProviderOptions, session: &Session) -> Result<Report, CliError> {
    let endpoint = session.client.endpoint().authority().to_owned();
    let is_ours = |host: &str| {
        [&endpoint]
            .into_iter()
            .chain(&options.hosts)
            .any(|ours| host_and_port(ours).eq_ignore_ascii_case(host_and_port(host)))
    };
    match options.action {
        None => answer_kubelet(&input()?, is_ours, session).await,
        Some(DockerAction::Get) => {
            let server_url = input()?.trim().to_owned();
            if !is_ours(&server_url) {
                // docker checks both the text on standard output and the exit code.
                let outcome = Err(CliError::Outcome(NOT_FOUND.into()));
                return Ok(Report { text: format!("{NOT_FOUND}\n"), notes: vec![], outcome });
            }
            let secret = login(session).await?.password;
            Ok(Report::of(json(&DockerLogin { server_url, username: USER, secret })))
        }
        // There is nothing to store or erase, because each login is created on demand.
        Some(DockerAction::Store | DockerAction::Erase) => input().map(|_| Report::of(String::new())),
        Some(DockerAction::List) => {
            let ours = [endpoint].into_iter().chain(options.hosts.iter().cloned());
            Ok(Report::of(json(&ours.map(|host| (host, USER)).collect::<BTreeMap<_, _>>())))
        }
    }
}

async fn answer_kubelet(request: &str, is_ours: impl Fn(&str) -> bool, session: &Session) -> Result<Report, CliError> {
    let request: KubeletRequest = serde_json::from_str(request)
        .map_err(|error| CliError::Usage(format!("the input is not a kubelet request: {error}")))?;
    if request.api_version != KUBELET_API {
        let text = format!(
            "kubelet sent {}, but only {KUBELET_API} is supported: set apiVersion in its provider configuration",
            request.api_version
        );
        return Err(CliError::Usage(text));
    }
    let host = request.image.split('/').next().unwrap_or_default().to_owned();
    let mut auth = BTreeMap::new();
    let mut cache_duration = "0s".to_owned();
    if is_ours(&host) {
        let login = login(session).await?;
        // Let kubelet cache the login for half its lifetime, so that kubelet renews it before it expires.
        cache_duration = format!("{}s", login.seconds / 2);
        auth.insert(host, KubeletAuth { username: USER, password: login.password });
    }
    Ok(Report::of(json(&KubeletResponse {
        api_version: KUBELET_API,
        kind: "CredentialProviderResponse",
        cache_key_type: "Registry",
        cache_duration,
        auth,
    })))
}

async fn login(session: &Session) -> Result<Login, CliError> {
    let output = session.call::<GetAuthorizationToken>(&GetAuthorizationTokenInput::default()).await?;
    let token = output.authorization_data.first().ok_or(CliError::Token)?;
    let password = password(&token.authorization_token).ok_or(CliError::Token)?;
    // An expired token has a lifetime of zero seconds.
    Ok(Login { password, seconds: (token.expires_at - session.now.seconds()).max(0.0) as u64 })
}

/// Returns the host and port of `server`, which may be a URL.
fn host_and_port(server: &str) -> &str {
    let rest = server.split_once("://").map_or(server, |(_, rest)| rest);
    rest.split('/').next().unwrap_or_default()
}

fn input() -> Result<String, CliError> {
    input::read(Path::new(input::STDIN), INPUT_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fake_node::FakeNode, run::tests::session};

    const TOKEN: &str = r#"{"authorizationData": [{"authorizationToken": "QVdTOnBhc3M=", "expiresAt": 9e12}]}"#;

    fn request(image: &str) -> String {
        format!(r#"{{"apiVersion": "{KUBELET_API}", "kind": "CredentialProviderRequest", "image": "{image}"}}"#)
    }

    #[tokio::test]
    async fn kubelet_gets_a_login_only_for_the_clusters_hosts() {
        let node = FakeNode::start(&[(200, TOKEN)]).await;
        let session = session(&node);
        let is_ours = |host: &str| host == "registry.example:5000";
        let ask = async |image: &str| {
            let report = answer_kubelet(&request(image), is_ours, &session).await.unwrap();
            serde_json::from_str::<serde_json::Value>(&report.text).unwrap()
        };
        let ours = ask("registry.example:5000/docker-hub/library/nginx:1").await;
        assert_eq!(ours["auth"]["registry.example:5000"]["username"], "AWS");
        assert_eq!(ours["auth"]["registry.example:5000"]["password"], "pass");
        assert_eq!((&ours["kind"], &ours["cacheKeyType"]), (&"CredentialProviderResponse".into(), &"Registry".into()));
        assert_eq!(ask("quay.io/org/app").await["auth"], serde_json::json!({}));
        assert_eq!(node.calls().len(), 1, "an image of another registry must not cause a login");
        assert_eq!(answer_kubelet("{}", is_ours, &session).await.unwrap_err().code(), 2);
    }

    #[test]
    fn servers_are_named_by_url_or_by_host() {
        for (server, host) in [
            ("https://registry.example:5000/v2/", "registry.example:5000"),
            ("registry.example", "registry.example"),
            ("https://index.docker.io/v1/", "index.docker.io"),
        ] {
            assert_eq!(host_and_port(server), host);
        }
    }
}
