//! Access logging and request metrics. A request is recorded when its response body ends or is aborted, because only
//! then are its size and outcome known. Query strings, header values and tokens are never logged.

use std::{
    fmt::Write,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{RequestId, causes};
use http_body::{Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::time::{Instant, Sleep};

use super::{
    body::{Body, BodyError},
    connection::InFlight,
};
use crate::metrics::{ApiMetrics, RequestLabels, SourceLabels};

/// If a response body fails midway, the client gets this long to read the bytes that were already sent. After that, the
/// connection is reset.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The status logged when the client disconnects before the response, as in nginx.
const CLIENT_GONE: u16 = 499;

/// The fields that handlers contribute to a request's log line.
#[derive(Default)]
pub struct LogFields {
    pub api: &'static str,
    /// Whether this is a health check on an admin listener. Those come every few seconds, so only failures are logged.
    pub(crate) is_probe: bool,
    /// The AWS operation, for calls to the AWS API.
    pub operation: Option<&'static str>,
    pub principal: Option<String>,
    pub(crate) ns: Option<String>,
    /// The repository after name mapping, never the raw name from the request.
    pub repository: Option<String>,
    pub reference: Option<String>,
    pub(crate) source: Option<&'static str>,
    /// The counter to which the bytes of a successful response are added, for the traffic history.
    pub(crate) served_bytes: Option<Counter>,
    pub(crate) upstream_status: Option<u16>,
    pub error: Option<String>,
    pub(crate) on_cut: Option<OnCut>,
}

/// Receives the cause if a response's body fails midway.
type OnCut = Box<dyn FnOnce(String) + Send>;

/// A shared handle on the log fields of one request. The handler fills in the fields, and the request's `Observation`
/// writes the log line. The fields outlive the handler, so even a cancelled request is logged with them.
#[derive(Clone, Default)]
pub struct RequestLog(Arc<Mutex<LogFields>>);

impl RequestLog {
    pub fn update(&self, note: impl FnOnce(&mut LogFields)) {
        note(&mut self.fields());
    }

    fn fields(&self) -> MutexGuard<'_, LogFields> {
        self.0.lock()
    }
}

/// The node's name, region and metrics, used to record every request.
pub(crate) struct Observer {
    pub(crate) node: String,
    pub(crate) region: String,
    pub(crate) metrics: ApiMetrics,
}

/// Tracks one request from its head to the last byte of its response. Dropping it writes the log line.
pub(super) struct Observation {
    pub(super) observer: Arc<Observer>,
    pub(super) record: RequestLog,
    pub(super) request: RequestId,
    pub(super) client: IpAddr,
    pub(super) method: http::Method,
    /// Only its path is logged.
    uri: http::Uri,
    pub(super) started: Instant,
    pub(super) in_flight: InFlight,
    status: Option<u16>,
    first_byte: Option<Duration>,
    bytes: u64,
    complete: bool,
}

impl Observation {
    pub(super) fn new(
        observer: Arc<Observer>,
        in_flight: InFlight,
        request: RequestId,
        client: IpAddr,
        head: &http::request::Parts,
    ) -> Self {
        Self {
            observer,
            record: RequestLog::default(),
            request,
            client,
            method: head.method.clone(),
            uri: head.uri.clone(),
            started: Instant::now(),
            in_flight,
            status: None,
            first_byte: None,
            bytes: 0,
            complete: false,
        }
    }

    pub(super) fn set_status(&mut self, status: http::StatusCode) {
        self.status = Some(status.as_u16());
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        let duration = self.started.elapsed();
        let mut fields = std::mem::take(&mut *self.record.fields());
        if !self.complete && fields.error.is_none() {
            fields.error = Some("client went away".into());
        }
        let status = self.status.unwrap_or(CLIENT_GONE);
        let metrics = &self.observer.metrics;
        metrics.requests.get_or_create(&RequestLabels { api: fields.api, code: status }).inc();
        if let Some(source) = fields.source {
            metrics.pull_bytes.get_or_create(&SourceLabels { source }).inc_by(self.bytes);
            metrics.pull_ttfb.observe(self.first_byte.unwrap_or(duration).as_secs_f64());
        }
        if let Some(counter) = fields.served_bytes.filter(|_| status < 300) {
            counter.inc_by(self.bytes);
        }
        if fields.is_probe && status == 200 {
            return;
        }
        // The client is not told the cause, and the access log may be switched off.
        if status == 500 {
            tracing::error!(request_id = %self.request, error = fields.error, "a request failed internally");
        }
        tracing::info!(
            target: "flotilla::access",
            request_id = %self.request,
            node = self.observer.node,
            region = self.observer.region,
            principal = fields.principal,
            client_ip = %self.client,
            method = self.method.as_str(),
            path = self.uri.path(),
            operation = fields.operation,
            ns = fields.ns,
            repository = fields.repository,
            reference = fields.reference,
            status,
            bytes = self.bytes,
            source = fields.source,
            ttfb_ms = self.first_byte.map(millis),
            duration_ms = millis(duration),
            upstream_status = fields.upstream_status,
            error = fields.error,
            "request"
        );
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A response body that counts its bytes and enforces the announced length.
///
/// If the body fails midway, the response is aborted, so that it never looks complete to the client. On HTTP/1, the
/// bytes before the failure are still delivered, and the connection is then closed without a reset. The client can
/// resume from there.
pub(crate) struct ObservedBody {
    body: Body,
    /// Bytes still to be sent. Only the streams for agents announce no length.
    left: Option<u64>,
    multiplexed: bool,
    failure: Option<BodyFailure>,
    observation: Observation,
}

struct BodyFailure {
    error: BodyError,
    flushes_before: u64,
    flush_deadline: Pin<Box<Sleep>>,
}

impl ObservedBody {
    /// Wraps `body`. `len` is the announced content length, or 0 for a response without a body.
    pub(super) fn new(body: Body, len: Option<u64>, multiplexed: bool, mut observation: Observation) -> Self {
        observation.complete = len == Some(0);
        Self { body, left: len, multiplexed, failure: None, observation }
    }

    fn sent(&mut self, len: u64) {
        let observation = &mut self.observation;
        observation.first_byte.get_or_insert_with(|| observation.started.elapsed());
        observation.bytes += len;
        self.left = self.left.map(|left| left.saturating_sub(len));
        observation.complete = self.left == Some(0);
    }

    fn failed(&mut self, error: BodyError) {
        let mut text = String::new();
        // Writing to a String does not fail.
        let _ = write!(text, "{}", causes(&error));
        let on_cut = self.observation.record.fields().on_cut.take();
        if let Some(on_cut) = on_cut {
            on_cut(text.clone());
        }
        self.observation.record.update(|fields| fields.error = Some(text));
        self.failure = Some(BodyFailure {
            error,
            flushes_before: self.observation.in_flight.activity().flushes(),
            flush_deadline: Box::pin(tokio::time::sleep(FLUSH_TIMEOUT)),
        });
    }

    fn poll_abort(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(mut failure) = self.failure.take() else { return Poll::Ready(None) };
        // HTTP/2 resets only the stream, so there is no need to wait for a flush.
        if !self.multiplexed && failure.flush_deadline.as_mut().poll(cx).is_pending() {
            let activity = self.observation.in_flight.activity();
            if activity.poll_flushes_above(failure.flushes_before, cx).is_pending() {
                self.failure = Some(failure);
                return Poll::Pending;
            }
        }
        Poll::Ready(Some(Err(failure.error)))
    }
}

impl http_body::Body for ObservedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.failure.is_some() {
            return self.poll_abort(cx);
        }
        if self.left == Some(0) {
            return Poll::Ready(None);
        }
        match ready!(self.body.poll_chunk(cx)) {
            Some(Ok(mut chunk)) => {
                chunk.truncate(self.left.and_then(|left| left.try_into().ok()).unwrap_or(usize::MAX));
                self.sent(chunk.len() as u64);
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            Some(Err(error)) => self.failed(error),
            None if self.left.is_none() => {
                self.observation.complete = true;
                return Poll::Ready(None);
            }
            None => self.failed(BodyError::Short),
        }
        self.poll_abort(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.left == Some(0) && self.failure.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map(SizeHint::with_exact).unwrap_or_default()
    }
}
