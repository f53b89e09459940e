//! Lowers regular expressions to grammar rules. As in JSON Schema, `\d` and `\w` are ASCII classes.

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, Look};

use super::rules::{RuleSet, alternatives, escape, quote, repeat};

const MAX_NESTING: u32 = 32;

/// Matches the text that `pattern` matches entirely. Returns `None` for unsupported syntax.
pub(super) fn lower(rules: &mut RuleSet, pattern: &str) -> Option<String> {
    lower_node(rules, &parse(pattern)?, &ClassUnicode::empty())
}

/// Matches the contents of a string with a JSON Schema `pattern`, which is not implicitly anchored.
/// `character` matches any one character. If the string has a `delimiter`, the pattern itself never
/// matches a character that would need an escape.
pub(super) fn lower_string(
    rules: &mut RuleSet,
    pattern: &str,
    character: &str,
    delimiter: Option<char>,
) -> Option<String> {
    let hir = parse(pattern)?;
    let escaped = delimiter
        .into_iter()
        .flat_map(|c| [('\0', '\x1F'), ('\\', '\\'), (c, c)]);
    let escaped = ClassUnicode::new(escaped.map(|(start, end)| ClassUnicodeRange::new(start, end)));
    let mut body = lower_node(rules, &hir, &escaped)?;
    if !hir.properties().look_set_prefix_any().contains(Look::Start) {
        body = format!("{character}* {body}");
    }
    if !hir.properties().look_set_suffix_any().contains(Look::End) {
        body = format!("{body} {character}*");
    }
    Some(body)
}

/// Returns a pattern that matches only valid values of a JSON Schema `format`.
pub(super) fn format_pattern(format: &str) -> Option<String> {
    const DATE: &str =
        r"\d{4}-((0[1-9]|1[0-2])-(0[1-9]|[12]\d)|(0[13-9]|1[0-2])-30|(0[13578]|1[02])-31)";
    const TIME: &str = r"([01]\d|2[0-3])(:[0-5]\d){2}(\.\d{1,9})?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)";
    const HOST: &str = r"[a-zA-Z\d]+((\.|-+)[a-zA-Z\d]+)*";
    const OCTET: &str = r"([1-9]?\d|1\d\d|2[0-4]\d|25[0-5])";
    Some(match format {
        "date" => format!("^{DATE}$"),
        "time" => format!("^{TIME}$"),
        "date-time" => format!("^{DATE}T{TIME}$"),
        "hostname" => format!("^{HOST}$"),
        "email" => format!(r"^[\w+-]+(\.[\w+-]+)*@{HOST}$"),
        "ipv4" => format!(r"^{OCTET}(\.{OCTET}){{3}}$"),
        "uuid" => r"^(?i)[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$".to_owned(),
        "uri" => r"^(?i)[a-z][a-z\d+.-]*:([\w!#$&-/:;=?@~]|%[\da-f]{2})+$".to_owned(),
        _ => return None,
    })
}

fn parse(pattern: &str) -> Option<Hir> {
    let mut builder = ParserBuilder::new();
    builder.unicode(false).utf8(false).nest_limit(MAX_NESTING);
    builder.build().parse(pattern).ok()
}

fn lower_node(rules: &mut RuleSet, hir: &Hir, forbidden: &ClassUnicode) -> Option<String> {
    let mut lower_all = |nodes: &[Hir]| -> Option<Vec<_>> {
        nodes
            .iter()
            .map(|node| lower_node(rules, node, forbidden))
            .collect()
    };

    let body = match hir.kind() {
        HirKind::Empty | HirKind::Look(Look::Start | Look::End) => return Some(quote("")),
        HirKind::Look(_) => return None,
        HirKind::Literal(literal) => {
            let text = std::str::from_utf8(&literal.0).ok()?;
            let is_forbidden = |c| {
                forbidden
                    .iter()
                    .any(|range| (range.start()..=range.end()).contains(&c))
            };
            return (!text.chars().any(is_forbidden)).then(|| quote(text));
        }
        HirKind::Class(class) => rules.class(&class_members(class, forbidden)?),
        HirKind::Repetition(repetition) => {
            let item = lower_node(rules, &repetition.sub, forbidden)?;
            repeat(&item, repetition.min.into(), repetition.max.map(u64::from))?
        }
        HirKind::Capture(group) => return lower_node(rules, &group.sub, forbidden),
        HirKind::Concat(nodes) => lower_all(nodes)?.join(" "),
        HirKind::Alternation(nodes) => alternatives(lower_all(nodes)?),
    };

    Some(rules.lexeme(body))
}

fn class_members(class: &Class, forbidden: &ClassUnicode) -> Option<String> {
    let mut class = match class {
        Class::Unicode(class) => class.clone(),
        // A negated ASCII class includes all other characters.
        Class::Bytes(class) => ClassUnicode::new(class.iter().map(|range| match range.end() {
            u8::MAX => ClassUnicodeRange::new(range.start().into(), char::MAX),
            end => ClassUnicodeRange::new(range.start().into(), end.into()),
        })),
    };
    class.difference(forbidden);
    let ranges = class
        .iter()
        .flat_map(|range| [escape(range.start()), "-".to_owned(), escape(range.end())]);
    Some(ranges.collect::<String>()).filter(|members| !members.is_empty())
}
