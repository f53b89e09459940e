//! Parses seeds and resolves them to addresses.
//!
//! A seed is an address, a DNS name (such as a Kubernetes headless service) or a file listing
//! either. Every resolution repeats the lookups and rereads the files. A failing seed keeps its
//! last addresses.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_metrics::Metric;
use starling_platform::fs::decode_text;
use starling_platform::thread::spawn_blocking;
use thiserror::Error;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_FILE_BYTES: u64 = 64 << 10;
/// Addresses beyond this limit are ignored.
const MAX_ADDRESSES: usize = 4096;

/// Invalid seed syntax.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid seed {0:?}: expected HOST:PORT, [IPV6]:PORT or file:PATH")]
pub struct SeedError(String);

/// Why a seed yielded no addresses.
#[derive(Debug, Error)]
enum ResolveError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("not HOST:PORT")]
    InvalidLine,
    #[error("the name has no address")]
    NoAddress,
    #[error("DNS lookup timed out after {0:?}")]
    Timeout(Duration),
}

type Resolved = Result<Vec<SocketAddr>, ResolveError>;

/// A source of addresses for joining the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seed {
    /// `10.0.0.5:7400`, `[fd00::5]:7400`.
    Address(SocketAddr),
    /// `starling.example.org:7400`: all addresses of the name, of both families.
    Name(String, u16),
    /// `file:/etc/starling/seeds`: one address or name per line; `#` starts a comment.
    File(PathBuf),
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(host, port) => write!(f, "{host}:{port}"),
            Self::File(path) => write!(f, "file:{}", path.display()),
        }
    }
}

impl FromStr for Seed {
    type Err = SeedError;

    fn from_str(text: &str) -> Result<Self, SeedError> {
        let invalid = || SeedError(text.chars().take(120).collect());
        if let Some(path) = text.strip_prefix("file:") {
            return (!path.is_empty())
                .then(|| Self::File(path.into()))
                .ok_or_else(invalid);
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            let usable = address.port() != 0 && !address.ip().is_unspecified();
            return usable.then_some(Self::Address(address)).ok_or_else(invalid);
        }
        let (host, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        let is_host_char =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
        // A host without letters is a malformed IP address.
        let is_hostname = host.bytes().all(is_host_char)
            && host.bytes().any(|byte| byte.is_ascii_alphabetic())
            && host.len() <= 253;
        match port.parse() {
            Ok(port) if port > 0 && is_hostname => Ok(Self::Name(host.to_owned(), port)),
            _ => Err(invalid()),
        }
    }
}

/// Looks up the addresses of a host and port.
pub type DnsResolver =
    Arc<dyn Fn(String, u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

/// A node's seeds and their cached resolutions. Clones share the cache.
#[derive(Clone, derive_more::Debug)]
#[debug("Seeds({self})")]
pub struct Seeds(Arc<Inner>);

struct Inner {
    list: Vec<Seed>,
    lookup: DnsResolver,
    lookup_timeout: Duration,
    cache: Mutex<BTreeMap<String, Resolution>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Resolution {
    addresses: Vec<SocketAddr>,
    /// The last logged error.
    error: Option<String>,
}

/// Formats the seeds as a comma-separated list.
impl fmt::Display for Seeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts: Vec<String> = self.0.list.iter().map(Seed::to_string).collect();
        f.write_str(&texts.join(","))
    }
}

impl Seeds {
    /// Parses seeds for use with the system resolver. Fails on the first invalid seed.
    pub fn new(texts: &[String]) -> Result<Self, SeedError> {
        let system: DnsResolver = Arc::new(|host, port| {
            Box::pin(async move { Ok(tokio::net::lookup_host((host, port)).await?.collect()) })
        });
        let list = texts
            .iter()
            .map(|text| text.parse())
            .collect::<Result<_, _>>()?;
        Ok(Self::with_lookup(list, system, RESOLVE_TIMEOUT))
    }

