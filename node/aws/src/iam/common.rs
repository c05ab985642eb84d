use crate::{
    ecr::Tag,
    secretsmanager::check_secret_tags,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

shapes! {
    case = "PascalCase";

    /// The empty output of operations that return nothing. It is also the item type of lists that are always empty.
    Done {}

    Tags {
        tags: Vec<Tag>,
        is_truncated: bool,
        + marker: String,
    }

    /// A managed policy that is attached to a user or a role.
    AttachedPolicy {
        policy_name: String,
        policy_arn: String,
    }
}

/// Checks the name of a user, role or policy, which may contain `\w` and `+=,.@-`.
pub(super) fn check_name(member: &str, name: &str, max: usize) -> Checked {
    validate::required(member, name)?;
    validate::length(member, name, 1, max)?;
    if name.bytes().all(|c| c.is_ascii_alphanumeric() || b"_+=,.@-".contains(&c)) {
        return Ok(());
    }
    Err(InvalidParameter::new(member, "must satisfy regular expression '[\\w+=,.@-]+'"))
}

/// Checks an IAM path such as `/` or `/teams/a/`. AWS allows any visible character. This is stricter, because a `*` or
/// `?` in the path would act as a wildcard when the ARN is used in a policy.
pub(super) fn check_path(path: Option<&str>) -> Checked {
    let Some(path) = path else { return Ok(()) };
    validate::length("Path", path, 1, 512)?;
    let letters = path.bytes().all(|c| c.is_ascii_alphanumeric() || b"/_+=,.@-".contains(&c));
    if letters && path.starts_with('/') && path.ends_with('/') && !path.contains("//") {
        return Ok(());
    }
    Err(InvalidParameter::new("Path", "must begin and end with / and have letters, digits and +=,.@_- between"))
}

pub(super) fn check_document(member: &str, text: &str) -> Checked {
    validate::required(member, text)?;
    validate::length(member, text, 1, 131_072)
}

/// Rejects a permissions boundary, because Flotilla would not enforce it.
pub(super) fn check_boundary(boundary: Option<&str>) -> Checked {
    match boundary {
        Some(_) => Err(InvalidParameter::new("PermissionsBoundary", "permissions boundaries are not served here")),
        None => Ok(()),
    }
}

pub(super) fn check_tags(tags: &[Tag]) -> Checked {
    check_secret_tags(tags)
}

pub(super) fn check_description(description: Option<&str>) -> Checked {
    validate::length("Description", description.unwrap_or_default(), 0, 1000)
}

pub(super) fn check_page(marker: Option<&str>, max_items: Option<i64>) -> Checked {
    if marker == Some("") {
        return Err(InvalidParameter::new("Marker", "must have length greater than or equal to 1"));
    }
    match max_items {
        Some(found) if !(1..=1000).contains(&found) => {
            Err(InvalidParameter::new("MaxItems", "must have value between 1 and 1000"))
        }
        _ => Ok(()),
    }
}

/// Checks the ARN of a managed policy, which may belong to this account or to AWS.
pub(super) fn check_policy_arn(arn: &str) -> Checked {
    validate::required("PolicyArn", arn)?;
    validate::length("PolicyArn", arn, 20, 2048)?;
    if arn.starts_with("arn:aws:iam::") && arn.contains(":policy/") {
        return Ok(());
    }
    Err(InvalidParameter::new("PolicyArn", format!("ARN {arn} is not valid.")))
}
