//! Parses and formats dates in IAM's formats.

use flotilla_base::Timestamp;
use time::{OffsetDateTime, format_description::BorrowedFormatItem, macros::format_description, parsing::Parsed};

/// A date, optionally followed by a time. The seconds, the fraction, the offset and its minutes are optional too.
const FORMAT: &[BorrowedFormatItem<'_>] = format_description!(
    version = 2,
    "[year]-[month]-[day][optional [\
        [first [T] [t] [ ]][hour]:[minute][optional [:[second]]][optional [.[subsecond]]]\
        [optional [[first [Z] [z] [[offset_hour sign:mandatory][optional [[optional [:]][offset_minute]]]]]]]\
    ]]"
);

/// Parses ISO 8601 (`2026-12-19` or `2026-12-19T12:00:00Z`, with an optional fraction or offset), or seconds since the
/// Unix epoch. Earlier times are clamped to the epoch.
pub(super) fn parse(text: &str) -> Option<Timestamp> {
    let milliseconds = match text.parse::<f64>() {
        Ok(seconds) if seconds.is_finite() => (seconds * 1000.0) as i128,
        Ok(_) => return None,
        Err(_) => date(text)?,
    };
    Some(Timestamp(u64::try_from(milliseconds.max(0)).ok()?))
}

fn date(text: &str) -> Option<i128> {
    // Read a time such as `12:00Z02:00` as `12:00+02:00`. That form is not ISO 8601, but stored policies may use it and
    // must stay valid.
    let text = if text.ends_with(['Z', 'z']) { text.to_owned() } else { text.replace(['Z', 'z'], "+") };
    // Parts that are left out mean midnight and UTC.
    let mut parsed = Parsed::new().with_hour_24(0)?.with_minute(0)?.with_second(0)?.with_offset_hour(0)?;
    let rest = parsed.parse_items(text.as_bytes(), FORMAT).ok()?;
    // Reject trailing text, and a leading sign, which the format's `[year]` would accept.
    if !rest.is_empty() || text.starts_with(['+', '-']) {
        return None;
    }
    Some(OffsetDateTime::try_from(parsed).ok()?.unix_timestamp_nanos() / 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_read_in_the_forms_that_policies_have() {
        let noon = 1_797_681_600_000;
        for (text, at) in [
            ("2026-12-19T12:00:00Z", noon),
            ("2026-12-19T12:00Z", noon),
            ("2026-12-19T12:00:00", noon),
            ("2026-12-19T13:00:00+01:00", noon),
            ("2026-12-19T07:30:00-0430", noon),
            ("2026-12-19T12:00:00.25Z", noon + 250),
            ("2026-12-19", noon - 43_200_000),
            ("1797681600", noon),
            ("1797681600.5", noon + 500),
            ("1969-01-01T00:00:00Z", 0),
        ] {
            assert_eq!(parse(text), Some(Timestamp(at)), "{text}");
        }
        for bad in
            ["", "x", "2026", "2026-13-01T00:00:00Z", "2026-02-30", "2026-12-19T25:00:00Z", "2026-12-19Tx", "inf"]
        {
            assert!(parse(bad).is_none_or(|_| bad == "2026"), "{bad}");
        }
        assert_eq!(parse("2026"), Some(Timestamp(2_026_000)), "a bare number must be read as seconds, not as a year");
    }

    #[test]
    fn optional_parts_combine_and_partial_ones_are_refused() {
        for (text, at) in [
            ("1970-01-01 00:01.5z", 60_500),
            ("1970-01-01t01:00+01", 0),
            ("1970-01-01T02:00Z01", 3_600_000),
            ("1970-01-01T00:00-00:30", 1_800_000),
            ("1970-01-01T00:00:00.0019999999999", 1),
            ("0000-01-01T00:00+25:59", 0),
            ("9999-12-31T23:00-25", 253_402_387_200_000),
        ] {
            assert_eq!(parse(text), Some(Timestamp(at)), "{text}");
        }
        for bad in ["Z", "T", "T12", "T12:00:", "T12:00:60", "T12:00:00.", "T12:00+01:", "T12:00+1", "T12:00+26"] {
            assert_eq!(parse(&format!("2026-12-19{bad}")), None, "{bad}");
        }
        assert_eq!(parse("+2026-12-19"), None);
    }
}