    /// Uses a custom resolver with a timeout per lookup.
    pub fn with_lookup(list: Vec<Seed>, lookup: DnsResolver, lookup_timeout: Duration) -> Self {
        Self(Arc::new(Inner {
            list,
            lookup,
            lookup_timeout,
            cache: Mutex::default(),
        }))
    }

    /// Whether no seeds are configured.
    pub fn is_empty(&self) -> bool {
        self.0.list.is_empty()
    }

    /// Returns all seed addresses, sorted and deduplicated. A failing seed yields its cached
    /// addresses. Each failure and recovery is logged once.
    pub async fn resolve(&self) -> Vec<SocketAddr> {
        let mut results = Vec::new();
        let mut entries = Vec::new();
        for seed in &self.0.list {
            let Seed::File(path) = seed else {
                entries.push(seed.clone());
                continue;
            };

            let listed = match read_seed_file(path).await {
                Ok(listed) => listed,
                Err(error) => {
                    results.push((seed.to_string(), Err(error.into())));
                    entries.extend(self.cached_file_seeds());
                    continue;
                }
            };

            results.push((seed.to_string(), Ok(Vec::new())));
            for (line, text) in listed {
                match text.parse() {
                    Ok(entry @ (Seed::Address(_) | Seed::Name(..))) => entries.push(entry),
                    _ => results.push((
                        format!("{seed} line {line}"),
                        Err(ResolveError::InvalidLine),
                    )),
                }
            }
        }

        let lookups = entries
            .iter()
            .map(|entry| async move { (entry.to_string(), self.look_up(entry).await) });
        results.extend(futures::future::join_all(lookups).await);

        self.update_cache(results)
    }

    /// Returns the cached seeds that came from files, as a fallback while a file is unreadable.
    fn cached_file_seeds(&self) -> Vec<Seed> {
        let cache = self.0.cache.lock();
        let is_from_file =
            |seed: &Seed| !matches!(seed, Seed::File(_)) && !self.0.list.contains(seed);
        cache
            .keys()
            .filter_map(|seed| seed.parse().ok())
            .filter(is_from_file)
            .collect()
    }

    async fn look_up(&self, seed: &Seed) -> Resolved {
        let (host, port) = match seed {
            Seed::Address(address) => return Ok(vec![*address]),
            Seed::Name(host, port) => (host.clone(), *port),
            Seed::File(_) => return Ok(Vec::new()),
        };
        let timeout = self.0.lookup_timeout;
        match tokio::time::timeout(timeout, (self.0.lookup)(host, port)).await {
            Ok(Ok(addresses)) if addresses.is_empty() => Err(ResolveError::NoAddress),
            Ok(result) => Ok(result?),
            Err(_) => Err(ResolveError::Timeout(timeout)),
        }
    }

