pub(crate) mod transport;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_aws::{
    ErrorBody, Operation, Service,
    flotilla::STREAM_MEDIA_TYPE,
    json::{self, MalformedBody},
    sigv4::{self, Credentials},
};
use flotilla_base::{Secret, Timestamp};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

use crate::client::transport::{Endpoint, Transport, TransportError};

/// Timeout of one API call. `rule validate` and `rule refresh` make the node wait for an upstream, so this must be
/// longer than the node's own timeout for that.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const WHOLE_STATE_TIMEOUT: Duration = Duration::from_secs(1800);
const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// A client that signs and sends AWS API operations to a node.
#[derive(Clone, Debug)]
pub struct Client {
    transport: Transport,
    /// `None` for the few calls that need no signature.
    credentials: Option<Credentials>,
    region: String,
    is_isolated: Arc<AtomicBool>,
}

/// The reply to a call whose input lets the node stream a blob.
pub enum Answer<T> {
    Output(T),
    Stream(ReplyStream),
}

/// The bytes that a node sends in place of a call's output.
pub struct ReplyStream {
    transport: Transport,
    body: Incoming,
}

impl ReplyStream {
    /// Returns the next bytes, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the connection breaks, or if nothing arrives for as long as a call may take.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, TransportError> {
        let Self { transport, body } = self;
        let frame = async { body.frame().await.transpose().map_err(|error| transport.interrupted(error.into())) };
        Ok(transport.within(CALL_TIMEOUT, frame).await?.and_then(|frame| frame.into_data().ok()))
    }
}

/// Why an API call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The node answered with an error. `code` is an AWS error code.
    #[error("{code}: {message}{}", RequestIdSuffix(request_id.as_deref()))]
    Service { code: String, message: String, request_id: Option<String> },
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("failed to sign the request with these keys")]
    Sign(#[from] sigv4::Unsignable),
    #[error("{endpoint} answered {status}, but not as a Flotilla node does: is another server listening there?")]
    NotANode { endpoint: Endpoint, status: StatusCode },
    #[error("{endpoint} expects TLS: begin the endpoint with https://")]
    NeedsTls { endpoint: Endpoint },
    #[error("{endpoint} sent a reply that this version does not understand")]
    Reply { endpoint: Endpoint, source: MalformedBody },
}

impl CallError {
    /// Returns the error for a reply that no API of a node sends.
    pub(crate) fn unexpected(endpoint: &Endpoint, status: StatusCode, body: &[u8]) -> Self {
        match body.starts_with(b"Client sent an HTTP request to an HTTPS server") {
            true => Self::NeedsTls { endpoint: endpoint.clone() },
            false => Self::NotANode { endpoint: endpoint.clone(), status },
        }
    }

    /// Returns the AWS error code if the node answered with an error.
    pub fn code(&self) -> Option<&str> {
        if let Self::Service { code, .. } = self { Some(code) } else { None }
    }
}

struct RequestIdSuffix<'a>(Option<&'a str>);

impl fmt::Display for RequestIdSuffix<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(id) => write!(f, " (request {id})"),
            None => Ok(()),
        }
    }
}

impl Client {
    /// Creates a client. For `https://` endpoints, the PEM certificates in `ca_file` are trusted in addition to the
    /// system's.
    ///
    /// # Errors
    /// Fails if `ca_file` cannot be read or contains no usable certificate.
    pub fn new(
        endpoint: Endpoint,
        credentials: Credentials,
        region: impl Into<String>,
        ca_file: Option<&PathBuf>,
    ) -> Result<Self, TransportError> {
        Ok(Self {
            transport: Transport::new(endpoint, ca_file)?,
            credentials: Some(credentials),
            region: region.into(),
            is_isolated: Arc::default(),
        })
    }

    /// Creates a client that sends no signature until [`Client::sign_with`] gives it keys.
    pub(crate) fn unsigned(
        endpoint: Endpoint,
        region: String,
        ca_file: Option<&PathBuf>,
    ) -> Result<Self, TransportError> {
        Ok(Self {
            transport: Transport::new(endpoint, ca_file)?,
            credentials: None,
            region,
            is_isolated: Arc::default(),
        })
    }

