//! Keeps the working directory, which may be a downloaded model or a shared folder, out of the
//! paths in which the engine looks for code.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use itertools::Itertools;

use super::options::env_var;

/// Search paths, and the entries to remove. An empty entry means the working directory, and is what
/// `PATH=/a:$PATH` leaves if the variable was unset.
const SEARCH_PATHS: [(&str, &[&str]); 3] = [
    ("PATH", &["", ".", "./"]),
    ("PYTHONPATH", &[""]),
    ("LD_LIBRARY_PATH", &[""]),
];
const MODULE_EXTENSIONS: [&str; 3] = ["py", "pyc", "so"];
const SAFE_PATH_VARIABLE: &str = "PYTHONSAFEPATH";

/// Returns the node's search paths that name the working directory, without those entries.
pub(super) fn clean_search_paths() -> impl Iterator<Item = (&'static str, String)> {
    SEARCH_PATHS.into_iter().filter_map(|(name, removed)| {
        let value = env_var(name)?;
        let entries = value.split(':');
        let cleaned = entries.filter(|entry| !removed.contains(entry)).join(":");
        (cleaned != value).then_some((name, cleaned))
    })
}

/// Returns the variable that keeps `python -m`, with which vLLM inspects a model, from importing
/// from the working directory. It also hides a script's own directory, which can break kernel
/// builds, so it is set only where the working directory is a risk.
pub(super) fn safe_path_variable() -> Option<(&'static str, String)> {
    let is_unset = std::env::var_os(SAFE_PATH_VARIABLE).is_none();
    (is_unset && may_hold_modules(Path::new("."))).then(|| (SAFE_PATH_VARIABLE, "1".to_owned()))
}

/// Whether `dir` holds a model or Python modules, or another user can add some.
fn may_hold_modules(dir: &Path) -> bool {
    let (Ok(metadata), Ok(entries)) = (dir.metadata(), fs::read_dir(dir)) else {
        return true;
    };
    let is_shared =
        metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o022 != 0;

    let is_module = |path: &Path| {
        MODULE_EXTENSIONS.iter().any(|&extension| {
            path.extension().is_some_and(|actual| actual == extension)
                || path.join("__init__").with_extension(extension).exists()
        })
    };
    is_shared
        || dir.join("config.json").exists()
        || entries.flatten().any(|entry| is_module(&entry.path()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn models_modules_and_shared_folders_are_a_risk() {
        for (file, mode, is_risk) in [
            ("notes/a.py", 0o755, false),
            ("notes/a.py", 0o775, true),
            ("torch.py", 0o700, true),
            ("torch.abi3.so", 0o700, true),
            ("vllm/__init__.pyc", 0o700, true),
            ("config.json", 0o700, true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();

            assert_eq!(may_hold_modules(dir.path()), is_risk, "{file}");
        }
    }
}
