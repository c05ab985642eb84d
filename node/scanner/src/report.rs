//! Reads Trivy's JSON report one vulnerability at a time, because the whole can have hundreds of megabytes.

mod finding;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    io::{self, BufReader, Read},
};

use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::Platform;
use flotilla_registry::{
    document::ScanType,
    scan::{Coverage, MAX_FINDINGS, Report},
};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor},
};

use self::finding::{Target, TrivyPackage, Vulnerability, cut, finding};
use crate::ScanError;

/// Maximum number of other ids that are kept of one finding.
const MAX_ALIASES: usize = 16;

/// Maximum size of Trivy's report. A finding takes about 5 KB.
const REPORT_LIMIT: ByteLen = ByteLen::gib(1);

/// Maximum number of the operating system's packages whose source and architecture are reported.
const MAX_PACKAGES: usize = 100_000;

pub const UNKNOWN_SYSTEM: &str = "Trivy does not know the operating system.";

/// The result of matching an image's packages against the database.
pub struct Matched {
    pub report: Report,
    pub coverage: Coverage,
    /// Whether findings beyond [`MAX_FINDINGS`] were dropped.
    pub is_truncated: bool,
    /// The URLs of the packages that have each vulnerability.
    pub(crate) purls: BTreeMap<String, BTreeSet<String>>,
}

