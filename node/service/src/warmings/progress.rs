//! Pure functions that update a warming job with the results of an attempt on some of its images.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::{Timestamp, causes, codec};
use flotilla_registry::document::{FailedImage, MAX_BYTES, Warming, WarmingEnd, WarmingImage};

use crate::{ServiceError, Warmed};

/// Number of consecutive attempts without progress after which an image is given up.
const FAILURES_MOST: u8 = 5;
/// The pause after the first failure. It quadruples with each further failure, for about 15 minutes in total.
const BACK_OFF: Duration = Duration::from_secs(10);
/// The pause after an attempt was delayed by rate limits or a busy node. The requester's limits recover in less time
/// than this.
const HELD_UP_FOR: Duration = Duration::from_secs(15);
/// The job age after which delayed images are given up.
const PATIENCE: Duration = Duration::from_secs(3 * 24 * 3600);
/// Maximum length of a failure reason, if the document has room for it.
const REASON_BYTES: usize = 300;
/// Upper bound on how much one image's record can grow, excluding its failure reason.
const NUMBERS_BYTES: usize = 32;

/// The outcome of one attempt to warm an image.
enum Attempt {
    /// The image is on all target nodes, and takes this many bytes there.
    Held(u64),
    /// More of the image is stored than before: this many bytes.
    Grown(u64),
    /// Rate limits or a busy node delayed the attempt. This does not count as a failure.
    HeldUp,
    Nothing(String),
}

impl Attempt {
    fn of(fetched: Result<Warmed, ServiceError>, held_before: u64) -> Self {
        use ServiceError as E;
        let warmed = match fetched {
            Ok(warmed) => warmed,
            Err(E::Busy { .. } | E::Limited { .. } | E::Unavailable { .. }) => return Self::HeldUp,
            Err(E::Denied { action, .. }) => return Self::Nothing(format!("{} is not allowed", action.0)),
            Err(error) => return Self::Nothing(causes(&error)),
        };
        let held = warmed.nodes.iter().fold(0u64, |sum, node| sum.saturating_add(node.held_bytes));
        if warmed.is_done {
            return Self::Held(held);
        }
        if held > held_before {
            return Self::Grown(held);
        }
        let failures =
            warmed.nodes.iter().filter_map(|node| Some(format!("{}: {}", node.name, node.failure.as_ref()?)));
        let failures = failures.collect::<Vec<_>>().join("; ");
        match warmed.is_held_up {
            _ if !failures.is_empty() => Self::Nothing(failures),
            true => Self::HeldUp,
            false => Self::Nothing("nothing more came".to_owned()),
        }
    }
}

/// Returns the job updated with the results in `fetched`, which are keyed by index in `warming.waiting`. `age` is the
/// age of the job.
pub(super) fn advance(
    mut warming: Warming,
    mut fetched: BTreeMap<usize, Result<Warmed, ServiceError>>,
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
            Attempt::Held(bytes) => {
                warming.held_images = warming.held_images.saturating_add(1);
                warming.held_bytes = warming.held_bytes.saturating_add(bytes);
                continue;
            }
            Attempt::Grown(held_bytes) => {
                warming.waiting.push(WarmingImage { held_bytes, failures: 0, not_before: now, ..image });
                continue;
            }
            Attempt::HeldUp if age < PATIENCE => {
                warming.waiting.push(WarmingImage { not_before: now.plus(HELD_UP_FOR), ..image });
                continue;
            }
            Attempt::Nothing(_) if failures < FAILURES_MOST => {
                let pause = BACK_OFF * 4u32.pow(u32::from(image.failures));
                warming.waiting.push(WarmingImage { failures, not_before: now.plus(pause), ..image });
                continue;
            }
            Attempt::HeldUp => "limits or a busy node held it up for days".to_owned(),
            Attempt::Nothing(reason) => reason,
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

/// Returns the maximum length of a failure reason, such that the job still fits into a document if all waiting images
/// fail.
fn reason_bytes(warming: &Warming) -> usize {
    let taken = codec::encode(0, warming).map_or(MAX_BYTES, |bytes| bytes.len());
    let share = MAX_BYTES.saturating_sub(taken) / warming.waiting.len().max(1);
    share.saturating_sub(NUMBERS_BYTES).min(REASON_BYTES)
}

#[cfg(test)]
mod tests {
    use flotilla_oci::{Name, Reference};
    use flotilla_registry::{access::PrincipalArn, document::WarmingAsker};

    use super::*;
    use crate::WarmedNode;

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
            by: WarmingAsker {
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

    fn warmed(held_bytes: u64, is_done: bool, is_held_up: bool) -> Result<Warmed, ServiceError> {
        let node = WarmedNode { name: "n1".into(), held_bytes, failure: None };
        Ok(Warmed { nodes: vec![node], is_done, is_held_up, ..Warmed::default() })
    }

    fn failed(why: &str) -> Result<Warmed, ServiceError> {
        Err(ServiceError::NotNow(why.to_owned()))
    }

    #[test]
    fn an_image_is_held_goes_on_waits_or_is_tried_again() {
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
    fn who_fails_again_and_again_is_given_up_and_says_why() {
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
    fn limits_are_waited_for_but_not_for_ever() {
        let held_up = || BTreeMap::from([(0, warmed(0, false, true))]);
        let waits = advance(job(["a".to_owned()], "v1"), held_up(), Timestamp(0), AGE);
        assert_eq!((waits.waiting[0].failures, waits.end), (0, None));
        assert_eq!(advance(waits, held_up(), Timestamp(0), PATIENCE).failed.len(), 1);
    }

    #[test]
    fn the_largest_job_fits_into_a_document_with_all_its_failures() {
        // As many as the contract allows, with the longest names there are.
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
