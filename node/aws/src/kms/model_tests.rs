//! Checks the shapes against `model.json`, an extract of botocore's model of KMS.

use super::*;
use crate::model::assert_operations;

#[test]
fn operations_match_the_model() {
    assert_operations! {
        Kms;
        CancelKeyDeletion, CreateAlias, CreateKey, DeleteAlias, DescribeKey, DisableKey, DisableKeyRotation, EnableKey,
        EnableKeyRotation, GetKeyPolicy, GetKeyRotationStatus, ListAliases, ListGrants, ListKeyPolicies,
        ListKeyRotations, ListKeys, ListResourceTags, PutKeyPolicy, RotateKeyOnDemand, ScheduleKeyDeletion, TagResource,
        UntagResource, UpdateAlias, UpdateKeyDescription,
    }
}
