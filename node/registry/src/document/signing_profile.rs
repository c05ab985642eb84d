//! Signing profiles, as in AWS Signer. See `docs/signing.md`.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{Encrypted, policy::Tags};

/// The label with which a profile's keys are encrypted. The same label is needed to decrypt them.
pub const SIGNING_KEY_PURPOSE: &str = "signing key";

/// Named keys that sign pushed images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningProfile {
    pub name: String,
    /// Ten random letters and digits, which tell these keys from those of an earlier profile with the same name.
    pub version: String,
    pub status: ProfileStatus,
    /// The certificates in DER of Notation's key, of the authority, and of cosign's key.
    pub certificates: Vec<Vec<u8>>,
    pub tags: Tags,
    /// The lifetime of the certificates, as it was requested.
    pub validity: Validity,
    /// The ARNs of the users, robots and roles that may sign without a policy of their own, by statement id.
    pub permissions: BTreeMap<String, String>,
}

/// Add new variants only at the end, because these values are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Validity {
    Days(u32),
    Months(u32),
    Years(u32),
}

impl Validity {
    /// The longest validity, which is also AWS's default.
    pub const MAX: Self = Self::Months(135);

    /// Returns the length, with years of 365.25 days and twelve equal months.
    pub fn duration(self) -> Duration {
        let (count, seconds) = match self {
            Self::Days(count) => (count, 86_400),
            Self::Months(count) => (count, 2_629_800),
            Self::Years(count) => (count, 31_557_600),
        };
        Duration::from_secs(u64::from(count) * seconds)
    }
}

impl Default for Validity {
    fn default() -> Self {
        Self::MAX
    }
}

/// Add new variants only at the end, because these values are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProfileStatus {
    /// The profile signs with these encrypted keys.
    Active(Encrypted),
    /// The profile signs no more. Its signatures stay valid.
    #[default]
    Canceled,
    /// The profile signs no more, and gates distrust its signatures.
    Revoked(Revocation),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    pub reason: String,
    pub effective_from: Timestamp,
    pub revoked_at: Timestamp,
    pub revoked_by: String,
}

impl SigningProfile {
    pub fn arn(&self, region: &str, account_id: &str) -> String {
        Self::arn_of(&self.name, region, account_id)
    }

    pub fn arn_of(name: &str, region: &str, account_id: &str) -> String {
        format!("arn:aws:signer:{region}:{account_id}:/signing-profiles/{name}")
    }

    /// Returns the name in the ARN of a profile or of its version. Any region is accepted, because all regions share
    /// the profiles.
    pub fn name_in<'a>(arn: &'a str, account_id: &str) -> Option<&'a str> {
        let [_, _, "signer", _, account, resource] = *arn.splitn(6, ':').collect::<Vec<_>>() else { return None };
        resource.strip_prefix("/signing-profiles/")?.split('/').next().filter(|_| account == account_id)
    }
}
