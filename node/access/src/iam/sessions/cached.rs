//! A document of an issuer that is loaded when it is needed, and then kept for an hour.

use std::{sync::Arc, time::Duration};

use flotilla_runtime::{Flight, SingleFlight};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a document is cached. A key that the issuer has withdrawn is still accepted for up to this long.
const TTL: Duration = Duration::from_secs(3600);
/// Minimum time between two loads. Any client can trigger a load by naming an unknown key.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Cached<T> {
    /// The document, and when it was last requested. Without a time, it serves only if the next load fails.
    last: Mutex<Option<(Arc<T>, Option<Instant>)>>,
    loads: SingleFlight<(), Result<Arc<T>, String>>,
}

impl<T: Send + Sync + 'static> Cached<T> {
    pub(super) fn new() -> Self {
        Self { last: Mutex::new(None), loads: SingleFlight::default() }
    }

    /// Returns a cache that loads the document again at its first use, and falls back on this one's.
    pub(super) fn expired(&self) -> Self {
        Self { last: Mutex::new(self.last.lock().clone().map(|(value, _)| (value, None))), ..Self::new() }
    }

    /// Returns the document. Runs `load` if it has expired or does not satisfy `is_enough`.
    ///
    /// Once a load has succeeded, reloads are at least [`MIN_RELOAD_INTERVAL`] apart. Until then, every call tries to
    /// load the document.
    pub(super) async fn get(
        &self,
        is_enough: impl Fn(&T) -> bool,
        load: impl Future<Output = Result<T, String>>,
    ) -> Result<Arc<T>, String> {
        let last = self.last.lock().clone();
        if let Some((value, Some(at))) = &last
            && (at.elapsed() < MIN_RELOAD_INTERVAL || (is_enough(value) && at.elapsed() < TTL))
        {
            return Ok(value.clone());
        }
        match self.loads.claim(()) {
            Flight::Lead(lead) => {
                // If the load fails, keep the old document: an unreachable issuer has not withdrawn it.
                let value = load.await.map(Arc::new).or_else(|error| last.map(|(value, _)| value).ok_or(error));
                *self.last.lock() = value.clone().ok().map(|value| (value, Some(Instant::now())));
                lead.publish(value.clone());
                value
            }
            Flight::Follow(mut loading) => {
                let loaded = loading.wait_for(Option::is_some).await.ok().and_then(|loaded| loaded.clone());
                loaded.unwrap_or_else(|| Err("the request was interrupted".to_owned()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_document_is_reloaded_rarely_and_survives_an_outage() {
        let cached = Cached::new();
        let get = async |is_enough: bool, loaded: Option<u8>| {
            cached.get(|_| is_enough, async { loaded.ok_or("down".to_owned()) }).await.ok().map(|value| *value)
        };
        assert_eq!(get(true, None).await, None);
        assert_eq!(get(true, Some(1)).await, Some(1));
        assert_eq!(get(false, Some(2)).await, Some(1));
        tokio::time::advance(MIN_RELOAD_INTERVAL).await;
        assert_eq!(get(true, Some(2)).await, Some(1));
        assert_eq!(get(false, Some(2)).await, Some(2));
        tokio::time::advance(TTL).await;
        assert_eq!(get(true, None).await, Some(2));
        tokio::time::advance(TTL).await;
        assert_eq!(get(true, Some(3)).await, Some(3));
        for (loaded, expected) in [(Ok(4), 4), (Err("down".to_owned()), 3)] {
            assert_eq!(cached.expired().get(|_| true, async { loaded }).await, Ok(Arc::new(expected)));
        }
    }
}
