//! Parses the text of an API keys file.
//!
//! ```text
//! # KEY [name=NAME] [tenant=NAME] [weight=N] [priority=N] [budget=N] [cache-group=NAME] [scopes=pin,select,view,admin]
//! 8f3a-very-long-secret
//! sha256:DIGEST          tenant="docs"  # a comment
//! c91d-another-one       tenant=search weight=4 priority=-10 budget=60000
//! ```
//!
//! A key may contain any visible character, so a shell's rules do not apply: `#` starts a comment
//! only at the start of a word, and only a pair of quotes around a whole key or value is removed.
//! A line that is valid only with its quotes keeps them.

use itertools::Itertools;
use starling_gateway::{ApiKey, ApiKeys, Caller, Scope};
use thiserror::Error;

const OPTIONS: &[&str] = &[
    "name",
    "tenant",
    "weight",
    "priority",
    "budget",
    "cache-group",
    "scopes",
];
const QUOTES: [char; 2] = ['"', '\''];
/// An optional first line, followed by the format's version. Without it, the version is 1.
const HEADER: &str = "# starling api keys v";
const NEWER_VERSION: &str = "the file is for a newer Starling; upgrade this node";
const LITERAL_QUOTES: &str = "the quotes are read as part of the key and the values, because the line is invalid without them; remove them, or put a pair around one whole key or value";
const OVERRIDDEN: &str =
    "a later line gives this key other options, and only those apply; keep one line";

/// The contents of an API keys file.
#[derive(Debug, Default)]
pub(crate) struct KeysFile {
    /// The keys on the valid lines.
    pub(crate) keys: Vec<ApiKey>,
    /// The invalid lines, in order.
    pub(super) errors: Vec<LineProblem>,
    /// The valid lines that probably do not do what their author intends.
    pub(crate) warnings: Vec<LineProblem>,
}

/// Holds no text from the file, which may be part of a key.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("line {line}: {reason}")]
pub(crate) struct LineProblem {
    line: usize,
    reason: String,
}

#[derive(Debug, Error)]
enum FieldError {
    #[error(
        "after the key only name=NAME, tenant=NAME, weight=N, priority=N, budget=N, cache-group=NAME and scopes=NAME,.. are allowed"
    )]
    Unknown,
    #[error("the key is missing; write it before options such as tenant=NAME")]
    MissingKey,
    #[error("quotes must enclose one key or value, which cannot contain spaces")]
    Quotes,
    #[error("{0} must be an integer")]
    NotAnInteger(&'static str),
    #[error("budget must be a positive integer (tokens per minute)")]
    Budget,
    #[error("scopes must be a comma-separated list of pin, select, view and admin")]
    Scopes,
}

impl KeysFile {
    pub(super) fn parse(text: &str) -> Self {
        let mut file = Self::default();
        let header = text
            .lines()
            .next()
            .and_then(|line| line.strip_prefix(HEADER));
        if header.is_some_and(|version| matches!(version.trim().parse::<u32>(), Ok(2..))) {
            let reason = NEWER_VERSION.to_owned();
            file.errors.push(LineProblem { line: 1, reason });
            return file;
        }

        let mut lines = Vec::new();
        let mut keys = Vec::new();

        for (line, text) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
            let words = text.split_whitespace();
            let words = Vec::from_iter(words.take_while(|word| !word.starts_with('#')));
            let Some((key, options)) = words.split_first() else {
                continue;
            };

            let problem = |reason: String| LineProblem { line, reason };
            match parse_line(key, options) {
                Ok((entry, doubt)) => {
                    file.warnings.extend(doubt.map(str::to_owned).map(problem));
                    lines.push(line);
                    keys.push(entry);
                }
                Err(error) => file.errors.push(problem(error.to_string())),
            }
        }

        for index in ApiKeys::find_overridden(&keys) {
            file.warnings.push(LineProblem {
                line: lines[index],
                reason: OVERRIDDEN.to_owned(),
            });
        }

        let mut violations = ApiKeys::find_violations(&keys);
        for (index, (line, entry)) in lines.into_iter().zip(keys).enumerate() {
            match violations.remove(&index) {
                Some(reason) => file.errors.push(LineProblem { line, reason }),
                None => file.keys.push(entry),
            }
        }
        file.errors.sort_by_key(|problem| problem.line);
        file
    }
}

/// Returns the line's entry, and a warning if it deserves one.
fn parse_line(key: &str, options: &[&str]) -> Result<(ApiKey, Option<&'static str>), FieldError> {
    let is_valid =
        |entry: &ApiKey| ApiKeys::find_violations(std::slice::from_ref(entry)).is_empty();
    let unquoted = check_quotes(key, options).and_then(|()| parse_entry(key, options, unquote));

    if !unquoted.as_ref().is_ok_and(is_valid)
        && let Some(literal) = parse_entry(key, options, |text| text).ok().filter(is_valid)
    {
        return Ok((literal, Some(LITERAL_QUOTES)));
    }
    Ok((unquoted?, find_doubt(key, options)))
}