    /// Caches the results, logs changes and returns all addresses.
    fn update_cache(&self, results: Vec<(String, Resolved)>) -> Vec<SocketAddr> {
        let mut cache = self.0.cache.lock();
        let mut next = BTreeMap::new();
        for (seed, result) in results {
            let mut resolution = cache.get(&seed).cloned().unwrap_or_default();
            match result {
                Ok(mut addresses) => {
                    addresses.sort_unstable();
                    if resolution.error.take().is_some() {
                        tracing::info!(%seed, addresses = addresses.len(), "seed resolution recovered");
                    }
                    resolution.addresses = addresses;
                }
                Err(error) if resolution.error != Some(error.to_string()) => {
                    tracing::warn!(%seed, %error, still_used = resolution.addresses.len(), "failed to resolve seed; will keep retrying");
                    resolution.error = Some(error.to_string());
                }
                Err(_) => {}
            }
            next.insert(seed, resolution);
        }

        *cache = next;

        let failing = cache.values().filter(|entry| entry.error.is_some()).count();
        metrics::gauge!(Metric::SeedsFailing.name())
            .set(f64::from(u32::try_from(failing).unwrap_or(u32::MAX)));

        let mut addresses: Vec<SocketAddr> = cache
            .values()
            .flat_map(|entry| entry.addresses.iter().copied())
            .collect();
        addresses.sort_unstable();
        addresses.dedup();
        addresses.truncate(MAX_ADDRESSES);
        addresses
    }
}

/// Returns the non-empty lines with their line numbers, without comments.
async fn read_seed_file(path: &Path) -> io::Result<Vec<(usize, String)>> {
    let path = path.to_owned();
    // Reads from a network file system can block.
    let reading = spawn_blocking(move || {
        let mut bytes = Vec::new();
        std::fs::File::open(&path)?
            .take(MAX_FILE_BYTES)
            .read_to_end(&mut bytes)?;
        Ok::<_, io::Error>(decode_text(&bytes).into_owned())
    });
    let text = match tokio::time::timeout(RESOLVE_TIMEOUT, reading).await {
        Ok(read) => read.map_err(io::Error::other)??,
        Err(_) => return Err(io::Error::from(io::ErrorKind::TimedOut)),
    };
    let strip_comment = |line: &str| line.split('#').next().unwrap_or_default().trim().to_owned();
    let lines = (1..).zip(text.lines().map(strip_comment));
    Ok(lines.filter(|(_, line)| !line.is_empty()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Seeds {
        /// Returns the latest error of each failing seed.
        fn errors(&self) -> BTreeMap<String, String> {
            self.0
                .cache
                .lock()
                .iter()
                .filter_map(|(seed, entry)| Some((seed.clone(), entry.error.clone()?)))
                .collect()
        }
    }

    fn addr(text: &str) -> SocketAddr {
        text.parse().expect("address")
    }

    /// Names and their addresses, changed by the test while seeds look them up.
    type DnsZone = Arc<Mutex<BTreeMap<String, Vec<&'static str>>>>;

    fn seeds(texts: &[&str], zone: &DnsZone) -> Seeds {
        let zone = zone.clone();
        let lookup: DnsResolver = Arc::new(move |host, port| {
            let found = zone.lock().get(&host).cloned();
            Box::pin(async move {
                if host == "hangs" {
                    std::future::pending::<()>().await;
                }
                let found = found.ok_or_else(|| io::Error::other("no such name"))?;
                Ok(found
                    .iter()
                    .map(|ip| SocketAddr::new(ip.parse().expect("ip"), port))
                    .collect())
            })
        });
        let list = texts
            .iter()
            .map(|text| text.parse().expect("seed"))
            .collect();
        Seeds::with_lookup(list, lookup, Duration::from_millis(20))
    }

    fn set(zone: &DnsZone, name: &str, ips: &[&'static str]) {
        zone.lock().insert(name.to_owned(), ips.to_vec());
    }

    #[test]
    fn parses_addresses_names_and_files() {
        assert_eq!(
            "10.0.0.5:7400".parse(),
            Ok(Seed::Address(addr("10.0.0.5:7400")))
        );
        assert_eq!(
            "[fd00::5]:7400".parse(),
            Ok(Seed::Address(addr("[fd00::5]:7400")))
        );
        assert_eq!(
            "starling-0.svc_a.local:7400".parse(),
            Ok(Seed::Name("starling-0.svc_a.local".into(), 7400))
        );
        assert_eq!(
            "file:/etc/seeds".parse(),
            Ok(Seed::File("/etc/seeds".into()))
        );

        for bad in [
            "",
            "nowhere",
            ":7400",
            "a:0",
            "a:70000",
            "a:x",
            "::1:7400",
            "0.0.0.0:1",
            "10.0.0:7400",
            "a b:1",
            "file:",
            "http://a:1",
        ] {
            let error = bad.parse::<Seed>().expect_err(bad).to_string();
            assert!(
                error.contains("HOST:PORT") && error.contains("file:PATH"),
                "{error}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn resolve_sorts_and_deduplicates() {
        let zone = DnsZone::default();
        set(&zone, "pods", &["10.0.0.2", "10.0.0.1", "fd00::1"]);
        let seeds = seeds(
            &["10.0.0.1:7", "pods:7", "pods:7", "[fd00::1]:7", "pods:8"],
            &zone,
        );
        let all = [
            "10.0.0.1:7",
            "10.0.0.1:8",
            "10.0.0.2:7",
            "10.0.0.2:8",
            "[fd00::1]:7",
            "[fd00::1]:8",
        ];
        assert_eq!(seeds.resolve().await, all.map(addr));
        assert!(seeds.errors().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn names_are_re_resolved_and_cached_on_failure() {
        let zone = DnsZone::default();
        let seeds = seeds(&["pods:7", "10.0.0.9:7", "hangs:7"], &zone);
        assert_eq!(seeds.resolve().await, [addr("10.0.0.9:7")]);
        let errors = seeds.errors();
        assert!(
            errors["pods:7"].contains("no such name") && errors["hangs:7"].contains("timed out"),
            "{errors:?}"
        );

        set(&zone, "pods", &["10.0.0.1", "10.0.0.2"]);
        assert_eq!(
            seeds.resolve().await,
            ["10.0.0.1:7", "10.0.0.2:7", "10.0.0.9:7"].map(addr)
        );
        assert!(!seeds.errors().contains_key("pods:7"));

        // The name now resolves to a different pod.
        set(&zone, "pods", &["10.0.0.3"]);
        assert_eq!(
            seeds.resolve().await,
            ["10.0.0.3:7", "10.0.0.9:7"].map(addr)
        );

        set(&zone, "pods", &[]);
        assert_eq!(
            seeds.resolve().await,
            ["10.0.0.3:7", "10.0.0.9:7"].map(addr)
        );
        assert_eq!(seeds.errors()["pods:7"], "the name has no address");
    }

    #[tokio::test(start_paused = true)]
    async fn file_is_reread_and_invalid_lines_are_skipped() {
        let zone = DnsZone::default();
        let dir = tempfile::tempdir().expect("folder");
        set(&zone, "pods", &["10.0.0.1"]);
        let path = dir.path().join("seeds");
        let text = format!("file:{}", path.display());
        let seeds = seeds(&[&text, "10.0.0.9:7"], &zone);

        assert_eq!(
            seeds.resolve().await,
            [addr("10.0.0.9:7")],
            "a missing file is not fatal"
        );
        assert!(seeds.errors().contains_key(&text));

        std::fs::write(
            &path,
            "# our nodes\n\npods:7   # all of them\n10.0.0.2:7\nnonsense\nfile:/etc/passwd\n",
        )
        .expect("written");
        assert_eq!(
            seeds.resolve().await,
            ["10.0.0.1:7", "10.0.0.2:7", "10.0.0.9:7"].map(addr)
        );
        let errors: Vec<_> = seeds.errors().into_keys().collect();
        assert_eq!(errors, [format!("{text} line 5"), format!("{text} line 6")]);

        std::fs::write(&path, "10.0.0.3:7").expect("written");
        assert_eq!(
            seeds.resolve().await,
            ["10.0.0.3:7", "10.0.0.9:7"].map(addr)
        );
        assert!(seeds.errors().is_empty());

        std::fs::remove_file(&path).expect("removed");
        assert_eq!(
            seeds.resolve().await,
            ["10.0.0.3:7", "10.0.0.9:7"].map(addr),
            "cached addresses are kept"
        );
        assert_eq!(seeds.errors().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn system_resolver_resolves_localhost() {
        let seeds = Seeds::new(&["localhost:7".to_owned()]).expect("seeds");
        let found = seeds.resolve().await;
        assert!(
            !found.is_empty() && found.iter().all(|address| address.ip().is_loopback()),
            "{found:?}"
        );
        let error = Seeds::new(&["10.0.0.1:7".to_owned(), "nonsense".to_owned()])
            .expect_err("invalid seed should be rejected");
        assert!(error.to_string().contains("nonsense"));
    }

    proptest::proptest! {
        #[test]
        fn display_round_trips(text in "(file:)?[a-z0-9.:\\[\\]-]{0,24}(:[0-9]{1,6})?") {
            if let Ok(seed) = text.parse::<Seed>() {
                proptest::prop_assert_eq!(seed.to_string().parse(), Ok(seed));
            }
        }
    }
}
