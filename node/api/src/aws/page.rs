//! Pagination of listings. A page token holds the key of the last entry that was examined, and the next page starts
//! after that key. The server stores nothing. So a token works on every node, after a restart, and even if that entry
//! has been deleted.
//!
//! Tokens are encrypted, because the key could be a name that the caller is not allowed to see.

use flotilla_aws::{Operation, validate::InvalidParameter};
use flotilla_service::ServiceError;

use super::{Call, Failure};

const DEFAULT_LIMIT: usize = 100;

#[derive(Debug)]
pub(super) struct Page {
    /// The key after which this page starts; `None` for the first page.
    pub(super) after: Option<String>,
    limit: usize,
}

impl Page {
    /// Reads the paging parameters of a call.
    ///
    /// # Errors
    /// Fails if the token was not issued by this operation.
    pub(super) fn read<O: Operation>(
        call: Call<'_>,
        next_token: Option<&str>,
        max_results: Option<i64>,
    ) -> Result<Self, InvalidParameter> {
        let open = |token: &str| {
            let access = &call.services().access;
            access.open_page_token(call.permit.caller(), O::NAME, token).ok_or_else(invalid_token)
        };
        let after = next_token.map(open).transpose()?;
        let limit = max_results.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(DEFAULT_LIMIT);
        Ok(Self { after, limit })
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Returns how many entries to fetch: one more than the page size, to detect whether a next page exists.
    pub(super) fn fetch_count(&self) -> usize {
        self.limit.saturating_add(1)
    }

    /// Truncates `entries` to the page size, and returns the next page's token if there were more.
    ///
    /// # Errors
    /// Same as [`token`].
    pub(super) fn truncate<O: Operation, T>(
        &self,
        call: Call<'_>,
        entries: &mut Vec<T>,
        key: impl Fn(&T) -> String,
    ) -> Result<Option<String>, ServiceError> {
        let more = entries.len() > self.limit;
        entries.truncate(self.limit);
        entries.last().filter(|_| more).map(|last| token::<O>(call, &key(last))).transpose()
    }
}

/// Sorts a short list by `key`, and returns the requested page of it with the next page's token. Without a limit, the
/// page is the whole rest of the list: some callers never ask for a second page.
///
/// # Errors
/// Same as [`Page::read`] and [`token`].
pub(super) fn page_of<O: Operation, T>(
    call: Call<'_>,
    mut entries: Vec<T>,
    (next_token, limit): (Option<&str>, Option<i64>),
    key: fn(&T) -> String,
) -> Result<(Vec<T>, Option<String>), Failure> {
    let page = Page::read::<O>(call, next_token, limit.filter(|limit| *limit > 0).or(Some(i64::MAX)))?;
    entries.retain(|entry| Some(key(entry)) > page.after);
    entries.sort_by_key(key);
    let next_token = page.truncate::<O, _>(call, &mut entries, key)?;
    Ok((entries, next_token))
}

/// Creates the token of the page that starts after `key`.
///
/// # Errors
/// Fails if the cluster has not been founded yet.
pub(super) fn token<O: Operation>(call: Call<'_>, key: &str) -> Result<String, ServiceError> {
    call.services().access.page_token(call.permit.caller(), O::NAME, key)
}

pub(super) fn invalid_token() -> InvalidParameter {
    InvalidParameter::new("nextToken", "is not a token of this operation")
}