    pub(crate) fn sign_with(&mut self, credentials: Credentials) {
        self.credentials = Some(credentials);
    }

    /// Creates a client that uses a node's admin socket, which needs no access keys.
    pub fn by_socket(path: &Path, region: String) -> Self {
        let credentials = Credentials {
            access_key_id: "LOCAL".to_owned(),
            secret_access_key: Secret::from(String::new()),
            session_token: None,
        };
        Self {
            transport: Transport::by_socket(path),
            credentials: Some(credentials),
            region,
            is_isolated: Arc::default(),
        }
    }

    pub fn endpoint(&self) -> &Endpoint {
        self.transport.endpoint()
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Returns whether the last reply came from an isolated node, whose state may be outdated.
    pub(crate) fn is_isolated(&self) -> bool {
        self.is_isolated.load(Ordering::Relaxed)
    }

    pub(crate) fn region(&self) -> &str {
        &self.region
    }

    /// Sends one API call, without retries and with a timeout of two minutes.
    ///
    /// # Errors
    /// After any [`CallError`] other than [`CallError::Service`], the node may or may not have executed the call.
    pub async fn call<O: Operation>(&self, input: &O::Input) -> Result<O::Output, CallError> {
        let reply = self.post(O::SERVICE, O::target(), json::encode(input).into()).await?;
        self.decode(&reply)
    }

    /// Like [`Client::call`], for an operation whose time grows with the number of images.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn call_patiently<O: Operation>(&self, input: &O::Input) -> Result<O::Output, CallError> {
        let request = self.sign(O::SERVICE, O::target(), json::encode(input).into())?;
        self.decode(&self.body_of(self.transport.exchange(request, WHOLE_STATE_TIMEOUT).await?)?)
    }

    /// Like [`Client::call`], for an input that lets the node stream a blob.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn call_or_stream<O: Operation>(&self, input: &O::Input) -> Result<Answer<O::Output>, CallError> {
        let transport = &self.transport;
        let request = self.sign(O::SERVICE, O::target(), json::encode(input).into())?;
        let reply = transport.within(CALL_TIMEOUT, transport.send(request)).await?;
        let is_stream = reply.headers().get(header::CONTENT_TYPE).is_some_and(|found| found == STREAM_MEDIA_TYPE);
        if reply.status() == StatusCode::OK && is_stream {
            return Ok(Answer::Stream(ReplyStream { transport: transport.clone(), body: reply.into_body() }));
        }
        let reply = transport.within(CALL_TIMEOUT, transport.collect(reply)).await?;
        self.decode(&self.body_of(reply)?).map(Answer::Output)
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self, reply: &[u8]) -> Result<T, CallError> {
        json::decode(reply).map_err(|source| CallError::Reply { endpoint: self.endpoint().clone(), source })
    }

    /// Signs and sends a call, and returns the body of a successful reply. Not generic, so that it is compiled once
    /// instead of once for each operation.
    pub(crate) async fn post(&self, service: Service, target: String, body: Bytes) -> Result<Bytes, CallError> {
        self.body_of(self.transport.exchange(self.sign(service, target, body)?, CALL_TIMEOUT).await?)
    }

    fn sign(&self, service: Service, target: String, body: Bytes) -> Result<Request<Full<Bytes>>, CallError> {
        let request = Request::builder()
            .method(Method::POST)
            .uri(self.endpoint().uri())
            .header(header::HOST, self.endpoint().authority())
            .header(header::CONTENT_TYPE, "application/x-amz-json-1.1")
            .header(header::USER_AGENT, concat!("flotilla/", env!("CARGO_PKG_VERSION")))
            .header("x-amz-target", target)
            .body(())
            .expect("an endpoint's authority and a target are valid header values");
        let (mut head, ()) = request.into_parts();
        if let Some(credentials) = &self.credentials {
            sigv4::sign(&mut head, &body, credentials, &self.region, service.signing_name(), now())?;
        }
        Ok(Request::from_parts(head, Full::new(body)))
    }

    /// Returns the body of a successful reply, or the error that the reply reports.
    fn body_of(&self, reply: Response<Bytes>) -> Result<Bytes, CallError> {
        self.is_isolated.store(reply.headers().contains_key("x-flotilla-isolated"), Ordering::Relaxed);
        if reply.status() == StatusCode::OK {
            return Ok(reply.into_body());
        }
        let request_id = reply.headers().get("x-amzn-requestid").and_then(|id| id.to_str().ok()).map(str::to_owned);
        match json::decode::<ErrorBody>(reply.body()) {
            Ok(body) if !body.code.is_empty() => {
                let code = body.bare_code().to_owned();
                Err(CallError::Service { code, message: body.message, request_id })
            }
            _ => Err(CallError::unexpected(self.endpoint(), reply.status(), reply.body())),
        }
    }
}

