//! The settings that repositories and creation templates share, as form fields and as members of API calls.

use super::prelude::*;

pub(super) const MUTABILITY: &[&str] = &["imageTagMutability", "imageTagMutabilityExclusionFilters"];
pub(super) const ENCRYPTION: &[&str] = &["encryptionType", "kmsKey"];

type Exclusions = Option<Vec<ImageTagMutabilityExclusionFilter>>;

pub(super) fn mutability_fields(mode: &str, exclusions: &Exclusions) -> [Field; 2] {
    let modes = vec![
        Choice::new("MUTABLE", "Mutable").help("A tag can move to another image."),
        Choice::new("IMMUTABLE", "Immutable").help("A tag always names the same image, even if it moves upstream."),
    ];
    let exclusions: Vec<&str> = exclusions.iter().flatten().map(|it| it.filter.as_str()).collect();
    [
        Field::new(MUTABILITY[0], "Image tag mutability", Control::Radios(modes))
            .value(if mode.starts_with("IMMUTABLE") { "IMMUTABLE" } else { "MUTABLE" }),
        Field::text(MUTABILITY[1], "Exceptions")
            .value(exclusions.join(", "))
            .help("Up to five tag patterns to which the opposite applies, such as `latest, dev-*`."),
    ]
}

pub(super) fn mutability(form: &Form<'_>) -> (String, Exclusions) {
    let exclusion = |filter| ImageTagMutabilityExclusionFilter { filter_type: "WILDCARD".to_owned(), filter };
    let exclusions: Vec<_> = form.list(MUTABILITY[1]).into_iter().map(exclusion).collect();
    match form.get(MUTABILITY[0]) {
        mode if exclusions.is_empty() => (mode.to_owned(), None),
        mode => (format!("{mode}_WITH_EXCLUSION"), Some(exclusions)),
    }
}

pub(super) fn describe_mutability(mode: &str) -> Html {
    text(words(mode).replace("exclusion", "exceptions"))
}

pub(super) fn scan_field(is_on: bool) -> Field {
    Field::checkbox("scanOnPush", "Scan on push", is_on)
        .help("Scans each image when it is pushed or first pulled. Enhanced scanning ignores this setting.")
}

pub(super) fn scanning(form: &Form<'_>) -> ImageScanningConfiguration {
    ImageScanningConfiguration { scan_on_push: form.is_on("scanOnPush") }
}

pub(super) fn encryption_fields(current: Option<&EncryptionConfiguration>) -> [Field; 2] {
    let kind = current.map_or("AES256", |it| &it.encryption_type);
    let mut kinds = vec![
        Choice::new("AES256", "Default").help("Uses the cluster's key, if encryption is turned on for the cluster."),
        Choice::new("KMS", "KMS key").help("Disabling the key closes the repository."),
    ];
    kinds.extend((kind == "KMS_DSSE").then(|| Choice::new(kind, "KMS key (DSSE)")));
    [
        Field::new(ENCRYPTION[0], "Encryption", Control::Radios(kinds)).value(kind),
        Field::text(ENCRYPTION[1], "Key ARN, ID or alias")
            .value(current.and_then(|it| it.kms_key.as_deref()).unwrap_or_default())
            .help("If this is empty, the key `alias/aws/ecr` is used.")
            .blamed_for(&["KmsException", "encryptionConfiguration"])
            .shown_if("if-kms"),
    ]
}

pub(super) fn encryption(form: &Form<'_>) -> EncryptionConfiguration {
    let encryption_type = form.get(ENCRYPTION[0]).to_owned();
    let kms_key = form.optional(ENCRYPTION[1]).filter(|_| encryption_type != "AES256");
    EncryptionConfiguration { encryption_type, kms_key }
}

pub(super) fn describe_encryption(configuration: &EncryptionConfiguration) -> Html {
    if configuration.encryption_type == "AES256" { muted("Default") } else { text("KMS key") }
}

pub(super) fn tags_field(tags: &[Tag]) -> Field {
    let lines: Vec<String> = tags.iter().map(|tag| format!("{} = {}", tag.key, tag.value)).collect();
    Field::new("tags", "Resource tags", Control::Lines(3))
        .value(lines.join("\n"))
        .help("One `key = value` on each line.")
        .blamed_for(&["resourceTags", "tagKeys", "InvalidTagParameterException", "TooManyTagsException"])
}

pub(super) fn parse_tags(lines: &str) -> Vec<Tag> {
    lines.lines().filter(|line| !line.trim().is_empty()).map(parse_tag).collect()
}

pub(super) fn tags(form: &Form<'_>) -> Vec<Tag> {
    parse_tags(form.get("tags"))
}

/// A key may contain `=`, so a sign that follows a space has priority.
fn parse_tag(line: &str) -> Tag {
    let (key, value) = line.split_once(" =").or_else(|| line.split_once('=')).unwrap_or((line, ""));
    Tag { key: key.trim().to_owned(), value: value.trim().to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_is_read_as_it_is_shown_or_typed() {
        let read = ["a=b", " a = b=c ", "a=b = c", "a=b =", "a"]
            .map(parse_tag)
            .map(|tag| format!("{}|{}", tag.key, tag.value));
        assert_eq!(read, ["a|b", "a|b=c", "a=b|c", "a=b|", "a|"]);
    }
}
