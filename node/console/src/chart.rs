//! Bar charts, as SVG. Positions are percentages, so that a chart fits any width without stretching its text.

use askama::Template;
use flotilla_base::Timestamp;

use crate::html::Html;

/// One figure with its history.
pub(crate) struct Chart<'a> {
    pub(crate) title: &'a str,
    /// The figure for the whole time.
    pub(crate) total: String,
    pub(crate) note: String,
    /// The start of each period, with its value if it has one.
    pub(crate) values: Vec<(Timestamp, Option<u64>)>,
    /// The top of the scale, unless a value is higher.
    pub(crate) least_top: u64,
    pub(crate) format: fn(u64) -> String,
}

#[derive(Template)]
#[template(path = "chart.html")]
struct Drawing<'a> {
    chart: &'a Chart<'a>,
    top: String,
    since: String,
    bar_width: String,
    bars: Vec<Bar>,
}

struct Bar {
    x: String,
    y: String,
    height: String,
    label: String,
}

impl Chart<'_> {
    pub(crate) fn draw(&self) -> Html {
        let top = self.values.iter().filter_map(|(_, value)| *value).fold(self.least_top.max(1), u64::max);
        let step = 100.0 / self.values.len().max(1) as f64;
        let percent = |value: f64| format!("{value:.2}%");
        let bars = self.values.iter().enumerate().filter_map(|(at, (start, value))| {
            let value = value.filter(|value| *value > 0)?;
            // Even the smallest value stays visible.
            let height = (value as f64 / top as f64 * 100.0).max(2.0);
            let label = format!("{}: {}", minute(*start), (self.format)(value));
            Some(Bar {
                x: percent((at as f64 + 0.15) * step),
                y: percent(100.0 - height),
                height: percent(height),
                label,
            })
        });
        Html::of(&Drawing {
            chart: self,
            top: (self.format)(top),
            since: self.values.first().map(|(start, _)| minute(*start)).unwrap_or_default(),
            bar_width: percent(step * 0.7),
            bars: bars.collect(),
        })
    }
}

fn minute(time: Timestamp) -> String {
    time.to_rfc3339().replace('T', " ").chars().take("2026-01-01 00:00".len()).collect::<String>() + " UTC"
}
