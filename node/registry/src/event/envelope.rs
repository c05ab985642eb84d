//! Events in EventBridge's JSON format. This module only builds the value; the sender serializes it.

use flotilla_base::{ClusterId, Timestamp};
use serde::Serialize;

use super::{Event, EventKind, ImageAction};
use crate::ReplicationFailure;

/// Number of low bits of an event id that hold the event's number. The bits above hold the cluster id.
const NUMBER_BITS: u32 = 58;
const MAX_NUMBER: u64 = (1 << NUMBER_BITS) - 1;
/// The bits of a number, which no count reaches, that hold the low bits of the event's time. Numbers repeat after a
/// promotion or a rollback, and receivers would take a new event with a void one's id for a repeat.
const STAMP: u64 = ((1 << 17) - 1) << 40;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct Envelope {
    pub version: &'static str,
    /// The event's id. It is the same for every sender and every retry, so that receivers can detect duplicates.
    pub id: String,
    pub detail_type: &'static str,
    pub source: &'static str,
    pub account: String,
    pub time: String,
    pub region: String,
    pub resources: Vec<String>,
    pub detail: Detail,
}

/// The identity of the registry that emits the events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryIdentity {
    pub cluster: ClusterId,
    pub account_id: String,
    pub region: String,
    /// The first event whose id depends on its time. Earlier events keep the ids that they were sent with.
    pub first_stamped_event: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Detail {
    Image(ImageDetail),
    PullThrough(PullThroughDetail),
    Block(BlockDetail),
    Test(TestDetail),
    Replication(ReplicationDetail),
    BlobIntegrity(BlobIntegrityDetail),
    Scan(serde_json::Value),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct ImageDetail {
    pub result: &'static str,
    pub repository_name: String,
    pub image_digest: String,
    pub action_type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_tag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manifest_media_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_media_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_storage_class: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_activated_at: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct PullThroughDetail {
    pub rule_version: &'static str,
    pub sync_status: &'static str,
    pub ecr_repository_prefix: String,
    pub repository_name: String,
    pub upstream_registry_url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_tag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_code: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_reason: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct BlockDetail {
    pub action_type: &'static str,
    pub image: String,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct TestDetail {
    pub rule_name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct ReplicationDetail {
    pub result: &'static str,
    pub repository_name: String,
    pub image_digest: String,
    pub source_account: String,
    pub action_type: &'static str,
    /// The source registry's home region, even if the image was pushed to or cached in another region. It is empty if
    /// another account did not name its region.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source_region: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_tag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_code: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_reason: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct BlobIntegrityDetail {
    pub action_type: &'static str,
    pub blob_digest: String,
    pub node_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository_name: Option<String>,
    pub images: Vec<String>,
}

impl Envelope {
    pub fn of(registry: &RegistryIdentity, number: u64, event: &Event) -> Self {
        // A replication event is reported in the destination region.
        let region = match &event.what {
            EventKind::Replication { region, .. } => region,
            _ => &registry.region,
        };
        let repository_arn = event.what.repository().map_or_else(String::new, |repository| {
            format!("arn:aws:ecr:{region}:{}:repository/{repository}", registry.account_id)
        });
        let detail = detail(registry, &event.what, event.at, &repository_arn);
        let resources = match &event.what {
            EventKind::PullThrough { .. }
            | EventKind::Replication { .. }
            | EventKind::Received { .. }
            | EventKind::Scan(_) => vec![repository_arn],
            EventKind::Finding(finding) | EventKind::FindingGroup(finding, _) => {
                vec![format!("{repository_arn}/{}", finding.digest)]
            }
            _ => Vec::new(),
        };
        let is_stamped = registry.first_stamped_event.is_some_and(|first| number >= first);
        let number = if is_stamped { number | event.at.0 << STAMP.trailing_zeros() & STAMP } else { number };
        let envelope = Self::new(registry, number, event.at, event.what.detail_type(), resources, detail);
        Self { region: region.clone(), ..envelope }
    }

    /// Creates an event for testing a receiver. `at` makes its id unique.
    pub fn test(registry: &RegistryIdentity, rule: &str, at: Timestamp) -> Self {
        // Set the highest bit of the event number. Real events never get that high, so the id cannot collide with
        // theirs.
        let number = at.0 | 1 << (NUMBER_BITS - 1);
        let detail = Detail::Test(TestDetail { rule_name: rule.to_owned() });
        Self::new(registry, number, at, "Flotilla Test", Vec::new(), detail)
    }

    fn new(
        registry: &RegistryIdentity,
        number: u64,
        at: Timestamp,
        detail_type: &'static str,
        resources: Vec<String>,
        detail: Detail,
    ) -> Self {
        let source = match detail_type.split(' ').next() {
            Some("ECR") => "aws.ecr",
            Some("Inspector2") => "aws.inspector2",
            _ => "flotilla",
        };
        Self {
            version: "0",
            id: id(registry.cluster, number),
            detail_type,
            source,
            account: registry.account_id.clone(),
            time: at.to_rfc3339(),
            region: registry.region.clone(),
            resources,
            detail,
        }
    }
}

fn detail(registry: &RegistryIdentity, what: &EventKind, at: Timestamp, repository_arn: &str) -> Detail {
    let text = |value: &dyn std::fmt::Display| value.to_string();
    match what {
        EventKind::Image { action, repository, digest, tag, media_type, artifact_type, .. } => {
            Detail::Image(ImageDetail {
                result: "SUCCESS",
                repository_name: text(repository),
                image_digest: text(digest),
                action_type: match action {
                    ImageAction::Push => "PUSH",
                    ImageAction::Delete => "DELETE",
                },
                image_tag: tag.as_ref().map(|tag| text(tag)),
                manifest_media_type: media_type.as_ref().map(|media_type| media_type.0.clone()),
                artifact_media_type: artifact_type.as_ref().map(|media_type| media_type.0.clone()),
                target_storage_class: None,
                last_activated_at: None,
            })
        }
        EventKind::StorageClass { repository, digest, archived, media_type, artifact_type } => {
            Detail::Image(ImageDetail {
                result: "SUCCESS",
                repository_name: text(repository),
                image_digest: text(digest),
                action_type: "UPDATE_STORAGE_CLASS",
                image_tag: None,
                manifest_media_type: Some(media_type.0.clone()),
                artifact_media_type: artifact_type.as_ref().map(|media_type| media_type.0.clone()),
                target_storage_class: Some(if *archived { "ARCHIVE" } else { "STANDARD" }),
                last_activated_at: (!archived).then(|| at.to_rfc3339()),
            })
        }
        EventKind::PullThrough { rule, upstream, repository, tag, digest, failure } => {
            Detail::PullThrough(PullThroughDetail {
                rule_version: "1",
                sync_status: if failure.is_some() { "FAILURE" } else { "SUCCESS" },
                ecr_repository_prefix: text(rule),
                repository_name: text(repository),
                upstream_registry_url: upstream.clone(),
                image_tag: tag.as_ref().map(|tag| text(tag)),
                image_digest: digest.as_ref().map(|digest| text(digest)),
                failure_code: failure.as_ref().map(|failure| failure.code.clone()),
                failure_reason: failure.as_ref().map(|failure| failure.reason.clone()),
            })
        }
        EventKind::Block { what, reason, lifted } => Detail::Block(BlockDetail {
            action_type: if *lifted { "UNBLOCK" } else { "BLOCK" },
            image: what.clone(),
            reason: reason.clone(),
        }),
        EventKind::Replication { repository, digest, tag, failure, .. } => Detail::Replication(ReplicationDetail {
            result: if failure.is_some() { "FAILED" } else { "SUCCESS" },
            repository_name: text(repository),
            image_digest: text(digest),
            source_account: registry.account_id.clone(),
            action_type: "REPLICATE",
            source_region: registry.region.clone(),
            image_tag: tag.as_ref().map(|tag| text(tag)),
            failure_code: failure.map(ReplicationFailure::code),
            failure_reason: failure.map(ReplicationFailure::reason),
        }),
        EventKind::Received { repository, digest, tag, account_id, region } => Detail::Replication(ReplicationDetail {
            result: "SUCCESS",
            repository_name: text(repository),
            image_digest: text(digest),
            source_account: account_id.clone(),
            action_type: "REPLICATE",
            source_region: region.clone(),
            image_tag: tag.as_ref().map(|tag| text(tag)),
            failure_code: None,
            failure_reason: None,
        }),
        EventKind::BlobIntegrity { state, digest, node, repository, images } => {
            Detail::BlobIntegrity(BlobIntegrityDetail {
                action_type: state.as_str(),
                blob_digest: text(digest),
                node_name: node.clone(),
                repository_name: repository.as_ref().map(|name| text(name)),
                images: images.clone(),
            })
        }
        EventKind::Scan(scan) => Detail::Scan(scan.detail(repository_arn)),
        EventKind::Finding(finding) => Detail::Scan(finding.detail(&[], registry, at)),
        EventKind::FindingGroup(finding, others) => Detail::Scan(finding.detail(others, registry, at)),
    }
}

/// Builds an event id: a version 8 (custom) UUID that contains the cluster id and the event's number.
fn id(cluster: ClusterId, number: u64) -> String {
    let bits = u128::from(cluster.0) << NUMBER_BITS | u128::from(number & MAX_NUMBER);
    let (high, middle, low) = (bits >> 74, bits >> 62 & 0xfff, bits & ((1 << 62) - 1));
    let uuid = format!("{:032x}", high << 80 | 8 << 76 | middle << 64 | 2 << 62 | low);
    let parts = [&uuid[..8], &uuid[8..12], &uuid[12..16], &uuid[16..20], &uuid[20..]];
    parts.join("-")
}

/// Extracts the cluster id and the event's number from an event id.
pub fn read_id(id: &str) -> Option<(ClusterId, u64)> {
    let uuid = u128::from_str_radix(&id.replace('-', ""), 16).ok()?;
    let bits = (uuid >> 80) << 74 | (uuid >> 64 & 0xfff) << 62 | uuid & ((1 << 62) - 1);
    let cluster = u64::try_from(bits >> NUMBER_BITS).ok()?;
    Some((ClusterId(cluster), u64::try_from(bits & u128::from(MAX_NUMBER & !STAMP)).ok()?))
}

#[cfg(test)]
mod tests {
    use flotilla_oci::MediaType;

    use super::*;
    use crate::event::PullThroughFailure;

    const AT: Timestamp = Timestamp(1_795_373_910_123);

    fn registrar() -> RegistryIdentity {
        RegistryIdentity {
            cluster: ClusterId(0x0123_4567_89ab_cdef),
            account_id: "123456789012".into(),
            region: "eu-central-1".into(),
            first_stamped_event: None,
        }
    }

    fn json(number: u64, what: EventKind) -> String {
        serde_json::to_string_pretty(&Envelope::of(&registrar(), number, &Event { at: AT, what })).unwrap() + "\n"
    }

    fn digest() -> flotilla_oci::Digest {
        format!("sha256:{}", "ab".repeat(32)).parse().unwrap()
    }

    /// EventBridge consumers parse these envelopes, so any change to `envelopes.json` is a breaking change.
    #[test]
    fn envelopes_match_the_stored_fixture() {
        let tag = Some("latest".parse().unwrap());
        let manifest = MediaType(MediaType::OCI_MANIFEST.into());
        let artifact = Some(MediaType("application/vnd.example.sbom".into()));
        let image = |action, is_referrer| EventKind::Image {
            action,
            repository: "team/app".parse().unwrap(),
            digest: digest(),
            tag: tag.clone(),
            media_type: Some(manifest.clone()),
            artifact_type: artifact.clone().filter(|_| is_referrer),
            is_referrer,
        };
        let pull = |failure: Option<PullThroughFailure>| EventKind::PullThrough {
            rule: "docker-hub".parse().unwrap(),
            upstream: "registry-1.docker.io".into(),
            repository: "docker-hub/library/nginx".parse().unwrap(),
            tag: tag.clone(),
            digest: failure.is_none().then(digest),
            failure,
        };
        let restored = |archived| EventKind::StorageClass {
            repository: "team/app".parse().unwrap(),
            digest: digest(),
            archived,
            media_type: manifest.clone(),
            artifact_type: None,
        };
        let failure = PullThroughFailure { code: "UpstreamUnavailable".into(), reason: "it is not available".into() };
        let block = EventKind::Block { what: "team/app:v1".into(), reason: "CVE-2026-1".into(), lifted: false };
        let replication = |failure| EventKind::Replication {
            repository: "team/app".parse().unwrap(),
            digest: digest(),
            tag: tag.clone(),
            region: "eu-west-1".into(),
            failure,
        };
        let damaged = EventKind::BlobIntegrity {
            state: crate::event::CopyState::Damaged,
            digest: digest(),
            node: "n2".into(),
            repository: Some("team/app".parse().unwrap()),
            images: vec!["team/app:v1".into()],
        };
        let all = [
            json(0, image(ImageAction::Push, false)),
            json(1, image(ImageAction::Delete, true)),
            json(2, pull(None)),
            json(300, pull(Some(failure))),
            json(4, restored(true)),
            json(5, restored(false)),
            json(6, block),
            json(7, replication(None)),
            json(8, replication(Some(ReplicationFailure::StorageFull))),
            json(9, damaged),
        ];
        let text = all.concat();
        assert_eq!(include_str!("envelopes.json"), text, "the envelopes must match envelopes.json, but are:\n{text}");
    }

    #[test]
    fn an_id_is_a_uuid_that_encodes_the_cluster_and_event_number() {
        for (cluster, number) in [(0, 0), (u64::MAX, MAX_NUMBER & !STAMP), (0x0123_4567_89ab_cdef, 300), (1, 1 << 57)] {
            let id = id(ClusterId(cluster), number);
            assert_eq!((id.len(), &id[14..15], id.matches('-').count()), (36, "8", 4), "{id}");
            assert!("89ab".contains(&id[19..20]), "{id}");
            assert_eq!(read_id(&id), Some((ClusterId(cluster), number)));
        }
        assert_eq!(read_id("no id"), None);
        let test = Envelope::test(&registrar(), "ops", AT);
        assert!(read_id(&test.id).unwrap().1 > 1 << 57, "a test event must have a number that no real event reaches");
        assert_eq!((test.source, test.detail_type), ("flotilla", "Flotilla Test"));
    }
}
