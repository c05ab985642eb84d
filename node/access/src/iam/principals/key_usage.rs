//! Collects the last use of each access key and role, and writes the uses to the replicated state in the background,
//! once a minute. A crash loses the last minute.

use std::{sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_runtime::Host;
use flotilla_state::{KeyUse, Op, Outcome};

use crate::{
    ServiceError,
    batch::{Batch, flush_periodically},
    proposer::Proposer,
};

/// How often this node writes the collected uses.
const FLUSH_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of keys per flush. Uses of further keys are not recorded.
const MAX_KEYS_PER_FLUSH: usize = 4_096;

/// Maximum number of keys per command, chosen so that the largest possible command fits into one log entry.
const KEYS_PER_COMMAND: usize = 256;

/// Maximum length of the region name in a signature.
const MAX_REGION_BYTES: usize = 25;

#[derive(Default)]
pub struct KeyUses(Batch<String, KeyUse, MAX_KEYS_PER_FLUSH>);

impl KeyUses {
    /// Spawns the task that flushes the collected uses until the node stops.
    pub fn start(host: &Host, proposer: Proposer) -> Arc<Self> {
        let uses = Arc::new(Self::default());
        let (drain, recorder) = (host.tasks.drain(), uses.clone());
        host.tasks.spawn("key uses", async move {
            flush_periodically(drain, FLUSH_INTERVAL, || recorder.flush(|op| proposer.propose_as_node(op))).await;
        });
        uses
    }

    /// Notes that key `id` successfully authenticated a call to `service`.
    pub fn note(&self, id: &str, service: &str, region: &str, at: Timestamp) {
        let first_use = || KeyUse { at, service: service.to_owned(), region: region.to_owned() };
        self.0.update_or_insert(
            id,
            |existing| existing.at = existing.at.max(at),
            || (region.len() <= MAX_REGION_BYTES).then(first_use),
        );
    }

    /// Writes to the replicated state when each access key was last used. After a failure, the uses wait for the next
    /// flush, because an operator would take their keys for unused. Repeating one is harmless.
    async fn flush<F: Future<Output = Result<Outcome, ServiceError>>>(&self, propose: impl Fn(Op) -> F) {
        let pending: Vec<_> = self.0.take().into_iter().collect();
        for uses in pending.chunks(KEYS_PER_COMMAND) {
            if let Err(error) = propose(Op::RecordKeyUses(uses.to_vec())).await {
                tracing::debug!(%error, "failed to record access key uses");
                return self.0.put_back(pending);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_base::{OpId, codec};
    use flotilla_registry::access::PrincipalArn;
    use flotilla_state::{COMMAND_LIMIT, Command, CommandBatch};

    use super::*;

    #[test]
    fn pending_key_uses_are_bounded_and_a_command_fits_into_a_log_entry() {
        let uses = KeyUses::default();
        for n in 0..MAX_KEYS_PER_FLUSH + 10 {
            uses.note(&format!("{n:A>128}"), "secretsmanager", &"r".repeat(MAX_REGION_BYTES), Timestamp(u64::MAX));
        }
        uses.note("AKIA", "ecr", &"r".repeat(MAX_REGION_BYTES + 1), Timestamp(0));
        let pending: Vec<_> = uses.0.take().into_iter().collect();
        assert_eq!(pending.len(), MAX_KEYS_PER_FLUSH);
        let command = Command {
            id: OpId::default(),
            acked_below: u64::MAX,
            by: PrincipalArn::system(),
            idempotency: None,
            op: Op::RecordKeyUses(pending[..KEYS_PER_COMMAND].to_vec()),
        };
        let entry = CommandBatch { at: Timestamp(u64::MAX), commands: vec![command] };
        assert!(codec::encode(1, &entry).unwrap().len() as u64 <= COMMAND_LIMIT.0);
    }

    #[tokio::test]
    async fn a_use_without_a_majority_waits_for_the_next_flush() {
        let uses = KeyUses::default();
        uses.note("AKIA", "ecr", "local", Timestamp(5));
        uses.flush(|_| async { Err(ServiceError::Unavailable { retry_after: Duration::ZERO }) }).await;
        assert_eq!(uses.0.take().get("AKIA").map(|it| it.at), Some(Timestamp(5)));
    }

    #[test]
    fn the_latest_use_of_a_key_is_kept() {
        let uses = KeyUses::default();
        for at in [5, 9, 7] {
            uses.note("AKIA", "ecr", "local", Timestamp(at));
        }
        assert_eq!(uses.0.take()["AKIA"].at, Timestamp(9));
    }
}
