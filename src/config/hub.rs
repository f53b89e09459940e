//! Resolves Hugging Face Hub options from settings and the standard `HF_*` environment variables.
//!
//! The access token is not a setting, so `starling config` never prints it.

use std::path::PathBuf;
use std::time::Duration;

use starling_hub::{AccessToken, HubOptions};
use starling_platform::fs::read_text;

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
const MAX_TIMEOUT_SECS: f64 = 86_400.0;

/// Builds the Hub options. `endpoint` and `cache` override environment variables, which override
/// the `huggingface_hub` defaults. Returns `None` if no cache directory can be determined.
pub(super) fn resolve_options(
    endpoint: Option<String>,
    cache: Option<PathBuf>,
    env_var: &dyn Fn(&str) -> Option<String>,
) -> Option<HubOptions> {
    let env_text = |name: &str| {
        env_var(name)
            .map(|text| text.trim().to_owned())
            .filter(|text| !text.is_empty())
    };
    let env_path = |name: &str| env_text(name).map(|text| expand_path(&text, env_var));

    let home = env_path("HF_HOME")
        .or_else(|| env_path("XDG_CACHE_HOME").map(|cache| cache.join("huggingface")))
        .or_else(|| env_path("HOME").map(|home| home.join(".cache/huggingface")));
    let cache = cache
        .or_else(|| env_path("HF_HUB_CACHE"))
        .or_else(|| env_path("HUGGINGFACE_HUB_CACHE"))
        .or_else(|| home.as_ref().map(|home| home.join("hub")))?;

    let token_file = env_path("HF_TOKEN_PATH").or_else(|| home.map(|home| home.join("token")));
    let stored_token =
        || Some(read_text(token_file?).ok()?.trim().to_owned()).filter(|token| !token.is_empty());

    let is_true = |text: String| matches!(&*text.to_uppercase(), "1" | "ON" | "YES" | "TRUE");
    let token = env_text("HF_TOKEN")
        .or_else(|| env_text("HUGGING_FACE_HUB_TOKEN"))
        .or_else(stored_token)
        .filter(|_| !env_text("HF_HUB_DISABLE_IMPLICIT_TOKEN").is_some_and(is_true));

    let env_timeout = |name: &str, default_secs: f64| {
        let configured = env_text(name)
            .and_then(|text| text.parse::<f64>().ok())
            .filter(|secs| *secs > 0.0);
        Duration::from_secs_f64(configured.unwrap_or(default_secs).min(MAX_TIMEOUT_SECS))
    };

    let endpoint = endpoint
        .or_else(|| env_text("HF_ENDPOINT"))
        .unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned());

    Some(HubOptions {
        endpoint: endpoint.trim_end_matches('/').to_owned(),
        cache,
        token: token.map(AccessToken),
        offline: env_text("HF_HUB_OFFLINE")
            .or_else(|| env_text("TRANSFORMERS_OFFLINE"))
            .is_some_and(is_true),
        metadata_timeout: env_timeout("HF_HUB_ETAG_TIMEOUT", 10.0),
        read_timeout: env_timeout("HF_HUB_DOWNLOAD_TIMEOUT", 60.0),
        initial_backoff: Duration::from_secs(1),
    })
}

