//! A document of an issuer that is loaded when it is needed, and then kept for an hour.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::Tasks;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

/// How long a document is cached. A key that the issuer has withdrawn is still accepted for up to this long.
const TTL: Duration = Duration::from_secs(3600);
/// Minimum time between two loads. Any client can trigger a load by naming an unknown key.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// How long after a failed load the expired document serves without a wait for the next attempt.
const OUTAGE_MEMORY: Duration = Duration::from_secs(120);

pub(super) struct Cached<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    /// The last document that was loaded. It outlasts failures, because an unreachable issuer has not withdrawn it.
    document: Option<Arc<T>>,
    loaded_at: Option<Instant>,
    /// The end of the last load, whether or not it succeeded.
    tried_at: Option<Instant>,
    failure: Option<String>,
    /// The channel of the last load, which closes when that ends.
    load: Option<watch::Receiver<()>>,
}

impl<T> Clone for Cached<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Send + Sync + 'static> Cached<T> {
    pub(super) fn new() -> Self {
        Self::with(None)
    }

    /// Returns a cache that loads the document again at its first use, and falls back on this one's.
    pub(super) fn expired(&self) -> Self {
        Self::with(self.0.lock().document.clone())
    }

    fn with(document: Option<Arc<T>>) -> Self {
        Self(Arc::new(Mutex::new(State { document, loaded_at: None, tried_at: None, failure: None, load: None })))
    }

    /// Returns the document. Runs `load` if it has expired or does not satisfy `is_enough`. Cancel safe.
    ///
    /// Once a load has succeeded, reloads are at least [`MIN_RELOAD_INTERVAL`] apart. Until then, every call tries to
    /// load the document.
    pub(super) async fn get<F: Future<Output = Result<T, String>> + Send + 'static>(
        &self,
        tasks: &Tasks,
        is_enough: impl Fn(&T) -> bool,
        load: impl FnOnce() -> F,
    ) -> Result<Arc<T>, String> {
        let wait = {
            let mut state = self.0.lock();
            let is_usable = state.document.as_deref().is_some_and(&is_enough);
            let is_within = |at: Option<Instant>, limit| at.is_some_and(|at| at.elapsed() < limit);
            let needs_no_load = is_usable && is_within(state.loaded_at, TTL)
                || state.document.is_some() && is_within(state.tried_at, MIN_RELOAD_INTERVAL);
            let is_outage = state.failure.is_some() && is_within(state.tried_at, OUTAGE_MEMORY);
            let running = (!needs_no_load).then(|| self.join_or_start(&mut state, tasks, load));
            running.filter(|_| !(is_usable && is_outage))
        };
        if let Some(mut running) = wait {
            let _ended = running.changed().await;
        }
        let state = self.0.lock();
        match (&state.document, &state.failure) {
            (Some(document), failure) if failure.is_none() || is_enough(document) => Ok(document.clone()),
            (_, failure) => Err(failure.clone().unwrap_or_else(|| "the node is stopping".to_owned())),
        }
    }

    /// Runs a load as a task of its own, so that an impatient client cannot cancel it.
    fn join_or_start<F: Future<Output = Result<T, String>> + Send + 'static>(
        &self,
        state: &mut State<T>,
        tasks: &Tasks,
        load: impl FnOnce() -> F,
    ) -> watch::Receiver<()> {
        if let Some(running) = state.load.as_ref().filter(|it| it.has_changed().is_ok()) {
            return running.clone();
        }
        let ((open, running), shared, load) = (watch::channel(()), self.0.clone(), load());
        tasks.spawn_for_request("OIDC document", async move {
            let loaded = load.await;
            let (mut state, now) = (shared.lock(), Some(Instant::now()));
            (state.tried_at, state.failure) = (now, loaded.as_ref().err().cloned());
            if let Ok(document) = loaded {
                (state.document, state.loaded_at) = (Some(Arc::new(document)), now);
            }
            drop(open);
        });
        state.load.insert(running).clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    /// Asks for the document while the issuer gives `answer` after `delay`.
    async fn get(cached: &Cached<u8>, is_enough: bool, answer: Option<u8>, delay: Duration) -> Option<u8> {
        let load = || async move {
            sleep(delay).await;
            answer.ok_or("down".to_owned())
        };
        cached.get(&Tasks::default(), |_| is_enough, load).await.ok().map(|value| *value)
    }

    #[tokio::test(start_paused = true)]
    async fn a_document_is_reloaded_rarely_and_survives_an_outage() {
        let cached = Cached::new();
        let get = async |is_enough, answer| get(&cached, is_enough, answer, Duration::ZERO).await;
        assert_eq!(get(true, None).await, None);
        assert_eq!(get(true, Some(1)).await, Some(1));
        assert_eq!(get(false, Some(2)).await, Some(1));
        advance(MIN_RELOAD_INTERVAL).await;
        assert_eq!(get(true, Some(2)).await, Some(1));
        assert_eq!(get(false, Some(2)).await, Some(2));
        advance(TTL).await;
        assert_eq!([get(true, None).await, get(false, Some(3)).await], [Some(2), None]);
        advance(MIN_RELOAD_INTERVAL).await;
        get(true, Some(3)).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(get(true, Some(4)).await, Some(3), "a failure must not make the old document fresh");
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_document_serves_at_once_only_during_a_known_outage() {
        let (first, slow) = (Cached::new(), Duration::from_secs(20));
        assert_eq!(get(&first, true, Some(1), slow).await, Some(1));
        assert_eq!(get(&first.expired(), true, Some(2), slow).await, Some(2));
        let cached = first.expired();
        assert_eq!(get(&cached, true, None, slow).await, Some(1));
        advance(MIN_RELOAD_INTERVAL).await;
        let began = Instant::now();
        assert_eq!((get(&cached, true, None, slow).await, began.elapsed()), (Some(1), Duration::ZERO));
        sleep(2 * slow + OUTAGE_MEMORY).await;
        assert_eq!(get(&cached, true, Some(3), slow).await, Some(3));
    }
}
