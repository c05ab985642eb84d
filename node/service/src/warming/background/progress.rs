//! Pure functions that update a warming job with the results of an attempt on some of its images.

use std::{collections::BTreeMap, time::Duration};

use flotilla_aws::flotilla::EVICTED_AGAIN;
use flotilla_base::{Timestamp, causes, codec};
use flotilla_oci::{Name, Reference};
use flotilla_registry::document::{FailedImage, MAX_BYTES, Warming, WarmingEnd, WarmingImage};

use super::HeldImages;
use crate::{ServiceError, WarmProgress};

/// Number of consecutive attempts without progress after which an image is given up.
const MAX_FAILURES: u8 = 5;
/// The pause after the first failure. It quadruples with each further failure, for about 15 minutes in total.
const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
/// The pause before an image is retried if a rate limit or a busy node held it up. It is long enough for the
/// requester's rate limits to allow requests again.
const DELAYED_RETRY_PAUSE: Duration = Duration::from_secs(15);
/// Once a job is this old, an image that is still delayed by rate limits or a busy node counts as failed.
const MAX_DELAYED_AGE: Duration = Duration::from_secs(3 * 24 * 3600);
/// Maximum length of a failure reason. Reasons are cut shorter if the job's stored record would otherwise exceed its
/// size limit.
const MAX_REASON_BYTES: usize = 300;
/// Maximum number of bytes that a failed image adds to the job's stored record, not counting the failure reason.
const RECORD_OVERHEAD_BYTES: usize = 32;

