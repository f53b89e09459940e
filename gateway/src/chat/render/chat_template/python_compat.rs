//! Python-compatible `json.dumps`, `str`, `repr` and `strftime` for chat templates.

use std::sync::LazyLock;

use itertools::Itertools;
use minijinja::Value;
use minijinja::value::ValueKind;
use regex::Regex;

use crate::chat::render::special_tokens::is_placeholder;

/// Options of Hugging Face's `tojson` filter.
#[derive(Debug, Clone, Default)]
pub struct JsonStyle {
    /// Spaces per level, each value on its own line.
    pub indent: Option<usize>,
    /// Sort object keys in byte order.
    pub sort_keys: bool,
    /// Escape everything that is not ASCII.
    pub ensure_ascii: bool,
    /// The item and key separators.
    pub separators: Option<(String, String)>,
    /// Once the text is longer than this, further items are left out.
    pub max_bytes: Option<usize>,
}

/// Python's `json.dumps(value)`. Non-JSON types are written as strings.
pub fn json_dumps(value: &Value, style: &JsonStyle) -> String {
    let mut out = String::new();
    style.write(value, 1, &mut out);
    out
}

impl JsonStyle {
    fn write(&self, value: &Value, level: usize, out: &mut String) {
        match value.kind() {
            ValueKind::None | ValueKind::Undefined => out.push_str("null"),
            ValueKind::Bool | ValueKind::Number => out.push_str(&python_str(value).to_lowercase()),
            ValueKind::Map => {
                let mut keys: Vec<Value> =
                    value.try_iter().map(Iterator::collect).unwrap_or_default();
                if self.sort_keys {
                    keys.sort_by_key(ToString::to_string);
                }
                let members = keys
                    .into_iter()
                    .map(|key| (value.get_item(&key).unwrap_or_default(), Some(key)));
                self.write_collection(['{', '}'], members, level, out);
            }
            ValueKind::Seq | ValueKind::Iterable => {
                let items = value.try_iter().into_iter().flatten();
                self.write_collection(['[', ']'], items.map(|item| (item, None)), level, out);
            }
            _ => self.write_string(&value.to_string(), out),
        }
    }

    fn write_collection(
        &self,
        brackets: [char; 2],
        items: impl Iterator<Item = (Value, Option<Value>)>,
        level: usize,
        out: &mut String,
    ) {
        let (item_separator, key_separator) = match &self.separators {
            Some((item, key)) => (item.as_str(), key.as_str()),
            None if self.indent.is_some() => (",", ": "),
            None => (", ", ": "),
        };

        out.push(brackets[0]);
        let mut empty = true;
        for (item, key) in items {
            if self.max_bytes.is_some_and(|max| out.len() > max) {
                return;
            }
            if !empty {
                out.push_str(item_separator);
            }
            empty = false;

            self.write_indent(level, out);
            if let Some(key) = key {
                self.write_string(&key.to_string(), out);
                out.push_str(key_separator);
            }
            self.write(&item, level + 1, out);
        }

        if !empty {
            self.write_indent(level - 1, out);
        }
        out.push(brackets[1]);
    }

    fn write_indent(&self, level: usize, out: &mut String) {
        if let Some(indent) = self.indent {
            out.push('\n');
            out.extend(std::iter::repeat_n(' ', indent * level));
        }
    }

    fn write_string(&self, text: &str, out: &mut String) {
        out.push('"');
        for c in text.chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\u{8}' => out.push_str("\\b"),
                '\u{c}' => out.push_str("\\f"),
                c if u32::from(c) < 0x20
                    || (self.ensure_ascii && c > '~' && !is_placeholder(c)) =>
                {
                    for unit in c.encode_utf16(&mut [0; 2]) {
                        out.push_str(&format!("\\u{unit:04x}"));
                    }
                }
                c => out.push(c),
            }
        }
        out.push('"');
    }
}

