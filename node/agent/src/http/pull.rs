//! Repeats one client's request for one blob, with each ask that its download needs.

use std::{sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_fleet::{ANSWER_TYPE, ASK_HEADER, Answer, Ask, FEED_TYPE, MAX_ANSWER_BYTES};
use flotilla_runtime::{BoxFuture, ByteStream, StreamError};
use futures_util::TryStreamExt;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use tokio::time::timeout;

use super::{
    Endpoints,
    endpoints::{Forwarded, is_from_node, is_throttled},
};
use crate::{AskError, NodeReply, Nodes};

/// Time limit for an ask. A node answers one for hashes within ten seconds.
const ASK_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Pull {
    pub endpoints: Arc<Endpoints>,
    pub request: Forwarded,
}

impl Pull {
    /// Sends `ask`. Only [`Ask::Pass`] may have a `range`, because some proxies apply one to any response.
    pub(super) async fn send(
        &self,
        ask: &Ask,
        range: Option<&str>,
        attempt: usize,
    ) -> Result<Response<Incoming>, String> {
        let mut request = self.request.clone();
        request.headers.remove(header::RANGE);
        request.headers.extend(range.and_then(|range| Some((header::RANGE, HeaderValue::from_str(range).ok()?))));
        // Only a zone with control characters could fail here, and the agent does not start with one.
        if let Some(mut value) = serde_json::to_vec(ask).ok().and_then(|text| HeaderValue::from_bytes(&text).ok()) {
            value.set_sensitive(true);
            request.headers.insert(ASK_HEADER, value);
        }
        match ask {
            Ask::Join { .. } => self.endpoints.send_for_client(&request).await,
            _ => self.endpoints.send_extra(&request, attempt).await,
        }
    }
}

pub(super) fn has_type(response: &Response<Incoming>, media_type: &str) -> bool {
    response.status() == StatusCode::OK
        && response.headers().get(header::CONTENT_TYPE).is_some_and(|own| own == media_type)
}

/// Returns a response that reports success, or else what its status means.
pub(super) fn successful(sent: Result<Response<Incoming>, String>) -> Result<Response<Incoming>, AskError> {
    let response = sent.map_err(AskError::Unanswered)?;
    match response.status() {
        status if status.is_success() => Ok(response),
        status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Err(AskError::Refused(status.as_u16())),
        status if is_throttled(&response) || !is_from_node(&response) => {
            Err(AskError::Unanswered(format!("the endpoint answered {status}")))
        }
        status => Err(AskError::Failed(format!("a node answered {status}"))),
    }
}

pub(super) async fn read_answer(body: Incoming) -> Result<Answer, AskError> {
    let text = timeout(ASK_TIMEOUT, Limited::new(body, MAX_ANSWER_BYTES).collect()).await.map_err(|_| silence())?;
    serde_json::from_slice(&text.map_err(|error| AskError::Failed(causes(&*error)))?.to_bytes())
        .map_err(|error| AskError::Failed(format!("a node's answer is malformed: {error}")))
}

fn silence() -> AskError {
    AskError::Unanswered("no node answered".to_owned())
}

impl Nodes for Pull {
    fn ask(&self, ask: &Ask, attempt: usize) -> BoxFuture<'static, Result<NodeReply, AskError>> {
        let (pull, ask) = (self.clone(), ask.clone());
        Box::pin(async move {
            let response =
                successful(timeout(ASK_TIMEOUT, pull.send(&ask, None, attempt)).await.map_err(|_| silence())?)?;
            Ok(if has_type(&response, ANSWER_TYPE) {
                NodeReply::Answer(Box::new(read_answer(response.into_body()).await?))
            } else if has_type(&response, FEED_TYPE) {
                let chunks = response.into_body().into_data_stream();
                NodeReply::Stream(ByteStream::new(chunks.map_err(|error| StreamError(Box::new(error)))))
            } else {
                NodeReply::Empty
            })
        })
    }
}
