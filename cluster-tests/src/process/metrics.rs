use std::collections::HashMap;

use crate::Client;

/// A snapshot of a node's `/metrics`.
#[derive(Clone, Debug)]
pub struct Metrics(Vec<(String, f64)>);

impl Metrics {
    /// Fetches the metrics.
    ///
    /// # Panics
    /// If the node does not respond.
    #[track_caller]
    pub fn of(client: &Client) -> Self {
        Self::parse(&client.get("/metrics").text())
    }

    fn parse(text: &str) -> Self {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        Self(
            lines
                .filter_map(|line| line.rsplit_once(' '))
                .filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?)))
                .collect(),
        )
    }

    /// Returns the sum of all series of `name` that have all of `labels`, or `None` if no series matches. Labels are
    /// written as `key="value"`.
    pub fn sum(&self, name: &str, labels: &[&str]) -> Option<f64> {
        let of = |series: &str| {
            let rest = series.strip_prefix(name)?;
            let inside = if rest.is_empty() { "" } else { rest.strip_prefix('{')?.strip_suffix('}')? };
            labels.iter().all(|label| inside.contains(label)).then_some(())
        };
        self.0
            .iter()
            .filter(|(series, _)| of(series).is_some())
            .map(|(_, value)| *value)
            .reduce(|sum, value| sum + value)
    }

    /// Returns the labels and the value of each series of `name` that has labels.
    pub fn series(&self, name: &str) -> impl Iterator<Item = (&str, f64)> {
        self.0.iter().filter_map(move |(series, value)| {
            Some((series.strip_prefix(name)?.strip_prefix('{')?.strip_suffix('}')?, *value))
        })
    }

    /// Returns the rise of each series since an earlier snapshot.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let before: HashMap<_, _> = before.0.iter().map(|(series, value)| (series, *value)).collect();
        let rise = |(series, value): &(String, f64)| (series.clone(), value - before.get(series).unwrap_or(&0.0));
        Self(self.0.iter().map(rise).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_summed_by_name_and_label() {
        let text = "# HELP x\na_total{k=\"1\",l=\"x\"} 2\na_total{k=\"2\"} 3\na_total_b 9\nfree 7\n# EOF\n";
        let metrics = Metrics::parse(text);
        assert_eq!(metrics.sum("a_total", &[]), Some(5.0));
        assert_eq!(metrics.sum("a_total", &["k=\"1\""]), Some(2.0));
        assert_eq!(metrics.sum("free", &[]), Some(7.0));
        assert_eq!(metrics.sum("a_total", &["k=\"3\""]), None);
    }

    #[test]
    fn a_new_series_rises_from_zero() {
        let rise = Metrics::parse("a{k=\"1\"} 5\na{k=\"2\"} 4\n").since(&Metrics::parse("a{k=\"1\"} 2\n"));
        assert_eq!(rise.series("a").collect::<Vec<_>>(), [("k=\"1\"", 3.0), ("k=\"2\"", 4.0)]);
    }
}
