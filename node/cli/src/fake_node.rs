//! A fake node that sends scripted replies and records the calls it receives. It checks every signature with the real
//! server's verifier.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use flotilla_aws::sigv4::{self, Credentials, SignatureError};
use flotilla_base::Secret;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinHandle};

use crate::{
    Client,
    client::{now, transport::Endpoint},
};

pub(crate) fn credentials() -> Credentials {
    Credentials {
        access_key_id: "AKIDTEST".into(),
        secret_access_key: Secret::from("secret".to_owned()),
        session_token: None,
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) target: String,
    pub(crate) body: String,
    pub(crate) signed: Result<(), SignatureError>,
}

type Answer = Box<dyn FnMut(&Call) -> Option<(u16, String)> + Send>;

struct Script {
    answer: Answer,
    calls: Vec<Call>,
}

pub(crate) struct FakeNode {
    endpoint: Endpoint,
    script: Arc<Mutex<Script>>,
    server: JoinHandle<()>,
}

impl FakeNode {
    /// A pseudo status code that makes the node close the connection without a reply.
    pub(crate) const DISCONNECT: u16 = 0;

    /// Starts a node that sends `replies` in order. `/readyz` always answers 200 and uses up no reply.
    pub(crate) async fn start(replies: &[(u16, &str)]) -> Self {
        let mut replies: VecDeque<_> = replies.iter().map(|(status, body)| (*status, (*body).to_owned())).collect();
        Self::answering(move |_| replies.pop_front()).await
    }

    /// Like [`FakeNode::start`], but `script` computes each reply. Use this when the order of calls is not fixed.
    pub(crate) async fn answering(script: impl FnMut(&Call) -> Option<(u16, String)> + Send + 'static) -> Self {
        Self::serve(Script { answer: Box::new(script), calls: Vec::new() }).await
    }

    async fn serve(script: Script) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let script = Arc::new(Mutex::new(script));
        let shared = script.clone();
        let server = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let script = shared.clone();
                let service = service_fn(move |request| answer(script.clone(), request));
                connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Self { endpoint, script, server }
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.endpoint.clone(), credentials(), "us-east-1", None).unwrap()
    }

    pub(crate) fn calls(&self) -> Vec<Call> {
        self.script.lock().calls.clone()
    }
}

impl Drop for FakeNode {
    fn drop(&mut self) {
        self.server.abort();
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cut")]
struct Disconnect;

async fn answer(script: Arc<Mutex<Script>>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Disconnect> {
    let (head, body) = request.into_parts();
    if head.uri.path() == "/readyz" {
        return Ok(Response::new(Full::default()));
    }
    let body = body.collect().await.map_err(|_| Disconnect)?.to_bytes();
    let signed =
        sigv4::claim(&head).and_then(|claim| claim.verify(&head, &body, &credentials().secret_access_key, now()));
    let target = head.headers.get("x-amz-target").and_then(|target| target.to_str().ok()).unwrap_or_default();
    // Most commands resolve a name first. An older node refuses that, and the name then means only itself.
    if target.ends_with(".ResolveImageName") {
        let unknown = Full::from(r#"{"__type": "UnknownOperationException"}"#);
        return Response::builder().status(400).body(unknown).map_err(|_| Disconnect);
    }
    let call = Call { target: target.to_owned(), body: String::from_utf8_lossy(&body).into_owned(), signed };
    let (status, body, number) = {
        let mut script = script.lock();
        let answer = (script.answer)(&call);
        script.calls.push(call);
        let (status, body) = answer.ok_or(Disconnect)?;
        (status, body, script.calls.len())
    };
    if status == FakeNode::DISCONNECT {
        return Err(Disconnect);
    }
    Response::builder()
        .status(status)
        .header("x-amzn-requestid", format!("fake-{number}"))
        .body(Full::new(Bytes::from(body)))
        .map_err(|_| Disconnect)
}
