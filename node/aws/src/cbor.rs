//! Smithy's RPC v2 CBOR protocol, in which some SDKs call CloudWatch. A request is translated to JSON and the reply
//! from JSON, so that operations need not know of it.
//!
//! SDKs compress only `PutMetricData`, which is not served, so no body is decompressed.

use std::convert::Infallible;

use base64::{Engine, engine::general_purpose::STANDARD};
use cbor4ii::core::{
    Value as Item,
    dec::{self, Decode, IgnoredAny, Read},
    enc::Encode,
    major, marker, types,
    utils::{BufWriter, SliceReader},
};
use serde_json::{Map, Number, Value, json};

use crate::{ErrorCode, Service};

pub const CONTENT_TYPE: &str = "application/cbor";
/// The header that names the protocol in requests and replies, and its value.
pub const PROTOCOL_HEADER: &str = "smithy-protocol";
pub const PROTOCOL: &str = "rpc-v2-cbor";
/// The header with an error's code in the Query protocol. SDKs report that code, as they did before they spoke CBOR.
pub const QUERY_ERROR_HEADER: &str = "x-amzn-query-error";

/// The members of CloudWatch's outputs that hold timestamps. JSON writes them as numbers, and CBOR needs a tag.
pub(crate) const TIMESTAMP_MEMBERS: [&str; 2] = ["Timestamp", "Timestamps"];
/// The tag of a number of seconds since 1970.
const TIMESTAMP_TAG: u64 = 1;
/// Maximum number of levels in a body, more than any operation needs.
const MAX_DEPTH: usize = 16;
/// Maximum number of values in a body. That is 40 for each of the 500 queries that one call can have.
const MAX_VALUES: usize = 20_000;

#[derive(Debug, thiserror::Error)]
pub enum MalformedCbor {
    #[error("the body is not valid CBOR: {0}")]
    Syntax(#[from] dec::Error<Infallible>),
    #[error("the CBOR body has more than {MAX_VALUES} values or {MAX_DEPTH} levels")]
    TooLarge,
    #[error("the CBOR body has {0}")]
    Unsupported(&'static str),
}

/// Returns the service and the operation that a request's path names: `…/service/SERVICE/operation/OPERATION`.
pub fn target(path: &str) -> Option<(&str, &str)> {
    let (service, operation) = path.rsplit_once("/operation/")?;
    // The service's name may begin with its namespace.
    Some((service.rsplit_once("/service/")?.1.rsplit('.').next()?, operation))
}

/// Returns the service with this name, if it speaks CBOR.
pub fn service_named(name: &str) -> Option<Service> {
    Some(Service::CloudWatch).filter(|service| service.target_prefix() == name)
}

/// Translates a body to JSON. Timestamps become seconds, and byte strings Base64. An empty body counts as `{}`.
///
/// # Errors
/// [`MalformedCbor`] if the body is not exactly one CBOR value, is too large, or has a value that JSON cannot hold.
pub fn decode(body: &[u8]) -> Result<Value, MalformedCbor> {
    if body.is_empty() {
        return Ok(json!({}));
    }
    let mut decoder = Decoder { reader: SliceReader::new(body), values: 0 };
    let value = decoder.value(0)?;
    if decoder.peek().is_some() { Err(MalformedCbor::Unsupported("bytes after its end")) } else { Ok(value) }
}

struct Decoder<'a> {
    reader: SliceReader<'a>,
    values: usize,
}

impl Decoder<'_> {
    fn peek(&mut self) -> Option<u8> {
        let Ok(dec::Reference::Long(bytes)) = self.reader.fill(1) else { return None };
        bytes.first().copied()
    }

    fn value(&mut self, depth: usize) -> Result<Value, MalformedCbor> {
        self.values += 1;
        if self.values > MAX_VALUES || depth > MAX_DEPTH {
            return Err(MalformedCbor::TooLarge);
        }
        let first = self.peek().ok_or(MalformedCbor::Unsupported("no end"))?;
        let reader = &mut self.reader;
        Ok(match (dec::if_major(first), first) {
            (major::UNSIGNED, _) => u64::decode(reader)?.into(),
            (major::NEGATIVE, _) => i64::decode(reader)?.into(),
            (major::BYTES, _) => STANDARD.encode(types::Bytes::<Vec<u8>>::decode(reader)?.0).into(),
            (major::STRING, _) => String::decode(reader)?.into(),
            (major::ARRAY, _) => {
                let (len, mut items) = (types::Array::len(reader)?, Vec::new());
                while self.has_more(len, items.len())? {
                    items.push(self.value(depth + 1)?);
                }
                Value::Array(items)
            }
            (major::MAP, _) => {
                let (len, mut members) = (types::Map::len(reader)?, Map::new());
                while self.has_more(len, members.len())? {
                    let name = String::decode(&mut self.reader)?;
                    if members.insert(name, self.value(depth + 1)?).is_some() {
                        return Err(MalformedCbor::Unsupported("two members of the same name"));
                    }
                }
                Value::Object(members)
            }
            (major::TAG, _) => match (types::Tag::tag(reader)?, self.value(depth + 1)?) {
                (TIMESTAMP_TAG, seconds @ Value::Number(_)) => seconds,
                _ => return Err(MalformedCbor::Unsupported("a tag other than that of a timestamp")),
            },
            (_, marker::NULL | marker::UNDEFINED) => IgnoredAny::decode(reader).map(|_| Value::Null)?,
            (_, marker::F16) => finite(half_float(types::F16::decode(reader)?.0))?,
            (_, marker::F32) => finite(f32::decode(reader)?.into())?,
            (_, marker::F64) => finite(f64::decode(reader)?)?,
            _ => bool::decode(reader)?.into(),
        })
    }

