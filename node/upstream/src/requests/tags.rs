//! Lists the tags of a repository, also if the registry cuts the list without a `Link` header.

use std::collections::BTreeSet;

use flotilla_oci::{Name, Tag};
use serde::Deserialize;
use url::form_urlencoded::byte_serialize;

use crate::{Upstream, UpstreamError, requests::listing::Pages, session::Purpose};

/// Maximum tags of one repository.
const MAX_TAGS: usize = 200_000;
/// Maximum tags requested per page. ECR allows no more.
const MAX_PAGE_SIZE: usize = 1000;

#[derive(Deserialize)]
struct TagPage {
    /// The tags, or `null` if there are none. The JSON must contain this field even then. Otherwise any JSON object
    /// would be mistaken for an empty list.
    #[serde(deserialize_with = "Option::deserialize")]
    tags: Option<Vec<String>>,
}

impl Upstream {
    /// Lists all tags of a repository and calls `on_page` after each page. Entries that are not valid tags are left
    /// out.
    ///
    /// # Errors
    /// [`UpstreamError`]. A list that cannot be read to its end is an error, never a shorter list.
    pub async fn tags(&self, name: &Name, mut on_page: impl Fn()) -> Result<BTreeSet<Tag>, UpstreamError> {
        let (mut pages, mut tags) = (Pages::tags(self, name), BTreeSet::new());
        let first = read_page(&mut pages, &mut tags).await?;
        on_page();
        if !pages.has_next() && self.may_be_page_size(first.len()) {
            // A registry without pages sends the whole list again, which must not count twice for the size limit.
            pages = Pages::tags(self, name);
            Box::pin(read_rest(&mut pages, name, &first, &mut tags, &mut on_page)).await?;
        }
        while pages.has_next() {
            read_page(&mut pages, &mut tags).await?;
            on_page();
        }
        Ok(tags)
    }

    /// Returns whether a list of `len` tags is worth a request for more. A copy assumes no page size.
    fn may_be_page_size(&self, len: usize) -> bool {
        let is_round = len >= 10 && (len.is_multiple_of(10) || len.is_multiple_of(25) || len.is_power_of_two());
        is_round || (len > 1 && self.session().site.purpose != Purpose::Cache)
    }
}

/// Asks for the tags after the `first` page, until no new one comes or the registry sends a link.
async fn read_rest(
    pages: &mut Pages<'_>,
    name: &Name,
    first: &[String],
    tags: &mut BTreeSet<Tag>,
    mut on_page: impl FnMut(),
) -> Result<(), UpstreamError> {
    // A smaller page shows whether a registry that ignores `last` has pages at all.
    let size = (first.len() - 1).min(MAX_PAGE_SIZE);
    let (start, mut last) = (format!("/v2/{name}/tags/list?n={size}"), first.last().cloned());
    let mut ends = BTreeSet::from([last.clone()]);
    loop {
        let after = last.as_ref().map(|last| format!("&last={}", byte_serialize(last.as_bytes()).collect::<String>()));
        pages.continue_at(format!("{start}{}", after.unwrap_or_default()));
        let known = tags.len();
        let mut page = match read_page(pages, tags).await {
            // The registry accepts only a `last` from its own links.
            Err(error) if is_bad_query(&error) && last.as_ref() == first.last() => {
                last = None;
                continue;
            }
            Err(error) if is_bad_query(&error) && last.is_none() => return Ok(()),
            page => page?,
        };
        on_page();
        if !pages.has_next() && page == first[..size] {
            // The registry ignores `last`, so only one large page can have the rest.
            pages.continue_at(format!("/v2/{name}/tags/list?n={MAX_TAGS}"));
            let is_capped = read_page(pages, tags).await?.len().is_multiple_of(100) && !pages.has_next();
            return if is_capped {
                Err(pages.malformed("its tag list has pages, but no way to ask for the next one"))
            } else {
                Ok(())
            };
        }
        // A registry without pages repeats its list, which may have grown in the middle.
        if pages.has_next() || tags.len() == known || !ends.insert(page.last().cloned()) {
            return Ok(());
        }
        last = page.pop();
    }
}

/// Adds the next page to `tags`, and returns its entries.
async fn read_page(pages: &mut Pages<'_>, tags: &mut BTreeSet<Tag>) -> Result<Vec<String>, UpstreamError> {
    let bytes = pages.next().await?.unwrap_or_default();
    let page: TagPage =
        serde_json::from_slice(&bytes).map_err(|_| pages.malformed("its tag list is not a list of tags"))?;
    tags.extend(page.tags.iter().flatten().filter_map(|tag| tag.parse::<Tag>().ok()));
    if tags.len() > MAX_TAGS {
        return Err(pages.malformed("its tag list has more than 200,000 tags"));
    }
    Ok(page.tags.unwrap_or_default())
}

fn is_bad_query(error: &UpstreamError) -> bool {
    matches!(error.status(), Some(400 | 404 | 405 | 422))
}
