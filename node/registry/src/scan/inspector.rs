//! Formats a finding as Amazon Inspector does. Enhanced scanning uses that format in its API and in its events.

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Tag};
use serde_json::{Value, json};

use super::{Cvss, Finding, Package};
use crate::document::ScanType;

/// The image to which a finding belongs.
pub struct FindingContext<'a> {
    pub account_id: &'a str,
    pub region: &'a str,
    pub repository: &'a Name,
    pub digest: &'a Digest,
    pub tags: &'a [Tag],
    /// The operating system's family and release, such as `debian 12.1`.
    pub os: Option<&'a str>,
    pub pushed_at: Timestamp,
    pub scanned_at: Timestamp,
}

impl FindingContext<'_> {
    fn resource_id(&self) -> String {
        format!("arn:aws:ecr:{}:{}:repository/{}/{}", self.region, self.account_id, self.repository, self.digest)
    }

    /// Returns the finding as in `DescribeImageScanFindings`. `others` are the packages of the findings that are
    /// grouped with it, and `date` formats its times. Unknown members are left out.
    pub fn to_json(&self, finding: &Finding, others: &[Package], date: fn(Timestamp) -> Value) -> Value {
        let (id, packages) = (&finding.id, || [&finding.package].into_iter().chain(others));
        let severity = finding.severity.name(ScanType::Enhanced);
        let source = finding.source.to_uppercase();
        let advise =
            |package: &Package| Some(format!("Upgrade {} to {}.", package.name, package.fixed_version.as_ref()?));
        let advice: Vec<String> = packages().filter_map(advise).collect();
        let (fix_available, advice) = match advice.len() {
            0 => ("NO", "None Provided".to_owned()),
            count => (if count > others.len() { "YES" } else { "PARTIAL" }, advice.join(" ")),
        };
        let other_names = match others {
            [] => String::new(),
            [second] => format!(", {}", second.name),
            [second, rest @ ..] => format!(", {} and {} more", second.name, rest.len()),
        };
        let rating = |cvss: &Cvss| {
            let source = cvss.source.to_uppercase();
            json!({"baseScore": cvss.score(), "scoringVector": cvss.vector, "source": source, "version": cvss.version})
        };
        let score_details = finding.cvss.first().map(|cvss| {
            let source = cvss.source.to_uppercase();
            json!({"cvss": {
                "score": cvss.score(), "scoreSource": source, "scoringVector": cvss.vector, "version": cvss.version,
                "adjustments": [],
            }})
        });
        let mut json = json!({
            "awsAccountId": self.account_id,
            "findingArn": self.finding_arn(finding),
            "type": "PACKAGE_VULNERABILITY",
            "status": "ACTIVE",
            "title": format!("{id} - {}{other_names}", finding.package.name),
            "description": finding.description,
            "severity": severity,
            "score": finding.cvss.first().map(Cvss::score),
            "scoreDetails": score_details,
            "firstObservedAt": date(finding.first_seen_at),
            "lastObservedAt": date(self.scanned_at),
            "updatedAt": date(self.scanned_at),
            "fixAvailable": fix_available,
            "remediation": {"recommendation": {"text": advice}},
            "packageVulnerabilityDetails": {
                "vulnerabilityId": id,
                "source": source,
                "sourceUrl": finding.url,
                "vendorSeverity": severity,
                "vendorCreatedAt": finding.published_at.map(date),
                "vendorUpdatedAt": finding.modified_at.map(date),
                "referenceUrls": finding.references,
                "relatedVulnerabilities": [],
                "cvss": finding.cvss.iter().map(rating).collect::<Vec<_>>(),
                "vulnerablePackages": packages().map(package_json).collect::<Vec<_>>(),
            },
            "resources": [{
                "id": self.resource_id(),
                "type": "AWS_ECR_CONTAINER_IMAGE",
                "tags": {},
                "details": {"awsEcrContainerImage": {
                    "imageHash": self.digest.to_string(),
                    "imageTags": self.tags.iter().map(Tag::as_str).collect::<Vec<_>>(),
                    "platform": self.os.map(platform),
                    "pushedAt": date(self.pushed_at),
                    "registry": self.account_id,
                    "repositoryName": self.repository.as_str(),
                }},
            }],
        });
        remove_nulls(&mut json);
        json
    }

    /// Returns an ARN that stays the same in every scan of the image.
    fn finding_arn(&self, finding: &Finding) -> String {
        let identity = json!([self.repository.as_str(), self.digest.to_string(), finding.identity()]);
        let hash = blake3::hash(identity.to_string().as_bytes()).to_hex();
        format!("arn:aws:inspector2:{}:{}:finding/{}", self.region, self.account_id, &hash[..32])
    }
}

