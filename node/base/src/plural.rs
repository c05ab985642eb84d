//! Numbers with their nouns, for messages.

/// Formats a number with its noun: `1 image`, `2 repositories`. The noun must form its plural with `s` or `ies`.
pub fn count(n: u64, noun: &str) -> String {
    match (n, noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u']))) {
        (1, _) => format!("1 {noun}"),
        (_, Some(stem)) => format!("{n} {stem}ies"),
        (_, None) => format!("{n} {noun}s"),
    }
}

/// Like [`count`], followed by the form of a verb that agrees with it: `1 blob is`, `2 blobs are`.
pub fn count_with(n: u64, noun: &str, singular: &str, plural: &str) -> String {
    format!("{} {}", count(n, noun), if n == 1 { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nouns_and_verbs_agree_with_their_number() {
        let counted = [count(0, "image"), count(1, "copy"), count(2, "copy"), count(2, "key")];
        assert_eq!(counted, ["0 images", "1 copy", "2 copies", "2 keys"]);
        assert_eq!([1, 2].map(|n| count_with(n, "blob", "is", "are")), ["1 blob is", "2 blobs are"]);
    }
}
