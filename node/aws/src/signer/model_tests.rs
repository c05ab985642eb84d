//! Checks the shapes against `model.json`, an extract of botocore's model of Signer.

use super::*;
use crate::{
    Service,
    model::{Comparison, Model},
};

#[test]
fn operations_match_the_model() {
    let model: Model = serde_json::from_str(include_str!("model.json")).unwrap();
    let mut comparison = Comparison::new(Service::Signer, &model);
    comparison.add::<PutSigningProfile>();
    comparison.add::<GetSigningProfile>();
    comparison.add::<ListSigningProfiles>();
    comparison.add::<CancelSigningProfile>();
    comparison.add::<RevokeSigningProfile>();
    comparison.add::<AddProfilePermission>();
    comparison.add::<RemoveProfilePermission>();
    comparison.add::<ListProfilePermissions>();
    comparison.add::<TagResource>();
    comparison.add::<UntagResource>();
    comparison.add::<ListTagsForResource>();
    comparison.assert_complete(&["SigningProfile.expiresAt"]);
}