/// Fails if a quote opens in one word, and closes in another or not at all.
fn check_quotes(key: &str, options: &[&str]) -> Result<(), FieldError> {
    let key = unquote(key);
    let is_unmatched = |value: &str| {
        let closes_key = |quote: char| key.starts_with(quote) && value.ends_with(quote);
        value.starts_with(QUOTES) || QUOTES.into_iter().any(closes_key)
    };

    let mut settings = options.iter().filter_map(|option| option.split_once('='));
    if settings.any(|(_, value)| is_unmatched(unquote(value))) {
        return Err(FieldError::Quotes);
    }
    Ok(())
}

fn parse_entry(
    key: &str,
    options: &[&str],
    read_word: fn(&str) -> &str,
) -> Result<ApiKey, FieldError> {
    // An unset shell variable leaves such a line, whose first option would be an easy key to guess.
    let key = read_word(key);
    if key
        .split_once('=')
        .is_some_and(|(name, _)| OPTIONS.contains(&name))
    {
        return Err(FieldError::MissingKey);
    }

    let mut entry = ApiKey::from(key);
    for option in options {
        let (name, value) = option.split_once('=').ok_or(FieldError::Unknown)?;
        set_option(&mut entry.caller, name, read_word(value))?;
    }
    Ok(entry)
}

fn set_option(caller: &mut Caller, name: &str, value: &str) -> Result<(), FieldError> {
    let integer = |name| value.parse::<i32>().or(Err(FieldError::NotAnInteger(name)));
    match name {
        "name" => caller.key_name = value.to_owned(),
        "tenant" => caller.tenant = value.to_owned(),
        "weight" => caller.weight = u32::try_from(integer("weight")?).unwrap_or(0),
        "priority" => caller.min_priority = integer("priority")?,
        "budget" => {
            let tokens = value.parse().ok().filter(|tokens| *tokens > 0);
            caller.tokens_per_minute = Some(tokens.ok_or(FieldError::Budget)?);
        }
        "cache-group" => caller.cache_group = Some(value.to_owned()),
        "scopes" => {
            let scopes: Result<_, _> = value.split(',').map(str::parse::<Scope>).collect();
            caller.scopes = scopes.or(Err(FieldError::Scopes))?;
        }
        _ => return Err(FieldError::Unknown),
    }
    Ok(())
}

/// Describes a valid line that contradicts itself, or looks like one of another format and has no
/// quotes to remove the ambiguity.
fn find_doubt(key: &str, options: &[&str]) -> Option<&'static str> {
    let is_bare = |text: &str| unquote(text) == text;
    let has_separator = |text: &str| is_bare(text) && text.contains([',', ';']);
    let is_assignment = key.split_once('=').is_some_and(|(name, value)| {
        name.to_ascii_lowercase().contains("key") && !value.trim_matches('=').is_empty()
    });
    let mut names = options.iter().filter_map(|option| {
        let tenant = option.strip_prefix("tenant=");
        tenant.or_else(|| option.strip_prefix("cache-group="))
    });

    let settings = options.iter().filter_map(|option| option.split_once('='));
    let distinct = settings
        .map(|(name, value)| (name, unquote(value)))
        .unique();

    if !distinct.map(|(name, _)| name).all_unique() {
        Some("an option has two values, and only the last applies; keep one")
    } else if has_separator(key) {
        Some(
            "the comma or semicolon is read as part of the key; write one key per line, or quote the key",
        )
    } else if is_assignment && is_bare(key) {
        Some("NAME= is read as part of the key; write only the key, or quote it")
    } else if options.contains(&"tenant=") {
        Some(
            "the tenant is empty, so the key shares the public cache; name a tenant, or remove the option",
        )
    } else if names.any(has_separator) {
        Some(
            "the comma or semicolon is read as part of a name; separate options with spaces, or quote the name",
        )
    } else {
        None
    }
}

