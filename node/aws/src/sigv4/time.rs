use flotilla_base::Timestamp;
use time::{UtcDateTime, macros::format_description};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The start of 9999-12-31.
const LAST_DAY_MS: u64 = 253_402_214_400_000;

/// Parses `YYYYMMDDTHHMMSSZ`, the format of `x-amz-date`. Returns `None` for other formats, invalid dates and years
/// before 1970.
pub(crate) fn parse(text: &str) -> Option<Timestamp> {
    // Reject a leading sign, which the format's `[year]` would accept.
    if !text.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let at = UtcDateTime::parse(text, format_description!("[year][month][day]T[hour][minute][second]Z")).ok()?;
    u64::try_from(at.unix_timestamp() * 1000).ok().map(Timestamp)
}

/// Formats a time as `YYYYMMDDTHHMMSSZ`. The year is capped at 9999.
pub(crate) fn format(time: Timestamp) -> String {
    clamp(time).to_rfc3339().replace(['-', ':'], "")
}

/// Moves an instant after the year 9999 to that year's last day, because AWS's formats have four digits for the year.
pub(crate) fn clamp(time: Timestamp) -> Timestamp {
    Timestamp(time.0.min(LAST_DAY_MS + time.0 % DAY_MS))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn known_instants() {
        for (text, ms) in [
            ("19700101T000000Z", 0),
            ("20150830T123600Z", 1_440_938_160_000),
            ("20000229T235959Z", 951_868_799_000),
            ("20261122T185830Z", 1_795_373_910_000),
        ] {
            assert_eq!(parse(text), Some(Timestamp(ms)), "{text}");
            assert_eq!(format(Timestamp(ms)), text);
        }
    }

    #[test]
    fn other_forms_and_days_that_do_not_exist_are_refused() {
        for bad in [
            "",
            "20150830",
            "2015-08-30T12:36:00Z",
            "20150230T000000Z",
            "21000229T000000Z",
            "20151301T000000Z",
            "20150001T000000Z",
            "20150100T000000Z",
            "20150830T240000Z",
            "20150830T126000Z",
            "19691231T235959Z",
            "20150830T123600z",
            "2015083éT123600Z",
            "+0150830T123600Z",
            "+20150830T123600Z",
            "20161231T235960Z",
            "20150830T123600Z ",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn years_end_at_9999() {
        assert_eq!(format(Timestamp(LAST_DAY_MS + DAY_MS - 1)), "99991231T235959Z");
        assert_eq!(format(Timestamp(u64::MAX)), "99991231T142551Z");
    }

    proptest! {
        #[test]
        fn timestamps_round_trip(seconds in 0u64..253_402_300_800) {
            let time = Timestamp(seconds * 1000);
            prop_assert_eq!(parse(&format(time)), Some(time));
        }

        #[test]
        fn no_instant_panics(ms in any::<u64>()) {
            let _ = format(Timestamp(ms));
        }
    }
}
