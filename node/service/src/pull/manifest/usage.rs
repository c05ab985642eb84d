//! Records when images were pulled, and when tags were checked against their upstream. A background task writes these
//! times to the replicated state once a minute.
//!
//! A crash loses up to a minute of them, which does little harm: those tags are checked once more, and
//! `lastRecordedPullTime` misses the latest pulls.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_state::{COMMAND_LIMIT, Op, Outcome, UsageReport};

use crate::{Batch, ServiceError};

/// How often this node writes its recent pulls and tag revalidations to the replicated state.
pub(super) const FLUSH_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of images whose pulls are recorded per `FLUSH_INTERVAL`. A lifecycle rule may take the others for
/// unused, so the limit is generous. It applies separately to tag revalidations.
const MAX_RECORDS_PER_FLUSH: usize = 25_000;

/// Maximum size of the entries in one command, leaving room for the command's header.
const COMMAND_BYTES: usize = (COMMAND_LIMIT.0 as usize) / 8 * 7;

/// Upper bound on the encoded size of one record of a pull or tag check. The lengths of the repository name and the tag
/// must be added to it.
const ENTRY_BYTES: usize = 96;

#[derive(Default)]
pub(super) struct Usage {
    /// For each tag, the version that the upstream confirmed, and when.
    validated: Batch<(Name, Tag), (u64, Timestamp), MAX_RECORDS_PER_FLUSH>,
    pulled: Batch<(Name, Digest), Timestamp, MAX_RECORDS_PER_FLUSH>,
}

impl Usage {
    pub(super) fn pulled(&self, repository: &Name, digest: Digest, at: Timestamp) {
        self.pulled.put((repository.clone(), digest), at);
    }

    pub(super) fn validated(&self, repository: &Name, tag: &Tag, version: u64, at: Timestamp) {
        self.validated.put((repository.clone(), tag.clone()), (version, at));
    }

    /// Writes the records collected since the last flush to the replicated state.
    ///
    /// After a failure, the pulls wait for the next flush, because a lifecycle rule would take their images for unused.
    /// Repeating one is harmless. The revalidations are dropped, because they would be outdated by then.
    pub(super) async fn flush<F: Future<Output = Result<Outcome, ServiceError>>>(&self, propose: impl Fn(Op) -> F) {
        let mut batches = take_batches(self).into_iter().peekable();
        while let Some(uses) = batches.peek() {
            if let Err(error) = propose(Op::RecordUse(uses.clone())).await {
                tracing::debug!(error = %error, "failed to record pulls and tag revalidations");
                break;
            }
            batches.next();
        }
        self.pulled.put_back(batches.flat_map(|uses| uses.pulled).map(|(name, digest, at)| ((name, digest), at)));
    }
}

/// Takes all collected records out of `usage`, and splits them into batches that each fit into one Raft command.
fn take_batches(usage: &Usage) -> Vec<UsageReport> {
    let mut batches = Vec::new();
    let (mut batch, mut bytes) = (UsageReport::default(), 0);
    let mut reserve = |batch: &mut UsageReport, len: usize| {
        if bytes + len > COMMAND_BYTES {
            batches.push(std::mem::take(batch));
            bytes = 0;
        }
        bytes += len;
    };
    for ((name, tag), (version, at)) in usage.validated.take() {
        reserve(&mut batch, ENTRY_BYTES + name.as_str().len() + tag.as_str().len());
        batch.validated.push((name, tag, version, at));
    }
    let mut pulled = Vec::from_iter(usage.pulled.take());
    if pulled.len() == MAX_RECORDS_PER_FLUSH {
        tracing::warn!(
            limit = MAX_RECORDS_PER_FLUSH,
            "too many images were pulled in a minute to record all pull times"
        );
    }
    // The rows of one repository are stored together.
    pulled.sort_unstable();
    for ((name, digest), at) in pulled {
        reserve(&mut batch, ENTRY_BYTES + name.as_str().len());
        batch.pulled.push((name, digest, at));
    }
    if batch != UsageReport::default() {
        batches.push(batch);
    }
    batches
}

#[cfg(test)]
mod tests {
    use flotilla_base::{OpId, codec};
    use flotilla_registry::access::PrincipalArn;
    use flotilla_state::{Command, CommandBatch};

    use super::*;

    #[tokio::test]
    async fn pulls_without_a_majority_are_recorded_later() {
        let (usage, name, [once, twice]) =
            (Usage::default(), "app".parse().unwrap(), [1, 2].map(|n| Digest::Sha256([n; 32])));
        usage.pulled(&name, once, Timestamp(1));
        usage.pulled(&name, twice, Timestamp(1));
        let fail = |_| async {
            usage.pulled(&name, twice, Timestamp(2));
            Err(ServiceError::Unavailable { retry_after: Duration::ZERO })
        };
        usage.flush(fail).await;
        let recorded = std::cell::RefCell::new(Vec::new());
        let record = |op| {
            let Op::RecordUse(uses) = op else { panic!("{op:?}") };
            recorded.borrow_mut().extend(uses.pulled);
            async { Ok(Outcome::Done) }
        };
        usage.flush(record).await;
        usage.flush(record).await;
        assert_eq!(recorded.take(), [(name.clone(), once, Timestamp(1)), (name, twice, Timestamp(2))]);
    }

    #[test]
    fn pending_usage_is_bounded_and_each_command_fits_into_a_log_entry() {
        let usage = Usage::default();
        let name: Name = vec!["a".repeat(63); 4].join("/").parse().unwrap();
        for n in 0..u32::try_from(MAX_RECORDS_PER_FLUSH).unwrap() + 100 {
            let tag: Tag = format!("{:a<120}{n}", "t").parse().unwrap();
            usage.validated(&name, &tag, u64::MAX, Timestamp(u64::MAX));
            let digest = Digest::from_hash(flotilla_oci::Algorithm::Sha512, &n.to_be_bytes().repeat(16)).unwrap();
            usage.pulled(&name, digest, Timestamp(u64::MAX));
        }
        let batches = take_batches(&usage);
        assert!(batches.len() > 1);
        let count = |of: fn(&UsageReport) -> usize| batches.iter().map(of).sum::<usize>();
        assert_eq!(
            (count(|uses| uses.validated.len()), count(|uses| uses.pulled.len())),
            (MAX_RECORDS_PER_FLUSH, MAX_RECORDS_PER_FLUSH)
        );
        for uses in batches {
            let command = Command {
                id: OpId::default(),
                acked_below: u64::MAX,
                by: PrincipalArn::system(),
                idempotency: None,
                op: Op::RecordUse(uses),
            };
            let entry = CommandBatch { at: Timestamp(u64::MAX), commands: vec![command] };
            assert!(codec::encode(1, &entry).unwrap().len() as u64 <= COMMAND_LIMIT.0);
        }
    }
}
