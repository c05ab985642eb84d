use flotilla_aws::{
    flotilla::{
        DescribeQuotas, DescribeQuotasInput, DescribeQuotasOutput, PutQuota, PutQuotaInput, PutQuotaOutput, Quota,
    },
    validate::InvalidParameter,
};
use flotilla_registry as registry;

use crate::aws::{Call, Failure, calls};

calls! {
    "flotilla" registry {
        DescribeQuotas: describe,
        PutQuota: put,
    } repository {}
}

async fn describe(call: Call<'_>, _: DescribeQuotasInput) -> Result<DescribeQuotasOutput, Failure> {
    let shape = |(quota, value): (registry::Quota, u64)| Quota {
        name: quota.name().to_owned(),
        description: quota.description().to_owned(),
        value,
        default: quota.default(),
    };
    Ok(DescribeQuotasOutput {
        quotas: call.services().configuration.quotas(call.permit).into_iter().map(shape).collect(),
    })
}

async fn put(call: Call<'_>, input: PutQuotaInput) -> Result<PutQuotaOutput, Failure> {
    let quota = registry::Quota::named(&input.name);
    let quota = quota.ok_or_else(|| InvalidParameter::new("name", "is not the name of a quota"))?;
    call.services().configuration.put_quota(call.permit, quota, input.value).await?;
    Ok(PutQuotaOutput { name: input.name, value: input.value.unwrap_or_else(|| quota.default()) })
}
