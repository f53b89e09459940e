//! Finds the NIC and the CPUs nearest to a GPU, from sysfs.

use std::fs;
use std::path::Path;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

pub(crate) const SYSFS: &str = "/sys";

/// Returns the kernel's boot ID, which tells whether two processes are on one machine.
pub fn read_boot_id() -> Option<String> {
    let contents = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(contents.trim().to_owned()).filter(|id| !id.is_empty())
}

/// Returns whether this machine has an RDMA device.
pub fn has_rdma_device() -> bool {
    list(&Path::new(SYSFS).join("class/infiniband"))
        .next()
        .is_some()
}

/// Returns the active RDMA port that shares the most PCIe bridges with the GPU at `pci_address`, as
/// `DEVICE:PORT`. Ties go to the GPU's NUMA node, then to the fastest port, and are spread over the
/// `rank`s.
pub(crate) fn nearest_nic(sysfs: &Path, pci_address: &str, rank: usize) -> Option<String> {
    let gpu = fs::canonicalize(sysfs.join("bus/pci/devices").join(pci_address)).ok()?;
    let numa_node = |device: &Path| read(&device.join("numa_node"));

    let mut ports = Vec::new();
    let nics = sysfs.join("class/infiniband");
    for name in list(&nics) {
        let nic = nics.join(&name);
        let Ok(device) = fs::canonicalize(nic.join("device")) else {
            continue;
        };
        let shared_depth = gpu.iter().zip(&device).take_while(|(a, b)| a == b).count();
        let is_numa_local = numa_node(&device) == numa_node(&gpu);

        for port in list(&nic.join("ports")) {
            let attribute = |attribute| read(&nic.join("ports").join(&port).join(attribute));
            // The rate reads like "400 Gb/sec (4X NDR)".
            let rate = attribute("rate")
                .split(' ')
                .next()
                .and_then(|rate| rate.parse::<u32>().ok());
            if attribute("state").ends_with(": ACTIVE") {
                ports.push((
                    (shared_depth, is_numa_local, rate),
                    format!("{name}:{port}"),
                ));
            }
        }
    }

    ports.sort();
    let (best, _) = *ports.last()?;
    ports.retain(|(score, _)| *score == best);
    Some(ports.swap_remove(rank % ports.len()).1)
}

/// Restricts the calling thread to the CPUs of the GPU's NUMA node, if it may use any of them.
pub(crate) fn move_thread_near(sysfs: &Path, pci_address: &str) {
    let Ok(allowed) = sched_getaffinity(None) else {
        return;
    };

    let mut cpus = CpuSet::new();
    let gpu = sysfs.join("bus/pci/devices").join(pci_address);
    for cpu in parse_cpu_list(&read(&gpu.join("local_cpulist"))) {
        if allowed.is_set(cpu) {
            cpus.set(cpu);
        }
    }

    if cpus.count() > 0
        && let Err(error) = sched_setaffinity(None, &cpus)
    {
        tracing::debug!(%error, "failed to move a transfer thread to its GPU's NUMA node");
    }
}

/// Runs `work` on the GPU's NUMA node, where Linux then allocates the pages that it touches first.
pub(crate) fn run_near(sysfs: &Path, pci_address: Option<&str>, work: impl FnOnce()) {
    let (Some(address), Ok(allowed)) = (pci_address, sched_getaffinity(None)) else {
        return work();
    };

    move_thread_near(sysfs, address);
    work();
    sched_setaffinity(None, &allowed).ok();
}

/// Parses a list such as `0-3,8`.
fn parse_cpu_list(text: &str) -> impl Iterator<Item = usize> {
    let ranges = text.split(',').filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse().ok()?..=last.parse::<usize>().ok()?.min(CpuSet::MAX_CPU - 1))
    });
    ranges.flatten()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path)
        .unwrap_or_default()
        .trim()
        .to_owned()
}

fn list(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use super::*;

    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn add_device(&self, pci_path: &str, numa_node: u8, link: PathBuf) {
            let device = self.0.path().join("devices").join(pci_path);
            let link = self.0.path().join(link);
            fs::create_dir_all(&device).unwrap();
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            fs::write(device.join("numa_node"), format!("{numa_node}\n")).unwrap();
            symlink(device, link).unwrap();
        }

        fn add_gpu(&self, pci_path: &str, numa_node: u8) {
            let address = pci_path.rsplit('/').next().unwrap();
            self.add_device(
                pci_path,
                numa_node,
                Path::new("bus/pci/devices").join(address),
            );
        }

        fn add_nic(&self, name: &str, pci_path: &str, numa_node: u8, state: &str, rate: u32) {
            let nic = Path::new("class/infiniband").join(name);
            self.add_device(pci_path, numa_node, nic.join("device"));

            let port = self.0.path().join(nic).join("ports/1");
            fs::create_dir_all(&port).unwrap();
            fs::write(port.join("state"), format!("{state}\n")).unwrap();
            fs::write(port.join("rate"), format!("{rate} Gb/sec (4X NDR)\n")).unwrap();
        }
    }

    #[test]
    fn gpu_gets_the_active_nic_on_its_switch_or_else_a_fast_one_on_its_numa_node() {
        let sysfs = Sysfs(tempfile::tempdir().unwrap());
        sysfs.add_gpu("root0/switch0/gpu0", 0);
        sysfs.add_nic("mlx5_0", "root0/switch0/nic", 0, "4: ACTIVE", 400);
        sysfs.add_gpu("root1/switch1/gpu1", 1);
        sysfs.add_nic("mlx5_1", "root1/switch1/nic", 1, "1: DOWN", 400);
        sysfs.add_nic("mlx5_2", "root2/nic", 1, "4: ACTIVE", 400);
        sysfs.add_nic("mlx5_3", "root3/nic", 1, "4: ACTIVE", 400);
        sysfs.add_nic("mlx5_4", "root4/nic", 1, "4: ACTIVE", 25);

        let nearest = |gpu, rank| nearest_nic(sysfs.0.path(), gpu, rank);
        assert_eq!(nearest("gpu0", 1).as_deref(), Some("mlx5_0:1"));
        assert_eq!(nearest("gpu1", 0).as_deref(), Some("mlx5_2:1"));
        assert_eq!(nearest("gpu1", 1).as_deref(), Some("mlx5_3:1"));
        assert_eq!(nearest("gpu1", 2).as_deref(), Some("mlx5_2:1"));
        assert_eq!(nearest("gpu2", 0), None);
    }

    #[test]
    fn work_runs_on_the_cpus_near_a_gpu_and_the_thread_then_moves_back() {
        let allowed = sched_getaffinity(None).unwrap();
        let cpu = (0..CpuSet::MAX_CPU)
            .find(|cpu| allowed.is_set(*cpu))
            .unwrap();
        let sysfs = Sysfs(tempfile::tempdir().unwrap());
        sysfs.add_gpu("root0/gpu0", 0);
        let list = sysfs.0.path().join("bus/pci/devices/gpu0/local_cpulist");
        fs::write(list, cpu.to_string()).unwrap();

        let mut num_cpus = 0;
        run_near(sysfs.0.path(), Some("gpu0"), || {
            num_cpus = sched_getaffinity(None).unwrap().count();
        });

        assert_eq!(num_cpus, 1);
        assert_eq!(sched_getaffinity(None).unwrap(), allowed);
    }

    #[test]
    fn parses_cpu_lists() {
        assert!(parse_cpu_list("0-2,56-57,9").eq([0, 1, 2, 56, 57, 9]));
        assert_eq!(parse_cpu_list("").next(), None);
    }
}
