//! Names the hosts of Amazon's S3 and STS.

use super::{config::AwsConfig, source::standard_profiles};

/// A group of regions with its own accounts and domains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Partition {
    /// The name in ARNs.
    name: &'static str,
    region_prefix: &'static str,
    pub(crate) default_region: &'static str,
    domain: &'static str,
    dual_stack_domain: &'static str,
}

const STANDARD: Partition = Partition::new(["aws", "", "us-east-1", "amazonaws.com", "api.aws"]);
/// The last partition has all other regions.
const PARTITIONS: [Partition; 8] = [
    Partition::new(["aws-cn", "cn-", "cn-north-1", "amazonaws.com.cn", "api.amazonwebservices.com.cn"]),
    Partition::new(["aws-us-gov", "us-gov-", "us-gov-west-1", "amazonaws.com", "api.aws"]),
    Partition::new(["aws-eusc", "eusc-", "eusc-de-east-1", "amazonaws.eu", "api.amazonwebservices.eu"]),
    Partition::new(["aws-iso", "us-iso-", "us-iso-east-1", "c2s.ic.gov", "api.aws.ic.gov"]),
    Partition::new(["aws-iso-b", "us-isob-", "us-isob-east-1", "sc2s.sgov.gov", "api.aws.scloud"]),
    Partition::new(["aws-iso-e", "eu-isoe-", "eu-isoe-west-1", "cloud.adc-e.uk", "api.cloud-aws.adc-e.uk"]),
    Partition::new(["aws-iso-f", "us-isof-", "us-isof-south-1", "csp.hci.ic.gov", "api.aws.hci.ic.gov"]),
    STANDARD,
];

impl Partition {
    const fn new([name, region_prefix, default_region, domain, dual_stack_domain]: [&'static str; 5]) -> Self {
        Self { name, region_prefix, default_region, domain, dual_stack_domain }
    }

    pub(crate) fn of_region(region: &str) -> Self {
        PARTITIONS.into_iter().find(|it| region.starts_with(it.region_prefix)).unwrap_or(STANDARD)
    }

    pub(crate) fn of_arn(arn: &str) -> Option<Self> {
        PARTITIONS.into_iter().find(|it| arn.split(':').nth(1) == Some(it.name))
    }
}

/// The kind of endpoint that the operator asks for.
#[derive(Clone, Copy)]
pub(crate) struct Variant {
    fips: bool,
    dual_stack: bool,
}

impl Variant {
    /// Reads the variables, and then the profile. Does blocking I/O.
    pub(crate) fn read(config: &AwsConfig) -> Result<Self, String> {
        // The chain of credentials reports files that cannot be read.
        let profiles = standard_profiles(&config.variables).unwrap_or_default();
        let is_on = |variable, key| {
            let of_profile = || Some((key, profiles.get(config.profile_name())?.get(key)?));
            let given = config.variables.get(variable).map(|text| (variable, text)).or_else(of_profile);
            let Some((name, text)) = given else { return Ok(false) };
            text.to_ascii_lowercase().parse().map_err(|_| format!("{name}: must be true or false"))
        };
        Ok(Self {
            fips: is_on("AWS_USE_FIPS_ENDPOINT", "use_fips_endpoint")?,
            dual_stack: is_on("AWS_USE_DUALSTACK_ENDPOINT", "use_dualstack_endpoint")?,
        })
    }

    pub(crate) fn s3_host(self, region: &str) -> Result<String, String> {
        let partition = Partition::of_region(region);
        if self.fips && partition.name == "aws-cn" {
            return Err(format!("S3 has no FIPS endpoint in {region}: set AWS_USE_FIPS_ENDPOINT to false"));
        }
        let (fips, stack) = (if self.fips { "-fips" } else { "" }, if self.dual_stack { ".dualstack" } else { "" });
        Ok(format!("s3{fips}{stack}.{region}.{}", partition.domain))
    }

    pub(crate) fn sts_host(self, region: &str) -> String {
        let partition = Partition::of_region(region);
        // GovCloud's usual endpoint is its FIPS one.
        let fips = if self.fips && (self.dual_stack || partition.name != "aws-us-gov") { "-fips" } else { "" };
        format!("sts{fips}.{region}.{}", if self.dual_stack { partition.dual_stack_domain } else { partition.domain })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIPS: (&str, &str) = ("AWS_USE_FIPS_ENDPOINT", "true");
    const DUAL: (&str, &str) = ("AWS_USE_DUALSTACK_ENDPOINT", "True");

    fn read(variables: &[(&str, &str)]) -> Result<Variant, String> {
        Variant::read(&AwsConfig { variables: variables.iter().copied().collect(), ..AwsConfig::default() })
    }

    #[test]
    fn the_hosts_are_those_that_botocore_chooses() {
        for (region, variables, s3, sts) in [
            ("us-east-1", &[FIPS][..], "s3-fips.*.amazonaws.com", "sts-fips.*.amazonaws.com"),
            ("us-east-1", &[DUAL], "s3.dualstack.*.amazonaws.com", "sts.*.api.aws"),
            ("us-gov-west-1", &[FIPS], "s3-fips.*.amazonaws.com", "sts.*.amazonaws.com"),
            ("us-gov-west-1", &[FIPS, DUAL], "s3-fips.dualstack.*.amazonaws.com", "sts-fips.*.api.aws"),
            ("cn-north-1", &[DUAL], "s3.dualstack.*.amazonaws.com.cn", "sts.*.api.amazonwebservices.com.cn"),
            ("eusc-de-east-1", &[], "s3.*.amazonaws.eu", "sts.*.amazonaws.eu"),
            ("eusc-de-east-1", &[DUAL], "s3.dualstack.*.amazonaws.eu", "sts.*.api.amazonwebservices.eu"),
            ("us-iso-east-1", &[], "s3.*.c2s.ic.gov", "sts.*.c2s.ic.gov"),
        ] {
            let variant = read(variables).unwrap();
            let hosts = [variant.s3_host(region).unwrap(), variant.sts_host(region)];
            assert_eq!(hosts, [s3, sts].map(|host| host.replace('*', region)));
        }
        assert!(read(&[FIPS]).unwrap().s3_host("cn-north-1").is_err());
    }

    #[test]
    fn a_variable_overrides_the_profile_and_must_be_true_or_false() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "[default]\nuse_fips_endpoint = true\nuse_dualstack_endpoint = true\n").unwrap();
        let variant = read(&[("AWS_CONFIG_FILE", file.path().to_str().unwrap()), (DUAL.0, "false")]).unwrap();
        assert!(variant.fips && !variant.dual_stack);
        assert!(read(&[(FIPS.0, "yes")]).is_err_and(|error| error.contains(FIPS.0)));
    }
}
