//! The cache of bearer tokens. Concurrent requests for the same scope share one fetch. A token is used for 80 % of its
//! lifetime, and dropped when it is rejected.

use std::time::Duration;

use flotilla_runtime::{Flight, SingleFlight};
use http::HeaderValue;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;
use url::Url;

use crate::{UpstreamError, lru_map::LruMap};

/// Maximum number of cached tokens. Each is a few KiB.
const MAX_TOKENS: usize = 1024;
/// A token's lifetime if the service gives none (Docker token specification).
const DEFAULT_LIFETIME: Duration = Duration::from_secs(60);
/// Upper bound on a token's lifetime, which limits the effect of a wrong value from the service.
const MAX_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// How long to wait before retrying a failed token refresh. The old token is used in the meantime.
const REFRESH_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct TokenKey {
    /// The number of the account that the token belongs to.
    pub(crate) account: u64,
    /// Whether the token was requested anonymously. A host that must not get the account's credential may only be sent
    /// anonymous tokens.
    pub(crate) anonymous: bool,
    pub(crate) realm: Url,
    pub(crate) service: Option<String>,
    pub(crate) scope: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct Token {
    /// The value of `Authorization`; marked as sensitive.
    pub(crate) header: HeaderValue,
    refresh_at: Instant,
    expires_at: Instant,
}

/// A token, and whether it came from the cache. If a cached token is rejected, it may be stale, so a new one is worth
/// trying. If a new token is rejected, another would be too.
pub(crate) struct GrantedToken {
    pub(crate) token: Token,
    pub(crate) cached: bool,
}

pub(crate) struct TokenCache {
    cache: Mutex<LruMap<TokenKey, Token>>,
    flights: SingleFlight<TokenKey, Result<Token, UpstreamError>>,
}

impl TokenCache {
    pub(crate) fn new() -> Self {
        Self { cache: Mutex::new(LruMap::new(MAX_TOKENS)), flights: SingleFlight::default() }
    }

    /// Returns the token for `key`, calling `fetch` if no fresh one is cached. Cancel safe.
    ///
    /// Concurrent callers share one fetch. If the caller that runs it is cancelled, another takes over. `fetch` must
    /// have its own timeout, because the waiting callers have none.
    pub(crate) async fn get<F>(&self, key: &TokenKey, fetch: impl Fn() -> F) -> Result<GrantedToken, UpstreamError>
    where
        F: Future<Output = Result<Token, UpstreamError>>,
    {
        loop {
            if let Some(token) = self.unexpired(key).filter(Token::is_fresh) {
                return Ok(GrantedToken { token, cached: true });
            }
            match self.flights.claim(key.clone()) {
                Flight::Lead(lead) => {
                    // The previous fetch may have stored a token since the check above.
                    let stored = self.unexpired(key);
                    if let Some(token) = stored.clone().filter(Token::is_fresh) {
                        return Ok(GrantedToken { token, cached: true });
                    }
                    let fetched = fetch().await;
                    if let Ok(token) = &fetched {
                        self.cache.lock().insert(key.clone(), token.clone());
                    }
                    let granted = match (fetched, stored) {
                        // The service is failing, but the old token is still valid. Keep using it for a while, so that
                        // not every request waits for the service to fail again.
                        (Err(UpstreamError::Unavailable { .. } | UpstreamError::Throttled { .. }), Some(token)) => {
                            let refresh_at = Instant::now() + REFRESH_RETRY_DELAY;
                            self.cache.lock().insert(key.clone(), Token { refresh_at, ..token.clone() });
                            Ok((token, true))
                        }
                        (fetched, _) => fetched.map(|token| (token, false)),
                    };
                    lead.publish(granted.clone().map(|(token, _)| token));
                    return granted.map(|(token, cached)| GrantedToken { token, cached });
                }
                Flight::Follow(mut flight) => {
                    if let Ok(result) = flight.wait_for(Option::is_some).await
                        && let Some(result) = &*result
                    {
                        return result.clone().map(|token| GrantedToken { token, cached: false });
                    }
                }
            }
        }
    }

    fn unexpired(&self, key: &TokenKey) -> Option<Token> {
        self.cache.lock().get(key).filter(|token| Instant::now() < token.expires_at).cloned()
    }

    /// Drops all tokens of `account`.
    pub(crate) fn drop_account(&self, account: u64) {
        self.cache.lock().retain(|key| key.account != account);
    }

    /// Drops `token`, unless it has already been replaced.
    pub(crate) fn drop_refused(&self, key: &TokenKey, token: &Token) {
        let mut cache = self.cache.lock();
        if cache.get(key).is_some_and(|stored| stored.header == token.header) {
            cache.remove(key);
        }
    }
}

#[derive(Deserialize)]
struct TokenReply {
    /// The token. A service may also spell the key `Token`. Most registry clients are written in Go and accept that,
    /// because Go ignores the case of JSON keys.
    #[serde(alias = "Token")]
    token: Option<String>,
    access_token: Option<String>,
    /// The token's lifetime in seconds, as a JSON number or a string.
    #[serde(default)]
    expires_in: serde_json::Value,
}

impl Token {
    /// Creates a token that sends `credential` as HTTP Basic authentication and expires after `seconds`. This is used
    /// for Amazon ECR passwords. Returns `None` if `credential` is not valid in an HTTP header.
    pub(crate) fn basic(credential: &str, seconds: f64) -> Option<Self> {
        Self::with_lifetime(format!("Basic {credential}"), seconds)
    }

    /// Parses a token service's reply. Returns `None` if it has no usable token.
    pub(crate) fn from_reply(reply: &[u8]) -> Option<Self> {
        let reply: TokenReply = serde_json::from_slice(reply).ok()?;
        let token =
            reply.token.filter(|token| !token.is_empty()).or(reply.access_token).filter(|token| !token.is_empty())?;
        let seconds = reply.expires_in.as_f64().or_else(|| reply.expires_in.as_str()?.parse().ok());
        Self::with_lifetime(format!("Bearer {token}"), seconds.unwrap_or(DEFAULT_LIFETIME.as_secs_f64()))
    }

    fn is_fresh(&self) -> bool {
        Instant::now() < self.refresh_at
    }

    fn with_lifetime(header: String, seconds: f64) -> Option<Self> {
        // Tolerate a token service that wrongly reports a lifetime of zero or less. Its token is used for the current
        // request only.
        let lifetime = Duration::try_from_secs_f64(seconds).unwrap_or_default().min(MAX_LIFETIME);
        let mut header = HeaderValue::try_from(header).ok()?;
        header.set_sensitive(true);
        let now = Instant::now();
        Some(Self { header, refresh_at: now + lifetime.mul_f64(0.8), expires_at: now + lifetime })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use tokio::time::advance;

    use super::*;

    fn key() -> TokenKey {
        TokenKey {
            account: 1,
            anonymous: false,
            realm: Url::parse("https://a.example/t").unwrap(),
            service: None,
            scope: None,
        }
    }

    fn unavailable() -> UpstreamError {
        let target: Arc<str> = "a.example".into();
        UpstreamError::Unavailable {
            host: target.clone(),
            source: crate::HttpError::HeadTimeout { target },
            retry_after: None,
        }
    }

    #[test]
    fn a_reply_may_use_token_or_access_token() {
        let read =
            |reply: &str| Token::from_reply(reply.as_bytes()).map(|token| token.header.to_str().unwrap().to_owned());
        assert_eq!(read(r#"{"token":"a","expires_in":300,"issued_at":"x"}"#).as_deref(), Some("Bearer a"));
        assert_eq!(read(r#"{"access_token":"b"}"#).as_deref(), Some("Bearer b"));
        assert_eq!(read(r#"{"token":"","access_token":"b"}"#).as_deref(), Some("Bearer b"));
        for bad in ["", "{}", "[]", r#"{"token":""}"#, r#"{"token":"a\nb"}"#, r#"{"token":1}"#, "<html>"] {
            assert_eq!(read(bad), None, "{bad}");
        }
        for odd in ["-1", "0", "1e300", "null", r#""300""#, r#""NaN""#] {
            assert!(read(&format!(r#"{{"token":"a","expires_in":{odd}}}"#)).is_some(), "{odd}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_is_fetched_once_and_again_at_80_percent_of_its_life() {
        let tokens = Arc::new(TokenCache::new());
        let fetched = Arc::new(AtomicU32::new(0));
        let get = || async {
            let fetch = || async {
                tokio::time::sleep(Duration::from_millis(10)).await;
                let number = fetched.fetch_add(1, Ordering::Relaxed);
                Token::from_reply(format!(r#"{{"token":"t{number}","expires_in":100}}"#).as_bytes())
                    .ok_or_else(unavailable)
            };
            tokens.get(&key(), fetch).await.unwrap()
        };
        let all = futures_util::future::join_all((0..20).map(|_| get())).await;
        assert!(all.iter().all(|granted| granted.token.header == "Bearer t0" && !granted.cached));
        advance(Duration::from_secs(79)).await;
        assert!(get().await.cached);
        advance(Duration::from_secs(2)).await;
        assert_eq!(get().await.token.header, "Bearer t1");

        let refused = get().await.token;
        tokens.drop_refused(&key(), &refused);
        assert_eq!(get().await.token.header, "Bearer t2");
        tokens.drop_refused(&key(), &refused);
        assert_eq!(get().await.token.header, "Bearer t2", "a late refusal of the old token must not drop the new one");
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_is_used_until_it_expires_if_refreshing_fails() {
        let tokens = TokenCache::new();
        let good = || async { Token::from_reply(br#"{"token":"a","expires_in":100}"#).ok_or_else(unavailable) };
        let bad = || async { Err(unavailable()) };
        tokens.get(&key(), good).await.unwrap();
        advance(Duration::from_secs(90)).await;
        assert_eq!(tokens.get(&key(), bad).await.unwrap().token.header, "Bearer a");
        advance(Duration::from_secs(11)).await;
        assert!(tokens.get(&key(), bad).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_caller_fetches_the_token_if_the_first_is_cancelled() {
        let tokens = Arc::new(TokenCache::new());
        let leader = {
            let tokens = tokens.clone();
            tokio::spawn(async move { tokens.get(&key(), std::future::pending).await.map(|_| ()) })
        };
        tokio::task::yield_now().await;
        let follower = {
            let tokens = tokens.clone();
            let fetch = || async { Token::from_reply(br#"{"token":"a"}"#).ok_or_else(unavailable) };
            tokio::spawn(async move { tokens.get(&key(), fetch).await.map(|granted| granted.token.header) })
        };
        tokio::task::yield_now().await;
        leader.abort();
        assert_eq!(follower.await.unwrap().unwrap(), "Bearer a");
    }
}
