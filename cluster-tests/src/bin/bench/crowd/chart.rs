//! Draws the time of a crowd against its size, as an SVG file. The points are kept in a JSON file beside it, so that
//! cases that are run separately add up to one chart. A new measurement replaces its earlier point.

use std::{collections::BTreeMap, fs};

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
}

/// The time for each number of nodes, by the label of the curve.
type Points = BTreeMap<String, BTreeMap<u32, f64>>;

impl Curve {
    const ALL: [Self; 3] = [Self::Nginx, Self::Cold, Self::OwnersOnly];

    const fn label(self) -> &'static str {
        match self {
            Self::Nginx => "one nginx",
            Self::Cold => "Flotilla, cold blob",
            Self::OwnersOnly => "Flotilla, blob on its owners only",
        }
    }

    /// Returns the colour, the dash pattern, and the vertical distance from a point to its value, if that is shown. The
    /// two curves of Flotilla lie too close together to show the values of both.
    const fn style(self) -> (&'static str, &'static str, Option<f64>) {
        match self {
            Self::Nginx => ("#d1620a", "none", Some(-14.0)),
            Self::Cold => ("#2f81f7", "none", Some(20.0)),
            Self::OwnersOnly => ("#2a9d55", "5 5", None),
        }
    }
}

/// Stores one point, and draws the chart again.
pub fn record(scale: Scale, curve: Curve, nodes: usize, time: f64, table: &mut Table) {
    let [json, svg] = ["json", "svg"].map(|extension| output_folder().join(scale.name).with_extension(extension));
    let mut points: Points =
        fs::read(&json).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
    points.entry(curve.label().to_owned()).or_default().insert(nodes as u32, time);
    fs::write(&json, serde_json::to_vec_pretty(&points).expect("numbers encode")).expect("a file for the points");
    fs::write(&svg, draw(&points)).expect("a file for the chart");
    table.note(format!("The chart is {}. It shows the latest figure for each point.", svg.display()));
}

/// Returns the chart. Both axes are logarithmic.
fn draw(points: &Points) -> String {
    let all = || points.values().flatten();
    let max_nodes = all().map(|(nodes, _)| *nodes).fold(4, u32::max);
    let max_time = all().map(|(_, time)| *time).fold(2.0, f64::max);
    let x = |nodes: u32| LEFT + 30.0 + (RIGHT - LEFT - 60.0) * f64::from(nodes).log2() / f64::from(max_nodes).log2();
    // The axis starts at one half, which leaves room for the values below the lowest curve.
    let y = |time: f64| BOTTOM - (BOTTOM - TOP) * (time.log2() + 1.0) / (max_time.log2() + 1.0);
    let time_label = text(-(TOP + BOTTOM) / 2.0, 16.0, "middle", GREY, "time ÷ the time of one link");
    let mut svg = vec![
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 640 350" width="640" height="350""#.to_owned(),
        r#"font-family="sans-serif" font-size="13">"#.to_owned(),
        "<title>Time of the slowest pull against the number of nodes that pull at once</title>".to_owned(),
        text((LEFT + RIGHT) / 2.0, BOTTOM + 40.0, "middle", GREY, "nodes that pull at once"),
        format!(r#"<g transform="rotate(-90)">{time_label}</g>"#),
    ];
    for time in (0..).map(|power| 2_f64.powi(power)).take_while(|time| *time <= max_time) {
        svg.push(format!(r#"<path d="M{LEFT} {:.1}H{RIGHT}" stroke="{GREY}" stroke-opacity="0.3"/>"#, y(time)));
        svg.push(text(LEFT - 8.0, y(time) + 4.0, "end", GREY, &time.to_string()));
    }
    for nodes in all().map(|(nodes, _)| *nodes).collect::<std::collections::BTreeSet<_>>() {
        svg.push(text(x(nodes), BOTTOM + 16.0, "middle", GREY, &nodes.to_string()));
    }
    for (row, curve) in (0..).zip(Curve::ALL) {
        let Some(times) = points.get(curve.label()) else { continue };
        let ((colour, dashes, value_offset), legend) = (curve.style(), TOP + 20.0 + 19.0 * f64::from(row));
        let corners: Vec<_> = times.iter().map(|(nodes, time)| format!("{:.1} {:.1}", x(*nodes), y(*time))).collect();
        // The path also draws the curve's sample in the legend.
        let path = format!("M{} {legend}h25M{}", LEFT + 10.0, corners.join("L"));
        svg.push(format!(
            r#"<path d="{path}" fill="none" stroke="{colour}" stroke-width="2.5" stroke-dasharray="{dashes}"/>"#
        ));
        svg.push(text(LEFT + 42.0, legend + 4.0, "start", colour, curve.label()));
        for (nodes, time) in times {
            svg.push(format!(r#"<circle cx="{:.1}" cy="{:.1}" r="3.5" fill="{colour}"/>"#, x(*nodes), y(*time)));
            let value = if *time < 10.0 { format!("{time:.2}") } else { format!("{time:.0}") };
            svg.extend(value_offset.map(|offset| text(x(*nodes), y(*time) + offset, "middle", colour, &value)));
        }
    }
    svg.join("\n") + "\n</svg>\n"
}

fn text(x: f64, y: f64, anchor: &str, colour: &str, content: &str) -> String {
    format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{colour}">{content}</text>"#)
}
