//! The wire formats of AWS operations: JSON, Query (form-encoded requests with XML replies), CBOR and REST-JSON.

use bytes::Bytes;
use flotilla_aws::{ErrorCode, Service, cbor, flotilla::STREAM_MEDIA_TYPE, json, query, signer::rest};
use flotilla_base::RequestId;
use flotilla_server::Body;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, request};

use super::{AwsError, Payload, Reply, Row, handle::BODY_LIMIT_BYTES};

const JSON: HeaderValue = HeaderValue::from_static("application/x-amz-json-1.1");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Json,
    Query,
    /// Only CloudWatch speaks it. Its bodies are translated to and from JSON here.
    Cbor,
    /// Only Signer speaks it.
    Rest,
}

const CLOUDWATCH_HINT: &str = "Only CloudWatch's ListMetrics, GetMetricStatistics and GetMetricData are served here; \
    all other metrics are at /metrics";

const SIGNER_HINT: &str =
    "Only Signer's operations on signing profiles are served here; images are signed when they are pushed";

/// `cdk deploy` reads its bootstrap version from Systems Manager before it calls CloudFormation, so this is the error
/// that its user sees.
const SYSTEMS_MANAGER_HINT: &str =
    "Systems Manager is not served here; instead of `cdk deploy`, use `cdk synth && flotilla apply -f cdk.out`";

/// Error messages for calls to AWS services that are unsupported or only partly supported. Each key identifies a
/// service by its `X-Amz-Target` prefix or its Query API version.
const UNSERVED_SERVICES: [(&str, &str); 10] = [
    ("GraniteServiceVersion20100801", CLOUDWATCH_HINT),
    ("2010-08-01", CLOUDWATCH_HINT),
    ("2010-05-15", "CloudFormation is not served here; see flotilla apply"),
    ("2010-05-08", "Only IAM users, roles, their policies and access keys are served here"),
    ("secretsmanager", "Only the Secrets Manager operations needed for cache rule credentials are served here"),
    ("TrentService", "Only the KMS operations that manage keys and aliases are served here"),
    ("AmazonSSM", SYSTEMS_MANAGER_HINT),
    ("AWSEvents", "Only EventBridge's default bus, rules, API destinations and connections are served here"),
    ("SpencerFrontendService", "ECR Public is not served here: this is a private registry's API"),
    ("2016-11-15", "EC2 is not served here"),
];

fn targeted(headers: &HeaderMap) -> Option<&'static Row> {
    let (service, name) = Service::of_target(headers.get("x-amz-target")?.to_str().ok()?)?;
    Row::find(service, name)
}

impl Protocol {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        if headers.get(cbor::PROTOCOL_HEADER).is_some_and(|name| name == cbor::PROTOCOL) {
            return Self::Cbor;
        }
        if rest::is_spoken(headers) {
            return Self::Rest;
        }
        let form = headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|value| value.as_bytes().starts_with(b"application/x-www-form-urlencoded"));
        if form && !headers.contains_key("x-amz-target") { Self::Query } else { Self::Json }
    }

    /// Finds the operation that a request names, and returns it with the undecoded input.
    ///
    /// # Errors
    /// - `UnknownOperationException`, with a hint, if this server does not offer the operation.
    /// - `SerializationException` if a form or a CBOR body cannot be parsed.
    pub(super) fn read(self, head: &request::Parts, body: &Bytes) -> Result<(&'static Row, Payload), AwsError> {
        match self {
            Self::Json => {
                let target = head.headers.get("x-amz-target").and_then(|target| target.to_str().ok());
                let target = target.ok_or_else(|| unknown("the request has no X-Amz-Target"))?;
                let row = Service::of_target(target).and_then(|(service, name)| Row::find(service, name));
                let row = row.ok_or_else(|| {
                    let (prefix, name) = target.split_once('.').unwrap_or((target, target));
                    not_served(prefix, name)
                })?;
                Ok((row, Payload::Json(body.clone())))
            }
            Self::Query => {
                let form =
                    query::parse(body).map_err(|error| AwsError::new(ErrorCode::SERIALIZATION, error.to_string()))?;
                let service = query::service_of_version(&form.version);
                let row = service.and_then(|service| Row::find(service, &form.action));
                let row = row.ok_or_else(|| not_served(&form.version, &form.action))?;
                Ok((row, Payload::Query(form)))
            }
            Self::Cbor => {
                // The protocol forbids this header, which would also choose another operation's limits.
                if head.headers.contains_key("x-amz-target") {
                    return Err(AwsError::new(ErrorCode::SERIALIZATION, "a CBOR request must not have X-Amz-Target"));
                }
                let (service, name) = cbor::target(head.uri.path())
                    .ok_or_else(|| unknown("the path of a CBOR request must end in /service/NAME/operation/NAME"))?;
                let served = cbor::service_named(service).ok_or_else(|| unknown("Only CloudWatch speaks CBOR here"))?;
                let row = Row::find(served, name).ok_or_else(|| not_served(service, name))?;
                let input =
                    cbor::decode(body).map_err(|error| AwsError::new(ErrorCode::SERIALIZATION, error.to_string()))?;
                Ok((row, Payload::Json(json::encode(&input).into())))
            }
            Self::Rest => {
                let read = rest::read(&head.method, &head.uri, body)
                    .map_err(|error| AwsError::new(ErrorCode::SERIALIZATION, error.to_string()))?;
                let (name, input) = read.ok_or_else(|| unknown(SIGNER_HINT))?;
                let row = Row::find(Service::Signer, name).ok_or_else(|| unknown(SIGNER_HINT))?;
                Ok((row, Payload::Json(input.into())))
            }
        }
    }

    /// Returns the body size limit of the operation named in `X-Amz-Target`.
    pub(super) fn body_limit_bytes(self, headers: &HeaderMap) -> usize {
        targeted(headers).map_or(BODY_LIMIT_BYTES, |row| row.body_limit_bytes)
    }

    /// Returns whether the request may be for an operation that needs no signature. A form names its operation only in
    /// its body.
    pub(super) fn may_be_unsigned(self, headers: &HeaderMap) -> bool {
        self == Self::Query || targeted(headers).is_some_and(|row| row.open_to == super::OpenTo::Unsigned)
    }

    pub(super) fn success(self, reply: Reply) -> Response<Body> {
        if self == Self::Cbor {
            let output = serde_json::from_slice(&reply.output).expect("an operation answers JSON with JSON");
            return self.respond(StatusCode::OK, cbor::encode(&output));
        }
        let Some(blob) = reply.stream else { return self.respond(StatusCode::OK, reply.output) };
        let mut response = Response::new(blob.body);
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(STREAM_MEDIA_TYPE));
        response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(blob.len));
        response
    }

    pub(super) fn failure(self, error: &AwsError, request: RequestId) -> Response<Body> {
        let body = match self {
            Self::Json | Self::Rest => error.body(),
            // Use STS's XML namespace even for IAM errors. That is harmless, because clients read only the error code.
            Self::Query => query::error(Service::Sts, error.code(), error.message(), &request.to_string()).into_bytes(),
            Self::Cbor => cbor::error(error.code(), error.message()),
        };
        let status = match self {
            Self::Query if error.retry_after().is_none() => error.code().query_status(),
            Self::Rest => rest::status(error.code(), error.status()),
            _ => error.status(),
        };
        let mut response = self.respond(status, body);
        if self == Self::Cbor
            && let Ok(value) = HeaderValue::try_from(cbor::query_error(error.code()))
        {
            response.headers_mut().insert(cbor::QUERY_ERROR_HEADER, value);
        }
        if self == Self::Rest
            && let Ok(value) = HeaderValue::try_from(error.code().0)
        {
            response.headers_mut().insert(rest::ERROR_HEADER, value);
        }
        if let Some(after) = error.retry_after() {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from(after.as_secs_f64().ceil().max(1.0) as u64));
        }
        response
    }

    fn respond(self, status: StatusCode, body: Vec<u8>) -> Response<Body> {
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = status;
        let media_type = match self {
            Self::Json => JSON,
            Self::Rest => HeaderValue::from_static("application/json"),
            Self::Query => HeaderValue::from_static(query::CONTENT_TYPE),
            Self::Cbor => {
                response.headers_mut().insert(cbor::PROTOCOL_HEADER, HeaderValue::from_static(cbor::PROTOCOL));
                HeaderValue::from_static(cbor::CONTENT_TYPE)
            }
        };
        response.headers_mut().insert(header::CONTENT_TYPE, media_type);
        response
    }
}

