//! Derives which links must exist from the replies that clients received. A change without a reply may or may not have
//! happened, so it makes the link's state unknown.

use std::sync::Arc;

use flotilla_oci::{Digest, Name};
use flotilla_state::{Outcome, Reply};
use parking_lot::{Mutex, MutexGuard};

use crate::fake_raft::NoQuorum;

/// The history of requested changes and their replies. Clones share the state.
#[derive(Clone, Default)]
pub struct Oracle(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    changes: Vec<ChangeRecord>,
    violation: Option<String>,
}

struct ChangeRecord {
    repository: Name,
    kind: RepositoryChange,
    reply: ReplyStatus,
}

/// A requested change to a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepositoryChange {
    /// Links a blob. `read` is the repository's incarnation at the time the blob was requested.
    Link {
        digest: Digest,
        read: Option<u64>,
    },
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplyStatus {
    Unanswered,
    Refused,
    Committed(u64),
}

/// The expected state of one link. `is_there` is `None` if it is uncertain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpectedLink {
    pub is_there: Option<bool>,
    /// The number of changes requested so far. If two values are equal, no change began between them.
    changes_started: usize,
}

impl Oracle {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Records that a change was requested, and returns its number for [`Oracle::record_reply`].
    pub fn record_request(&self, repository: &Name, kind: RepositoryChange) -> usize {
        let mut state = self.state();
        state.changes.push(ChangeRecord { repository: repository.clone(), kind, reply: ReplyStatus::Unanswered });
        state.changes.len() - 1
    }

    /// Records the reply to change `number`.
    pub fn record_reply(&self, number: usize, answer: &Result<(u64, Reply), NoQuorum>) {
        let mut state = self.state();
        let change = &mut state.changes[number];
        change.reply = match answer {
            Err(NoQuorum) => ReplyStatus::Unanswered,
            Ok((_, Err(_))) => ReplyStatus::Refused,
            Ok((index, Ok(_))) => ReplyStatus::Committed(*index),
        };
        if let (RepositoryChange::Link { digest, read: Some(read) }, Ok((index, Ok(Outcome::Linked { incarnation })))) =
            (change.kind, answer)
            && *incarnation != read
        {
            let repository = &change.repository;
            let how =
                format!("entry {index} links {digest} to {repository}, which was deleted after the blob was asked for");
            state.violation.get_or_insert(how);
        }
    }

    pub fn violation(&self) -> Option<String> {
        self.state().violation.clone()
    }

    pub fn expected_link(&self, repository: &Name, digest: &Digest) -> ExpectedLink {
        let state = self.state();
        let is_relevant = |change: &&ChangeRecord| {
            let other = matches!(change.kind, RepositoryChange::Link { digest: linked, .. } if linked != *digest);
            change.repository == *repository && !other && change.reply != ReplyStatus::Refused
        };
        let links = |change: &ChangeRecord| change.kind != RepositoryChange::Delete;
        let done =
            |change: &&ChangeRecord| if let ReplyStatus::Committed(index) = change.reply { Some(index) } else { None };
        let changes = || state.changes.iter().filter(is_relevant);
        let is_there = changes().filter(|change| done(change).is_some()).max_by_key(done).is_some_and(links);
        let in_doubt = changes().any(|change| change.reply == ReplyStatus::Unanswered && links(change) != is_there);
        ExpectedLink { is_there: (!in_doubt).then_some(is_there), changes_started: state.changes.len() }
    }
}