/// Returns whether the node's `/readyz` reports that it is ready.
pub(crate) async fn is_ready(transport: &Transport) -> bool {
    readiness(transport).await.is_ok_and(|reply| reply.status() == StatusCode::OK)
}

/// Returns the answer of the node's `/readyz`.
pub(crate) async fn readiness(transport: &Transport) -> Result<Response<Bytes>, TransportError> {
    let request = Request::builder()
        .uri(transport.endpoint().with_path("/readyz"))
        .header(header::HOST, transport.endpoint().authority())
        .body(Full::default())
        .expect("an endpoint with a path is a valid request");
    transport.exchange(request, READY_TIMEOUT).await
}

/// Returns the current time, for signatures and ages. This is the only place where the crate reads the wall clock.
pub(crate) fn now() -> Timestamp {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use flotilla_aws::ecr::{DescribeRepositories, DescribeRepositoriesInput};

    use super::*;
    use crate::fake_node::{FakeNode, credentials};

    async fn call(client: &Client) -> Result<(), CallError> {
        client.call::<DescribeRepositories>(&DescribeRepositoriesInput::default()).await.map(drop)
    }

    #[tokio::test]
    async fn calls_carry_a_signature_the_server_accepts() {
        let node = FakeNode::start(&[(200, r#"{"repositories": []}"#)]).await;
        call(&node.client()).await.unwrap();
        let calls = node.calls();
        let seen = calls.first().unwrap();
        assert_eq!(seen.target, "AmazonEC2ContainerRegistry_V20150921.DescribeRepositories");
        assert_eq!(seen.signed, Ok(()));
        assert_eq!(seen.body, "{}");
    }

    #[tokio::test]
    async fn errors_carry_code_text_and_request_id() {
        let body =
            r#"{"__type": "com.amazonaws#RepositoryNotFoundException", "message": "The repository is not there"}"#;
        let node = FakeNode::start(&[(400, body)]).await;
        let error = call(&node.client()).await.unwrap_err();
        assert_eq!(error.code(), Some("RepositoryNotFoundException"));
        assert_eq!(error.to_string(), "RepositoryNotFoundException: The repository is not there (request fake-1)");
    }

    #[tokio::test]
    async fn replies_from_servers_that_are_not_nodes_are_detected() {
        let node = FakeNode::start(&[(404, "<html>"), (404, "{}"), (200, "<html>")]).await;
        let client = node.client();
        assert!(matches!(call(&client).await, Err(CallError::NotANode { .. })));
        assert!(matches!(call(&client).await, Err(CallError::NotANode { .. })));
        assert!(matches!(call(&client).await, Err(CallError::Reply { .. })));
    }

    #[tokio::test]
    async fn the_error_for_an_unreachable_node_has_its_endpoint_and_a_hint() {
        // Bind the port without listening: connections are refused, and no other process can take the port.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let endpoint: Endpoint = format!("http://{}", closed.local_addr().unwrap()).parse().unwrap();
        let client = Client::new(endpoint.clone(), credentials(), "us-east-1", None).unwrap();
        let error = call(&client).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "cannot reach {endpoint}: is a node running there? `flotilla dev` starts one, --endpoint names another"
            )
        );
    }

    #[tokio::test]
    async fn a_dropped_connection_is_a_transport_error() {
        let node = FakeNode::start(&[(FakeNode::DISCONNECT, "")]).await;
        let error = call(&node.client()).await.unwrap_err();
        assert!(matches!(error, CallError::Transport(TransportError::Exchange { .. })), "{error:?}");
    }
}
