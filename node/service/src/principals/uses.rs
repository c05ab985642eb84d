//! Collects the last use of each access key, and writes the uses to the replicated state in the background, once a
//! minute. A crash loses the last minute.

use std::{sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_runtime::Host;
use flotilla_state::{KeyUse, Op};

use crate::{
    batch::{Batch, flush_periodically},
    proposer::Proposer,
};

/// How often this node writes the collected uses.
const ROUND: Duration = Duration::from_secs(60);

/// Maximum number of keys per flush. Uses of further keys are not recorded.
const ROUND_MOST: usize = 4_096;

/// Maximum number of keys per command, chosen so that the largest possible command fits into one log entry.
const AT_ONCE: usize = 256;

/// Maximum length of the region name in a signature.
const REGION_BYTES: usize = 25;

#[derive(Default)]
pub struct KeyUses(Batch<String, KeyUse, ROUND_MOST>);

impl KeyUses {
    /// Spawns the task that flushes the collected uses until the node stops.
    pub(crate) fn start(host: &Host, proposer: Proposer) -> Arc<Self> {
        let uses = Arc::new(Self::default());
        let (drain, recorder) = (host.tasks.drain(), uses.clone());
        host.tasks.spawn("key uses", async move {
            flush_periodically(drain, ROUND, || recorder.flush(&proposer)).await;
        });
        uses
    }

    /// Notes that key `id` successfully authenticated a call to `service`.
    pub fn note(&self, id: &str, service: &str, region: &str, at: Timestamp) {
        let first_use = || KeyUse { at, service: service.to_owned(), region: region.to_owned() };
        self.0.update_or_insert(
            id,
            |held| held.at = held.at.max(at),
            || (region.len() <= REGION_BYTES).then(first_use),
        );
    }

    /// Proposes the collected uses. On failure they are dropped, because the next use of a key supersedes them anyway.
    pub(crate) async fn flush(&self, proposer: &Proposer) {
        let round: Vec<_> = self.0.take().into_iter().collect();
        for uses in round.chunks(AT_ONCE) {
            if let Err(error) = proposer.propose_as_node(Op::RecordKeyUses(uses.to_vec())).await {
                tracing::debug!(%error, "failed to record access key uses");
                return;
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
    fn a_round_is_bounded_and_its_commands_fit_into_an_entry() {
        let uses = KeyUses::default();
        for n in 0..ROUND_MOST + 10 {
            uses.note(&format!("{n:A>128}"), "secretsmanager", &"r".repeat(REGION_BYTES), Timestamp(u64::MAX));
        }
        uses.note("AKIA", "ecr", &"r".repeat(REGION_BYTES + 1), Timestamp(0));
        let round: Vec<_> = uses.0.take().into_iter().collect();
        assert_eq!(round.len(), ROUND_MOST);
        let command = Command {
            id: OpId::default(),
            acked_below: u64::MAX,
            by: PrincipalArn::system(),
            idempotency: None,
            op: Op::RecordKeyUses(round[..AT_ONCE].to_vec()),
        };
        let entry = CommandBatch { at: Timestamp(u64::MAX), commands: vec![command] };
        assert!(codec::encode(1, &entry).unwrap().len() as u64 <= COMMAND_LIMIT.0);
    }

    #[test]
    fn the_latest_use_counts() {
        let uses = KeyUses::default();
        for at in [5, 9, 7] {
            uses.note("AKIA", "ecr", "local", Timestamp(at));
        }
        assert_eq!(uses.0.take()["AKIA"].at, Timestamp(9));
    }
}