fn unquote(text: &str) -> &str {
    let strip = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    QUOTES.into_iter().find_map(strip).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_is_parsed() {
        let line = "secret-one name=ann tenant=search  weight=4 priority=-10 budget=60000 scopes=pin,select,admin";
        let caller = Caller {
            tenant: "search".into(),
            weight: 4,
            min_priority: -10,
            tokens_per_minute: Some(60_000),
            scopes: vec![Scope::Pin, Scope::Select, Scope::Admin],
            cache_group: None,
            key_name: "ann".into(),
        };
        assert_eq!(KeysFile::parse(line).keys[0].caller, caller);
    }

    #[test]
    fn frozen_sample_opens_with_every_key() {
        let sample = starling_golden::stored_sample("api-keys", 1);
        let text = std::fs::read_to_string(sample.path().join("api-keys")).unwrap();
        let entry = |key: &str, tenant: &str| {
            let mut entry = ApiKey::from(key);
            tenant.clone_into(&mut entry.caller.tenant);
            entry
        };
        let mut expected = [
            entry("sample-plain-key", ""),
            entry("sample-full-key", "search"),
            entry(&format!("sha256:{}", "0123456789abcdef".repeat(4)), "docs"),
            entry("sample#key,with=marks", "o'neil"),
            entry("'sample-open-quote", "a'"),
            entry("sample-open-value", "\"b"),
            entry("\"sample\"", ""),
        ];
        expected[1].caller = Caller {
            tenant: "search".into(),
            weight: 4,
            min_priority: -10,
            tokens_per_minute: Some(60_000),
            scopes: vec![Scope::Pin, Scope::Select, Scope::View, Scope::Admin],
            cache_group: Some("support".into()),
            key_name: String::new(),
        };

        for text in [format!("{HEADER}1\n{text}"), text] {
            let file = KeysFile::parse(&text);
            assert_eq!(file.errors, []);
            assert_eq!(file.keys, expected);

            let warnings = file.warnings.iter();
            assert_eq!(warnings.filter(|it| it.reason == LITERAL_QUOTES).count(), 3);
        }
    }

    #[test]
    fn later_version_gives_no_keys_and_names_the_remedy() {
        let file = KeysFile::parse("# starling api keys v2\r\nsecret-one");
        assert!(file.keys.is_empty());
        assert!(file.errors[0].reason.contains("upgrade this node"));
    }

    #[test]
    fn comments_quotes_and_line_endings_do_not_change_the_keys() {
        let clean = KeysFile::parse("secret-one tenant=a\nsecret-two").keys;
        assert_eq!(clean.len(), 2);

        for text in [
            "# team a\nsecret-one tenant=a\n\n  secret-two \n",
            "secret-one\ttenant=a  # it's weight=2\rsecret-two #\r",
            "\"secret-one\" tenant=\"a\"\r\n'secret-two'\r\n",
            "secret-one tenant='a' tenant=a\nsecret-two",
        ] {
            let file = KeysFile::parse(text);
            assert_eq!(file.keys, clean, "{text}");
            assert!(file.errors.is_empty() && file.warnings.is_empty(), "{text}");
        }
    }

    #[test]
    fn punctuation_within_a_key_is_kept() {
        for key in [
            "se#cret-one",
            "'secret\\one",
            "sec\"ret\"one",
            "c2VjcmV0LWtleQ==",
            "secret,one",
        ] {
            let file = KeysFile::parse(&format!("{key} tenant=o'neil#1"));
            assert_eq!(file.keys[0].key, key);
            assert_eq!(file.keys[0].caller.tenant, "o'neil#1");
        }
    }

    #[test]
    fn errors_name_the_line_and_the_cause_but_not_the_key() {
        for (invalid, cause) in [
            ("secret-two secret", "only name=NAME, tenant=NAME"),
            ("secret-two color=secret", "only name=NAME, tenant=NAME"),
            ("secret-two weight=secret", "integer"),
            ("secret-two weight=0", "1 to 1000"),
            ("secret-two tenant=a budget=60,000", "integer"),
            ("secret-two scopes=pin,secret", "scopes must"),
            ("secret-two scopes=", "scopes must"),
            ("secret-two tenant=\"secret team\"", "quotes"),
            ("'secret-two tenant=a weight=2'", "quotes"),
            (" tenant=secret", "key is missing"),
            ("secret", "8 to 512"),
        ] {
            let file = KeysFile::parse(&format!("secret-one\n\n{invalid}"));
            assert_eq!(file.keys, ["secret-one".into()], "{invalid}");

            let error = file.errors[0].to_string();
            assert!(
                error.starts_with("line 3: ") && error.contains(cause),
                "{error}"
            );
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn contradiction_is_reported_and_the_last_value_applies() {
        for (text, cause) in [
            ("secret-one tenant=a tenant=b", "two values"),
            ("secret-one tenant=a\nsecret-one tenant=b", "a later line"),
        ] {
            let file = KeysFile::parse(text);
            assert!(file.errors.is_empty(), "{text}");
            assert_eq!(file.keys.last().unwrap().caller.tenant, "b");

            let warning = file.warnings[0].to_string();
            assert!(
                warning.starts_with("line 1: ") && warning.contains(cause),
                "{warning}"
            );
        }
    }

    #[test]
    fn line_in_another_format_is_reported_unless_it_is_quoted() {
        for (doubtful, quoted) in [
            ("secret-one,secret-two", "'secret-one,secret-two'"),
            ("API_KEY=secret-one", "'API_KEY=secret-one'"),
            ("secret-one tenant=", "secret-one tenant=''"),
            (
                "secret-one tenant=a,weight=2",
                "secret-one tenant='a,weight=2'",
            ),
        ] {
            let [doubtful, quoted] = [doubtful, quoted].map(KeysFile::parse);
            assert_eq!((doubtful.warnings.len(), quoted.warnings.len()), (1, 0));
            assert_eq!(doubtful.keys, quoted.keys);
        }
    }
}
