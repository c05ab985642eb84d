//! Formats and parses timestamps as RFC 3339.

use std::time::Duration;

use time::{Date, UtcDateTime, macros::format_description};

use crate::Timestamp;

/// The Gregorian calendar repeats every 400 years, which is this many milliseconds.
const CYCLE_MS: u64 = 146_097 * 86_400_000;

impl Timestamp {
    /// Formats the time as `2026-11-22T18:58:30Z`, dropping fractions of a second.
    pub fn to_rfc3339(self) -> String {
        format!("{}Z", self.seconds_text())
    }

    /// Formats the time as `2026-11-22T18:58:30.123Z`. Strings of this form sort chronologically.
    pub fn to_rfc3339_ms(self) -> String {
        format!("{}.{:03}Z", self.seconds_text(), self.0 % 1000)
    }

    /// Parses an RFC 3339 time that ends in `Z` or an offset such as `+01:00`. An optional fraction is truncated to
    /// milliseconds. Returns `None` for other formats, invalid dates, and times before 1970.
    pub fn from_rfc3339(text: &str) -> Option<Self> {
        // Parse by hand, because the `time` crate's RFC 3339 parser has two problems. It accepts any character between
        // date and time, and it rejects most leap seconds.
        let (date, time) = text.split_once(['T', 't', ' '])?;
        if !date.starts_with(|c: char| c.is_ascii_digit()) {
            return None;
        }
        let date = Date::parse(date, format_description!("[year]-[month]-[day]")).ok()?;
        let (time, zone) = time.split_at(time.find(['Z', 'z', '+', '-'])?);
        let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
        let mut time = time.splitn(3, ':');
        let (hour, minute, second) = (number(time.next()?, 2)?, number(time.next()?, 2)?, number(time.next()?, 2)?);
        let ms = number(fraction, fraction.len()).map(|_| number(&format!("{fraction:0<3.3}"), 3))??;
        if date.year() < 1970 || hour > 23 || minute > 59 || second > 60 {
            return None;
        }
        let seconds = date.midnight().as_utc().unix_timestamp() + hour * 3600 + minute * 60 + second - offset(zone)?;
        Some(Self(u64::try_from(seconds * 1000 + ms).ok()?))
    }

    fn seconds_text(self) -> String {
        // The `time` crate supports years only up to 9999, but a `Timestamp` can be later. So convert only the position
        // within the 400-year calendar cycle, and add the full cycles to the year.
        let at = UtcDateTime::UNIX_EPOCH + Duration::from_millis(self.0 % CYCLE_MS);
        let year = u64::from(at.year().unsigned_abs()) + self.0 / CYCLE_MS * 400;
        let (month, day, (hour, minute, second)) = (u8::from(at.month()), at.day(), at.as_hms());
        format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}")
    }
}

/// Parses a time zone suffix into seconds ahead of UTC.
fn offset(zone: &str) -> Option<i64> {
    if matches!(zone, "Z" | "z") {
        return Some(0);
    }
    let (hours, minutes) = zone.get(1..)?.split_once(':')?;
    let seconds = number(hours, 2)? * 3600 + number(minutes, 2)? * 60;
    Some(if zone.starts_with('-') { -seconds } else { seconds })
}

fn number(text: &str, digits: usize) -> Option<i64> {
    let fits = text.len() == digits && (1..=18).contains(&digits) && text.bytes().all(|c| c.is_ascii_digit());
    if fits { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc_3339_dates_are_formatted_and_parsed() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_795_373_910, "2026-11-22T18:58:30Z"),
            (4_107_542_399, "2100-02-28T23:59:59Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            let at = Timestamp(seconds * 1000);
            assert_eq!((at.to_rfc3339().as_str(), Timestamp::from_rfc3339(text)), (text, Some(at)));
        }
        let at = Timestamp(1_795_373_910_025);
        assert_eq!(at.to_rfc3339_ms(), "2026-11-22T18:58:30.025Z");
        for text in ["2026-11-22T18:58:30.025Z", "2026-11-22T19:58:30.0259+01:00", "2026-11-22 13:28:30.025-05:30"] {
            assert_eq!(Timestamp::from_rfc3339(text), Some(at), "{text}");
        }
        assert!(!Timestamp(u64::MAX).to_rfc3339_ms().is_empty());
    }

    #[test]
    fn years_after_9999_are_written() {
        assert_eq!(Timestamp(253_402_300_799_999).to_rfc3339_ms(), "9999-12-31T23:59:59.999Z");
        assert_eq!(Timestamp(253_402_300_800_000).to_rfc3339(), "10000-01-01T00:00:00Z");
        assert_eq!(Timestamp(u64::MAX).to_rfc3339_ms(), "584556019-04-03T14:25:51.615Z");
    }

    #[test]
    fn leap_seconds_and_offsets_carry_over() {
        assert_eq!(Timestamp::from_rfc3339("1970-01-01t00:00:60z"), Some(Timestamp(60_000)));
        assert_eq!(Timestamp::from_rfc3339("9999-12-31T23:00:00-01:00"), Some(Timestamp(253_402_300_800_000)));
    }

    #[test]
    fn invalid_dates_are_rejected() {
        for bad in [
            "",
            "2027-02-29T00:00:00Z",
            "2027-13-01T00:00:00Z",
            "2027-00-01T00:00:00Z",
            "2027-01-32T00:00:00Z",
            "2027-01-01",
            "2027-01-01T24:00:00Z",
            "2027-01-01T00:00:00",
            "2027-01-01T00:00:00.Z",
            "2027-01-01T00:00:00+1",
            "1969-12-31T23:59:59Z",
            "1970-01-01T00:00:00+00:01",
            "+2027-01-01T00:00:00Z",
            "10000-01-01T00:00:00Z",
            "2027-01-01_00:00:00Z",
            "é",
        ] {
            assert_eq!(Timestamp::from_rfc3339(bad), None, "{bad}");
        }
    }
}
