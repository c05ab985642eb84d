//! Signer's wire protocol, REST-JSON. The method and the path name the operation, and the members of its input are
//! spread over the path, the query and the body.

use http::{HeaderMap, Method, StatusCode, Uri, header};
use serde_json::{Map, Value};

use crate::{
    ErrorCode,
    json::{self, MalformedBody},
    percent,
};

/// The header in which a reply names its error.
pub const ERROR_HEADER: &str = "x-amzn-errortype";

/// Returns whether a request is in this protocol. The signature's scope decides, because an endpoint may have any path.
pub fn is_spoken(headers: &HeaderMap) -> bool {
    let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    authorization.is_some_and(|text| text.contains("/signer/aws4_request")) && !headers.contains_key("x-amz-target")
}

/// Returns the operation that a request names, and its whole input as JSON. Returns `None` if it is not served.
///
/// # Errors
/// Fails if the body is neither empty nor a JSON object.
pub fn read(method: &Method, uri: &Uri, body: &[u8]) -> Result<Option<(&'static str, Vec<u8>)>, MalformedBody> {
    let segments = uri.path().split('/').skip_while(|segment| !matches!(*segment, "signing-profiles" | "tags"));
    let segments: Vec<&str> = segments.take(5).collect();
    let operation = match (method.as_str(), &segments[..]) {
        ("GET", ["signing-profiles"]) => "ListSigningProfiles",
        ("PUT", ["signing-profiles", _]) => "PutSigningProfile",
        ("GET", ["signing-profiles", _]) => "GetSigningProfile",
        ("DELETE", ["signing-profiles", _]) => "CancelSigningProfile",
        ("PUT", ["signing-profiles", _, "revoke"]) => "RevokeSigningProfile",
        ("POST", ["signing-profiles", _, "permissions"]) => "AddProfilePermission",
        ("GET", ["signing-profiles", _, "permissions"]) => "ListProfilePermissions",
        ("DELETE", ["signing-profiles", _, "permissions", _]) => "RemoveProfilePermission",
        ("POST", ["tags", _]) => "TagResource",
        ("DELETE", ["tags", _]) => "UntagResource",
        ("GET", ["tags", _]) => "ListTagsForResource",
        _ => return Ok(None),
    };
    let mut input: Map<String, Value> = json::decode(body)?;
    for parameter in uri.query().unwrap_or_default().split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        add_parameter(&mut input, decode(name), decode(value));
    }
    let resource = if segments.first() == Some(&"tags") { "resourceArn" } else { "profileName" };
    for (member, position) in [(resource, 1), ("statementId", 3)] {
        if let Some(segment) = segments.get(position) {
            input.insert(member.to_owned(), decode(segment).into());
        }
    }
    Ok(Some((operation, json::encode(&input))))
}

/// Returns the HTTP status of an error whose status in the JSON protocol is `usual`.
pub fn status(code: ErrorCode, usual: StatusCode) -> StatusCode {
    match code {
        ErrorCode::RESOURCE_NOT_FOUND | ErrorCode("NotFoundException") => StatusCode::NOT_FOUND,
        ErrorCode("ConflictException") => StatusCode::CONFLICT,
        _ if code.query_status() == StatusCode::FORBIDDEN => StatusCode::FORBIDDEN,
        _ => usual,
    }
}

/// Adds a parameter of the query as a member of its type. A malformed value stays text, so that decoding refuses it.
fn add_parameter(input: &mut Map<String, Value>, name: String, text: String) {
    let value = match name.as_str() {
        "statuses" | "tagKeys" => {
            if let Some(Value::Array(items)) = input.get_mut(&name) {
                return items.push(text.into());
            }
            vec![text].into()
        }
        "includeCanceled" => text.parse::<bool>().map_or_else(|_| text.into(), Value::from),
        "maxResults" => text.parse::<i64>().map_or_else(|_| text.into(), Value::from),
        _ => text.into(),
    };
    input.insert(name, value);
}

fn decode(text: &str) -> String {
    String::from_utf8_lossy(&percent::decode(text)).into_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn call(method: &str, uri: &str, body: &str) -> Option<(&'static str, Value)> {
        let read = read(&method.parse().unwrap(), &uri.parse().unwrap(), body.as_bytes()).unwrap();
        read.map(|(operation, input)| (operation, serde_json::from_slice(&input).unwrap()))
    }

    #[test]
    fn the_input_is_gathered_from_path_query_and_body() {
        assert_eq!(
            call("PUT", "/below/signing-profiles/tags", r#"{"platformId": "p", "profileName": "other"}"#),
            Some(("PutSigningProfile", json!({"profileName": "tags", "platformId": "p"})))
        );
        assert_eq!(
            call("GET", "/signing-profiles?includeCanceled=true&maxResults=2&statuses=Active", ""),
            Some(("ListSigningProfiles", json!({"includeCanceled": true, "maxResults": 2, "statuses": ["Active"]})))
        );
        assert_eq!(
            call("DELETE", "/tags/arn%3Aa%3A%2Fsigning-profiles%2Fci?tagKeys=a%20b&tagKeys=c+d", ""),
            Some(("UntagResource", json!({"resourceArn": "arn:a:/signing-profiles/ci", "tagKeys": ["a b", "c+d"]})))
        );
        assert_eq!(
            call("DELETE", "/signing-profiles/ci/permissions/s?revisionId=1", ""),
            Some(("RemoveProfilePermission", json!({"profileName": "ci", "statementId": "s", "revisionId": "1"})))
        );
    }

    #[test]
    fn other_paths_and_bodies_are_refused() {
        for (method, uri) in [("GET", "/"), ("POST", "/signing-jobs"), ("DELETE", "/signing-profiles/a/../b")] {
            assert_eq!(call(method, uri, ""), None, "{uri}");
        }
        assert!(read(&Method::PUT, &Uri::from_static("/signing-profiles/ci"), b"[]").is_err());
    }
}
