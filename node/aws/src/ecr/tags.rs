use std::collections::BTreeSet;

use super::common::Tag;
use crate::{
    ErrorCode,
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(Ecr::TagResource(TagResourceInput) -> TagResourceOutput, check = check_tag);
operation!(
    /// Removes tags from a repository. Keys that the repository does not have are ignored.
    Ecr::UntagResource(UntagResourceInput) -> UntagResourceOutput, check = check_untag
);
operation!(
    Ecr::ListTagsForResource(ListTagsForResourceInput) -> ListTagsForResourceOutput,
    check = |input| check_arn(&input.resource_arn)
);

shapes! {
    TagResourceInput {
        /// The ARN of a repository.
        resource_arn: String,
        + /// The tags to add or overwrite. Required.
        tags: Vec<Tag>,
    }

    TagResourceOutput {}

    UntagResourceInput {
        resource_arn: String,
        + /// The keys of the tags to remove. Required.
        tag_keys: Vec<String>,
    }

    UntagResourceOutput {}

    ListTagsForResourceInput {
        resource_arn: String,
    }

    ListTagsForResourceOutput {
        tags: Vec<Tag>,
    }
}

fn check_arn(arn: &str) -> Checked {
    validate::required("resourceArn", arn)?;
    validate::repository_arn("resourceArn", arn)
}

fn check_tag(input: &TagResourceInput) -> Checked {
    check_arn(&input.resource_arn)?;
    if input.tags.is_none() { Err(InvalidParameter::new("tags", "must not be null")) } else { Ok(()) }
}

fn check_untag(input: &UntagResourceInput) -> Checked {
    check_arn(&input.resource_arn)?;
    if input.tag_keys.is_none() { Err(InvalidParameter::new("tagKeys", "must not be null")) } else { Ok(()) }
}

/// Why a list of tags is refused: `InvalidTagParameterException` or `TooManyTagsException`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TagsRefused {
    #[error("Invalid parameter at 'tags' failed to satisfy constraint: '{0}'")]
    Invalid(&'static str),
    #[error("The number of tags exceeds the limit of {MAX_TAGS} tags per repository")]
    TooMany,
}

impl TagsRefused {
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Invalid(_) => ErrorCode::INVALID_TAG_PARAMETER,
            Self::TooMany => ErrorCode::TOO_MANY_TAGS,
        }
    }
}

/// Maximum number of tags on one repository. AWS has this limit for all resources.
pub const MAX_TAGS: usize = 50;

/// Validates the tags of one request. The caller must check that the repository's total, including its existing tags,
/// stays within [`MAX_TAGS`].
///
/// # Errors
/// Fails for more than [`MAX_TAGS`] tags, for values longer than 256 characters, and for keys that are empty, longer
/// than 128 characters, duplicated or start with `aws:`.
pub fn check_tags(tags: &[Tag]) -> Result<(), TagsRefused> {
    if tags.len() > MAX_TAGS {
        return Err(TagsRefused::TooMany);
    }
    let mut keys = BTreeSet::new();
    for Tag { key, value } in tags {
        let why = if key.is_empty() {
            "a tag key must not be empty"
        } else if key.chars().count() > 128 {
            "a tag key must have length less than or equal to 128"
        } else if value.chars().count() > 256 {
            "a tag value must have length less than or equal to 256"
        } else if key.get(..4).is_some_and(|start| start.eq_ignore_ascii_case("aws:")) {
            "tag keys that start with aws: are reserved"
        } else if !keys.insert(key) {
            "a tag key must not be given twice"
        } else {
            continue;
        };
        return Err(TagsRefused::Invalid(why));
    }
    Ok(())
}
