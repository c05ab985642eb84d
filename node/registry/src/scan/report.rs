//! The findings of one image, and the blob that stores them.
//!
//! The blob is a series of gzip members. The first is the [`Report`] as JSON, and the others are its [`Texts`]. A
//! report of release 0.2.0 has only the first, with the texts in its findings.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufWriter},
    mem::take,
};

use flate2::{Compression, bufread::GzDecoder, write::GzEncoder};
use flotilla_base::{ByteLen, text};
use serde::{Deserialize, Serialize};

use super::Finding;
use crate::document::ScanType;

/// Maximum number of findings in a report. The most severe ones are kept.
pub const MAX_FINDINGS: usize = 50_000;

/// Maximum size of one gzip member after decompression. It fits [`MAX_FINDINGS`] findings with the longest names.
const MEMBER_LIMIT: ByteLen = ByteLen::mib(256);

/// Number of vulnerabilities whose texts are compressed together. More would compress better and read slower.
const TEXTS_PER_MEMBER: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The operating system's family and release, such as `debian 12.1`.
    pub os: Option<String>,
    /// The findings, ordered by [`Finding::key`].
    pub findings: Vec<Finding>,
    /// The platform in the image's config, such as `linux/arm64/v8`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// The findings that a VEX statement suppresses, each with that statement's status and justification.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suppressed: Vec<(Finding, String)>,
    #[serde(default, skip_serializing_if = "Texts::is_empty")]
    pub texts: Texts,
    /// The other ids of each vulnerability, such as `GHSA-…` or `DSA-…`. A report of release 0.3.0 has none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub aliases: BTreeMap<String, BTreeSet<String>>,
}

/// The description and the references of each vulnerability. They are most of a report, and a reader needs only those
/// of one page, so they stay compressed in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Texts {
    /// The start of the gzip member in `members` that has each vulnerability's texts.
    offsets: BTreeMap<String, usize>,
    #[serde(skip)]
    members: Vec<u8>,
    /// The texts that do not fill a member yet.
    rest: TextsById,
}

type TextsById = BTreeMap<String, (String, Vec<String>)>;

impl Texts {
    /// Moves the texts out of `finding`.
    ///
    /// # Errors
    /// Fails if the compressor does.
    pub fn take_from(&mut self, finding: &mut Finding) -> io::Result<()> {
        let texts = (take(&mut finding.description), take(&mut finding.references));
        if !self.offsets.contains_key(&finding.id) {
            self.rest.insert(finding.id.clone(), texts);
        }
        if self.rest.len() == TEXTS_PER_MEMBER {
            let (full, offset) = (take(&mut self.rest), self.members.len());
            write_member(&mut self.members, &full)?;
            self.offsets.extend(full.into_keys().map(|id| (id, offset)));
        }
        Ok(())
    }

    fn get(&self, id: &str) -> Option<(String, Vec<String>)> {
        let Some(offset) = self.offsets.get(id) else { return self.rest.get(id).cloned() };
        let json = read_member(&mut self.members.get(*offset..)?).ok()?;
        serde_json::from_slice::<TextsById>(&json).ok()?.remove(id)
    }

    fn is_empty(&self) -> bool {
        self.offsets.is_empty() && self.rest.is_empty()
    }
}

impl Report {
    /// Returns the content of the report's blob.
    ///
    /// # Errors
    /// Fails if the compressor does.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let mut blob = Vec::new();
        write_member(&mut blob, self)?;
        blob.extend_from_slice(&self.texts.members);
        Ok(blob)
    }

    /// Reads a report from its blob. With an `id`, returns `None` if the report does not mention that vulnerability:
    /// most do not, and searching their text is much quicker than parsing it.
    ///
    /// # Errors
    /// Fails if `blob` is not a report.
    pub fn decode(mut blob: &[u8], id: Option<&str>) -> io::Result<Option<Self>> {
        let json = String::from_utf8(read_member(&mut blob)?).map_err(io::Error::other)?;
        if id.is_some_and(|id| !json.to_ascii_uppercase().contains(&id.to_ascii_uppercase())) {
            return Ok(None);
        }
        let mut report: Self = serde_json::from_str(&json)?;
        report.texts.members = blob.to_vec();
        // Release 0.2.0 has another order.
        report.findings.sort_unstable_by(|a, b| a.key().cmp(&b.key()));
        Ok(Some(report))
    }

    /// Returns the findings that a scan of this type shows.
    pub fn findings(&self, scan_type: ScanType) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(move |finding| finding.is_shown(scan_type))
    }

    /// Returns whether `id` is one of the ids of a finding's vulnerability, in any case.
    pub fn is_known_as(&self, finding: &Finding, id: &str) -> bool {
        self.aliases.get(&finding.id).into_iter().flatten().chain([&finding.id]).any(|it| it.eq_ignore_ascii_case(id))
    }

    /// Returns a copy of one of the report's findings that has its description and references.
    pub fn with_texts(&self, finding: &Finding) -> Finding {
        match self.texts.get(&finding.id) {
            Some((description, references)) => Finding { description, references, ..finding.clone() },
            None => finding.clone(),
        }
    }
}

fn write_member(blob: &mut Vec<u8>, content: &impl Serialize) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(64 << 10, GzEncoder::new(blob, Compression::fast()));
    serde_json::to_writer(&mut writer, content)?;
    writer.into_inner()?.try_finish()
}

/// Decompresses the first member of `blob`, and advances `blob` past it.
fn read_member(blob: &mut &[u8]) -> io::Result<Vec<u8>> {
    text::read_bytes(GzDecoder::new(blob), MEMBER_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_read_back_from_members_from_the_rest_and_from_the_findings() {
        let finding = |number: usize| Finding {
            id: format!("CVE-{:02}", number / 2),
            description: format!("text {}", number / 2),
            references: vec![format!("link {}", number / 2)],
            ..Finding::default()
        };
        let inline = Report { findings: (0..40).map(finding).collect(), ..Report::default() };
        let mut split = inline.clone();
        split.findings.iter_mut().for_each(|finding| split.texts.take_from(finding).unwrap());
        assert_eq!((split.texts.offsets.len(), split.texts.rest.len()), (16, 4));
        for report in [&inline, &split] {
            let blob = report.encode().unwrap();
            let read = Report::decode(&blob, Some("cve-19")).unwrap().unwrap();
            assert_eq!(read.findings.iter().map(|found| read.with_texts(found)).collect::<Vec<_>>(), inline.findings);
            assert_eq!(Report::decode(&blob, Some("CVE-20")).unwrap(), None);
        }
    }
}