/// The outcome of one attempt to warm an image.
enum Attempt {
    /// The image is on all target nodes, and takes this many bytes there.
    Complete(u64),
    /// Like `Complete`, but an attestation is left out for this reason, which a retry would not change.
    Unattested(u64, &'static str),
    /// The image is still incomplete, but the attempt stored more of it. The value is the total number of bytes stored
    /// now.
    Progressed(u64),
    /// Rate limits or a busy node delayed the attempt. This does not count as a failure.
    Delayed,
    Failed(String),
}

impl Attempt {
    fn of(fetched: Result<WarmProgress, ServiceError>, stored_before: u64) -> Self {
        use ServiceError as E;
        let warmed = match fetched {
            Ok(warmed) => warmed,
            Err(E::Busy { .. } | E::Limited { .. } | E::Unavailable { .. }) => return Self::Delayed,
            Err(E::Denied { action, .. }) => return Self::Failed(format!("{} is not allowed", action.0)),
            Err(error) => return Self::Failed(causes(&error)),
        };
        let stored = stored_bytes(&warmed);
        if warmed.is_done {
            return warmed.skipped_attestation.map_or(Self::Complete(stored), |why| Self::Unattested(stored, why));
        }
        if stored > stored_before {
            return Self::Progressed(stored);
        }
        let failures =
            warmed.nodes.iter().filter_map(|node| Some(format!("{}: {}", node.name, node.failure.as_ref()?)));
        let failures = failures.collect::<Vec<_>>().join("; ");
        match warmed.is_delayed {
            _ if !failures.is_empty() => Self::Failed(failures),
            true => Self::Delayed,
            false => Self::Failed("nothing more came".to_owned()),
        }
    }
}

/// Updates the job `warming` with the results of fetching some of its images, and returns it.
///
/// The keys of `fetched` are the images' positions in `warming.waiting`. `age` is how long the job has existed.
pub(super) fn advance(
    mut warming: Warming,
    mut fetched: BTreeMap<usize, Result<WarmProgress, ServiceError>>,
    now: Timestamp,
    age: Duration,
) -> Warming {
    let reason_bytes = reason_bytes(&warming);
    for (at, image) in std::mem::take(&mut warming.waiting).into_iter().enumerate() {
        let Some(fetched) = fetched.remove(&at) else {
            warming.waiting.push(image);
            continue;
        };
        let failures = image.failures.saturating_add(1);
        let reason = match Attempt::of(fetched, image.held_bytes) {
            Attempt::Complete(bytes) => {
                warming.held_images = warming.held_images.saturating_add(1);
                warming.held_bytes = warming.held_bytes.saturating_add(bytes);
                continue;
            }
            Attempt::Unattested(bytes, why) => {
                warming.held_bytes = warming.held_bytes.saturating_add(bytes);
                format!("held without an attestation: {why}")
            }
            Attempt::Progressed(held_bytes) => {
                warming.waiting.push(WarmingImage { held_bytes, failures: 0, not_before: now, ..image });
                continue;
            }
            Attempt::Delayed if age < MAX_DELAYED_AGE => {
                warming.waiting.push(WarmingImage { not_before: now.plus(DELAYED_RETRY_PAUSE), ..image });
                continue;
            }
            Attempt::Failed(_) if failures < MAX_FAILURES => {
                let pause = INITIAL_BACKOFF * 4u32.pow(u32::from(image.failures));
                warming.waiting.push(WarmingImage { failures, not_before: now.plus(pause), ..image });
                continue;
            }
            Attempt::Delayed => "limits or a busy node held it up for days".to_owned(),
            Attempt::Failed(reason) => reason,
        };
        let reason = reason[..reason.floor_char_boundary(reason_bytes)].to_owned();
        let WarmingImage { repository, reference, .. } = image;
        warming.failed.push(FailedImage { repository, reference, reason });
    }
    if warming.waiting.is_empty() {
        warming.end = Some(WarmingEnd::Done);
    }
    warming
}

fn stored_bytes(warmed: &WarmProgress) -> u64 {
    warmed.nodes.iter().fold(0, |sum, node| sum.saturating_add(node.stored_bytes))
}

/// Returns the images that [`advance`] will count as held, each with its digest and its bytes.
pub(super) fn completed(
    warming: &Warming,
    fetched: &BTreeMap<usize, Result<WarmProgress, ServiceError>>,
) -> HeldImages {
    let held = warming.waiting.iter().enumerate().filter_map(|(at, image)| {
        let warmed = fetched.get(&at)?.as_ref().ok().filter(|it| it.is_done && it.skipped_attestation.is_none())?;
        Some(((image.repository.clone(), image.reference.clone()), (warmed.digest?, stored_bytes(warmed))))
    });
    held.collect()
}

/// Counts a held image as failed. A record that has no room for its name only loses the count.
pub(super) fn fail_evicted(warming: &mut Warming, repository: Name, reference: Reference, bytes: u64) {
    warming.held_images = warming.held_images.saturating_sub(1);
    warming.held_bytes = warming.held_bytes.saturating_sub(bytes);
    warming.failed.push(FailedImage { repository, reference, reason: EVICTED_AGAIN.to_owned() });
    if codec::encode(0, warming).map_or(usize::MAX, |bytes| bytes.len()) + RECORD_OVERHEAD_BYTES > MAX_BYTES {
        warming.failed.pop();
    }
}

/// Returns the maximum length of a failure reason. It is chosen so that the job's stored record stays within its size
/// limit even if all waiting images fail.
fn reason_bytes(warming: &Warming) -> usize {
    let taken = codec::encode(0, warming).map_or(MAX_BYTES, |bytes| bytes.len());
    let share = MAX_BYTES.saturating_sub(taken) / warming.waiting.len().max(1);
    share.saturating_sub(RECORD_OVERHEAD_BYTES).min(MAX_REASON_BYTES)
}

#[cfg(test)]
mod tests {
    use flotilla_registry::{access::PrincipalArn, document::Requester};

    use super::*;
    use crate::NodeWarmProgress;

    const AGE: Duration = Duration::from_secs(60);

    fn job(names: impl IntoIterator<Item = String>, tag: &str) -> Warming {
        let waiting = names.into_iter().map(|name| WarmingImage {
            repository: name.parse::<Name>().unwrap(),
            reference: tag.parse::<Reference>().unwrap(),
            held_bytes: 0,
            failures: 0,
            not_before: Timestamp(0),
        });
        Warming {
            id: "00000000".into(),
            by: Requester {
                principal: PrincipalArn::root("000000000000"),
                session_policy: None,
                source_ip: None,
                private: true,
                region: None,
            },
            platforms: Vec::new(),
            everywhere: false,
            waiting: waiting.collect(),
            held_images: 0,
            held_bytes: 0,
            failed: Vec::new(),
            end: None,
        }
    }

