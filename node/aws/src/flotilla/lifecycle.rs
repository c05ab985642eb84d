//! Operations that run a lifecycle policy on demand, and that read and set quotas.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(
    /// Applies the repository's lifecycle policy immediately, instead of within the next hour.
    Flotilla::RunLifecycle(RunLifecycleInput) -> RunLifecycleOutput,
    check = |input| validate::repository_name("repositoryName", &input.repository_name)
);
operation!(
    /// Lists the quotas with their values and defaults.
    Flotilla::DescribeQuotas(DescribeQuotasInput) -> DescribeQuotasOutput
);
operation!(
    /// Sets a quota, or restores its default.
    Flotilla::PutQuota(PutQuotaInput) -> PutQuotaOutput, check = check_quota
);

shapes! {
    RunLifecycleInput {
        repository_name: String,
    }

    RunLifecycleOutput {
        /// The number of images that were deleted.
        expired: u64,
        /// The number of images that were archived.
        archived: u64,
    }

    DescribeQuotasInput {}

    DescribeQuotasOutput {
        quotas: Vec<Quota>,
    }

    Quota {
        name: String,
        description: String,
        /// The limit in force.
        value: u64,
        /// The limit that applies unless one is set.
        default: u64,
    }

    PutQuotaInput {
        /// A name from `DescribeQuotas`, or `bytes` for the pushed images below a prefix.
        name: String,
        + /// The new limit. Without it the default applies again, which for `bytes` is no limit.
        value: u64,
        + /// The prefix to which the quota `bytes` applies, such as `team/`. The other quotas have none.
        prefix: String,
    }

    PutQuotaOutput {
        name: String,
        /// For the quota `bytes`, 0 means that there is no limit.
        value: u64,
        + /// Present only for the quota `bytes`.
        prefix: String,
    }
}

fn check_quota(input: &PutQuotaInput) -> Checked {
    validate::required("name", &input.name)?;
    validate::length("name", &input.name, 1, 64)
}
