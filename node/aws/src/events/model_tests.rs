//! Checks the shapes against `model.json`, an extract of botocore's model of EventBridge.

use super::*;
use crate::model::assert_operations;

#[test]
fn operations_match_the_model() {
    assert_operations! {
        Events;
        CreateApiDestination, CreateConnection, DeleteApiDestination, DeleteConnection, DeleteRule,
        DescribeApiDestination, DescribeConnection, DescribeEventBus, DescribeRule, DisableRule, EnableRule,
        ListApiDestinations, ListConnections, ListEventBuses, ListRules, ListTagsForResource, ListTargetsByRule,
        PutRule, PutTargets, RemoveTargets, TagResource, TestEventPattern, UntagResource, UpdateApiDestination,
        UpdateConnection,
    }
}