    fn warmed(stored_bytes: u64, is_done: bool, is_delayed: bool) -> Result<WarmProgress, ServiceError> {
        let node = NodeWarmProgress { name: "n1".into(), stored_bytes, failure: None };
        Ok(WarmProgress { nodes: vec![node], is_done, is_delayed, ..WarmProgress::default() })
    }

    fn failed(why: &str) -> Result<WarmProgress, ServiceError> {
        Err(ServiceError::NotNow(why.to_owned()))
    }

    #[test]
    fn a_skipped_attestation_is_reported_without_a_retry() {
        let fetched = warmed(7, true, false).map(|it| WarmProgress { skipped_attestation: Some("offline"), ..it });
        let ended = advance(job(["app".to_owned()], "v1"), [(0, fetched)].into(), Timestamp(0), AGE);
        assert_eq!((ended.held_images, ended.held_bytes, ended.end), (0, 7, Some(WarmingEnd::Done)));
        assert_eq!(ended.failed[0].reason, "held without an attestation: offline");
    }

    #[test]
    fn each_image_completes_continues_waits_or_is_retried() {
        let names = ["held", "grown", "waits", "fails", "later"].map(str::to_owned);
        let fetched = [warmed(10, true, false), warmed(5, false, true), warmed(0, false, true), failed("broken")];
        let job = advance(job(names, "v1"), fetched.into_iter().enumerate().collect(), Timestamp(1_000), AGE);
        assert_eq!((job.held_images, job.held_bytes, job.end), (1, 10, None));
        let waiting = job
            .waiting
            .iter()
            .map(|image| (image.repository.as_str(), image.held_bytes, image.failures, image.not_before.0));
        assert_eq!(
            waiting.collect::<Vec<_>>(),
            [("grown", 5, 0, 1_000), ("waits", 0, 0, 16_000), ("fails", 0, 1, 11_000), ("later", 0, 0, 0)]
        );
    }

    #[test]
    fn an_image_fails_with_its_reason_after_five_attempts() {
        let (mut job, mut now, mut attempts) = (job(["a".to_owned()], "v1"), Timestamp(0), 0);
        while job.end.is_none() {
            attempts += 1;
            job = advance(job, [(0, failed("broken"))].into(), now, AGE);
            now = job.waiting.first().map_or(now, |image| image.not_before);
        }
        assert_eq!((attempts, job.end, job.failed[0].reason.as_str()), (5, Some(WarmingEnd::Done), "broken"));
        assert_eq!(now, Timestamp(850_000));
    }

    #[test]
    fn a_rate_limited_image_waits_until_a_deadline() {
        let held_up = || BTreeMap::from([(0, warmed(0, false, true))]);
        let waits = advance(job(["a".to_owned()], "v1"), held_up(), Timestamp(0), AGE);
        assert_eq!((waits.waiting[0].failures, waits.end), (0, None));
        assert_eq!(advance(waits, held_up(), Timestamp(0), MAX_DELAYED_AGE).failed.len(), 1);
    }

    #[test]
    fn the_largest_job_fits_into_a_document_with_all_its_failures() {
        // Use the most images that the API allows, with the longest possible names.
        let names = (0..100).map(|n| format!("{n:0256}"));
        let mut job = job(names, &"v".repeat(128));
        let long = "ä".repeat(1_000);
        while job.end.is_none() {
            let some = (0..7).map(|at| (at, failed(&long))).collect();
            job = advance(job, some, Timestamp(u64::MAX), AGE);
        }
        assert_eq!(job.failed.len(), 100);
        assert!(job.failed.iter().all(|image| image.reason.len() > 50));
        assert!(codec::encode(0, &job).unwrap().len() <= MAX_BYTES);
    }
}
