//! Compares shapes with structs that derive serde's traits.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;

use super::shapes;
use crate::{flotilla::RolloutState, member::Member};

shapes! {
    Outer {
        r#type: String,
        #[serde(rename = "ARN")]
        arn: String,
        + max_2_items: u32,
        nullable: Option<f64>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        items: Vec<Inner>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        is_set: bool,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        counts: BTreeMap<String, u64>,
        + state: RolloutState,
        + names: Vec<String>,
        #[serde(flatten)]
        inner: Inner,
    }
}

shapes! {
    case = "PascalCase";
    Inner {
        user_name: String,
    }
}

mod derived {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    pub(super) struct Outer {
        r#type: String,
        #[serde(rename = "ARN")]
        arn: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        max_2_items: Option<u32>,
        nullable: Option<f64>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        items: Vec<Inner>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        is_set: bool,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        counts: BTreeMap<String, u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        state: Option<RolloutState>,
        #[serde(skip_serializing_if = "Option::is_none")]
        names: Option<Vec<String>>,
        #[serde(flatten)]
        inner: Inner,
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Inner {
        user_name: String,
    }
}

fn rewritten<T: Serialize + DeserializeOwned>(member: Member) -> Result<String, String> {
    T::deserialize(member).map(|shape| serde_json::to_string_pretty(&shape).unwrap()).map_err(|error| error.to_string())
}

#[test]
fn any_value_of_any_member_gives_the_text_or_the_error_of_a_derived_struct() {
    let names = "type ARN arn max2Items nullable items isSet counts state names UserName inner";
    let values = json!([
        null, true, false, 0, 7, -1, 1.5, 5_000_000_000_u64, "", "7", "true", "DONE", [], ["a"], [null], [["a"]], {},
        {"a": 1}, {"a": "b"}, [{}, {"UserName": "a", "other": 1}], [{"UserName": 1}],
    ]);
    for name in names.split(' ') {
        for value in values.as_array().unwrap() {
            for source in [Member::json, Member::form] {
                let input = || source(json!({name: value}));
                assert_eq!(rewritten::<Outer>(input()), rewritten::<derived::Outer>(input()), "{name}: {value}");
            }
        }
    }
}

#[test]
fn a_member_that_is_given_twice_is_refused() {
    let error = serde_json::from_str::<Outer>(r#"{"names": ["a"], "names": ["b"]}"#).unwrap_err();
    assert!(error.to_string().starts_with("duplicate field `names`"), "{error}");
}
