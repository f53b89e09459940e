//! Checks the `STARLING_*` variables, so that a mistake does not leave a setting at its default.

use std::ffi::{OsStr, OsString};

use super::ConfigError;
use super::settings::{SETTINGS, setting, suggest};

const PREFIX: &str = "STARLING_";
const CONFIG_VARIABLE: &str = "STARLING_CONFIG";
/// Clients read this variable, and often share a shell with a node.
const CLIENT_VARIABLE: &str = "STARLING_API_KEY";

/// Rejects a setting's variable that has no usable value, and a near miss of one.
pub(super) fn check(
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<(), ConfigError> {
    for (name, value) in variables {
        let name = name.to_string_lossy().into_owned();
        if is_setting(&name) && value.to_str().is_none_or(str::is_empty) {
            return Err(ConfigError::UnusableVariable(name));
        }
        if is_unknown(&name, &value)
            && let Some(intended) = suggest(&name[PREFIX.len()..]).and_then(setting)
        {
            return Err(ConfigError::MisspelledVariable(name, intended.env_var()));
        }
    }
    Ok(())
}

/// Logs the variables that resemble no setting. They may belong to the user's own scripts.
pub(crate) fn warn_of_unknown_variables() {
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if is_unknown(&name, &value) {
            tracing::warn!("ignoring {name}, which is not a setting; `starling config` lists them");
        }
    }
}

fn is_setting(name: &str) -> bool {
    name == CONFIG_VARIABLE || SETTINGS.iter().any(|setting| setting.env_var() == name)
}

fn is_unknown(name: &str, value: &OsStr) -> bool {
    let is_foreign = name == CLIENT_VARIABLE || is_service_link(name, value);
    name.starts_with(PREFIX) && !is_setting(name) && !is_foreign
}

/// Whether Kubernetes would define the variable for a Service whose name starts with `starling`.
fn is_service_link(name: &str, value: &OsStr) -> bool {
    let is_address = name.ends_with("_PORT") && value.to_string_lossy().contains("://");
    is_address || name.contains("_PORT_") || name.contains("_SERVICE_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_error(name: &str, value: &str) -> Option<String> {
        let result = check([(name.into(), value.into())].into_iter());
        result.err().map(|error| error.to_string())
    }

    #[test]
    fn misspelled_variable_is_rejected_with_the_intended_name() {
        for (name, intended) in [
            ("STARLING_API_KEY_FILE", "STARLING_API_KEYS_FILE"),
            ("STARLING_api-keys-file", "STARLING_API_KEYS_FILE"),
            ("STARLING_SEED", "STARLING_SEEDS"),
        ] {
            let error = find_error(name, "secret").expect(name);
            assert!(error.contains(name) && error.contains(intended), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
        assert!(is_unknown("STARLING_PORT", OsStr::new("8000")));
    }

    #[test]
    fn empty_variable_is_rejected() {
        for name in ["STARLING_API_KEYS_FILE", "STARLING_CONFIG"] {
            assert_eq!(find_error(name, "file"), None);
            assert!(find_error(name, "").expect(name).contains(name));
        }
    }

    #[test]
    fn variables_of_clients_and_kubernetes_are_not_reported() {
        for name in [
            "STARLING_API_KEY",
            "STARLING_PORT",
            "STARLING_PORT_8000_TCP_ADDR",
            "STARLING_SERVICE_HOST",
            "STARLING_SEEDS_SERVICE_PORT_LINKS",
            "WORKERS",
        ] {
            let value = "tcp://10.0.0.1:8000";
            assert_eq!(find_error(name, value), None);
            assert!(!is_unknown(name, OsStr::new(value)), "{name}");
        }
    }
}
