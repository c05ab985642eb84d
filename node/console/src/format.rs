//! Formats numbers, times and names for people.

use flotilla_base::ByteLen;

pub(crate) fn bytes(bytes: u64) -> String {
    ByteLen(bytes).to_string()
}

/// Formats a number with commas between thousands.
pub(crate) fn number(number: u64) -> String {
    if number < 1_000 { number.to_string() } else { format!("{},{:03}", self::number(number / 1_000), number % 1_000) }
}

/// Formats thousandths as a percentage.
pub(crate) fn percent(permille: u64) -> String {
    format!("{}%", permille as f64 / 10.0)
}

/// Formats a number with its noun, which must form its plural with `s` or `ies`.
pub(crate) fn count(count: u64, noun: &str) -> String {
    match (count, noun.strip_suffix('y').filter(|stem| !stem.ends_with('a'))) {
        (1, _) => format!("1 {noun}"),
        (_, Some(stem)) => format!("{} {stem}ies", number(count)),
        (_, None) => format!("{} {noun}s", number(count)),
    }
}

/// Formats a duration in the largest unit that fits at least once, rounding down.
pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        0..60 => count(seconds, "second"),
        60..3_600 => count(seconds / 60, "minute"),
        3_600..86_400 => count(seconds / 3_600, "hour"),
        _ => count(seconds / 86_400, "day"),
    }
}

/// Returns the algorithm and the first twelve digits of a digest.
pub(crate) fn short_digest(digest: &str) -> &str {
    digest.find(':').and_then(|colon| digest.get(..colon + 13)).unwrap_or(digest)
}

/// Returns the last part of a principal's ARN, such as `root` or `user/ci`.
pub(crate) fn principal_name(arn: &str) -> &str {
    arn.rsplit(':').next().unwrap_or(arn)
}

/// Turns a constant of the API, such as `IN_PROGRESS`, into words, such as `In progress`.
pub(crate) fn words(constant: &str) -> String {
    capitalized(&constant.to_lowercase().replace('_', " "))
}

/// Starts a message with a capital letter and ends it with a full stop.
pub(crate) fn sentence(message: &str) -> String {
    let message = message.trim();
    capitalized(message) + if message.is_empty() || message.ends_with(['.', '?']) { "" } else { "." }
}

fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_separators_and_plurals() {
        let counted = [count(1, "copy"), count(1_002_030, "repository"), count(0, "node"), duration(200_000)];
        assert_eq!(counted, ["1 copy", "1,002,030 repositories", "0 nodes", "2 days"]);
    }
}
