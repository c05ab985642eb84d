//! Formats text output: tables, name-value lists, durations and digests.

pub(crate) mod progress;
pub(crate) mod terminal;

use comfy_table::{CellAlignment, Table, presets};
use flotilla_base::{Timestamp, terminal::is_control};

pub(crate) const SHORT_DIGEST_DIGITS: usize = 12;
const MINUTE_S: u64 = 60;
const HOUR_S: u64 = 60 * MINUTE_S;
const DAY_S: u64 = 24 * HOUR_S;

/// Formats a table without borders and with two spaces between columns, which is easy to read and to parse with `awk`.
pub fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    table.add_rows(rows.into_iter().map(|row| row.map(|cell| plain(&cell))));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2)).set_cell_alignment(CellAlignment::Left);
    }
    table.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// Formats aligned `name  value` lines. Entries without a value are omitted.
pub fn facts<'a>(facts: impl IntoIterator<Item = (&'a str, Option<String>)>) -> String {
    let facts: Vec<(&str, String)> = facts.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    let width = facts.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
    facts.iter().map(|(name, value)| format!("{name:width$}  {}\n", plain(value))).collect()
}

/// Replaces control characters, also tabs and line breaks, so that text from a server stays in its line and column.
pub(crate) fn plain(text: &str) -> String {
    text.chars().map(|c| if is_control(c) { '\u{fffd}' } else { c }).collect()
}

/// Replaces control characters like [`plain`], but keeps line breaks.
pub(crate) fn plain_lines(text: &str) -> String {
    text.lines().map(plain).collect::<Vec<_>>().join("\n")
}

/// Formats the time since `then_s` (seconds since the Unix epoch), such as `12s`, `5m`, `3h` or `9d`.
pub fn age(then_s: f64, now: Timestamp) -> String {
    // A future time or NaN yields an age of zero.
    duration((now.seconds() - then_s).max(0.0) as u64)
}

/// Formats a duration in the largest unit that fits at least once, rounding down.
pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        s if s >= DAY_S => format!("{}d", s / DAY_S),
        s if s >= HOUR_S => format!("{}h", s / HOUR_S),
        s if s >= MINUTE_S => format!("{}m", s / MINUTE_S),
        s => format!("{s}s"),
    }
}

/// Shortens a digest for display. Commands accept the result, but registries do not.
pub(crate) fn short_digest(digest: &str) -> String {
    match digest.split_once(':') {
        Some((algorithm, hex)) => format!("{algorithm}:{}", hex.chars().take(SHORT_DIGEST_DIGITS).collect::<String>()),
        None => digest.to_owned(),
    }
}

pub(crate) fn yes_no(flag: bool) -> String {
    if flag { "yes" } else { "no" }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_align_and_end_without_spaces() {
        let text = table(["A", "LONGER"], [["x".into(), "y".into()], ["wide cell".into(), "\u{1b}[2J".into()]]);
        assert_eq!(text, "A          LONGER\nx          y\nwide cell  \u{fffd}[2J\n");
        assert_eq!(table(["A"], []), "A\n");
    }

    #[test]
    fn missing_values_are_omitted() {
        assert_eq!(facts([("a", Some("1".into())), ("bcd", None), ("ef", Some("2".into()))]), "a   1\nef  2\n");
    }

    #[test]
    fn ages_use_one_unit() {
        let now = Timestamp(1_000_000_000);
        for (then, text) in [
            (1_000_000.0, "0s"),
            (999_941.0, "59s"),
            (999_940.0, "1m"),
            (996_400.0, "1h"),
            (913_600.0, "1d"),
            (2e9, "0s"),
            (f64::NAN, "0s"),
            (f64::NEG_INFINITY, "213503982334601d"),
        ] {
            assert_eq!(age(then, now), text, "{then}");
        }
    }
}