/// Python's `str(value)`, which uses `repr` inside lists and dicts.
pub fn python_str(value: &Value) -> String {
    match value.kind() {
        ValueKind::Number if !value.is_integer() => float_repr(value),
        ValueKind::Map | ValueKind::Seq | ValueKind::Iterable => repr(value),
        _ => value.to_string(),
    }
}

/// Rust's `Debug` switches to exponents where Python does, but writes `1e-5` for `1e-05`.
fn float_repr(value: &Value) -> String {
    let text = format!("{value:?}");
    match text
        .split_once('e')
        .map(|(mantissa, exponent)| (mantissa, exponent.parse::<i32>()))
    {
        Some((mantissa, Ok(exponent))) => format!("{mantissa}e{exponent:+03}"),
        _ => text,
    }
}

/// Python's `str.isprintable`: all but Unicode's categories Other and Separator, and the space.
fn is_printable(c: char) -> bool {
    static UNPRINTABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"[\p{C}\p{Z}]").expect("the pattern is valid"));
    matches!(c, ' '..='~') || !UNPRINTABLE.is_match(c.encode_utf8(&mut [0; 4]))
}

fn repr(value: &Value) -> String {
    let items = || value.try_iter().into_iter().flatten();
    match value.kind() {
        ValueKind::String => {
            let text = value.to_string();
            let quote = if text.contains('\'') && !text.contains('"') {
                '"'
            } else {
                '\''
            };

            let mut out = String::from(quote);
            for c in text.chars() {
                match c {
                    '\\' => out.push_str("\\\\"),
                    '\n' => out.push_str("\\n"),
                    '\r' => out.push_str("\\r"),
                    '\t' => out.push_str("\\t"),
                    c if c == quote => out.extend(['\\', c]),
                    c if is_printable(c) || is_placeholder(c) => out.push(c),
                    c => out.push_str(&match u32::from(c) {
                        code @ ..=0xff => format!("\\x{code:02x}"),
                        code @ ..=0xffff => format!("\\u{code:04x}"),
                        code => format!("\\U{code:08x}"),
                    }),
                }
            }

            out.push(quote);
            out
        }
        ValueKind::Map => {
            let pair = |key: Value| {
                let item = value.get_item(&key).unwrap_or_default();
                format!("{}: {}", repr(&key), repr(&item))
            };
            format!("{{{}}}", items().map(pair).join(", "))
        }
        ValueKind::Seq if value.is_tuple() => {
            let comma = if value.len() == Some(1) { "," } else { "" };
            format!("({}{comma})", items().map(|item| repr(&item)).join(", "))
        }
        ValueKind::Seq | ValueKind::Iterable => {
            format!("[{}]", items().map(|item| repr(&item)).join(", "))
        }
        _ => python_str(value),
    }
}

const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
/// Starts at the weekday of the Unix epoch.
const DAYS: [&str; 7] = [
    "Thursday",
    "Friday",
    "Saturday",
    "Sunday",
    "Monday",
    "Tuesday",
    "Wednesday",
];

