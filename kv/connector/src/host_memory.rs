//! Sizes the default host cache from the memory that the node may use.

use std::fs;
use std::path::Path;

/// Assumed where the GPUs cannot be counted.
const DEFAULT_NUM_GPUS: u64 = 8;
/// The largest default, as a multiple of the engine's cache.
const MAX_GPU_RATIO: u64 = 8;
/// A CPU engine's own cache is in host memory already.
const MAX_CPU_RATIO: u64 = 2;

/// Memory that the engines of several GPUs share: a machine's or a container's.
#[derive(Debug, Clone, Copy)]
pub struct MemoryScope {
    total_bytes: u64,
    available_bytes: u64,
    /// 0 if unknown.
    num_gpus: u64,
}

impl MemoryScope {
    /// Returns the machine, and each enclosing cgroup that has a limit.
    pub fn detect() -> Vec<Self> {
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let own = cgroups.lines().find_map(|line| line.strip_prefix("0::/"));
        let v2 = Path::new(own.unwrap_or_default()).ancestors();
        let v2 = v2.map(|group| Self::of_cgroup(group, "memory.max"));

        let v1 = Self::of_cgroup(Path::new("memory"), "memory.limit_in_bytes");
        v2.chain([v1, Self::of_machine()]).flatten().collect()
    }

    fn of_machine() -> Option<Self> {
        let meminfo = Path::new("/proc/meminfo");
        Some(Self {
            total_bytes: read_number(meminfo, "MemTotal:")? << 10,
            available_bytes: read_number(meminfo, "MemAvailable:")? << 10,
            num_gpus: count_numbered("/sys/bus/pci/drivers/nvidia", ""),
        })
    }

    fn of_cgroup(group: &Path, limit_file: &str) -> Option<Self> {
        let directory = Path::new("/sys/fs/cgroup").join(group);
        let total_bytes = read_number(&directory.join(limit_file), "")?;

        // The page cache, which holds the weights after a start, can be reclaimed.
        let stat = directory.join("memory.stat");
        let used = ["anon ", "rss ", "shmem "].map(|key| read_number(&stat, key).unwrap_or(0));
        Some(Self {
            total_bytes,
            available_bytes: total_bytes.saturating_sub(used.iter().sum()),
            num_gpus: count_numbered("/dev", "nvidia"),
        })
    }

    /// Returns half of the share of `num_ranks` GPUs, or half of what other processes have left.
    fn budget(&self, num_ranks: u64) -> u64 {
        let num_gpus = match self.num_gpus {
            0 => DEFAULT_NUM_GPUS,
            count => count,
        };
        let share = self.total_bytes / num_gpus * num_ranks.min(num_gpus);
        share.min(self.available_bytes) / 2
    }
}

/// Returns the size of the host cache for an engine whose own cache has `engine_bytes`.
pub(crate) fn default_host_bytes(
    scopes: &[MemoryScope],
    engine_bytes: u64,
    num_ranks: u64,
    is_on_gpu: bool,
) -> u64 {
    let max_ratio = if is_on_gpu {
        MAX_GPU_RATIO
    } else {
        MAX_CPU_RATIO
    };
    host_budget(scopes, num_ranks).min(max_ratio * engine_bytes)
}

/// Returns the bytes of host memory that an engine's cache may take by default.
pub fn host_budget(scopes: &[MemoryScope], num_ranks: u64) -> u64 {
    let budgets = scopes.iter().map(|scope| scope.budget(num_ranks));
    budgets.min().unwrap_or(0)
}

/// Returns the memory of the machine or the container in bytes, if it is known.
pub fn memory_limit() -> Option<u64> {
    let scopes = MemoryScope::detect();
    scopes.iter().map(|scope| scope.total_bytes).min()
}

/// Returns the number that follows `key` at the start of a line.
fn read_number(path: &Path, key: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Counts the entries of `directory` in whose names a digit follows `prefix`.
fn count_numbered(directory: &str, prefix: &str) -> u64 {
    let is_numbered = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        let rest = name.as_encoded_bytes().strip_prefix(prefix.as_bytes());
        matches!(rest, Some([b'0'..=b'9', ..]))
    };
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(is_numbered).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unused(total_bytes: u64, num_gpus: u64) -> MemoryScope {
        MemoryScope {
            total_bytes,
            available_bytes: total_bytes,
            num_gpus,
        }
    }

    #[test]
    fn engine_gets_half_of_its_gpus_share_of_the_tightest_limit() {
        let machine = unused(2_048, 8);

        assert_eq!(default_host_bytes(&[machine], 200, 4, true), 512);
        assert_eq!(
            default_host_bytes(&[machine, unused(200, 1)], 50, 1, true),
            100
        );
        assert_eq!(
            default_host_bytes(&[machine, unused(1_024, 1)], 50, 1, true),
            128
        );
    }

    #[test]
    fn small_engine_cache_limits_the_host_cache() {
        assert_eq!(default_host_bytes(&[unused(2_048, 1)], 10, 1, true), 80);
        assert_eq!(default_host_bytes(&[unused(2_048, 0)], 10, 1, false), 20);
    }

    #[test]
    fn engines_that_share_a_gpu_leave_memory_free() {
        let mut machine = unused(256, 1);
        for _ in 0..4 {
            machine.available_bytes -= default_host_bytes(&[machine], 50, 1, true);
        }

        assert_eq!(machine.available_bytes, 16);
    }
}
