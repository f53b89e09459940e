//! Parsers of setting values. Each parser also displays the values that it accepts, so help texts
//! and errors cannot disagree with the check.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use itertools::Itertools;
use starling_cluster::config::MAX_LABELS;
use starling_cluster::discovery::MAX_LABEL_BYTES;
use starling_gateway::ApiKeys;
use starling_hub::ModelSource;
use starling_kv_transport::TransportKind;
use starling_protocol::constraints::{WEIGHT_CHANGES_LABEL, continues_across_weights};
use tracing_subscriber::EnvFilter;

use super::values::{EngineKind, HttpListener, NodeRoles};
use starling_managed_engine::ConnectorMode;

pub(super) const KIB: u64 = 1 << 10;
pub(super) const MIB: u64 = 1 << 20;
pub(super) const TIB: u64 = 1 << 40;
const MAX_ADAPTERS: usize = 64;
const MAX_ADAPTER_LEN: usize = 128;
const MAX_NAME_LEN: usize = 64;
const UNITS: [(&str, u64); 5] = [
    ("TiB", TIB),
    ("GiB", 1 << 30),
    ("MiB", MIB),
    ("KiB", KIB),
    ("B", 1),
];

/// Converts text to a setting's type. Displays as a phrase that completes "must be".
pub(super) trait Parser: Display {
    type Value;

    /// Returns `None` if `text` is invalid.
    fn parse(&self, text: &str) -> Option<Self::Value>;

    /// Returns the value of an unset setting, such as an empty list.
    fn unset(&self) -> Option<Self::Value> {
        self.parse("")
    }
}

/// An integer within a range.
#[derive(derive_more::Display)]
#[display("an integer from {} to {}", _0.start(), _0.end())]
#[display(bound(T: Display))]
pub(super) struct Integer<T>(pub(super) RangeInclusive<T>);

impl<T: FromStr + PartialOrd + Display> Parser for Integer<T> {
    type Value = T;

    fn parse(&self, text: &str) -> Option<T> {
        from_str(text).filter(|number| self.0.contains(number))
    }
}

/// Whole seconds within a range.
#[derive(derive_more::Display)]
#[display("{}", Integer(_0.clone()))]
pub(super) struct Seconds(pub(super) RangeInclusive<u64>);

impl Parser for Seconds {
    type Value = Duration;

    fn parse(&self, text: &str) -> Option<Duration> {
        Integer(self.0.clone()).parse(text).map(Duration::from_secs)
    }
}

/// A size within a range, with an optional binary unit.
#[derive(derive_more::Display)]
#[display(
    "a number of bytes from {} to {} (optional suffix KiB, MiB, GiB or TiB)",
    with_unit(*_0.start()),
    with_unit(*_0.end())
)]
pub(super) struct Bytes(pub(super) RangeInclusive<u64>);

impl Parser for Bytes {
    type Value = u64;

    fn parse(&self, text: &str) -> Option<u64> {
        let text = text.trim();
        let split = |&(unit, size): &(&str, u64)| Some((text.strip_suffix(unit)?, size));
        let (number, size) = UNITS.iter().find_map(split).unwrap_or((text, 1));

        let bytes = from_str::<u64>(number)?.checked_mul(size)?;
        self.0.contains(&bytes).then_some(bytes)
    }
}

/// Formats `bytes` in the largest unit that divides it.
fn with_unit(bytes: u64) -> String {
    let unit = UNITS
        .iter()
        .find(|(_, size)| bytes >= *size && bytes.is_multiple_of(*size));
    unit.map_or("0".to_owned(), |(unit, size)| {
        format!("{}{unit}", bytes / size)
    })
}

/// One of several named values.
pub(super) struct Choice<T: 'static>(pub(super) &'static [(&'static str, T)]);

impl<T: Copy> Parser for Choice<T> {
    type Value = T;

    fn parse(&self, text: &str) -> Option<T> {
        let choice = self.0.iter().find(|(name, _)| *name == text.trim());
        choice.map(|(_, value)| *value)
    }
}

impl<T> Display for Choice<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, _)) in self.0.iter().enumerate() {
            match index {
                0 => write!(f, "{name}")?,
                _ if index + 1 == self.0.len() => write!(f, " or {name}")?,
                _ => write!(f, ", {name}")?,
            }
        }
        Ok(())
    }
}

