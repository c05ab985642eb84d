//! Previews the lifecycle policy of a whole prefix in the background, while its caller asks for the progress.
//!
//! One task reads all repositories, because a blob that several of them share is freed only by all of them together.
//! A node that does not know a preview's id begins it afresh, so a caller may change nodes.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use flotilla_oci::Name;
use flotilla_registry::{Prefix, Repository, access::PrincipalArn, template::PrefixPolicy};
use flotilla_runtime::TtlCache;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

use super::{
    Lifecycle, MAX_EVALUATIONS,
    prefix::{Check, PrefixPlan},
    prefix_effect::{PrefixEffect, Tally, Unevaluated},
};
use crate::{Permit, ServiceError};

/// Maximum number of waiting, running and finished previews on a node.
const MAX_PREVIEWS: usize = 64;
/// The time after its caller's last question at which a preview is stopped and forgotten.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest wait of one call. Load balancers commonly wait for a minute.
const MAX_WAIT: Duration = Duration::from_secs(45);

type OwnedCheck = Box<dyn Fn(&Name) -> Result<(), ServiceError> + Send + Sync>;
/// A preview's id, with the principal and the session policy of its caller.
type Key = (String, PrincipalArn, Option<Arc<str>>);

/// The change to preview. Without a `text`, the present policies are evaluated.
#[derive(Clone, PartialEq, Eq)]
pub struct PrefixQuestion {
    pub prefix: Prefix,
    pub text: Option<String>,
    pub replaces_own: bool,
}

/// The findings of a preview so far.
#[derive(Clone, Default)]
pub struct PrefixProgress {
    /// `None` until the repositories are counted.
    pub plan: Option<Arc<PrefixPlan>>,
    pub effect: PrefixEffect,
    /// The number of repositories that `effect` covers.
    pub examined: u64,
    pub is_complete: bool,
}

pub(super) struct PrefixPreviews {
    known: TtlCache<Key, Preview>,
    /// Limits the running previews, each of which holds its shared blobs in memory.
    turns: Semaphore,
}

/// A handle of a preview's task, which ends when the last handle is dropped.
#[derive(Clone)]
struct Preview {
    question: PrefixQuestion,
    progress: watch::Receiver<PrefixProgress>,
    failure: Arc<Mutex<Option<ServiceError>>>,
}

impl PrefixPreviews {
    pub(super) fn new() -> Self {
        Self { known: TtlCache::new(MAX_PREVIEWS), turns: Semaphore::new(MAX_EVALUATIONS) }
    }
}

impl Lifecycle {
    /// Begins or follows the caller's preview `id`, and returns its findings when it ends or after `wait`. Another
    /// question under the same id replaces the preview.
    ///
    /// # Errors
    /// `Invalid` if the text is not a valid policy, and the first error of `check`.
    pub async fn preview_prefix(
        self: &Arc<Self>,
        permit: Permit<'_>,
        id: String,
        question: PrefixQuestion,
        wait: Duration,
        check: OwnedCheck,
    ) -> Result<PrefixProgress, ServiceError> {
        question.text.as_deref().map(|text| self.check(text)).transpose()?;
        let key = (id, permit.caller().principal.clone(), permit.caller().session_policy.clone());
        let known = &self.prefix_previews.known;
        let mut preview = match known.get(&key).filter(|preview| preview.question == question) {
            Some(preview) => {
                known.put(key.clone(), preview.clone(), IDLE_TIMEOUT);
                preview
            }
            None => self.begin_preview(key.clone(), question, check),
        };
        let fails = async { preview.progress.wait_for(|progress| progress.is_complete).await.is_err() };
        if timeout(wait.min(MAX_WAIT), fails).await.unwrap_or(false) {
            known.remove(&key);
            let failure = preview.failure.lock().take();
            return Err(failure.unwrap_or_else(|| ServiceError::NotNow("the preview was interrupted".into())));
        }
        Ok(preview.progress.borrow().clone())
    }

    fn begin_preview(self: &Arc<Self>, key: Key, question: PrefixQuestion, check: OwnedCheck) -> Preview {
        let (sender, progress) = watch::channel(PrefixProgress::default());
        let preview = Preview { question: question.clone(), progress, failure: Arc::default() };
        self.prefix_previews.known.put(key.clone(), preview.clone(), IDLE_TIMEOUT);
        let (lifecycle, failure, drain) = (self.clone(), preview.failure.clone(), self.host.tasks.drain());
        self.host.tasks.spawn_for_request("lifecycle preview", async move {
            tokio::select! {
                biased;
                _ = drain.unless_begun(sender.closed()) => {}
                outcome = lifecycle.run_preview(&key, question, &*check, &sender) => *failure.lock() = outcome.err(),
            }
        });
        preview
    }

    async fn run_preview(
        &self,
        key: &Key,
        question: PrefixQuestion,
        check: Check<'_>,
        progress: &watch::Sender<PrefixProgress>,
    ) -> Result<(), ServiceError> {
        let _turn = self.prefix_previews.turns.acquire().await;
        let plan = Arc::new(self.plan(question.prefix, question.text, question.replaces_own, check).await?);
        progress.send_modify(|progress| progress.plan = Some(plan.clone()));
        let (mut after, mut read, mut tally) = (None, 0, Tally::default());
        while let Some(page) = self.next_page(&plan.policy.prefix, &mut after).await? {
            read += page.len();
            let mut waiting = self.policies_after(&plan.policy, &page)?;
            while !waiting.is_empty() {
                if self.prefix_previews.known.get(key).is_none() {
                    return Ok(());
                }
                // A change of threads costs more than a small repository, so one turn evaluates many.
                let (turn, view) = (self.turns.clone().acquire_owned().await, self.view.load());
                let now = self.proposer.certain_time(view.meta.time);
                let work = move || {
                    let _turn = turn;
                    tally.add_some(&view, &mut waiting, now).map(|affected| (tally, waiting, affected))
                };
                let affected;
                (tally, waiting, affected) = self.host.blocking.run(work).await?;
                affected.iter().try_for_each(check)?;
                progress.send_modify(|progress| {
                    progress.effect.clone_from(&tally.effect);
                    progress.examined = (read - waiting.len()) as u64;
                });
            }
        }
        progress.send_modify(|progress| (progress.examined, progress.is_complete) = (plan.repositories, true));
        Ok(())
    }

    /// Returns the repositories that have a policy after the change, last first. Each text is parsed once.
    fn policies_after(&self, change: &PrefixPolicy, page: &[Repository]) -> Result<Unevaluated, ServiceError> {
        let (mut parsed, mut found) = (BTreeMap::new(), Vec::new());
        for Repository { name, settings, .. } in page.iter().rev() {
            let new = change.text.as_ref().filter(|_| change.applies_to(name, settings));
            let Some(text) = new.or(settings.lifecycle.as_ref()) else { continue };
            let policy = match parsed.entry(text) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(Arc::new(self.check(text)?)),
            };
            found.push((name.clone(), Arc::clone(policy)));
        }
        Ok(found)
    }
}