/// Formats a Unix time in UTC. Unsupported directives are copied verbatim.
pub fn strftime(unix_s: i64, format: &str) -> String {
    let days = unix_s.div_euclid(86_400);
    let second = unix_s.rem_euclid(86_400);
    let (year, month, day) = civil_from_days(days);
    let weekday = DAYS[days.rem_euclid(7) as usize];
    let month_name = MONTHS[month as usize - 1];
    let hour = second / 3_600;
    let hour12 = if hour % 12 == 0 { 12 } else { hour % 12 };

    let mut out = String::new();
    let mut chars = format.chars();
    while let Some(c) = chars.next() {
        if c != '%' {
            out.push(c);
            continue;
        }

        match chars.next() {
            Some('Y') => out.push_str(&year.to_string()),
            Some('y') => out.push_str(&format!("{:02}", year.rem_euclid(100))),
            Some('m') => out.push_str(&format!("{month:02}")),
            Some('d') => out.push_str(&format!("{day:02}")),
            Some('B') => out.push_str(month_name),
            Some('b' | 'h') => out.push_str(&month_name[..3]),
            Some('A') => out.push_str(weekday),
            Some('a') => out.push_str(&weekday[..3]),
            Some('H') => out.push_str(&format!("{hour:02}")),
            Some('I') => out.push_str(&format!("{hour12:02}")),
            Some('M') => out.push_str(&format!("{:02}", second / 60 % 60)),
            Some('S') => out.push_str(&format!("{:02}", second % 60)),
            Some('p') => out.push_str(if hour < 12 { "AM" } else { "PM" }),
            Some('F') => out.push_str(&format!("{year}-{month:02}-{day:02}")),
            Some('j') => out.push_str(&format!("{:03}", days - days_from_civil(year, 1, 1) + 1)),
            Some('e') => out.push_str(&format!("{day:2}")),
            Some('T') => out.push_str(&strftime(unix_s, "%H:%M:%S")),
            Some('-') => {
                let padded = strftime(unix_s, &format!("%{}", chars.next().unwrap_or('%')));
                let number = padded.trim().parse::<u32>();
                out.push_str(&number.map_or(padded, |number| number.to_string()));
            }
            // `transformers` formats a time without a zone.
            Some('Z' | 'z') => {}
            Some('%') => out.push('%'),
            Some(other) => out.extend(['%', other]),
            None => out.push('%'),
        }
    }

    out
}

/// Year, month and day of a day number, 0 being 1970-01-01, in the Gregorian calendar.
fn civil_from_days(days: i64) -> (i64, i64, i64) {
    // Counted from 0000-03-01, so that the leap day is the last of its year.
    let shifted = days + 719_468;
    let era = shifted.div_euclid(146_097);
    let day_of_era = shifted.rem_euclid(146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = (month_from_march + 2) % 12 + 1;
    (year_of_era + era * 400 + i64::from(month <= 2), month, day)
}

fn days_from_civil(year: i64, month: i64, day: i64) -> i64 {
    let year = year - i64::from(month <= 2);
    let era = year.div_euclid(400);
    let year_of_era = year.rem_euclid(400);
    let month_from_march = (month + 9) % 12;
    let day_of_year = (153 * month_from_march + 2) / 5 + day - 1;
    era * 146_097 + year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year - 719_468
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strftime_matches_python() {
        // 2024-02-29 13:05:09 UTC, a Thursday.
        let leap_day = 1_709_211_909;
        assert_eq!(strftime(leap_day, "%d %b %Y"), "29 Feb 2024");
        assert_eq!(
            strftime(leap_day, "%A %B %y %I:%M:%S %p %j %F %q %%"),
            "Thursday February 24 01:05:09 PM 060 2024-02-29 %q %"
        );
        assert_eq!(strftime(0, "%-d|%e|%-H|%T%Z"), "1| 1|0|00:00:00");
        assert_eq!(strftime(-1, "%F %H"), "1969-12-31 23");
        for days in (-200_000..200_000).step_by(97) {
            let (year, month, day) = civil_from_days(days);
            assert_eq!(days_from_civil(year, month, day), days);
        }
    }

    #[test]
    fn value_formatting_matches_python() {
        let value = Value::from(minijinja::value::Serde(
            serde_json::json!({"b": [1, 1.5, true, null], "a": "é\"\n<'>"}),
        ));
        assert_eq!(
            json_dumps(&value, &JsonStyle::default()),
            r#"{"b": [1, 1.5, true, null], "a": "é\"\n<'>"}"#
        );
        let style = JsonStyle {
            indent: Some(2),
            sort_keys: true,
            ensure_ascii: true,
            ..JsonStyle::default()
        };
        assert_eq!(
            json_dumps(&value, &style),
            "{\n  \"a\": \"\\u00e9\\\"\\n<'>\",\n  \"b\": [\n    1,\n    1.5,\n    true,\n    null\n  ]\n}"
        );
        assert_eq!(
            python_str(&value),
            r#"{'b': [1, 1.5, True, None], 'a': 'é"\n<\'>'}"#
        );
        assert_eq!(python_str(&Value::from(())), "None");
    }
}