/// Expands `~`, `$NAME` and `${NAME}` as Python's `expanduser` and `expandvars` do, which leave an
/// unset variable as it is.
fn expand_path(text: &str, env_var: &dyn Fn(&str) -> Option<String>) -> PathBuf {
    let text = match text.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("$HOME{rest}"),
        _ => text.to_owned(),
    };

    let mut parts = text.split('$');
    let mut path = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
        let (name, rest) = braced.unwrap_or(part.split_at(end.unwrap_or(part.len())));
        path += &env_var(name).map_or_else(|| format!("${part}"), |value| value + rest);
    }
    path.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options_from_env(vars: &[(&str, &str)]) -> Option<HubOptions> {
        let lookup = |name: &str| {
            vars.iter()
                .find(|(key, _)| *key == name)
                .map(|(_, text)| (*text).to_owned())
        };
        resolve_options(None, None, &lookup)
    }

    #[test]
    fn cache_dir_matches_huggingface_hub() {
        let cache = |vars: &[(&str, &str)]| options_from_env(vars).unwrap().cache;
        let home = ("HOME", "/home/ada");
        assert_eq!(
            cache(&[home]),
            PathBuf::from("/home/ada/.cache/huggingface/hub")
        );
        assert_eq!(
            cache(&[home, ("XDG_CACHE_HOME", "/c")]),
            PathBuf::from("/c/huggingface/hub")
        );
        assert_eq!(cache(&[home, ("HF_HOME", "/hf")]), PathBuf::from("/hf/hub"));
        assert_eq!(
            cache(&[home, ("HF_HOME", "/hf"), ("HF_HUB_CACHE", "/models")]),
            PathBuf::from("/models")
        );
        assert!(options_from_env(&[]).is_none());
    }

    #[test]
    fn reads_hf_variables_and_redacts_token() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("token"), "hf_kept\n").unwrap();
        let home = ("HF_HOME", dir.path().to_str().unwrap());

        let defaults = options_from_env(&[home]).unwrap();
        assert_eq!(
            (defaults.token, defaults.endpoint.as_str()),
            (Some(AccessToken("hf_kept".into())), DEFAULT_ENDPOINT)
        );

        let overrides = [
            ("HF_TOKEN", "hf_env"),
            ("HF_ENDPOINT", "http://mirror:1/hub/"),
            ("HF_HUB_OFFLINE", "yes"),
        ];
        let timeouts = [
            ("HF_HUB_ETAG_TIMEOUT", "1500000000"),
            ("HF_HUB_DOWNLOAD_TIMEOUT", "2.5"),
        ];
        let options = options_from_env(&[&[home], &overrides[..], &timeouts[..]].concat()).unwrap();
        assert_eq!(
            (options.endpoint.as_str(), options.offline),
            ("http://mirror:1/hub", true)
        );
        assert_eq!(
            (
                options.metadata_timeout.as_secs(),
                options.read_timeout.as_millis()
            ),
            (86_400, 2_500)
        );
        assert_eq!(options.token, Some(AccessToken("hf_env".into())));
        assert!(!format!("{options:?}").contains("hf_"));
    }

    #[test]
    fn paths_are_expanded_as_in_python() {
        for (text, expected) in [
            ("~/models", "/home/ada/models"),
            ("$SCRATCH/hub", "/scratch/hub"),
            ("${SCRATCH}2/~", "/scratch2/~"),
            ("/$UNSET/a$", "/$UNSET/a$"),
        ] {
            let vars = [
                ("HOME", "/home/ada"),
                ("SCRATCH", "/scratch"),
                ("HF_HUB_CACHE", text),
            ];
            assert_eq!(
                options_from_env(&vars).unwrap().cache,
                PathBuf::from(expected)
            );
        }
    }

    #[test]
    fn older_variables_apply_unless_their_successors_are_set() {
        let read = |vars: &[(&str, &str)]| {
            let options = options_from_env(vars).unwrap();
            (
                options.cache,
                options.token.map(|token| token.0),
                options.offline,
            )
        };
        let old = [
            ("HUGGINGFACE_HUB_CACHE", "/old"),
            ("HUGGING_FACE_HUB_TOKEN", "hf_old"),
            ("TRANSFORMERS_OFFLINE", "1"),
        ];
        let new = [
            ("HF_HUB_CACHE", "/new"),
            ("HF_TOKEN", "hf_new"),
            ("HF_HUB_OFFLINE", "0"),
        ];

        assert_eq!(read(&old), ("/old".into(), Some("hf_old".into()), true));
        assert_eq!(
            read(&[old, new].concat()),
            ("/new".into(), Some("hf_new".into()), false)
        );
        assert_eq!(
            read(&[old[0], old[1], ("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")]).1,
            None
        );
    }
}