    /// Returns whether a list or map goes on after `read` items. One without a length ends with a mark.
    fn has_more(&mut self, len: Option<usize>, read: usize) -> Result<bool, MalformedCbor> {
        match len {
            Some(len) => Ok(read < len),
            None => Ok(!dec::is_break(&mut self.reader)?),
        }
    }
}

fn finite(number: f64) -> Result<Value, MalformedCbor> {
    Number::from_f64(number).map(Value::Number).ok_or(MalformedCbor::Unsupported("a number that is not finite"))
}

/// Widens an IEEE 754 number of 16 bits.
fn half_float(bits: u16) -> f64 {
    let (exponent, fraction) = (i32::from((bits >> 10) & 0x1f), f64::from(bits & 0x3ff));
    let size = match exponent {
        0 => fraction * 2f64.powi(-24),
        0x1f => f64::NAN,
        _ => (1024.0 + fraction) * 2f64.powi(exponent - 25),
    };
    if bits >> 15 == 0 { size } else { -size }
}

/// Translates an output of CloudWatch from JSON.
pub fn encode(output: &Value) -> Vec<u8> {
    let mut writer = BufWriter::new(Vec::new());
    item(output, false).encode(&mut writer).expect("writing to memory does not fail");
    writer.into_inner()
}

fn item(value: &Value, is_timestamp: bool) -> Item {
    match value {
        Value::Null => Item::Null,
        Value::Bool(value) => Item::Bool(*value),
        Value::Number(_) if is_timestamp => Item::Tag(TIMESTAMP_TAG, Box::new(item(value, false))),
        Value::Number(number) => {
            number.as_i128().map_or_else(|| Item::Float(number.as_f64().unwrap_or_default()), Item::Integer)
        }
        Value::String(text) => Item::Text(text.clone()),
        Value::Array(values) => Item::Array(values.iter().map(|value| item(value, is_timestamp)).collect()),
        Value::Object(members) => {
            let member = |(name, value): (&String, _)| {
                (Item::Text(name.clone()), item(value, TIMESTAMP_MEMBERS.contains(&name.as_str())))
            };
            Item::Map(members.iter().map(member).collect())
        }
    }
}

/// Returns the body of an error.
pub fn error(code: ErrorCode, message: &str) -> Vec<u8> {
    encode(&json!({"__type": format!("com.amazonaws.cloudwatch#{code}"), "message": message}))
}

/// Returns the value of an error's [`QUERY_ERROR_HEADER`].
pub fn query_error(code: ErrorCode) -> String {
    format!("{};{}", code.query_code(), if code.status().is_server_error() { "Receiver" } else { "Sender" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(bytes: &str) -> Result<Value, String> {
        decode(&hex::decode(bytes).unwrap()).map_err(|error| error.to_string())
    }

    /// Most of the examples are those of RFC 8949, appendix A.
    #[test]
    fn every_form_of_a_value_is_read() {
        for (bytes, value) in [
            ("", json!({})),
            ("1bffffffffffffffff", json!(u64::MAX)),
            ("3903e7", json!(-1000)),
            ("f93e00", json!(1.5)),
            ("f9c400", json!(-4.0)),
            ("f90001", json!(2f64.powi(-24))),
            ("fa47c35000", json!(100_000.0)),
            ("c11a514b67b0", json!(1_363_896_240)),
            ("c1fb41d452d9ec200000", json!(1_363_896_240.5)),
            ("84f4f5f6f7", json!([false, true, null, null])),
            ("5f42010243030405ff", json!("AQIDBAU=")),
            ("7f657374726561646d696e67ff", json!("streaming")),
            ("bf61610161629f0203ffff", json!({"a": 1, "b": [2, 3]})),
            ("826161bf61626163ff", json!(["a", {"b": "c"}])),
        ] {
            assert_eq!(decoded(bytes), Ok(value), "{bytes}");
        }
    }

    #[test]
    fn a_malformed_or_oversized_body_is_refused_with_its_cause() {
        for (bytes, cause) in [
            ("a0a0", "bytes after its end"),
            ("9bffffffffffffffff", "no end"),
            ("7bffffffffffffffff61", "not valid CBOR"),
            ("9f01", "not valid CBOR"),
            ("ff", "not valid CBOR"),
            ("a10102", "not valid CBOR"),
            ("61ff", "not valid CBOR"),
            ("3bffffffffffffffff", "not valid CBOR"),
            ("a2616101616102", "two members"),
            ("c24101", "a tag other"),
            ("c16161", "a tag other"),
            ("f97c00", "not finite"),
            (&"81".repeat(100_000), "16 levels"),
            (&"c1".repeat(100_000), "16 levels"),
            (&format!("9f{}ff", "00".repeat(MAX_VALUES)), "20000 values"),
        ] {
            let error = decoded(bytes).unwrap_err();
            assert!(error.contains(cause), "{bytes:.40}: {error}");
        }
    }

    #[test]
    fn timestamps_are_tagged_and_whole_sums_stay_floats() {
        let output = encode(&json!({"Sum": 1.0, "Timestamps": [1]}));
        assert_eq!(hex::encode(output), "a26353756dfb3ff00000000000006a54696d657374616d707381c101");
    }

    #[test]
    fn the_path_names_service_and_operation() {
        assert_eq!(target("/service/Granite/operation/ListMetrics"), Some(("Granite", "ListMetrics")));
        assert_eq!(target("/v1/service/com.amazonaws.Granite/operation/X"), Some(("Granite", "X")));
        assert_eq!(target("/operation/ListMetrics"), None);
    }
}