/// A description of the valid values, and the function that parses them.
#[derive(derive_more::Display)]
#[display("{_0}")]
pub(super) struct Custom<T>(pub(super) &'static str, pub(super) fn(&str) -> Option<T>);

impl<T> Parser for Custom<T> {
    type Value = T;

    fn parse(&self, text: &str) -> Option<T> {
        self.1(text)
    }
}

/// Like [`Custom`], for a description that is built from limits or names defined elsewhere.
#[derive(derive_more::Display)]
#[display("{}", (self.0)())]
pub(super) struct Described<T>(pub(super) fn() -> String, pub(super) fn(&str) -> Option<T>);

impl<T> Parser for Described<T> {
    type Value = T;

    fn parse(&self, text: &str) -> Option<T> {
        self.1(text)
    }
}

/// A value that is `None` if the setting is unset.
#[derive(derive_more::Display)]
pub(super) struct Optional<P>(pub(super) P);

impl<P: Parser> Parser for Optional<P> {
    type Value = Option<P::Value>;

    fn parse(&self, text: &str) -> Option<Self::Value> {
        self.0.parse(text).map(Some)
    }

    fn unset(&self) -> Option<Self::Value> {
        Some(None)
    }
}

pub(super) const fn optional<T>(
    rule: &'static str,
    parse: fn(&str) -> Option<T>,
) -> Optional<Custom<T>> {
    Optional(Custom(rule, parse))
}

pub(super) const SWITCH: Custom<bool> = Custom("on or off; the flag alone means on", on_or_off);

pub(super) const ENGINES: Described<EngineKind> = Described(
    || {
        let names = EngineKind::choices().map(EngineKind::name);
        format!("one of {}", names.format(", "))
    },
    |text| EngineKind::choices().find(|kind| kind.name() == text.trim()),
);

pub(super) const CONNECTOR_MODES: Choice<ConnectorMode> = Choice(&[
    ("auto", ConnectorMode::Auto),
    ("on", ConnectorMode::On),
    ("off", ConnectorMode::Off),
]);

pub(super) const TRANSPORTS: Choice<Option<TransportKind>> = Choice(&[
    ("auto", None),
    ("mem", Some(TransportKind::Mem)),
    ("shm", Some(TransportKind::Shm)),
    ("tcp", Some(TransportKind::Tcp)),
    ("ucx", Some(TransportKind::Ucx)),
    ("tcp-plaintext", Some(TransportKind::TcpPlaintext)),
]);

pub(super) const ROLES: Custom<NodeRoles> = Custom(
    "one or more of worker, router, gateway, all; or none",
    |text| {
        let mut roles = NodeRoles::default();
        for name in text.split(',').map(str::trim).filter(|_| text != "none") {
            if !matches!(name, "worker" | "router" | "gateway" | "all") {
                return None;
            }
            roles.worker |= matches!(name, "worker" | "all");
            roles.router |= matches!(name, "router" | "all");
            roles.gateway |= matches!(name, "gateway" | "all");
        }
        Some(roles)
    },
);

/// The last value of a repeated key wins.
pub(super) const LABELS: Described<BTreeMap<String, String>> = Described(
    || {
        format!(
            "up to {MAX_LABELS} comma-separated KEY=VALUE pairs with non-empty keys; keys and \
             values at most {MAX_LABEL_BYTES} bytes; {WEIGHT_CHANGES_LABEL} can only be continue"
        )
    },
    |text| {
        let mut labels = BTreeMap::new();
        for pair in items(text) {
            let (key, value) = pair.split_once('=')?;
            let (key, value) = (key.trim(), value.trim());
            if key.is_empty() || key.len().max(value.len()) > MAX_LABEL_BYTES {
                return None;
            }
            labels.insert(key.to_owned(), value.to_owned());
        }

        let is_misspelled =
            labels.contains_key(WEIGHT_CHANGES_LABEL) && !continues_across_weights(&labels);
        (labels.len() <= MAX_LABELS && !is_misspelled).then_some(labels)
    },
);

pub(super) const ADAPTERS: Described<Vec<String>> = Described(
    || {
        format!(
            "up to {MAX_ADAPTERS} comma-separated names of 1 to {MAX_ADAPTER_LEN} visible ASCII \
             characters"
        )
    },
    |text| {
        if text.trim().is_empty() {
            return Some(Vec::new());
        }
        let parse = |name| word(name, MAX_ADAPTER_LEN, |byte| byte.is_ascii_graphic());
        let names: Vec<_> = text.split(',').map(parse).collect::<Option<_>>()?;
        (names.len() <= MAX_ADAPTERS).then_some(names)
    },
);

pub(super) const API_KEYS_FILE: Described<PathBuf> = Described(
    || {
        format!(
            "a path to a file with at least one key of {}",
            ApiKeys::key_rule()
        )
    },
    path,
);

pub(super) const GROUP_NAME: Described<String> = Described(
    || format!("a name of 1 to {MAX_NAME_LEN} letters, digits and hyphens"),
    |text| {
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        word(text, MAX_NAME_LEN, is_valid)
    },
);

/// Bounds an engine group's roster, which its leader publishes to every node.
const MAX_GROUP_SIZE: u16 = 64;
pub(super) const GROUP_SIZE: Integer<u16> = Integer(2..=MAX_GROUP_SIZE);
pub(super) const GROUP_RANK: Integer<u16> = Integer(0..=MAX_GROUP_SIZE - 1);

pub(super) const HEADER_NAME: Described<String> = Described(
    || format!("the name of an HTTP header, 1 to {MAX_NAME_LEN} characters from a-z 0-9 - _"),
    |text| {
        let is_valid = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        word(&text.to_ascii_lowercase(), MAX_NAME_LEN, is_valid)
    },
);

/// Rejects a single word that is not a level, because `EnvFilter` would read it as a target name.
pub(super) const LOG_FILTER: Custom<String> =
    Custom("a level or a comma-separated filter", |text| {
        let text = text.trim();
        let is_level = matches!(text, "error" | "warn" | "info" | "debug" | "trace" | "off");
        let is_filter = text.contains(['=', ',']) && text.parse::<EnvFilter>().is_ok();
        (is_level || is_filter).then(|| text.to_owned())
    });

pub(super) fn from_str<T: FromStr>(text: &str) -> Option<T> {
    text.trim().parse().ok()
}

/// Returns the non-empty items of a comma-separated list.
pub(super) fn items(text: &str) -> impl Iterator<Item = &str> {
    let items = text.split(',').map(str::trim);
    items.filter(|item| !item.is_empty())
}

pub(super) fn list<T: TryFrom<String>>(text: &str) -> Option<Vec<T>> {
    let parse = |item: &str| T::try_from(item.to_owned()).ok();
    items(text).map(parse).collect()
}

fn word(text: &str, max_len: usize, is_valid: fn(u8) -> bool) -> Option<String> {
    let text = text.trim();
    ((1..=max_len).contains(&text.len()) && text.bytes().all(is_valid)).then(|| text.to_owned())
}

pub(super) fn on_or_off(text: &str) -> Option<bool> {
    match text.trim() {
        "on" | "true" => Some(true),
        "off" | "false" => Some(false),
        _ => None,
    }
}

pub(super) fn path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| text.into())
}

