//! Lists the repositories of a registry.

use std::collections::BTreeSet;

use serde::Deserialize;
use url::form_urlencoded;

use crate::{Upstream, UpstreamError, requests::listing::Pages};

const PATH: &str = "/v2/_catalog";
pub(crate) const SCOPE: &str = "registry:catalog:*";
/// The names requested per page. ECR and distribution allow no more.
const PAGE_SIZE: usize = 1000;
/// The size of a page at distribution and its relatives if none is requested.
const DEFAULT_PAGE_SIZE: usize = 100;
/// Maximum repositories of one registry.
const MAX_REPOSITORIES: usize = 200_000;

#[derive(Deserialize)]
struct CatalogPage {
    /// The names, or `null` if there are none. The field is required, so that no other JSON passes for an empty list.
    #[serde(deserialize_with = "Option::deserialize")]
    repositories: Option<Vec<String>>,
}

impl Upstream {
    /// Lists the names in the registry's catalogue, as the registry spells them.
    ///
    /// # Errors
    /// [`UpstreamError`]. A list that cannot be read to its end is an error, never a shorter list.
    pub async fn repositories(&self) -> Result<BTreeSet<String>, UpstreamError> {
        match Box::pin(self.read_catalog(Some(PAGE_SIZE))).await {
            // An operator may have lowered the registry's largest page size.
            Err(UpstreamError::Status { status: 400, .. }) => Box::pin(self.read_catalog(None)).await,
            listed => listed,
        }
    }

    async fn read_catalog(&self, page_size: Option<usize>) -> Result<BTreeSet<String>, UpstreamError> {
        let mut pages = Pages::catalog(self, query(page_size, None));
        let (mut names, mut sends_links, mut was_full) = (BTreeSet::new(), false, false);
        while let Some(bytes) = pages.next().await? {
            let page: CatalogPage = serde_json::from_slice(&bytes)
                .map_err(|_| pages.malformed("its catalogue is not a list of repositories"))?;
            let page = page.repositories.unwrap_or_default();
            let (len, last) = (page.len(), page.last().cloned());
            // A registry without pages repeats its list, which may have grown in the middle.
            let has_advanced = last.as_ref().is_some_and(|last| !names.contains(last));
            names.extend(page);
            if names.len() > MAX_REPOSITORIES {
                return Err(pages.malformed("its catalogue has more than 200,000 repositories"));
            }
            sends_links |= pages.has_next();
            if sends_links {
                continue;
            }
            // Without links, only a request for the names after the last one shows whether the registry cut the list.
            if has_advanced {
                pages.continue_at(query(page_size, last.as_deref()));
            } else if was_full && len > 1 {
                return Err(pages.malformed("its catalogue has full pages, but no way to ask for the next one"));
            }
            was_full = len == page_size.unwrap_or(DEFAULT_PAGE_SIZE);
        }
        Ok(names)
    }
}

/// Returns the path and query of the page after the name `last`.
fn query(page_size: Option<usize>, last: Option<&str>) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(page_size.map(|size| ("n", size.to_string()))).extend_pairs(last.map(|last| ("last", last)));
    match query.finish() {
        query if query.is_empty() => PATH.to_owned(),
        query => format!("{PATH}?{query}"),
    }
}
