//! IAM operations. Each is a short `serve!` block that calls `service::Principals`; the input and output types come
//! from `flotilla_aws`.

mod forced_deletion;
mod keys;
mod other_credentials;
mod policies;
mod policies_and_tags;
mod roles;
mod targets;
mod users;

use std::collections::BTreeMap;

use flotilla_aws::{ecr::Tag, iam::Tags, query::Time};
use flotilla_base::Timestamp;
use flotilla_registry::policy::Kind;
use flotilla_service::{DocumentEntry, Principals};

pub(super) use self::forced_deletion::policy_removals;
use super::{
    AwsError, Call, Failure, Handle,
    page::{Page, page_of},
    policy_review::check_policy,
};

/// Implements an IAM operation that requires the permission `iam:<operation name>` on its [`targets::Target`].
macro_rules! serve {
    ($operation:ident, |$call:ident, $input:ident| $body:expr) => {
        impl $crate::aws::Handle for $operation {
            const ACTION: flotilla_registry::access::Action =
                flotilla_registry::access::Action(concat!("iam:", stringify!($operation)));

            fn resource(
                input: &<Self as flotilla_aws::Operation>::Input,
            ) -> Result<flotilla_registry::access::Resource, flotilla_aws::validate::InvalidParameter> {
                Ok(<Self as $crate::aws::iam::targets::Target>::of(input))
            }

            fn demand(input: &Self::Input, demand: &mut flotilla_service::Demand) {
                <Self as $crate::aws::iam::targets::Target>::extend(input, demand);
            }

            async fn handle(
                $call: $crate::aws::Call<'_>,
                $input: <Self as flotilla_aws::Operation>::Input,
            ) -> Result<<Self as flotilla_aws::Operation>::Output, $crate::aws::Failure> {
                Ok($body)
            }
        }
    };
}
use serve;

impl<'a> Call<'a> {
    fn principals(&self) -> &'a Principals {
        &self.services().principals
    }
}

fn tag_shapes(tags: &BTreeMap<String, String>) -> Vec<Tag> {
    tags.iter().map(|(key, value)| Tag { key: key.clone(), value: value.clone() }).collect()
}

/// Returns the page of `tags` that `window`, a marker and a limit, asks for.
fn tag_page<O: Handle>(
    call: Call<'_>,
    tags: &BTreeMap<String, String>,
    window: (Option<&str>, Option<i64>),
) -> Result<Tags, Failure> {
    let (tags, marker) = page_of::<O, _>(call, tag_shapes(tags), window, |tag| tag.key.clone())?;
    Ok(Tags { tags, is_truncated: marker.is_some(), marker })
}

/// Collects tags into a map. Input validation has already rejected duplicate keys.
fn tag_map(tags: Vec<Tag>) -> BTreeMap<String, String> {
    tags.into_iter().map(|tag| (tag.key, tag.value)).collect()
}

fn time(at: Timestamp) -> Time {
    Time(at)
}

/// Returns the page of `entries` that follows `marker`, and the marker of the next page.
fn page<O: Handle, T>(
    call: Call<'_>,
    entries: Vec<DocumentEntry<T>>,
    (marker, max_items): (Option<&str>, Option<i64>),
    name: impl Fn(&T) -> &str,
) -> Result<(Vec<DocumentEntry<T>>, Option<String>), Failure> {
    let page = Page::read::<O>(call, marker, max_items)?;
    let after = |entry: &DocumentEntry<T>| page.after.as_deref().is_none_or(|after| name(&entry.value) > after);
    let mut found: Vec<_> = entries.into_iter().filter(after).take(page.fetch_count()).collect();
    let marker = page.truncate::<O, _>(call, &mut found, |entry| name(&entry.value).to_owned())?;
    Ok((found, marker))
}