impl Matched {
    pub(crate) fn has_os_findings(&self) -> bool {
        self.report.findings(ScanType::Basic).next().is_some()
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Metadata {
    #[serde(rename = "OS")]
    os: Os,
    image_config: Option<Platform>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Os {
    family: String,
    name: String,
    #[serde(rename = "EOSL")]
    is_end_of_life: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Suppressed {
    status: String,
    statement: String,
    finding: Vulnerability,
}

/// The parts of a report that have been read so far.
#[derive(Default)]
struct Collector {
    now: Timestamp,
    schema_version: u32,
    metadata: Metadata,
    /// The result that is being read. Trivy writes its name, class, type and packages before its vulnerabilities.
    target: Target,
    has_os_packages: bool,
    has_language_packages: bool,
    report: Report,
    is_truncated: bool,
    purls: BTreeMap<String, BTreeSet<String>>,
}

/// Parses a report. The coverage assumes that the database knows the operating system; the caller must check that.
pub(crate) fn parse(json: impl Read, now: Timestamp) -> Result<Matched, ScanError> {
    let (mut read, mut json) = (Collector { now, ..Collector::default() }, json.take(REPORT_LIMIT.0));
    let parsed = Reader(&mut read, Part::Report)
        .deserialize(&mut serde_json::Deserializer::from_reader(BufReader::new(&mut json)));
    if json.limit() == 0 {
        return Err(ScanError::Output(format!("it is larger than {REPORT_LIMIT}")));
    }
    parsed.map_err(|error| ScanError::Output(error.to_string()))?;
    if read.schema_version != 2 {
        return Err(ScanError::Output(format!("its schema version is {} instead of 2", read.schema_version)));
    }
    read.keep_most_severe();
    let Metadata { os, image_config } = read.metadata;
    // Trivy reports the family `none` for a list of packages whose operating system it does not know.
    let is_named = !["", "none"].contains(&os.family.as_str());
    let name = is_named.then(|| cut(format!("{} {}", os.family, os.name).trim(), 60));
    let coverage = match &name {
        Some(_) if read.has_os_packages && os.is_end_of_life => Coverage::EndOfLife,
        Some(_) if read.has_os_packages => Coverage::Full,
        Some(name) => Coverage::Unsupported(format!("Trivy found no list of packages that it supports in {name}.")),
        None if !os.family.is_empty() => Coverage::Unsupported(UNKNOWN_SYSTEM.to_owned()),
        None if read.has_language_packages => Coverage::LanguagesOnly,
        None => Coverage::Unsupported("Trivy found neither an operating system nor any package.".to_owned()),
    };
    let platform = image_config.map(|platform| platform.to_string()).filter(|text| text.parse::<Platform>().is_ok());
    let report = Report { os: name, platform, ..read.report };
    Ok(Matched { report, coverage, is_truncated: read.is_truncated, purls: read.purls })
}

impl Collector {
    fn add_package(&mut self, package: TrivyPackage) {
        *(if self.target.is_os { &mut self.has_os_packages } else { &mut self.has_language_packages }) = true;
        if self.target.is_os && self.target.packages.len() < MAX_PACKAGES {
            self.target.packages.insert(package.identifier.uid.clone(), package);
        }
    }

    fn add_finding(&mut self, found: Vulnerability) -> io::Result<()> {
        let mut finding = finding(&found, &self.target, self.now);
        self.report.texts.take_from(&mut finding)?;
        if !self.is_truncated {
            for alias in found.vendor_ids.iter().take(MAX_ALIASES) {
                self.report.aliases.entry(finding.id.clone()).or_default().insert(cut(alias, 64));
            }
            self.purls.entry(finding.id.clone()).or_default().insert(found.pkg_identifier.purl);
        }
        self.report.findings.push(finding);
        if self.report.findings.len() > MAX_FINDINGS + MAX_FINDINGS / 4 {
            self.keep_most_severe();
        }
        Ok(())
    }

    fn add_suppressed(&mut self, suppressed: &Suppressed) -> io::Result<()> {
        if self.report.suppressed.len() < MAX_FINDINGS {
            let mut finding = finding(&suppressed.finding, &self.target, self.now);
            self.report.texts.take_from(&mut finding)?;
            let statement = format!("{}, {}", suppressed.status, suppressed.statement);
            self.report.suppressed.push((finding, cut(statement.trim_end_matches(", "), 100)));
        }
        Ok(())
    }

    fn keep_most_severe(&mut self) {
        let findings = &mut self.report.findings;
        findings.sort_unstable_by(|a, b| a.key().cmp(&b.key()));
        findings.dedup_by(|a, b| a.key() == b.key());
        self.is_truncated |= findings.len() > MAX_FINDINGS;
        findings.truncate(MAX_FINDINGS);
    }
}

/// An object or a list in Trivy's report.
#[derive(Clone, Copy)]
enum Part {
    Report,
    Results,
    Result,
    Packages,
    Vulnerabilities,
    Suppressed,
}

/// Reads one part of the report into the collector.
struct Reader<'a>(&'a mut Collector, Part);

impl<'de> DeserializeSeed<'de> for Reader<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.1 {
            Part::Report | Part::Result => deserializer.deserialize_map(self),
            _ => deserializer.deserialize_seq(self),
        }
    }
}

impl<'de> Visitor<'de> for Reader<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a part of Trivy's report")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Self(read, part) = self;
        read.target = Target::default();
        while let Some(key) = map.next_key::<String>()? {
            match (part, key.as_str()) {
                (Part::Report, "SchemaVersion") => read.schema_version = map.next_value()?,
                (Part::Report, "Metadata") => read.metadata = map.next_value()?,
                (Part::Report, "Results") => map.next_value_seed(Reader(read, Part::Results))?,
                (Part::Result, "Target") => read.target.name = map.next_value()?,
                (Part::Result, "Class") => read.target.is_os = map.next_value::<String>()? == "os-pkgs",
                (Part::Result, "Type") => read.target.r#type = map.next_value()?,
                (Part::Result, "Packages") => map.next_value_seed(Reader(read, Part::Packages))?,
                (Part::Result, "Vulnerabilities") if read.target.r#type.is_empty() => {
                    return Err(Error::missing_field("Type"));
                }
                (Part::Result, "Vulnerabilities") => map.next_value_seed(Reader(read, Part::Vulnerabilities))?,
                (Part::Result, "ExperimentalModifiedFindings") => {
                    map.next_value_seed(Reader(read, Part::Suppressed))?;
                }
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let Self(read, part) = self;
        loop {
            let added = match part {
                Part::Packages => list.next_element()?.map(|package| read.add_package(package)).map(Ok),
                Part::Vulnerabilities => list.next_element()?.map(|found| read.add_finding(found)),
                Part::Suppressed => list.next_element()?.map(|found| read.add_suppressed(&found)),
                _ => list.next_element_seed(Reader(read, Part::Result))?.map(Ok),
            };
            let Some(added) = added else { return Ok(()) };
            added.map_err(Error::custom)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_beyond_the_limit_keeps_its_most_severe_findings_and_says_so() {
        let report = |low: usize| {
            let low: String = (0..low).map(|n| format!(r#"{{"VulnerabilityID":"a","PkgName":"{n}"}},"#)).collect();
            let list = format!(r#"[{low}{{"VulnerabilityID":"z","Severity":"HIGH"}}]"#);
            format!(r#"{{"SchemaVersion":2,"Results":[{{"Type":"jar","Vulnerabilities":{list}}}]}}"#)
        };
        for (low, is_truncated) in [(MAX_FINDINGS - 1, false), (70_000, true)] {
            let matched = parse(report(low).as_bytes(), Timestamp(0)).unwrap();
            let findings = &matched.report.findings;
            assert_eq!(
                (findings.len(), findings[0].id.as_str(), matched.is_truncated),
                (MAX_FINDINGS, "z", is_truncated)
            );
        }
        assert!(parse(&report(9).as_bytes()[..200], Timestamp(0)).is_err(), "half a report must not count as one");
    }
}
