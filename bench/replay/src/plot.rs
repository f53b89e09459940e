//! Renders a sweep as SVG: p50 and p99 TTFT (log scale) against load, one line per policy.

use itertools::Itertools;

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
    let policies = points.iter().map(|point| point.policy.as_str());
    let policies: Vec<&str> = policies.unique().collect();
    let width = 2.0 * (WIDTH + LEFT) + 30.0;
    let height = TOP + HEIGHT + 70.0 + 18.0 * policies.len().div_ceil(4) as f64;
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" role=\"img\">{STYLE}\
         <text x=\"{LEFT}\" y=\"20\" font-size=\"14\">{}</text>",
        escape_xml(title)
    );

    let p50 = Panel {
        x: LEFT,
        name: "time to first token, p50, ms",
        value: |point| point.summary.ttft.p50,
    };
    let p99 = Panel {
        x: LEFT * 2.0 + WIDTH + 10.0,
        name: "time to first token, p99, ms",
        value: |point| point.summary.ttft.p99,
    };
    write_panel(&mut out, points, &policies, &p50);
    write_panel(&mut out, points, &policies, &p99);

    for (index, policy) in policies.iter().enumerate() {
        let x = LEFT + 150.0 * (index % 4) as f64;
        let y = TOP + HEIGHT + 62.0 + 18.0 * (index / 4) as f64;
        let color = COLORS[index % COLORS.len()];
        write_line(&mut out, &[(x, y - 4.0), (x + 22.0, y - 4.0)], color);
        write_text(&mut out, x + 28.0, y, "start", policy);
    }

    out.push_str("</svg>\n");
    out
}

struct Panel {
    x: f64,
    name: &'static str,
    value: fn(&SweepPoint) -> f64,
}

fn write_panel(out: &mut String, points: &[SweepPoint], policies: &[&str], panel: &Panel) {
    let by_load = points.iter().all(|point| point.load.is_some());
    let load = |point: &SweepPoint| point.load.filter(|_| by_load).unwrap_or(point.rate);
    let (from, to) = range(points.iter().map(load));
    let log_scale = |ms: f64| ms.max(0.1).log10();
    let (min, max) = range(points.iter().map(panel.value).map(log_scale));
    let low = min.floor();
    let high = max.ceil().max(low + 1.0);

    let center = panel.x + WIDTH / 2.0;
    let x = |load: f64| {
        if to > from {
            panel.x + WIDTH * ((load - from) / (to - from))
        } else {
            center
        }
    };
    let y = |ms: f64| TOP + HEIGHT * (1.0 - (log_scale(ms) - low) / (high - low));

    write_grid(out, panel.x, low, high, &y);
    for value in points.iter().map(load).sorted_by(f64::total_cmp).dedup() {
        let label = if by_load {
            format!("{:.0} %", value * 100.0)
        } else {
            format!("{value:.1}")
        };
        write_text(out, x(value), TOP + HEIGHT + 16.0, "middle", &label);
    }

    write_text(out, panel.x, TOP - 8.0, "start", panel.name);
    let x_label = if by_load {
        "offered load (% of capacity)"
    } else {
        "requests/s"
    };
    write_text(out, center, TOP + HEIGHT + 34.0, "middle", x_label);

    for (index, policy) in policies.iter().enumerate() {
        let coords: Vec<(f64, f64)> = points
            .iter()
            .filter(|point| point.policy == *policy)
            .sorted_by(|a, b| load(a).total_cmp(&load(b)))
            .map(|point| (x(load(point)), y((panel.value)(point))))
            .collect();
        let color = COLORS[index % COLORS.len()];
        write_line(out, &coords, color);
        for (x, y) in coords {
            *out += &format!(r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" fill="{color}"/>"#);
        }
    }
}

/// Writes labeled grid lines at 1, 2 and 5 times each power of ten.
fn write_grid(out: &mut String, left: f64, low: f64, high: f64, y: &dyn Fn(f64) -> f64) {
    let right = left + WIDTH;
    let mut power = low;
    while power <= high {
        for multiple in [1.0, 2.0, 5.0] {
            let ms = multiple * 10f64.powf(power);
            if ms.log10() <= high + 1e-9 {
                let line_y = y(ms);
                *out += &format!(r#"<path class="g" d="M{left:.1} {line_y:.1}H{right:.1}"/>"#);
                write_text(out, left - 6.0, line_y + 4.0, "end", &format!("{ms}"));
            }
        }
        power += 1.0;
    }
    let bottom = TOP + HEIGHT;
    *out += &format!(r#"<path class="a" fill="none" d="M{left:.1} {TOP}V{bottom}H{right:.1}"/>"#);
}

fn range(values: impl Iterator<Item = f64>) -> (f64, f64) {
    values.fold((f64::MAX, f64::MIN), |(low, high), value| {
        (low.min(value), high.max(value))
    })
}

fn write_line(out: &mut String, coords: &[(f64, f64)], color: &str) {
    let mut vertices = coords.iter().map(|(x, y)| format!("{x:.1} {y:.1}"));
    let path = vertices.join("L");
    *out += &format!(r#"<path fill="none" stroke="{color}" stroke-width="2" d="M{path}"/>"#);
}

fn write_text(out: &mut String, x: f64, y: f64, anchor: &str, content: &str) {
    let content = escape_xml(content);
    *out += &format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}">{content}</text>"#);
}

fn escape_xml(content: &str) -> String {
    content
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
