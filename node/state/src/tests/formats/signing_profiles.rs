//! Samples of signing profiles.

use flotilla_base::Timestamp;
use flotilla_registry::{
    Encrypted,
    document::{Document, ProfileStatus, Revocation, SigningProfile, Validity},
};

use super::Fixtures;

pub(super) fn signing_profile_records(fixtures: &mut Fixtures) {
    let profile = SigningProfile {
        name: "p".into(),
        version: "v".into(),
        status: ProfileStatus::Active(Encrypted { key_id: 1, bytes: vec![2] }),
        certificates: vec![vec![3], vec![4, 5]],
        tags: [("k".into(), "t".into())].into(),
        validity: Validity::Months(135),
        permissions: [("s".into(), "a".into())].into(),
    };
    fixtures.record("signing-profile", &Document::from(profile));
    let revocation = Revocation {
        reason: "r".into(),
        effective_from: Timestamp(1),
        revoked_at: Timestamp(2),
        revoked_by: "b".into(),
    };
    let kinds = (ProfileStatus::Canceled, ProfileStatus::Revoked(revocation), Validity::Days(1), Validity::Years(2));
    fixtures.record("signing-profile-kinds", &kinds);
}
