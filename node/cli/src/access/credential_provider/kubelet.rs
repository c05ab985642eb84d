//! Answers kubelet's request for a login (`credentialprovider.kubelet.k8s.io/v1`).
//!
//! Invariant: a pod with a token and a role gets only that role, and kubelet may not cache the answer.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use flotilla_aws::{
    secretsmanager::Sensitive,
    sts::{AssumeRoleWithWebIdentity, AssumeRoleWithWebIdentityInput},
};
use serde::{Deserialize, Serialize};

use super::{Provider, USER, password};
use crate::{
    error::CliError,
    session::{Report, Session, json},
    settings,
};

const API: &str = "credentialprovider.kubelet.k8s.io/v1";
/// The annotation of a service account that names its role.
const ROLE_ANNOTATION: &str = "flotilla/role-arn";
/// Maximum characters of a session's name in STS.
const MAX_SESSION_NAME: usize = 64;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    api_version: String,
    image: String,
    service_account_token: Option<Sensitive>,
    service_account_annotations: Option<BTreeMap<String, String>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: &'static str,
    kind: &'static str,
    cache_key_type: &'static str,
    cache_duration: String,
    auth: BTreeMap<String, Auth>,
}

#[derive(Serialize)]
struct Auth {
    username: &'static str,
    password: String,
}

pub(super) async fn answer(request: &str, provider: &Provider<'_>) -> Result<Report, CliError> {
    let request: Request = serde_json::from_str(request)
        .map_err(|error| CliError::Usage(format!("the input is not a kubelet request: {error}")))?;
    if request.api_version != API {
        let sent = request.api_version;
        let text =
            format!("kubelet sent {sent}, but only {API} is supported: set apiVersion in its provider configuration");
        return Err(CliError::Usage(text));
    }
    let host = request.image.split('/').next().unwrap_or_default().to_owned();
    let mut auth = BTreeMap::new();
    let mut cache_seconds = 0;
    if provider.serves(&host) {
        let token = request.service_account_token.filter(|token| !token.0.is_empty());
        let role = request.service_account_annotations.and_then(|mut all| all.remove(ROLE_ANNOTATION));
        let password = match (token, role.or_else(|| provider.command.role_arn.clone())) {
            // With `cacheType: ServiceAccount`, kubelet would give a cached login to other pods. The request does not
            // show that setting, so nothing is cached.
            (Some(token), Some(role)) => password(&pod_session(token, role, provider).await?).await?.text,
            (token, _) => {
                let session = provider.session().map_err(|error| match token {
                    Some(token) => without_role(&token, &error),
                    None => error,
                })?;
                let password = password(&session).await?;
                // Let kubelet cache the login for half its lifetime, so that kubelet renews it before it expires.
                cache_seconds = password.seconds / 2;
                password.text
            }
        };
        auth.insert(host, Auth { username: USER, password });
    }
    Ok(Report::of(json(&Response {
        api_version: API,
        kind: "CredentialProviderResponse",
        cache_key_type: "Registry",
        cache_duration: format!("{cache_seconds}s"),
        auth,
    })))
}

fn without_role(token: &Sensitive, cause: &CliError) -> CliError {
    CliError::Usage(format!(
        "{} has no role: annotate the service account with {ROLE_ANNOTATION} and list that key in kubelet's \
         optionalServiceAccountAnnotationKeys, or give --role-arn. The machine has no login either: {cause}",
        session_name(&token.0)
    ))
}

/// Exchanges a pod's token for a session of its service account's role.
async fn pod_session(token: Sensitive, role_arn: String, provider: &Provider<'_>) -> Result<Session, CliError> {
    let Provider { endpoint, options, environment, .. } = provider;
    let ca_file = environment.ca_file(options.ca_file.as_deref());
    let mut session = Session::unsigned(endpoint.clone(), ca_file.as_ref(), options, environment)?;
    let input = AssumeRoleWithWebIdentityInput {
        role_arn,
        role_session_name: session_name(&token.0),
        web_identity_token: token,
        ..AssumeRoleWithWebIdentityInput::default()
    };
    // Kubelet logs this error without the pod's name.
    let assumed = session.call::<AssumeRoleWithWebIdentity>(&input).await.map_err(|error| {
        CliError::Outcome(format!("{} cannot assume {}: {}", input.role_session_name, input.role_arn, error.chain()))
    })?;
    session.client.sign_with(settings::session_credentials(&assumed.credentials));
    Ok(session)
}

