//! Value types that have their own encoding in the Query protocol.

use std::borrow::Cow;

use flotilla_base::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{percent, sigv4::time};

/// A timestamp with a precision of one second, written as `2026-12-19T18:22:37Z`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub Timestamp);

crate::shape::leaves!(Time);

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&time::clamp(self.0).to_rfc3339())
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Cow::<str>::deserialize(deserializer)?;
        let basic: String = text.chars().filter(|c| !matches!(c, '-' | ':')).collect();
        time::parse(&basic)
            .map(Self)
            .ok_or_else(|| de::Error::custom("expected a timestamp such as 2026-12-19T18:22:37Z"))
    }
}

/// A policy document in a response. IAM percent-encodes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyText(pub String);

crate::shape::leaves!(PolicyText);

impl Serialize for PolicyText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut encoded = String::with_capacity(self.0.len() * 2);
        percent::encode(&mut encoded, self.0.as_bytes());
        serializer.serialize_str(&encoded)
    }
}

impl<'de> Deserialize<'de> for PolicyText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Cow::<str>::deserialize(deserializer)?;
        String::from_utf8(percent::decode(&text)).map(Self).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_policy_documents_round_trip() {
        let time = Time(Timestamp(1_795_373_910_000));
        let text = serde_json::to_string(&time).unwrap();
        assert_eq!(text, r#""2026-11-22T18:58:30Z""#);
        assert_eq!(serde_json::from_str::<Time>(&text).unwrap(), time);
        assert!(serde_json::from_str::<Time>(r#""yesterday""#).is_err());

        let policy = PolicyText("{\"Version\": \"a+b é\"}".into());
        let text = serde_json::to_string(&policy).unwrap();
        assert_eq!(text, r#""%7B%22Version%22%3A%20%22a%2Bb%20%C3%A9%22%7D""#);
        assert_eq!(serde_json::from_str::<PolicyText>(&text).unwrap(), policy);
    }
}
