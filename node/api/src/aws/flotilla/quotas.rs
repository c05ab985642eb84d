use flotilla_aws::{
    flotilla::{
        BYTES_QUOTA, DescribeQuotas, DescribeQuotasInput, DescribeQuotasOutput, PutQuota, PutQuotaInput,
        PutQuotaOutput, Quota,
    },
    validate::InvalidParameter,
};
use flotilla_base::ByteLen;
use flotilla_registry as registry;

use super::usage::read_prefix;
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
    match (input.name == BYTES_QUOTA, &input.prefix) {
        (true, Some(prefix)) => {
            let prefix = read_prefix(Some(prefix))?;
            let label = prefix.label();
            call.services().configuration.put_byte_limit(call.permit, prefix, input.value.map(ByteLen)).await?;
            return Ok(PutQuotaOutput { name: input.name, value: input.value.unwrap_or(0), prefix: Some(label) });
        }
        (true, None) => {
            let why = "is required for the quota 'bytes'; ROOT stands for the whole registry";
            return Err(InvalidParameter::new("prefix", why).into());
        }
        (false, Some(_)) => return Err(InvalidParameter::new("prefix", "applies only to the quota 'bytes'").into()),
        (false, None) => {}
    }
    let quota = registry::Quota::named(&input.name);
    let quota = quota.ok_or_else(|| InvalidParameter::new("name", "is not the name of a quota"))?;
    call.services().configuration.put_quota(call.permit, quota, input.value).await?;
    Ok(PutQuotaOutput { name: input.name, value: input.value.unwrap_or_else(|| quota.default()), prefix: None })
}
