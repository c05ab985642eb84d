//! Draws the time of a crowd against its size, as an SVG file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use super::{Scale, output_folder};
use crate::table::Table;

/// The edges of the plot area, in pixels.
const LEFT: f64 = 60.0;
const RIGHT: f64 = 610.0;
const TOP: f64 = 30.0;
const BOTTOM: f64 = 300.0;
/// The colour of the text and the grid. Like the curves' colours, it is readable on both light and dark pages.
const GREY: &str = "#777f89";

#[derive(Clone, Copy)]
pub enum Curve {
    Nginx,
    Cold,
    OwnersOnly,
    WithoutAgents,
    Libtorrent,
    WithAgents,
}

struct Chart {
    /// The word for the members of the crowd.
    askers: &'static str,
    time_axis: &'static str,
    curves: &'static [Curve],
}

const NODES: Chart = Chart {
    askers: "nodes",
    time_axis: "time ÷ the time of one link",
    curves: &[Curve::Nginx, Curve::Cold, Curve::OwnersOnly],
};
const AGENTS: Chart = Chart {
    askers: "machines",
    time_axis: "slowest pull ÷ the time of its own link",
    curves: &[Curve::WithoutAgents, Curve::Libtorrent, Curve::WithAgents],
};

/// The time for each size of the crowd, by the label of the curve.
pub type Points = BTreeMap<String, BTreeMap<u32, f64>>;

impl Curve {
    pub fn add_point(self, points: &mut Points, askers: usize, time: f64) {
        points.entry(self.label().to_owned()).or_default().insert(askers as u32, time);
    }

    pub const fn label(self) -> &'static str {
        match self {
            Self::Nginx => "one nginx",
            Self::Cold => "Flotilla, cold blob",
            Self::OwnersOnly => "Flotilla, blob on its owners only",
            Self::WithoutAgents => "no agents",
            Self::Libtorrent => "libtorrent",
            Self::WithAgents => "agents",
        }
    }

    /// Returns the colour, the dash pattern, and the vertical distance from a point to its value, if that is shown. The
    /// two curves of pulling nodes lie too close together to show the values of both.
    const fn style(self) -> (&'static str, &'static str, Option<f64>) {
        match self {
            Self::Nginx | Self::WithoutAgents => ("#d1620a", "none", Some(-14.0)),
            Self::Cold | Self::WithAgents => ("#2f81f7", "none", Some(20.0)),
            Self::OwnersOnly => ("#2a9d55", "5 5", None),
            Self::Libtorrent => ("#2a9d55", "5 5", Some(-8.0)),
        }
    }
}

/// Draws the chart of the agents from the points of one run, whose set-up `caption` names.
pub fn draw_agents(scale: Scale, caption: &str, points: &Points, table: &mut Table) {
    let svg = output_folder().join(format!("agents{}.svg", scale.chart_suffix));
    fs::write(&svg, draw(&AGENTS, Some(caption), points)).expect("a file for the chart");
    table.note(format!("The chart is {}.", svg.display()));
}

/// Stores one point, and draws the chart of pulling nodes again. The points are kept in a JSON file beside it, so that
/// cases that are run separately add up to one chart. A new measurement replaces its earlier point.
pub fn record(scale: Scale, curve: Curve, askers: usize, time: f64, table: &mut Table) {
    let stem = output_folder().join(format!("crowd{}", scale.chart_suffix));
    let [json, svg] = ["json", "svg"].map(|extension| stem.with_extension(extension));
    let mut points: Points =
        fs::read(&json).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
    curve.add_point(&mut points, askers, time);
    fs::write(&json, serde_json::to_vec_pretty(&points).expect("numbers encode")).expect("a file for the points");
    fs::write(&svg, draw(&NODES, None, &points)).expect("a file for the chart");
    table.note(format!("The chart is {}. It shows the latest figure for each point.", svg.display()));
}

/// Returns the chart. Both axes are logarithmic.
fn draw(Chart { askers, time_axis, curves }: &Chart, caption: Option<&str>, points: &Points) -> String {
    let all = || points.values().flatten();
    let sizes: BTreeSet<u32> = all().map(|(size, _)| *size).collect();
    let min_size = sizes.first().copied().unwrap_or(1);
    let max_size = sizes.iter().copied().fold(4 * min_size, u32::max);
    let doublings = |size: u32| (f64::from(size) / f64::from(min_size)).log2();
    let max_time = all().map(|(_, time)| *time).fold(2.0, f64::max);
    let x = |size: u32| LEFT + 30.0 + (RIGHT - LEFT - 60.0) * doublings(size) / doublings(max_size);
    // The axis starts at one half, which leaves room for the values below the lowest curve.
    let y = |time: f64| BOTTOM - (BOTTOM - TOP) * (time.log2() + 1.0) / (max_time.log2() + 1.0);
    let time_label = text(-(TOP + BOTTOM) / 2.0, 16.0, "middle", GREY, time_axis);
    let height = if caption.is_some() { 375 } else { 350 };
    let mut svg = vec![
        format!(r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 640 {height}" width="640" height="{height}""#),
        r#"font-family="sans-serif" font-size="13">"#.to_owned(),
        format!("<title>Time of the slowest pull against the number of {askers} that pull at once</title>"),
        text((LEFT + RIGHT) / 2.0, BOTTOM + 40.0, "middle", GREY, &format!("{askers} that pull at once")),
        format!(r#"<g transform="rotate(-90)">{time_label}</g>"#),
    ];
    svg.extend(caption.map(|caption| text((LEFT + RIGHT) / 2.0, BOTTOM + 64.0, "middle", GREY, caption)));
    for time in (0..).map(|power| 2_f64.powi(power)).take_while(|time| *time <= max_time) {
        svg.push(format!(r#"<path d="M{LEFT} {:.1}H{RIGHT}" stroke="{GREY}" stroke-opacity="0.3"/>"#, y(time)));
        svg.push(text(LEFT - 8.0, y(time) + 4.0, "end", GREY, &time.to_string()));
    }
    for size in sizes {
        svg.push(text(x(size), BOTTOM + 16.0, "middle", GREY, &size.to_string()));
    }
    for (row, curve) in (0..).zip(*curves) {
        let Some(times) = points.get(curve.label()) else { continue };
        let ((colour, dashes, value_offset), legend) = (curve.style(), TOP + 20.0 + 19.0 * f64::from(row));
        let corners: Vec<_> = times.iter().map(|(size, time)| format!("{:.1} {:.1}", x(*size), y(*time))).collect();
        // The path also draws the curve's sample in the legend.
        let path = format!("M{} {legend}h25M{}", LEFT + 10.0, corners.join("L"));
        svg.push(format!(
            r#"<path d="{path}" fill="none" stroke="{colour}" stroke-width="2.5" stroke-dasharray="{dashes}"/>"#
        ));
        svg.push(text(LEFT + 42.0, legend + 4.0, "start", colour, curve.label()));
        for (size, time) in times {
            svg.push(format!(r#"<circle cx="{:.1}" cy="{:.1}" r="3.5" fill="{colour}"/>"#, x(*size), y(*time)));
            let value = if *time < 10.0 { format!("{time:.2}") } else { format!("{time:.0}") };
            svg.extend(value_offset.map(|offset| text(x(*size), y(*time) + offset, "middle", colour, &value)));
        }
    }
    svg.join("\n") + "\n</svg>\n"
}

fn text(x: f64, y: f64, anchor: &str, colour: &str, content: &str) -> String {
    format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{colour}">{content}</text>"#)
}
