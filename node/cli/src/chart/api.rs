//! Sends requests to Kubernetes' API from inside a pod, or through `kubectl proxy`.

use std::{error::Error, path::Path, time::Duration};

use bytes::Bytes;
use flotilla_base::causes;
use http::{Method, Request, StatusCode, header};
use http_body_util::Full;
use serde_json::Value;

use crate::{
    client::transport::{Endpoint, Transport},
    error::CliError,
    files::input,
    output::plain,
    settings::Environment,
};

/// The folder in which kubelet puts the service account's token, the API's authority and the pod's namespace.
const ACCOUNT_FOLDER: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Api {
    transport: Transport,
    token: Option<String>,
    namespace: String,
}

impl Api {
    pub(crate) fn of_pod(environment: &Environment) -> Result<Self, CliError> {
        let outside = || CliError::Usage("this command finds Kubernetes' API only in a pod; see its --help".to_owned());
        let host = environment.get("KUBERNETES_SERVICE_HOST").ok_or_else(outside)?;
        let port = environment.get("KUBERNETES_SERVICE_PORT").ok_or_else(outside)?;
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let endpoint: Endpoint = format!("https://{host}:{port}").parse().map_err(|_| outside())?;
        let folder = Path::new(ACCOUNT_FOLDER);
        let read = |name| input::read(&folder.join(name), input::DOCUMENT_LIMIT).map(|text| text.trim().to_owned());
        let transport = Transport::new(endpoint, Some(&folder.join("ca.crt")))?;
        Ok(Self { transport, token: Some(read("token")?), namespace: read("namespace")? })
    }

    /// Uses a proxy that adds the credentials. The namespace is Kubernetes' default one.
    pub(crate) fn behind_proxy(proxy: Endpoint) -> Result<Self, CliError> {
        Ok(Self { transport: Transport::new(proxy, None)?, token: None, namespace: "default".to_owned() })
    }

    /// Returns the path of `resource` in this pod's namespace. `group` is like `api/v1`.
    pub(super) fn path(&self, group: &str, resource: &str) -> String {
        format!("/{group}/namespaces/{}/{resource}", self.namespace)
    }

    /// Sends a request, and returns the object in its answer. The body of a PATCH is a JSON merge patch.
    pub(crate) async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, CliError> {
        let answer = self.send_if_found(method, path, body).await?;
        answer.ok_or_else(|| CliError::Outcome(format!("Kubernetes has no {path}")))
    }

    /// Sends a request like [`Api::send`], but returns `None` if the object does not exist.
    pub(super) async fn send_if_found(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Value>, CliError> {
        let resource = path.split('?').next().unwrap_or(path);
        let failed =
            |reason: String| CliError::Outcome(format!("{method} {resource} at Kubernetes' API failed: {reason}"));
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let mut request = Request::builder();
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request
            .method(&method)
            .uri(format!("{}{path}", self.transport.endpoint()))
            .header(header::CONTENT_TYPE, kind)
            .body(Full::new(Bytes::from(body.map(Value::to_string).unwrap_or_default())))
            .map_err(|error| failed(error.to_string()))?;
        // The transport's own messages give advice about Flotilla's nodes, so only their causes are shown.
        let reply = self.transport.exchange(request, TIMEOUT).await;
        let reply = reply.map_err(|error| failed(causes(error.source().unwrap_or(&error))))?;
        let answer = serde_json::from_slice::<Value>(reply.body());
        match reply.status() {
            StatusCode::NOT_FOUND => Ok(None),
            status if status.is_success() => answer.map(Some).map_err(|error| failed(error.to_string())),
            status => {
                let message = answer.ok().and_then(|answer| answer["message"].as_str().map(plain));
                Err(failed(message.unwrap_or_else(|| status.to_string())))
            }
        }
    }
}
