//! Searches for repositories by a part of their name.

use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use flotilla_registry::Repository;
use flotilla_state::View;

use super::{MAX_SCANNED, Repositories};
use crate::{Permit, ServiceError, access::Authorizer};

/// Number of names that are taken from the view at a time.
const PAGE_SIZE: usize = 1_000;

/// Maximum number of names that one call examines.
const MAX_NAMES: usize = 200_000;

impl Repositories {
    /// Like [`Repositories::list`], but lists only the repositories whose name contains `text`, in any case.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn search(
        &self,
        permit: Permit<'_>,
        text: &str,
        after: Option<Name>,
        limit: usize,
    ) -> Result<(Vec<Repository>, Option<Name>), ServiceError> {
        let (view, policy, permit) = (self.view.load(), self.policy.clone(), permit.into_owned());
        // Names have no capital letters.
        let text = text.to_ascii_lowercase();
        let search = move || search(&view, &policy.authorizer(permit.as_permit().caller())?, &text, after, limit);
        Ok(self.blocking.run(search).await?)
    }
}

fn search(
    view: &View,
    authorizer: &Authorizer<'_>,
    text: &str,
    mut after: Option<Name>,
    limit: usize,
) -> Result<(Vec<Repository>, Option<Name>), StoreError> {
    let (mut found, mut hidden): (Vec<Repository>, usize) = (Vec::new(), 0);
    for _ in 0..MAX_NAMES / PAGE_SIZE {
        let mut names = view.repository_names.page(after.as_ref(), PAGE_SIZE);
        for name in names.iter().filter(|name| name.as_str().contains(text)) {
            let Some(repository) = view.tables().repository(name)? else { continue };
            if !authorizer.can_see(&repository)? {
                // Reading a row and evaluating the policies costs much more than comparing a name.
                hidden += 1;
                if hidden == MAX_SCANNED {
                    return Ok((found, Some(repository.name)));
                }
                continue;
            }
            if found.len() == limit {
                let next = found.last().map(|last| last.name.clone());
                return Ok((found, next));
            }
            found.push(repository);
        }
        if names.len() < PAGE_SIZE {
            return Ok((found, None));
        }
        after = names.pop();
    }
    Ok((found, after))
}
