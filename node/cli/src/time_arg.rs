//! Parses times and durations in command-line arguments, such as `90d` or an RFC 3339 timestamp.

use std::time::Duration;

use flotilla_base::Timestamp;

use crate::error::CliError;

const UNITS: [(char, u64); 5] = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400), ('w', 7 * 86_400)];

/// Parses a duration after `now`, such as `90d`, or an RFC 3339 timestamp.
pub(crate) fn parse(text: &str, now: Timestamp) -> Result<Timestamp, CliError> {
    let instant = from_now(text, now).or_else(|| Timestamp::from_rfc3339(text));
    instant.ok_or_else(|| {
        CliError::Usage(format!(
            "'{text}' is not a time: write 90d, 12h or 30m, or a date such as 2027-01-31T12:00:00Z"
        ))
    })
}

/// Parses a time in the past. `text` is either an RFC 3339 timestamp or an age: `1h` means one hour before `now`.
pub(crate) fn ago(text: &str, now: Timestamp) -> Result<Timestamp, CliError> {
    let before = seconds(text).map(|seconds| Timestamp(now.0.saturating_sub(seconds.saturating_mul(1000))));
    before.or_else(|| Timestamp::from_rfc3339(text)).ok_or_else(|| {
        CliError::Usage(format!("'{text}' is not a time: write 1h, 30m or 7d, or a date such as 2027-01-31T12:00:00Z"))
    })
}

/// Parses a duration such as `30m` into seconds.
pub(crate) fn span(text: &str) -> Result<u64, CliError> {
    seconds(text).ok_or_else(|| CliError::Usage(format!("'{text}' is not a time: write 30m, 12h or 7d")))
}

/// Parses a duration such as `12h`, or a bare number of seconds.
pub(crate) fn in_seconds(text: &str) -> Result<u64, CliError> {
    text.strip_suffix('s').unwrap_or(text).parse().or_else(|_| span(text))
}

/// Parses whole days: `14d`, `2w`, or a bare number.
pub(crate) fn in_days(text: &str) -> Result<u32, &'static str> {
    let whole = seconds(text).filter(|seconds| seconds.is_multiple_of(86_400)).map(|seconds| seconds / 86_400);
    let days = whole.and_then(|days| u32::try_from(days).ok()).or_else(|| text.parse().ok());
    days.filter(|days| *days > 0).ok_or("write whole days, such as 14d or 2w")
}

fn from_now(text: &str, now: Timestamp) -> Option<Timestamp> {
    Some(now.plus(Duration::from_secs(seconds(text)?)))
}

fn seconds(text: &str) -> Option<u64> {
    let unit = text.chars().next_back()?;
    let (_, seconds) = UNITS.into_iter().find(|(letter, _)| *letter == unit)?;
    let count: u32 = text.strip_suffix(unit)?.parse().ok().filter(|count| *count > 0)?;
    u64::from(count).checked_mul(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_keeps_the_unit_of_its_flag() {
        assert_eq!(["0", "90", "2m", "x"].map(|text| in_seconds(text).ok()), [Some(0), Some(90), Some(120), None]);
        assert_eq!(["14", "2w", "36h", "0"].map(|text| in_days(text).ok()), [Some(14), Some(14), None, None]);
    }

    #[test]
    fn ago_parses_durations_and_dates_in_the_past() {
        let now = Timestamp(10_000_000);
        assert_eq!(ago("1h", now).unwrap(), Timestamp(6_400_000));
        assert_eq!(ago("1w", now).unwrap(), Timestamp(0));
        assert_eq!(ago("1970-01-01T00:00:01Z", now).unwrap(), Timestamp(1000));
        assert_eq!(ago("yesterday", now).unwrap_err().code(), 2);
    }

    #[test]
    fn durations_and_rfc_3339_dates_are_parsed() {
        let now = Timestamp(1_000_000);
        for (text, ms) in [
            ("90d", 1_000_000 + 90 * 86_400_000),
            ("1w", 1_000_000 + 7 * 86_400_000),
            ("12h", 1_000_000 + 12 * 3_600_000),
            ("30m", 1_000_000 + 1_800_000),
            ("5s", 1_005_000),
            ("1970-01-01T00:00:00Z", 0),
            ("2000-02-29T00:00:00Z", 951_782_400_000),
            ("2026-11-22T18:58:30Z", 1_795_373_910_000),
            ("2026-11-22T19:58:30.25+01:00", 1_795_373_910_250),
            ("2100-03-01T00:00:00Z", 4_107_542_400_000),
        ] {
            assert_eq!(parse(text, now).unwrap(), Timestamp(ms), "{text}");
        }
        for bad in [
            "",
            "d",
            "0d",
            "-1d",
            "90",
            "90 days",
            "tomorrow",
            "2027-02-29T00:00:00Z",
            "2027-13-01T00:00:00Z",
            "2027-01-01",
            "2027-01-01T24:00:00Z",
            "2027-01-01T00:00:00",
            "1969-12-31T23:59:59Z",
            "é",
        ] {
            assert_eq!(parse(bad, now).unwrap_err().code(), 2, "{bad}");
        }
    }
}