fn unknown(message: &str) -> AwsError {
    AwsError::new(ErrorCode::UNKNOWN_OPERATION, message)
}

fn not_served(service: &str, operation: &str) -> AwsError {
    let known = UNSERVED_SERVICES.iter().find(|(name, _)| service.eq_ignore_ascii_case(name));
    known.map_or_else(
        // The operation name comes from the client and can be of any length, so truncate it for the message.
        || unknown(&format!("{} is not served here", operation.chars().take(80).collect::<String>())),
        |(_, text)| unknown(text),
    )
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn read(headers: &[(&str, &str)], body: &'static str) -> Result<&'static str, String> {
        let mut request = Request::post("/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (head, ()) = request.body(()).unwrap().into_parts();
        let protocol = Protocol::of(&head.headers);
        let row = protocol.read(&head, &Bytes::from_static(body.as_bytes()));
        row.map(|(row, _)| row.name).map_err(|error| error.message().to_owned())
    }

    #[test]
    fn operations_are_found_by_target_or_by_action() {
        let target = ("X-Amz-Target", "AmazonEC2ContainerRegistry_V20150921.ListImages");
        assert_eq!(read(&[target], "{}"), Ok("ListImages"));
        let form = ("Content-Type", "application/x-www-form-urlencoded; charset=utf-8");
        assert_eq!(read(&[form], "Action=GetCallerIdentity&Version=2011-06-15"), Ok("GetCallerIdentity"));
        assert_eq!(read(&[target, form], "{}"), Ok("ListImages"));
    }

    #[test]
    fn unsupported_operations_get_an_explanatory_error() {
        let form = ("Content-Type", "application/x-www-form-urlencoded");
        let cloud_formation = read(&[form], "Action=CreateStack&Version=2010-05-15").unwrap_err();
        assert_eq!(cloud_formation, "CloudFormation is not served here; see flotilla apply");
        let secrets = read(&[("X-Amz-Target", "secretsmanager.RotateSecret")], "{}").unwrap_err();
        assert!(secrets.starts_with("Only the Secrets Manager"));
        let metrics = read(&[("X-Amz-Target", "GraniteServiceVersion20100801.PutMetricData")], "{}").unwrap_err();
        assert!(metrics.contains("GetMetricStatistics"), "{metrics}");
        let nonsense = read(&[("X-Amz-Target", "AmazonEC2ContainerRegistry_V20150921.Nonsense")], "{}").unwrap_err();
        assert_eq!(nonsense, "Nonsense is not served here");
        assert!(read(&[], "{}").is_err());
        assert!(read(&[form], "").is_err());
    }
}
