//! Where models named on the Hugging Face hub come from and go: our settings over the variables of the hub's own tools.
//!
//! Called by [`super::Config`] and `starling fetch`. Reads `HF_ENDPOINT`, `HF_HUB_CACHE`, `HF_HOME`, `HF_TOKEN`, `HF_TOKEN_PATH`,
//! `HF_HUB_OFFLINE`, `HF_HUB_ETAG_TIMEOUT` and `HF_HUB_DOWNLOAD_TIMEOUT`. Never: shows a token; that is no setting.

use std::path::PathBuf;
use std::time::Duration;

use starling_hub::HubOptions;
use starling_hub::Token;

/// The hub's address.
const ENDPOINT: &str = "https://huggingface.co";
/// Longest wait that can be asked for.
const WAIT_SECS_MAX: f64 = 86_400.0;

/// What the settings `hub-endpoint` and `download-dir` say, else what the variables say, else where the hub's tools look.
/// `None` when there is no home folder to put a cache into.
pub(super) fn options(
    endpoint: Option<String>,
    cache: Option<PathBuf>,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Option<HubOptions> {
    let said = |name: &str| variable(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
    let folder = |name: &str| said(name).map(PathBuf::from);
    let home = folder("HF_HOME")
        .or_else(|| folder("XDG_CACHE_HOME").map(|cache| cache.join("huggingface")))
        .or_else(|| folder("HOME").map(|home| home.join(".cache/huggingface")));
    let cache = cache.or_else(|| folder("HF_HUB_CACHE")).or_else(|| home.as_ref().map(|home| home.join("hub")))?;
    let token_file = folder("HF_TOKEN_PATH").or_else(|| home.map(|home| home.join("token")));
    let kept = || Some(std::fs::read_to_string(token_file?).ok()?.trim().to_owned()).filter(|token| !token.is_empty());
    let wait = |name: &str, secs: f64| {
        let said = said(name).and_then(|text| text.parse::<f64>().ok()).filter(|secs| *secs > 0.0);
        Duration::from_secs_f64(said.unwrap_or(secs).min(WAIT_SECS_MAX))
    };
    let endpoint = endpoint.or_else(|| said("HF_ENDPOINT")).unwrap_or_else(|| ENDPOINT.to_owned());
    Some(HubOptions {
        endpoint: endpoint.trim_end_matches('/').to_owned(),
        cache,
        token: said("HF_TOKEN").or_else(kept).map(Token),
        offline: said("HF_HUB_OFFLINE")
            .is_some_and(|text| matches!(&*text.to_uppercase(), "1" | "ON" | "YES" | "TRUE")),
        answer: wait("HF_HUB_ETAG_TIMEOUT", 30.0),
        silence: wait("HF_HUB_DOWNLOAD_TIMEOUT", 60.0),
        pause: Duration::from_secs(1),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(said: &[(&str, &str)]) -> Option<HubOptions> {
        let look = |name: &str| said.iter().find(|(known, _)| *known == name).map(|(_, text)| (*text).to_owned());
        options(None, None, &look)
    }

    #[test]
    fn the_cache_is_where_the_hubs_own_tools_look() {
        let cache = |said: &[(&str, &str)]| with(said).unwrap().cache;
        let home = ("HOME", "/home/ada");
        assert_eq!(cache(&[home]), PathBuf::from("/home/ada/.cache/huggingface/hub"));
        assert_eq!(cache(&[home, ("XDG_CACHE_HOME", "/c")]), PathBuf::from("/c/huggingface/hub"));
        assert_eq!(cache(&[home, ("HF_HOME", "/hf")]), PathBuf::from("/hf/hub"));
        assert_eq!(cache(&[home, ("HF_HOME", "/hf"), ("HF_HUB_CACHE", "/models")]), PathBuf::from("/models"));
        assert!(with(&[]).is_none());
    }

    #[test]
    fn token_endpoint_and_waits_come_from_the_same_variables_and_the_token_shows_nowhere() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("token"), "hf_kept\n").unwrap();
        let home = ("HF_HOME", folder.path().to_str().unwrap());
        let kept = with(&[home]).unwrap();
        assert_eq!((kept.token, kept.endpoint.as_str()), (Some(Token("hf_kept".into())), ENDPOINT));
        let more = [("HF_TOKEN", "hf_said"), ("HF_ENDPOINT", "http://mirror:1/hub/"), ("HF_HUB_OFFLINE", "yes")];
        let waits = [("HF_HUB_ETAG_TIMEOUT", "1500000000"), ("HF_HUB_DOWNLOAD_TIMEOUT", "2.5")];
        let options = with(&[&[home], &more[..], &waits[..]].concat()).unwrap();
        assert_eq!((options.endpoint.as_str(), options.offline), ("http://mirror:1/hub", true));
        assert_eq!((options.answer.as_secs(), options.silence.as_millis()), (86_400, 2_500));
        assert_eq!(options.token, Some(Token("hf_said".into())));
        assert!(!format!("{options:?}").contains("hf_"));
    }
}