fn package_json(package: &Package) -> Value {
    let (epoch, version, release) = match package.manager.as_str() {
        "OS" => split_version(&package.version),
        _ => (0, package.version.as_str(), None),
    };
    json!({
        "name": package.name,
        "version": version,
        "epoch": epoch,
        "release": release,
        "arch": package.arch.as_deref().map(str::to_uppercase),
        "packageManager": package.manager,
        "filePath": package.path,
        "sourceLayerHash": package.layer,
        "fixedInVersion": package.fixed_version.as_deref().unwrap_or("NotAvailable"),
    })
}

/// Converts Trivy's name for an operating system to Inspector's, which has only the numbers that select advisories.
fn platform(os: &str) -> String {
    let (family, release) = os.split_once(' ').unwrap_or((os, ""));
    let (name, numbers) = match family {
        "alpine" => ("alpine linux", 2),
        "amazon" => ("amazon linux", 1),
        "oracle" => ("oracle linux", 1),
        "redhat" => ("rhel", 1),
        "alma" => ("almalinux", 1),
        "debian" | "centos" | "rocky" | "photon" => (family, 1),
        "wolfi" | "chainguard" | "opensuse-tumbleweed" => (family, 0),
        _ => (family, 2),
    };
    let parts = release.split(['.', ' ', '-', '_']).filter(|part| !part.is_empty()).take(numbers);
    name.split([' ', '-', '.']).chain(parts).collect::<Vec<_>>().join("_").to_uppercase()
}

/// Splits a version of the form `[EPOCH:]VERSION[-RELEASE]`, which dpkg, rpm and apk share.
fn split_version(full: &str) -> (u32, &str, Option<&str>) {
    let with_epoch = full.split_once(':').and_then(|(epoch, rest)| Some((epoch.parse().ok()?, rest)));
    let (epoch, rest) = with_epoch.unwrap_or((0, full));
    rest.rsplit_once('-').map_or((epoch, rest, None), |(version, release)| (epoch, version, Some(release)))
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// Formats a time as Inspector's events do, such as `Dec 3, 2021, 6:02:30 PM`.
pub fn inspector_date(at: Timestamp) -> Value {
    let seconds = i64::try_from(at.0 / 1000).unwrap_or_default();
    let at = time::UtcDateTime::from_unix_timestamp(seconds).unwrap_or(time::UtcDateTime::UNIX_EPOCH);
    let (hour, minute, second) = at.as_hms();
    let half = if hour < 12 { "AM" } else { "PM" };
    let (month, day, year, hour) = (at.month().to_string(), at.day(), at.year(), (hour + 11) % 12 + 1);
    format!("{month:.3} {day}, {year}, {hour}:{minute:02}:{second:02} {half}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_platform_has_no_patch_level() {
        for (os, expected) in [
            ("debian 12.5", "DEBIAN_12"),
            ("alpine 3.18.2", "ALPINE_LINUX_3_18"),
            ("amazon 2 (Karoo)", "AMAZON_LINUX_2"),
            ("amazon 2023.6.20241121 (Amazon Linux)", "AMAZON_LINUX_2023"),
            ("ubuntu 20.04-ESM", "UBUNTU_20_04"),
            ("wolfi 20230201", "WOLFI"),
        ] {
            assert_eq!(platform(os), expected);
        }
    }

    #[test]
    fn dates_and_versions_have_inspectors_form() {
        assert_eq!(inspector_date(Timestamp(1_638_554_550_000)), "Dec 3, 2021, 6:02:30 PM");
        assert_eq!(inspector_date(Timestamp(0)), "Jan 1, 1970, 12:00:00 AM");
        assert_eq!(split_version("1:2.36-9-1+deb12u1"), (1, "2.36-9", Some("1+deb12u1")));
        assert_eq!(split_version("12.4"), (0, "12.4", None));
    }
}
