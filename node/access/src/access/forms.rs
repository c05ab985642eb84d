//! Admits the submissions of the console's forms: each one once in the cluster, and one at a time on this node.

use std::{sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_registry::Refusal;
use flotilla_state::Op;
use tokio::sync::{Mutex, MutexGuard};

use super::Access;
use crate::{Caller, ServiceError};

/// Number of locks. Areas of the console that share one only wait for each other.
const LOCKS: usize = 64;
/// Maximum wait for the earlier submissions of an area.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);

pub struct ConsoleForms {
    access: Arc<Access>,
    turns: [Mutex<()>; LOCKS],
}

impl ConsoleForms {
    pub fn new(access: Arc<Access>) -> Self {
        Self { access, turns: std::array::from_fn(|_| Mutex::new(())) }
    }

    /// Waits for the earlier submissions in `area`, and uses up the form's token. Returns the turn, during which no
    /// other submission in that area runs on this node. Returns `None` if the token was used before.
    ///
    /// Afterwards this node has applied every acknowledged change, so the form is compared with the current state.
    ///
    /// # Errors
    /// Fails if the use cannot be recorded, for example without a majority.
    pub async fn admit(
        &self,
        user: &Caller,
        area: &str,
        (id, expires_at): (u128, Timestamp),
    ) -> Result<Option<MutexGuard<'_, ()>>, ServiceError> {
        let lock = &self.turns[usize::from(blake3::hash(area.as_bytes()).as_bytes()[0]) % LOCKS];
        let turn = tokio::time::timeout(TURN_TIMEOUT, lock.lock()).await;
        let turn = turn.map_err(|_| ServiceError::Busy { retry_after: None })?;
        if !self.access.view.load().meta.records_used_tokens() {
            return self.access.proposer.barrier().await.map(|_| Some(turn));
        }
        // Callers choose the names of their role sessions freely, so all sessions of a role share one limit. It is not
        // the limit of sign-outs, which must work after any number of forms.
        let role = user.session.as_ref().and_then(|signed_in| signed_in.session.as_ref()?.role.as_ref());
        let owner = format!("forms of {}", role.map_or(&user.principal.0, |(name, _)| name));
        match self.access.proposer.propose_as_node(Op::UseToken { id, expires_at, owner }).await {
            Ok(_) => Ok(Some(turn)),
            Err(ServiceError::Refused(Refusal::Moved)) => Ok(None),
            Err(ServiceError::Refused(Refusal::Limit { limit, .. })) => {
                Err(Refusal::Limit { what: "recently submitted forms".to_owned(), limit }.into())
            }
            Err(error) => Err(error),
        }
    }
}
