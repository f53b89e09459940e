//! Renders a sweep as SVG: p50 and p99 TTFT (log scale) against load, one line per policy.

use std::fmt::Write;

use super::sweep::SweepPoint;

const WIDTH: f64 = 420.0;
const HEIGHT: f64 = 280.0;
const LEFT: f64 = 58.0;
const TOP: f64 = 44.0;
/// Colorblind-safe palette for light and dark backgrounds (Okabe and Ito 2008).
const COLORS: [&str; 8] = [
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#9467bd", "#8c8c8c",
];

const STYLE: &str = "<style>svg{background:#fff;color:#1b1b1b;font:12px system-ui,sans-serif}text{fill:currentColor}\
.g{stroke:currentColor;stroke-opacity:.15}.a{stroke:currentColor;stroke-opacity:.6}\
@media(prefers-color-scheme:dark){svg{background:#14171a;color:#e8e8e8}}</style>";

/// Renders the sweep results of one cluster as an SVG document.
pub fn render_svg(points: &[SweepPoint], title: &str) -> String {
    let mut policies: Vec<&str> = Vec::new();
    for point in points {
        if !policies.contains(&point.policy.as_str()) {
            policies.push(&point.policy);
        }
    }
    let width = 2.0 * (WIDTH + LEFT) + 30.0;
    let height = TOP + HEIGHT + 70.0 + 18.0 * policies.len().div_ceil(4) as f64;
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" role=\"img\">{STYLE}\
         <text x=\"{LEFT}\" y=\"20\" font-size=\"14\">{}</text>",
        escape_xml(title)
    );
    let p50 = |point: &SweepPoint| point.summary.ttft.p50;
    let p99 = |point: &SweepPoint| point.summary.ttft.p99;
    write_panel(
        &mut out,
        points,
        &policies,
        &Panel {
            x: LEFT,
            name: "time to first token, p50, ms",
            value: &p50,
        },
    );
    let x = LEFT * 2.0 + WIDTH + 10.0;
    write_panel(
        &mut out,
        points,
        &policies,
        &Panel {
            x,
            name: "time to first token, p99, ms",
            value: &p99,
        },
    );
    for (index, policy) in policies.iter().enumerate() {
        let x = LEFT + 150.0 * (index % 4) as f64;
        let y = TOP + HEIGHT + 62.0 + 18.0 * (index / 4) as f64;
        write_line(
            &mut out,
            &[(x, y - 4.0), (x + 22.0, y - 4.0)],
            COLORS[index % COLORS.len()],
        );
        write_text(&mut out, x + 28.0, y, "start", policy);
    }
    out.push_str("</svg>\n");
    out
}

struct Panel<'a> {
    x: f64,
    name: &'a str,
    value: &'a dyn Fn(&SweepPoint) -> f64,
}

fn write_panel(
    out: &mut String,
    points: &[SweepPoint],
    policies: &[&str],
    write_panel: &Panel<'_>,
) {
    let by_load = points.iter().all(|point| point.load.is_some());
    let load = |point: &SweepPoint| {
        if by_load {
            point.load.unwrap_or_default()
        } else {
            point.rate
        }
    };
    let (from, to) = range(points.iter().map(load));
    let (low, high) = range(
        points
            .iter()
            .map(|point| (write_panel.value)(point).max(0.1).log10()),
    );
    let (low, high) = (low.floor(), high.ceil().max(low.floor() + 1.0));
    let x = |load: f64| {
        write_panel.x
            + WIDTH
                * if to > from {
                    (load - from) / (to - from)
                } else {
                    0.5
                }
    };
    let y = |ms: f64| TOP + HEIGHT * (1.0 - (ms.max(0.1).log10() - low) / (high - low));
    write_grid(out, write_panel.x, low, high, &y);
    let mut loads: Vec<f64> = points.iter().map(load).collect();
    loads.sort_by(f64::total_cmp);
    loads.dedup();
    for value in loads {
        let label = if by_load {
            format!("{:.0} %", value * 100.0)
        } else {
            format!("{value:.1}")
        };
        write_text(out, x(value), TOP + HEIGHT + 16.0, "middle", &label);
    }
    write_text(out, write_panel.x, TOP - 8.0, "start", write_panel.name);
    let x_label = if by_load {
        "offered load (% of capacity)"
    } else {
        "requests/s"
    };
    write_text(
        out,
        write_panel.x + WIDTH / 2.0,
        TOP + HEIGHT + 34.0,
        "middle",
        x_label,
    );
    for (index, policy) in policies.iter().enumerate() {
        let mut series: Vec<&SweepPoint> = points
            .iter()
            .filter(|point| point.policy == *policy)
            .collect();
        series.sort_by(|a, b| load(a).total_cmp(&load(b)));
        let coords: Vec<(f64, f64)> = series
            .iter()
            .map(|point| (x(load(point)), y((write_panel.value)(point))))
            .collect();
        let color = COLORS[index % COLORS.len()];
        write_line(out, &coords, color);
        for (x, y) in coords {
            write!(
                out,
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{color}\"/>"
            )
            .ok();
        }
    }
}

/// Writes labeled grid lines at 1, 2 and 5 times each power of ten.
fn write_grid(out: &mut String, left: f64, low: f64, high: f64, y: &dyn Fn(f64) -> f64) {
    let mut power = low;
    while power <= high {
        for multiple in [1.0, 2.0, 5.0] {
            let ms = multiple * 10f64.powf(power);
            if ms.log10() <= high + 1e-9 {
                let line_y = y(ms);
                let right = left + WIDTH;
                write!(
                    out,
                    "<path class=\"g\" d=\"M{left:.1} {line_y:.1}H{right:.1}\"/>"
                )
                .ok();
                write_text(out, left - 6.0, line_y + 4.0, "end", &format!("{ms}"));
            }
        }
        power += 1.0;
    }
    let bottom = TOP + HEIGHT;
    write!(
        out,
        "<path class=\"a\" fill=\"none\" d=\"M{left:.1} {TOP}V{bottom}H{:.1}\"/>",
        left + WIDTH
    )
    .ok();
}

fn range(values: impl Iterator<Item = f64>) -> (f64, f64) {
    values.fold((f64::MAX, f64::MIN), |(low, high), value| {
        (low.min(value), high.max(value))
    })
}

fn write_line(out: &mut String, coords: &[(f64, f64)], color: &str) {
    let path: Vec<String> = coords
        .iter()
        .map(|(x, y)| format!("{x:.1} {y:.1}"))
        .collect();
    write!(
        out,
        "<path fill=\"none\" stroke=\"{color}\" stroke-width=\"2\" d=\"M{}\"/>",
        path.join("L")
    )
    .ok();
}

fn write_text(out: &mut String, x: f64, y: f64, anchor: &str, content: &str) {
    write!(
        out,
        "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{}</text>",
        escape_xml(content)
    )
    .ok();
}

fn escape_xml(content: &str) -> String {
    content
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
