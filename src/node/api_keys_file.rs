//! The API keys of a gateway, read from their file.
//!
//! The file is read at start-up, when its content changes, and on SIGHUP.
//! Keys never appear in logs or errors. The file is limited to 1 MiB.
//!
//! ```text
//! # KEY [tenant=NAME] [weight=N] [priority=N] [budget=N] [cache-group=NAME] [scopes=pin,select,view,admin]
//! 8f3a-very-long-secret
//! sha256:DIGEST          tenant=docs
//! c91d-another-one       tenant=search weight=4 priority=-10 budget=60000
//! ```

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use starling_gateway::{ApiKey, ApiKeys, Caller, Scope};
use starling_platform::thread::spawn_blocking;
use thiserror::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{sleep, timeout};

const MAX_FILE_BYTES: u64 = 1 << 20;
const OPTIONS: &[&str] = &[
    "tenant",
    "weight",
    "priority",
    "budget",
    "cache-group",
    "scopes",
];

/// How often the file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long new content must stay unchanged, so that a file caught in mid-write is not applied.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The API keys file is unreadable or invalid.
#[derive(Debug, Error)]
#[error("api-keys-file {path}: {reason}")]
pub struct ApiKeysError {
    path: PathBuf,
    reason: KeysFileError,
}

/// Comparable, so that a reload reports each problem once.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
enum KeysFileError {
    #[error("cannot be read: {0}")]
    Unreadable(String),
    #[error("is not a regular file")]
    NotAFile,
    #[error("every user can add keys to it; run `chmod o-w` on it")]
    WorldWritable,
    #[error("has {0} bytes, the limit is {MAX_FILE_BYTES}")]
    TooLarge(u64),
    #[error("holds no keys; expected one per line")]
    Empty,
    #[error("line {0}: {1}")]
    Line(usize, FieldError),
}

/// Holds no text from the file, which may be part of a key.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
enum FieldError {
    #[error(
        "after the key only tenant=NAME, weight=N, priority=N, budget=N, cache-group=NAME and scopes=NAME,.. are allowed"
    )]
    Unknown,
    #[error("the key is missing; write it before options such as tenant=NAME")]
    MissingKey,
    #[error("{0} must be an integer")]
    NotAnInteger(&'static str),
    #[error("budget must be a positive integer (tokens per minute)")]
    Budget,
    #[error("scopes must be a comma-separated list of pin, select, view and admin")]
    Scopes,
}

/// Reads one key per line, skipping blank lines and `#` comments. A file without keys is an error,
/// so authentication fails closed.
pub(crate) fn read(path: &Path) -> Result<Vec<ApiKey>, ApiKeysError> {
    let unreadable = |error: std::io::Error| KeysFileError::Unreadable(error.to_string());
    let read_keys = || match std::fs::metadata(path).map_err(unreadable)? {
        file if file.len() > MAX_FILE_BYTES => Err(KeysFileError::TooLarge(file.len())),
        file if file.is_file() && file.mode() & 0o002 != 0 => Err(KeysFileError::WorldWritable),
        _ => parse_keys(&std::fs::read_to_string(path).map_err(unreadable)?),
    };
    read_keys().map_err(|reason| ApiKeysError {
        // Shows where a relative path was looked for.
        path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
        reason,
    })
}

/// Returns a future that keeps `keys` in sync with the file, if there is one, and never completes.
pub(crate) fn watch(
    path: Option<PathBuf>,
    keys: ApiKeys,
) -> std::io::Result<impl Future<Output = ()>> {
    let hangup = path
        .as_ref()
        .map(|_| signal(SignalKind::hangup()))
        .transpose()?;
    Ok(async move {
        match path.zip(hangup) {
            Some((path, hangup)) => reload_on_change(&path, &keys, hangup).await,
            None => std::future::pending().await,
        }
    })
}

/// Reloads the keys when the file changes or on SIGHUP. Polling the content by path also catches
/// renames and the symlink swap of a Kubernetes volume. An unusable file is logged once per change
/// or SIGHUP.
async fn reload_on_change(path: &Path, keys: &ApiKeys, mut hangup: Signal) {
    let mut previous = Ok(keys.load().to_vec());
    loop {
        let signalled = timeout(POLL_INTERVAL, hangup.recv()).await.is_ok();
        let current = reread(path).await;
        if current == previous && !signalled {
            continue;
        }
        sleep(SETTLE_TIME).await;
        if reread(path).await != current {
            continue;
        }
        previous.clone_from(&current);

        let file = path.display();
        let reason = match current.map(|new| keys.replace(new)) {
            Ok(Ok(())) => {
                tracing::info!(%file, keys = keys.load().len(), "reloaded API keys");
                continue;
            }
            Ok(Err(error)) => error.rule,
            Err(error) => error.to_string(),
        };
        tracing::error!(%file, reason, "failed to reload API keys; keeping the previous keys");
    }
}

