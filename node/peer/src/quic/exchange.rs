//! Sends this node's requests, each on its own stream.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use flotilla_base::{NodeId, causes};
use flotilla_runtime::{BoxFuture, ByteStream};
use quinn::{Connection, RecvStream};

use super::{
    body::{BODY_IDLE_TIMEOUT, BodyError, SendHalf, receive},
    frame,
    link::{Link, RunningExchange},
    shared::QuicShared,
};
use crate::{PeerError, Request, Response, metrics::Direction};

type Upload = BoxFuture<'static, Result<(), BodyError>>;

/// Sends a request, and returns as soon as the head of the response has arrived. The response body is returned as a
/// stream. Dropping this future or the response body resets the QUIC stream.
pub(super) async fn exchange(shared: &Arc<QuicShared>, to: NodeId, request: Request) -> Result<Response, PeerError> {
    let class = request.class;
    let failed = |error: &dyn std::error::Error| PeerError::unreachable(to, causes(error));
    let header = frame::request(request.kind, request.seen, &request.head).map_err(|error| failed(&error))?;
    let link = shared.link(to, class);
    let running = link.begin_exchange();
    let (sending, mut recv) = start_request(shared, &link, [header, request.head]).await?;
    shared.metrics.exchange(class, Direction::Out);
    let sent = shared.metrics.bytes(class, Direction::Out);
    let mut body = request.body;
    let mut upload: Option<Upload> = Some(Box::pin(async move { sending.send(&mut body, &sent).await }));
    let response = {
        let answer = frame::read_response(&mut recv);
        let mut answer = std::pin::pin!(answer);
        poll_fn(|cx| {
            if let Poll::Ready(Err(error)) = poll_upload(&mut upload, cx) {
                return Poll::Ready(Err(failed(&error)));
            }
            answer.as_mut().poll(cx).map_err(|error| failed(&error))
        })
        .await?
    };
    let received = shared.metrics.bytes(class, Direction::In);
    Ok(response.map(|head| (head, response_body(receive(recv, received, BODY_IDLE_TIMEOUT), upload, running))))
}

/// Opens a stream and sends the request, except for its body.
///
/// If the connection has just closed, reconnects and tries once more. This is safe: the failed attempt was never sent
/// completely, so the other node cannot have acted on it.
async fn start_request(
    shared: &Arc<QuicShared>,
    link: &Arc<Link>,
    head: [Bytes; 2],
) -> Result<(SendHalf, RecvStream), PeerError> {
    let first = link.connection(shared).await?;
    let result = match write_head(&first, head.clone()).await {
        Err(_) if first.close_reason().is_some() => write_head(&link.connection(shared).await?, head).await,
        result => result,
    };
    result.map_err(|error| PeerError::unreachable(link.node, causes(&error)))
}

async fn write_head(connection: &Connection, head: [Bytes; 2]) -> Result<(SendHalf, RecvStream), BodyError> {
    let (send, recv) = connection.open_bi().await.map_err(|ended| BodyError::Write(ended.into()))?;
    let mut sending = SendHalf::new(send);
    for bytes in head {
        sending.write(bytes).await?;
    }
    Ok((sending, recv))
}

/// Polls the upload of the request body. Write errors are ignored, because a peer that stops reading the body may still
/// respond.
fn poll_upload(upload: &mut Option<Upload>, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
    let Some(running) = upload else { return Poll::Pending };
    match Pin::new(running).poll(cx) {
        Poll::Ready(outcome) => {
            *upload = None;
            match outcome {
                Ok(()) | Err(BodyError::Write(_)) => Poll::Pending,
                Err(error) => Poll::Ready(Err(error)),
            }
        }
        Poll::Pending => Poll::Pending,
    }
}

/// Wraps the response body so that reading it also continues sending the request body. This is needed if the response
/// starts before the request is fully sent. The exchange counts as running until the body is dropped.
fn response_body(mut answer: ByteStream, mut upload: Option<Upload>, running: RunningExchange) -> ByteStream {
    ByteStream::new(futures_util::stream::poll_fn(move |cx| {
        let _owned_by_the_body = &running;
        if let Poll::Ready(Err(error)) = poll_upload(&mut upload, cx) {
            return Poll::Ready(Some(Err(flotilla_runtime::StreamError(Box::new(error)))));
        }
        answer.poll_chunk(cx)
    }))
}