/// Returns `NAMESPACE.NAME` of the token's service account, for the audit log. A namespace has no dot.
fn session_name(token: &str) -> String {
    let subject = || {
        let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        let claims: serde_json::Value = serde_json::from_slice(&claims).ok()?;
        Some(claims.get("sub")?.as_str()?.strip_prefix("system:serviceaccount:")?.to_owned())
    };
    let name = subject().unwrap_or_else(|| "pod".to_owned());
    name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '.' }).take(MAX_SESSION_NAME).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::{Value, json};

    use super::*;
    use crate::{
        access::credential_provider::CredentialProviderOptions, fake_node::FakeNode, options::ClientOptions,
        settings::tests::environment,
    };

    const HOST: &str = "registry.example:5000";
    const PASSWORD: &str = r#"{"authorizationData": [{"authorizationToken": "QVdTOnBhc3M=", "expiresAt": 9e12}]}"#;
    const SESSION: &str = r#"{"Credentials": {"AccessKeyId": "ASIAPOD", "SecretAccessKey": "secret"}}"#;
    const ROLE: &str = "arn:aws:iam::000000000000:role/";

    /// Asks on a machine that has keys of its own.
    async fn ask(node: &FakeNode, default_role: Option<String>, mut request: Value) -> Result<Value, CliError> {
        let command =
            CredentialProviderOptions { action: None, hosts: vec![HOST.into()], aws: false, role_arn: default_role };
        let options = ClientOptions { endpoint: vec![node.endpoint().to_string()], ..ClientOptions::default() };
        let variables = [("AWS_ACCESS_KEY_ID", "AKIDTEST"), ("AWS_SECRET_ACCESS_KEY", "secret")];
        let environment = environment(Path::new("/nowhere"), &variables);
        request["apiVersion"] = API.into();
        let report = answer(&request.to_string(), &Provider::new(&command, &options, &environment)?).await?;
        Ok(serde_json::from_str(&report.text).unwrap())
    }

    fn pod(image: &str, annotations: &Value) -> Value {
        let token = format!("a.{}.c", URL_SAFE_NO_PAD.encode(r#"{"sub": "system:serviceaccount:shop:web"}"#));
        json!({"image": image, "serviceAccountToken": token, "serviceAccountAnnotations": annotations})
    }

    #[tokio::test]
    async fn kubelet_gets_a_login_only_for_the_clusters_hosts() {
        let node = FakeNode::start(&[(200, PASSWORD)]).await;
        let ours = ask(&node, None, json!({"image": format!("{HOST}/docker-hub/library/nginx:1")})).await.unwrap();
        assert_eq!(ours["auth"], json!({HOST: {"username": "AWS", "password": "pass"}}));
        assert_eq!((&ours["kind"], &ours["cacheKeyType"]), (&"CredentialProviderResponse".into(), &"Registry".into()));
        assert_ne!(ours["cacheDuration"], "0s");
        let other = pod("quay.io/org/app", &json!({ROLE_ANNOTATION: format!("{ROLE}web")}));
        assert_eq!(ask(&node, None, other).await.unwrap()["auth"], json!({}));
        assert_eq!(node.calls().len(), 1, "an image of another registry must not cause a login");
        assert_eq!(ask(&node, None, json!({})).await.unwrap_err().code(), 2);
    }

    #[tokio::test]
    async fn a_pod_gets_the_annotated_or_the_default_role_and_never_the_machines_keys() {
        let image = format!("{HOST}/shop/web");
        for (annotations, role) in [(json!({ROLE_ANNOTATION: format!("{ROLE}web")}), "web"), (Value::Null, "pods")] {
            let node = FakeNode::start(&[(200, SESSION), (200, PASSWORD)]).await;
            let answer = ask(&node, Some(format!("{ROLE}pods")), pod(&image, &annotations)).await.unwrap();
            assert_eq!((&answer["auth"][HOST]["password"], &answer["cacheDuration"]), (&"pass".into(), &"0s".into()));
            let exchange = &node.calls()[0];
            let input: AssumeRoleWithWebIdentityInput = serde_json::from_str(&exchange.body).unwrap();
            assert_eq!((input.role_arn, input.role_session_name), (format!("{ROLE}{role}"), "shop.web".to_owned()));
            assert!(exchange.signed.is_err(), "the exchange must not be signed with the machine's keys");
        }
        let node = FakeNode::start(&[(400, r#"{"__type": "AccessDeniedException"}"#)]).await;
        let error = ask(&node, Some(format!("{ROLE}pods")), pod(&image, &Value::Null)).await.unwrap_err().to_string();
        assert!(error.starts_with(&format!("shop.web cannot assume {ROLE}pods: AccessDenied")), "{error}");
        assert_eq!(node.calls().len(), 1);
    }

    #[tokio::test]
    async fn a_pod_without_a_role_gets_the_machines_login() {
        let node = FakeNode::start(&[(200, PASSWORD)]).await;
        let answer = ask(&node, None, pod(&format!("{HOST}/shop/web"), &Value::Null)).await.unwrap();
        assert_eq!(answer["auth"][HOST]["password"], "pass");
        assert!(node.calls()[0].signed.is_ok());
    }
}