async fn reread(path: &Path) -> Result<Vec<ApiKey>, KeysFileError> {
    let path = path.to_owned();
    let reading = spawn_blocking(move || {
        // The path may be a pipe that was already consumed at startup. Opening it again could block
        // forever.
        if path.exists() && !path.is_file() {
            return Err(KeysFileError::NotAFile);
        }
        read(&path).map_err(|error| error.reason)
    });
    reading
        .await
        .map_err(|error| KeysFileError::Unreadable(error.to_string()))?
}

fn parse_keys(text: &str) -> Result<Vec<ApiKey>, KeysFileError> {
    let lines = text.lines().map(str::trim).enumerate();
    let entries = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let parse =
        |(index, line)| parse_line(line).map_err(|error| KeysFileError::Line(index + 1, error));

    let keys: Vec<_> = entries.map(parse).collect::<Result<_, _>>()?;
    if keys.is_empty() {
        return Err(KeysFileError::Empty);
    }
    Ok(keys)
}

fn parse_line(line: &str) -> Result<ApiKey, FieldError> {
    let mut fields = line.split_whitespace();
    let key = fields.next().unwrap_or_default();
    // An unset shell variable leaves such a line, whose first option would be an easy key to guess.
    if key
        .split_once('=')
        .is_some_and(|(name, _)| OPTIONS.contains(&name))
    {
        return Err(FieldError::MissingKey);
    }

    let mut entry = ApiKey::from(key);
    let caller: &mut Caller = &mut entry.caller;

    for field in fields {
        let (name, value) = field.split_once('=').ok_or(FieldError::Unknown)?;
        let integer = |name| value.parse::<i32>().or(Err(FieldError::NotAnInteger(name)));
        match name {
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
    }

    Ok(entry)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn parses_one_key_per_line_and_rejects_empty_file() {
        assert_eq!(
            parse_keys("# team a\nsecret-one\n\n  secret-two \n"),
            Ok(vec!["secret-one".into(), "secret-two".into()])
        );
        let dir = tempfile::tempdir().expect("create temp dir");
        let file = dir.path().join("keys");
        std::fs::write(&file, "# none yet\n").expect("write keys file");
        let error = read(&file)
            .expect_err("a file without keys should be rejected")
            .to_string();
        assert!(
            error.contains("api-keys-file") && error.contains("one per line"),
            "{error}"
        );
        assert!(read(&dir.path().join("missing")).is_err());
    }

    #[test]
    fn file_that_every_user_can_write_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "secret").unwrap();

        for (mode, problem) in [(0o664, None), (0o666, Some(KeysFileError::WorldWritable))] {
            std::fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            assert_eq!(read(file.path()).err().map(|error| error.reason), problem);
        }
    }

    #[test]
    fn option_in_the_place_of_the_key_is_rejected() {
        let missing = Err(KeysFileError::Line(1, FieldError::MissingKey));
        assert_eq!(parse_keys(" tenant=demo"), missing);
        assert_eq!(parse_keys("scopes=admin tenant=demo"), missing);
        assert!(parse_keys("c2VjcmV0LWtleQ== tenant=demo").is_ok());
    }

    #[test]
    fn parses_key_options_without_leaking_keys_in_errors() {
        let line =
            "secret-one tenant=search  weight=4 priority=-10 budget=60000 scopes=pin,select,admin";
        let parsed = parse_keys(line).expect("valid line").remove(0);

        let scopes = vec![Scope::Pin, Scope::Select, Scope::Admin];
        let caller = Caller {
            tenant: "search".into(),
            weight: 4,
            min_priority: -10,
            tokens_per_minute: Some(60_000),
            scopes,
            cache_group: None,
        };
        assert_eq!(parsed.caller, caller);

        for invalid in [
            "key secret",
            "\nkey color=secret",
            "key weight=secret",
            "key scopes=pin,secret",
            "key scopes=",
        ] {
            let error = parse_keys(invalid).expect_err(invalid).to_string();
            assert!(
                error.starts_with("line ") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
