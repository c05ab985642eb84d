use std::fmt;

const FAILED: &str = "**failed**";

/// A target for one figure relative to another.
#[derive(Clone, Copy, Debug)]
pub enum Bound {
    /// The minimum ratio of the first figure to the second.
    MinRatio(f64),
    MaxRatio(f64),
    /// The maximum amount by which the first figure may exceed the second, in the row's unit.
    MaxExcess(f64),
}

/// The results of one case: a figure for each server, and whether the targets were met.
pub struct Row {
    case: String,
    unit: &'static str,
    figures: Vec<(String, f64, String)>,
    checks: Vec<String>,
}

#[derive(Default)]
pub struct Table {
    rows: Vec<Row>,
    notes: Vec<String>,
}

/// Returns the median of `values`.
///
/// # Panics
/// If `values` is empty.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len().is_multiple_of(2) { (sorted[middle - 1] + sorted[middle]) / 2.0 } else { sorted[middle] }
}

impl Row {
    pub const fn new(case: String, unit: &'static str) -> Self {
        Self { case, unit, figures: Vec::new(), checks: Vec::new() }
    }

    pub fn figure(&mut self, server: &str, value: f64, decimals: usize, remark: String) {
        let remark = if remark.is_empty() { remark } else { format!(" ({remark})") };
        self.figures.push((server.to_owned(), value, format!("{server} {value:.decimals$}{remark}")));
    }

    /// Records whether the figure of `server` meets `bound` relative to that of `other`. Does nothing if either was not
    /// measured.
    pub fn check_relative(&mut self, server: &str, other: &str, bound: Bound) {
        let Some((own, others)) = self.pair(server, other) else { return };
        let ratio = own / others;
        let (met, text) = match bound {
            Bound::MinRatio(bound) => (ratio >= bound, format!("{ratio:.2} × {other} (≥ {bound})")),
            Bound::MaxRatio(bound) => (ratio <= bound, format!("{ratio:.2} × {other} (≤ {bound})")),
            Bound::MaxExcess(bound) => {
                (own - others <= bound, format!("{other} {:+.1} {} (≤ +{bound})", own - others, self.unit))
            }
        };
        self.check(met, &text);
    }

    /// Records whether the figure of `server` is at most `max`, in the row's unit.
    pub fn check_at_most(&mut self, server: &str, max: f64) {
        if let Some((_, value, _)) = self.figures.iter().find(|(known, ..)| known == server) {
            let met = if *value <= max { "pass" } else { "**miss**" };
            self.checks.push(format!("{met} {value:.2} {} (≤ {max})", self.unit));
        }
    }

    /// Records whether the figure of `server` is at least `min`, in the row's unit.
    pub fn check_at_least(&mut self, server: &str, min: f64) {
        if let Some((_, value, _)) = self.figures.iter().find(|(known, ..)| known == server) {
            let met = if *value >= min { "pass" } else { "**miss**" };
            self.checks.push(format!("{met} {value:.0} {} (≥ {min})", self.unit));
        }
    }

    /// Records whether the target that `text` describes was met.
    pub fn check(&mut self, met: bool, text: &str) {
        self.checks.push(format!("{} {text}", if met { "pass" } else { "**miss**" }));
    }

    /// Records that the measured work itself went wrong. Unlike a missed target, that fails the run.
    pub fn fail(&mut self, reason: &str) {
        self.checks.push(format!("{FAILED} {:.400}", reason.replace(['\n', '|'], " ")));
    }

    pub fn has_missed(&self) -> bool {
        self.checks.iter().any(|check| check.starts_with("**miss**"))
    }

    /// Records the ratio of two figures for information, without a target.
    pub fn compare(&mut self, server: &str, other: &str) {
        if let Some((own, others)) = self.pair(server, other) {
            self.checks.push(format!("for comparison {server} {:.2} × {other}", own / others));
        }
    }

    fn pair(&self, server: &str, other: &str) -> Option<(f64, f64)> {
        let value = |name: &str| self.figures.iter().find(|(known, ..)| known == name).map(|(_, value, _)| *value);
        Some((value(server)?, value(other)?))
    }
}

impl Table {
    /// Adds a row and also prints it immediately, because the full table takes many minutes.
    pub fn add(&mut self, row: Row) {
        println!("{row}");
        self.rows.push(row);
    }

    pub fn has_failed(&self) -> bool {
        self.rows.iter().flat_map(|row| &row.checks).any(|check| check.starts_with(FAILED))
    }

    /// Adds a footnote, unless the table already has it.
    pub fn note(&mut self, note: String) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figures: Vec<_> = self.figures.iter().map(|(_, _, text)| text.as_str()).collect();
        write!(f, "| {} | {} | {} | {} |", self.case, self.unit, figures.join(" · "), self.checks.join(" · "))
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| case | unit | medians | flotilla against the others |\n|---|---|---|---|")?;
        self.rows.iter().try_for_each(|row| writeln!(f, "{row}"))?;
        self.notes.iter().try_for_each(|note| writeln!(f, "\n{note}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_and_even_lengths() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn checks_report_pass_or_miss() {
        let mut row = Row::new("case".into(), "s");
        for (name, value) in [("a", 2.0), ("b", 1.0)] {
            row.figure(name, value, 1, String::new());
        }
        row.check_relative("a", "b", Bound::MinRatio(1.5));
        row.check_relative("a", "b", Bound::MaxRatio(1.5));
        row.check_relative("a", "b", Bound::MaxExcess(5.0));
        row.check_relative("a", "absent", Bound::MaxRatio(1.0));
        assert_eq!(row.checks.len(), 3);
        row.check_at_most("a", 1.0);
        assert!(row.checks[3].starts_with("**miss** 2.00 s"));
        row.check_at_least("a", 2.0);
        assert_eq!(row.checks[4], "pass 2 s (≥ 2)");
        assert!(
            row.checks[0].starts_with("pass 2.00")
                && row.checks[1].starts_with("**miss**")
                && row.checks[2].starts_with("pass")
        );
    }
}
