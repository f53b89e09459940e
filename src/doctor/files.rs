//! Checks the data directory, the key files and the disk tier.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access, statvfs};
use starling_cluster::membership::boot_counter;
use starling_cluster::security::KeyRing;

use super::finding::{Finding, format_size};
use crate::config::Config;
use crate::node::data_dir;
use crate::node::gateway::api_keys_file;

/// Returns the cluster key if it exists and is usable.
pub(super) fn check_data_dir_and_key(
    config: &Config,
    findings: &mut Vec<Finding>,
) -> Option<KeyRing> {
    let dir = match data_dir::locate(config) {
        Ok(dir) => dir,
        Err(error) => {
            findings.push(Finding::error("data-dir", error));
            return None;
        }
    };
    findings.push(check_data_dir(&dir));

    let (finding, keys) = match data_dir::resolve_key_file(config, &dir) {
        Err(error) => (Finding::error("key-file", error), None),
        Ok((path, true)) if !path.exists() => {
            let message = format!("{} will be generated", path.display());
            (Finding::ok("key-file", message), None)
        }
        Ok((path, _)) if !path.exists() => {
            let message = format!(
                "{} does not exist; pass --key-file with a copy of a member's key file, or create a key with `starling keys new FILE`",
                path.display()
            );
            (Finding::error("key-file", message), None)
        }
        Ok((path, _)) => match KeyRing::load(&path) {
            Ok(keys) => (Finding::ok("key-file", path.display()), Some(keys)),
            Err(error) => (Finding::error("key-file", error), None),
        },
    };

    findings.push(finding);
    keys
}

fn check_data_dir(dir: &Path) -> Finding {
    if let Err(error) = writable_ancestor(dir) {
        let message = describe_unwritable(dir, &error, "--data-dir");
        return Finding::error("data-dir", message);
    }
    if let Err(error) = data_dir::check_unlocked(dir) {
        return Finding::error("data-dir", error);
    }
    match boot_counter::current(dir) {
        Ok(_) => Finding::ok("data-dir", dir.display()),
        Err(error) => Finding::error("data-dir", error),
    }
}

pub(super) fn check_api_keys(config: &Config) -> Option<Finding> {
    config.http?;
    Some(
        match api_keys_file::read_checked(config.api_keys_file.as_deref()?) {
            Ok(file) => match file.warnings.first() {
                Some(warning) => Finding::warning("api-keys", warning),
                None => Finding::ok("api-keys", format!("{} loaded", file.keys.len())),
            },
            Err(error) => Finding::error("api-keys", error),
        },
    )
}

pub(super) async fn check_certificate(config: &Config) -> Option<Finding> {
    Some(match config.tls.as_ref()?.validate().await {
        Ok(()) => Finding::ok("tls", "the key matches the certificate"),
        Err(error) => Finding::error("tls", error),
    })
}

pub(super) fn check_disk_tier(config: &Config) -> Option<Finding> {
    let dir = config.kv_disk_dir.as_deref()?;
    let file_system = match writable_ancestor(dir).and_then(|path| Ok(statvfs(path)?)) {
        Ok(file_system) => file_system,
        Err(error) => {
            let message = describe_unwritable(dir, &error, "--kv-disk-dir");
            return Some(Finding::error("kv-disk", message));
        }
    };

    // A restarted node reuses the space of its tiers, which are in NODE/WORKER/FILE.
    let available = file_system.f_bavail * file_system.f_frsize + allocated_bytes(dir, 3);
    let needed = config.kv_disk_size.saturating_mul(config.workers.into());

    let summary = format!(
        "the disk tiers need {}, and {} has {}",
        format_size(needed),
        dir.display(),
        format_size(available)
    );
    Some(if needed <= available {
        Finding::ok("kv-disk", summary)
    } else {
        let message = format!("{summary}; lower --kv-disk-size, which applies per worker");
        Finding::warning("kv-disk", message)
    })
}

/// Returns `dir`, or else its closest existing ancestor, if this user can create files there.
fn writable_ancestor(dir: &Path) -> io::Result<PathBuf> {
    let dir = std::path::absolute(dir)?;
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(&dir);
    if !existing.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    access(existing, Access::WRITE_OK | Access::EXEC_OK)?;
    Ok(existing.to_owned())
}

/// Explains an error of [`writable_ancestor`] for the directory that `flag` sets.
fn describe_unwritable(dir: &Path, error: &io::Error, flag: &str) -> String {
    let remedy = match error.kind() {
        io::ErrorKind::PermissionDenied => "change its owner, or ",
        io::ErrorKind::NotADirectory => "move the file that is in its path, or ",
        _ => "",
    };
    let dir = dir.display();
    format!("cannot write to {dir}: {error}; {remedy}pass another {flag}")
}

/// Sums the disk space of the block files at most `depth` levels below `dir`.
fn allocated_bytes(dir: &Path, depth: u8) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(file) if file.is_dir() && depth > 1 => allocated_bytes(&entry.path(), depth - 1),
            Ok(file) if entry.file_name() == "blocks" => file.blocks() * 512,
            _ => 0,
        })
        .sum()
}