pub(super) fn executable(text: &str) -> Option<PathBuf> {
    let file = std::fs::metadata(text).ok()?;
    (file.is_file() && file.permissions().mode() & 0o111 != 0).then(|| text.into())
}

pub(super) fn model_source(text: &str) -> Option<ModelSource> {
    (!text.trim().is_empty()).then(|| ModelSource::resolve(text))
}

/// Returns the contents of the file `text`, or `text` itself if it is a template.
pub(super) fn chat_template(text: &str) -> Option<String> {
    let is_template = text.contains("{{") || text.contains("{%");
    let contents = starling_platform::fs::read_text(text).ok();
    contents.or_else(|| is_template.then(|| text.to_owned()))
}

pub(super) fn http_url(text: &str) -> Option<String> {
    let url = reqwest::Url::parse(text).ok()?;
    matches!(url.scheme(), "http" | "https").then(|| text.to_owned())
}

/// Parses `IP:PORT`. An IPv4 address may be bracketed too, so that a template such as
/// `[$(POD_IP)]:7400` works for both address families.
pub(super) fn socket_address(text: &str) -> Option<SocketAddr> {
    from_str(text).or_else(|| {
        let (ip, port) = text.trim().strip_prefix('[')?.split_once("]:")?;
        Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
    })
}

pub(super) fn http_listener(text: &str) -> Option<HttpListener> {
    match text.trim() {
        "none" => Some(HttpListener::Disabled),
        address => socket_address(address).map(HttpListener::At),
    }
}

pub(super) fn parser_names<F: strum::VariantArray + Display>() -> String {
    let names = F::VARIANTS.iter().join(", ");
    format!("auto, none, {names}, or another vLLM name for one of these")
}
