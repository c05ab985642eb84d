//! Checks the shapes against `model.json`, an extract of botocore's model of CloudWatch.

use std::collections::BTreeSet;

use super::*;
use crate::{
    cbor::TIMESTAMP_MEMBERS,
    model::{Model, assert_operations},
};

#[test]
fn operations_match_the_model() {
    assert_operations!(CloudWatch; GetMetricData, GetMetricStatistics, ListMetrics);
}

#[test]
fn cbor_tags_every_timestamp_of_an_output() {
    let model: Model = serde_json::from_str(include_str!("model.json")).unwrap();
    let is_input = |name: &str| model.operations.values().any(|operation| operation.input == name);
    let outputs = model.shapes.iter().filter(|(name, _)| !is_input(name));
    let timestamps: BTreeSet<&str> = outputs.flat_map(|(_, shape)| &shape.timestamps).map(String::as_str).collect();
    assert_eq!(timestamps, TIMESTAMP_MEMBERS.into());
}
