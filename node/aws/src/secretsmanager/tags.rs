use super::common::{check_id, check_secret_tags};
use crate::{
    ecr::Tag,
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(
    SecretsManager::TagResource(TagResourceInput) -> TagResourceOutput, check = check_tag
);
operation!(
    SecretsManager::UntagResource(UntagResourceInput) -> UntagResourceOutput, check = check_untag
);

shapes! {
    case = "PascalCase";

    TagResourceInput {
        secret_id: String,
        tags: Option<Vec<Tag>>,
    }

    /// The empty output of `TagResource`.
    TagResourceOutput {}

    UntagResourceInput {
        secret_id: String,
        tag_keys: Option<Vec<String>>,
    }

    /// The empty output of `UntagResource`.
    UntagResourceOutput {}
}

fn check_tag(input: &TagResourceInput) -> Checked {
    check_id(&input.secret_id)?;
    match &input.tags {
        Some(tags) => check_secret_tags(tags),
        None => validate::required("Tags", ""),
    }
}

fn check_untag(input: &UntagResourceInput) -> Checked {
    check_id(&input.secret_id)?;
    match &input.tag_keys {
        Some(keys) => validate::count("TagKeys", keys, 0, 200),
        None => validate::required("TagKeys", ""),
    }
}
