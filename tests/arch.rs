//! Architecture tests: the crate graph, I/O-free modules, folder sizes, module headers and import
//! cycles.

mod arch {
    pub(crate) mod cycles;
    pub(crate) mod messages;
    pub(crate) mod modules;
    pub(crate) mod server_names;
}

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use arch::cycles::forbidden_cycles;
use arch::messages::{find_repository_path, python_code, rust_strings};
use arch::modules::{Module, ModuleTree};
use arch::server_names::{SERVERS_FOLDER, find_foreign_names};
use serde::Deserialize;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The most modules that a folder of the product may list, so that a reader can scan it.
const MAX_MODULES_PER_FOLDER: usize = 14;

/// The workspace crates that each crate may depend on outside tests, without the `starling-`
/// prefix. The root package, the benchmarks and the fuzz targets may depend on any of them.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("ids", &[]),
    ("codec", &[]),
    ("golden", &["codec"]),
    ("metrics", &[]),
    ("platform", &[]),
    ("telemetry", &[]),
    ("balance", &[]),
    ("workspace-hack", &[]),
    ("hub", &[]),
    ("ucx-sys", &[]),
    ("cluster", &["ids", "codec", "metrics", "platform"]),
    (
        "sdk",
        &["ids", "codec", "metrics", "balance", "platform", "cluster"],
    ),
    ("kv", &["ids"]),
    ("kv-transport", &["kv", "ucx-sys"]),
    ("cuda", &["kv-transport"]),
    ("kv-direct", &["platform", "kv-transport", "ucx-sys"]),
    (
        "kv-connector",
        &[
            "ids",
            "metrics",
            "platform",
            "kv",
            "kv-transport",
            "kv-direct",
            "cuda",
        ],
    ),
    ("protocol", &["ids", "codec", "kv"]),
    ("engine", &["ids", "kv", "kv-transport", "protocol"]),
    (
        "backend-cpu",
        &["ids", "kv-transport", "protocol", "engine"],
    ),
    (
        "backend-remote",
        &[
            "ids",
            "metrics",
            "platform",
            "kv",
            "kv-transport",
            "kv-direct",
            "kv-connector",
            "protocol",
            "engine",
        ],
    ),
    (
        "actors",
        &[
            "ids",
            "codec",
            "metrics",
            "platform",
            "telemetry",
            "balance",
            "cluster",
            "sdk",
            "kv",
            "kv-transport",
            "kv-direct",
            "protocol",
            "engine",
            "hub",
        ],
    ),
    (
        "gateway",
        &[
            "ids",
            "codec",
            "metrics",
            "platform",
            "telemetry",
            "protocol",
            "batches",
            "records",
            "response-store",
        ],
    ),
    ("batches", &["platform", "protocol", "sdk"]),
    (
        "replay",
        &["ids", "platform", "kv", "protocol", "engine", "actors"],
    ),
    (
        "records",
        &["ids", "codec", "platform", "cluster", "protocol"],
    ),
    (
        "response-store",
        &["ids", "codec", "metrics", "platform", "cluster", "sdk"],
    ),
    (
        "backend-python",
        &[
            "ids",
            "codec",
            "platform",
            "telemetry",
            "cluster",
            "sdk",
            "kv",
            "protocol",
            "engine",
            "backend-remote",
            "hub",
            "actors",
        ],
    ),
    (
        "managed-engine",
        &[
            "ids",
            "codec",
            "metrics",
            "platform",
            "cluster",
            "protocol",
            "backend-remote",
            "actors",
        ],
    ),
    ("fake-server", &["ids", "kv", "protocol", "engine"]),
    ("membership-scale", &["ids", "cluster"]),
];

/// Crates that must not depend on `RUNTIME_CRATES`: those on which the router's core builds.
const RUNTIME_FREE_CRATES: &[&str] = &["protocol", "kv", "balance", "metrics", "ids", "codec"];
const RUNTIME_CRATES: &[&str] = &[
    "tokio",
    "ractor",
    "ractor_cluster",
    "axum",
    "hyper",
    "reqwest",
];

/// Files and folders that must use neither [`RUNTIME_CRATES`] nor [`IO_PATHS`], so that they can be
/// simulated and tested deterministically.
const IO_FREE: &[&str] = &[
    "actors/engines/managed/src/group/formation",
    "actors/engines/managed/src/run_history.rs",
    "actors/engines/servers/src/engine/kv_connector/self_check/plan.rs",
    "actors/engines/servers/src/engine/kv_connector/self_check/verdict.rs",
    "actors/engines/servers/src/engine/kv_events",
    "actors/engines/servers/src/shared/launch",
    "actors/engines/servers/src/engine/capacity.rs",
    "actors/engines/servers/src/engine/native_disagg/cache_epochs.rs",
    "actors/engines/servers/src/shared/protocol",
    "actors/engines/servers/src/engine/sequence.rs",
    "actors/engines/servers/src/registry/command.rs",
    "actors/engines/servers/src/shared/state/metrics.rs",
    "actors/engines/servers/src/shared/state",
    "actors/engines/servers/src/llama_cpp/completions.rs",
    "actors/engines/servers/src/generic/completions.rs",
    "actors/engines/servers/src/sglang/completions.rs",
    "actors/engines/servers/src/trtllm/completions.rs",
    "actors/engines/servers/src/vllm/completions.rs",
    "actors/engines/servers/src/shared/http/sse.rs",
    "actors/engines/servers/src/shared/protocol/tokenizer.rs",
    "actors/engines/common/src/sampling",
    "actors/engines/common/src/scheduler",
    "actors/protocol",
    "actors/src/catalog/recent_models.rs",
    "actors/src/catalog/snapshot.rs",
    "actors/src/client/output_progress.rs",
    "actors/src/client/recovery",
    "actors/src/client/request",
    "actors/src/planner/policy",
    "actors/src/rate_limit/quota",
    "actors/src/reconciler/plan.rs",
    "actors/src/reconciler/sleep_plan.rs",
    "actors/src/router",
    "actors/src/worker/adapters/table.rs",
    "actors/src/worker/engine_driver/watchdog.rs",
    "actors/src/worker/state.rs",
    "cluster/common/balance",
    "cluster/common/codec",
    "cluster/common/ids",
    "cluster/common/metrics",
    "cluster/sdk/src/client/picker.rs",
    "cluster/sdk/src/discovery/instances.rs",
    "cluster/sdk/src/error.rs",
    "cluster/sdk/src/keyed/placement.rs",
    "cluster/src/anti_entropy.rs",
    "cluster/src/error.rs",
    "cluster/src/key_rotation/preconditions.rs",
    "cluster/src/key_rotation/status.rs",
    "cluster/src/limits.rs",
    "cluster/src/record",
    "cluster/src/security/keys/ring.rs",
    "cluster/src/transport/stream/window.rs",
    "cluster/src/transport/wire",
    "gateway/batches/src/batch.rs",
    "gateway/batches/src/input/lines.rs",
    "gateway/batches/src/input/plan.rs",
    "gateway/batches/src/input/request.rs",
    "gateway/records/src/block.rs",
    "gateway/records/src/filter.rs",
    "gateway/records/src/usage.rs",
    "gateway/src/chat/codec",
    "gateway/src/chat/encode",
    "gateway/src/chat/request",
    "gateway/src/chat/validate",
    "gateway/src/chat/constrain",
    "gateway/src/chat/parse",
    "gateway/src/chat/render",
    "gateway/store/src/consensus.rs",
    "gateway/store/src/log/mod.rs",
    "gateway/src/api/pipeline/attempts.rs",
    "gateway/src/api/translate",
    "kv/connector/src/session/state_report.rs",
    "kv/direct/src/plan",
    "kv/src",
    "kv/transport/src/error.rs",
    "kv/transport/src/kind.rs",
    "kv/transport/src/range_lock.rs",
    "src/admin/responses",
    "src/admin/status/listed_servers.rs",
    "src/admin/status/loss_tracker.rs",
    "src/admin/status/mod.rs",
    "src/admin/status/problems.rs",
    "src/admin/status/versions.rs",
    "src/admin/traffic/history.rs",
    "src/admin/traffic/snapshot.rs",
    "src/config/layers.rs",
    "src/config/settings.rs",
    "src/node/servers/listing.rs",
    "src/node/servers/ownership.rs",
];

/// Files under [`IO_FREE`] that are exempt.
const IO_FREE_EXCEPTIONS: &[&str] = &[
    // The actor around the router's core.
    "actors/src/router/shard",
    // Owns the ZeroMQ sockets.
    "actors/engines/servers/src/engine/kv_events/subscriber.rs",
    // These two do the file I/O and run the threads for KV cache offloading.
    "kv/src/offload/disk.rs",
    "kv/src/offload/store.rs",
];

/// Path fragments that indicate I/O, a clock or unseeded randomness.
const IO_PATHS: &[&str] = &[
    "std::fs::",
    "net::Tcp",
    "net::Udp",
    "Instant::now",
    "SystemTime::now",
    "rand::rng::",
    "rand::random",
];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    doctest: bool,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    kind: Option<String>,
    /// Set for workspace crates.
    path: Option<PathBuf>,
}

impl Package {
    fn non_dev_dependencies(&self) -> impl Iterator<Item = &Dependency> {
        self.dependencies
            .iter()
            .filter(|dependency| dependency.kind.as_deref() != Some("dev"))
    }

    fn module_trees(&self) -> impl Iterator<Item = ModuleTree> {
        let roots =
            ["src/lib.rs", "src/main.rs"].map(|root| self.manifest_path.with_file_name(root));
        roots
            .into_iter()
            .filter(|root| root.exists())
            .map(|root| ModuleTree::parse(&root))
    }
}

/// The module trees of the workspace with their packages' names, which take seconds to parse.
static MODULE_TREES: LazyLock<Vec<(String, ModuleTree)>> = LazyLock::new(|| {
    let mut trees = Vec::new();
    for package in workspace_packages() {
        trees.extend(
            package
                .module_trees()
                .map(|tree| (package.name.clone(), tree)),
        );
    }
    trees
});

fn all_modules() -> impl Iterator<Item = &'static Module> {
    MODULE_TREES
        .iter()
        .flat_map(|(_, tree)| tree.modules.values())
}

fn cargo(arguments: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments.split(' '))
        .arg("--offline")
        .current_dir(ROOT)
        .output()
        .expect("failed to run cargo");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    String::from_utf8(output.stdout).expect("cargo printed invalid UTF-8")
}

fn workspace_packages() -> Vec<Package> {
    serde_json::from_str::<Metadata>(&cargo("metadata --format-version 1 --no-deps"))
        .expect("invalid cargo metadata")
        .packages
}

fn short_name(name: &str) -> &str {
    name.trim_start_matches("starling-")
}

fn is_under(path: &Path, prefixes: &[&str]) -> bool {
    prefixes
        .iter()
        .any(|prefix| path.starts_with(Path::new(ROOT).join(prefix)))
}

/// Whether `path` is part of a benchmark. Trace replay is in `bench/` too, but the binary includes
/// it as `starling bench replay`, so the product's rules apply to it.
fn is_benchmark(path: &Path) -> bool {
    is_under(path, &["bench"]) && !is_under(path, &["bench/replay"])
}

fn rust_files(directory: &Path) -> Vec<PathBuf> {
    source_files(directory, "rs")
}

fn source_files(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)
        .expect("failed to list a source directory")
        .flatten()
    {
        let path = entry.path();
        if path.is_dir() && !path.ends_with("target") {
            files.extend(source_files(&path, suffix));
        } else if path
            .extension()
            .is_some_and(|extension| extension == suffix)
        {
            files.push(path);
        }
    }
    files
}

#[test]
fn crates_depend_only_on_allowed_crates() {
    for package in workspace_packages() {
        let name = short_name(&package.name);
        if name == "starling"
            || is_benchmark(&package.manifest_path)
            || is_under(&package.manifest_path, &["tests/fuzz"])
        {
            continue;
        }
        let Some((_, allowed)) = ALLOWED_DEPENDENCIES
            .iter()
            .find(|(listed, _)| *listed == name)
        else {
            panic!("add {name} to ALLOWED_DEPENDENCIES");
        };
        for dependency in package.non_dev_dependencies() {
            let used = short_name(&dependency.name);
            let is_forbidden = match dependency.path {
                Some(_) => !allowed.contains(&used),
                None => RUNTIME_FREE_CRATES.contains(&name) && RUNTIME_CRATES.contains(&used),
            };
            assert!(!is_forbidden, "{name} must not depend on {used}");
        }
    }
}

/// Returns the packages of `make up` that a build of `selection` would compile again.
fn rebuilt_packages(selection: &str) -> Vec<String> {
    let features = |selection| {
        cargo(&format!(
            "tree --prefix none --format {{p}}|{{f}} {selection}"
        ))
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect::<BTreeSet<_>>()
    };

    let in_binary = features("--edges no-dev --features test-dependencies");
    Vec::from_iter(&in_binary - &features(selection))
}

#[test]
fn tests_build_the_binarys_packages_with_the_same_features() {
    let rebuilt = rebuilt_packages("--workspace");

    assert!(
        rebuilt.is_empty(),
        "`make test` would compile these again; enable its features in workspace-hack: {rebuilt:#?}"
    );
}

#[test]
#[ignore = "needs the sources of the Kubernetes client"]
fn kubernetes_feature_rebuilds_only_the_actors_crate_and_its_dependents() {
    let mut rebuilt = rebuilt_packages("--workspace --features starling/kubernetes");
    rebuilt.retain(|package| {
        !matches!(
            package.split(' ').next(),
            Some(
                "starling"
                    | "starling-actors"
                    | "starling-backend-python"
                    | "starling-managed-engine"
                    | "starling-replay"
            )
        )
    });

    assert!(
        rebuilt.is_empty(),
        "a build with the kubernetes feature would compile these again; enable its features in workspace-hack: {rebuilt:#?}"
    );
}

#[test]
fn only_benchmarks_depend_on_benchmarks() {
    for package in workspace_packages()
        .iter()
        .filter(|package| !is_benchmark(&package.manifest_path))
    {
        for path in package
            .dependencies
            .iter()
            .filter_map(|dependency| dependency.path.as_ref())
        {
            assert!(
                !is_benchmark(path),
                "{} must not depend on {}",
                package.name,
                path.display()
            );
        }
    }
}

#[test]
fn io_free_modules_use_no_io_clock_or_unseeded_randomness() {
    let mut violations = Vec::new();
    for path in IO_FREE
        .iter()
        .chain(IO_FREE_EXCEPTIONS)
        .filter(|path| !Path::new(ROOT).join(path).exists())
    {
        violations.push(format!("{path} is listed but does not exist"));
    }

    for module in all_modules() {
        if !is_under(&module.file, IO_FREE) || is_under(&module.file, IO_FREE_EXCEPTIONS) {
            continue;
        }

        for segments in module.references() {
            let path = segments.join("::");
            let is_io = IO_PATHS
                .iter()
                .any(|fragment| format!("{path}::").contains(fragment));
            if is_io || RUNTIME_CRATES.contains(&segments[0].as_str()) {
                violations.push(format!("{} uses {path}", module.file.display()));
            }
        }
    }

    assert!(
        violations.is_empty(),
        "return effects, and take time and seeds as arguments:\n{}",
        violations.join("\n")
    );
}

#[test]
fn only_a_servers_folder_depends_on_its_kind() {
    let exempt = [
        &format!("{SERVERS_FOLDER}/registry/mod.rs"),
        // Gateways must know which parameters any server takes.
        "actors/protocol/src/decoding/extra_params.rs",
        "tests",
    ];
    let files: BTreeSet<_> = all_modules().map(|module| &module.file).collect();

    let violations: Vec<_> = files
        .iter()
        .filter(|file| !is_benchmark(file) && !is_under(file, &exempt))
        .flat_map(|file| find_foreign_names(file))
        .collect();
    assert!(
        violations.is_empty(),
        "add a method to `ServerApi` or a field to `ServerCapabilities` instead: {violations:#?}"
    );
}

#[test]
fn no_message_cites_a_path_in_the_repository() {
    let root = Path::new(ROOT);
    let rust: BTreeSet<_> = all_modules().map(|module| module.file.clone()).collect();
    let rust = rust
        .into_iter()
        .filter(|file| !is_benchmark(file) && !is_under(file, &["tests"]))
        .map(|file| (rust_strings(&file), file));
    let python = source_files(&root.join("python/src"), "py")
        .into_iter()
        .map(|file| (python_code(&file), file));
    // clap takes its help from doc comments, so the generated reference stands in for them.
    let printed = ["docs/reference/cli.md", "gateway/src/api/openapi.json"].map(|file| {
        let text = fs::read_to_string(root.join(file)).expect("failed to read a reference");
        let lines = text
            .lines()
            .filter(|line| !line.contains("](") && !line.starts_with("<!--"));
        (lines.map(str::to_owned).collect(), root.join(file))
    });

    let mut violations = Vec::new();
    for (texts, file) in rust.chain(python).chain(printed) {
        let paths = texts.iter().filter_map(|text| find_repository_path(text));
        violations.extend(paths.map(|path| format!("{} cites {path}", file.display())));
    }
    assert!(
        violations.is_empty(),
        "a user of the wheel has no checkout, so state the remedy instead: {violations:#?}"
    );
}

#[test]
fn every_source_file_has_a_module_header() {
    let has_header = |file: &Path| {
        let text = fs::read_to_string(file).expect("failed to read a source file");
        text.lines().next().is_some_and(|line| {
            line.starts_with("//! ") && line.len() >= 20 && !line.contains("TODO")
        })
    };
    let missing: Vec<_> = [
        "src", "cluster", "kv", "actors", "gateway", "bench", "tests", "examples",
    ]
    .iter()
    .flat_map(|directory| rust_files(&Path::new(ROOT).join(directory)))
    .filter(|file| !file.ends_with("tests.rs") && !has_header(file))
    .collect();
    assert!(
        missing.is_empty(),
        "files must start with a `//!` summary of at least 20 characters: {missing:#?}"
    );
}

#[test]
fn every_source_folder_reads_as_a_table_of_contents() {
    // Test-only modules are not in the trees, so they do not count.
    let mut folders: BTreeMap<&Path, BTreeSet<&Path>> = BTreeMap::new();
    for module in all_modules() {
        let file = module.file.as_path();
        if is_benchmark(file) || is_under(file, &["tests"]) || file.ends_with("lib.rs") {
            continue;
        }
        let entry = match file.parent() {
            Some(folder) if file.ends_with("mod.rs") => folder,
            _ => file,
        };
        let folder = entry.parent().expect("a source file is in a folder");
        folders.entry(folder).or_default().insert(entry);
    }

    let crowded: BTreeMap<_, _> = folders
        .iter()
        .map(|(folder, entries)| (folder, entries.len()))
        .filter(|(_, count)| *count > MAX_MODULES_PER_FOLDER)
        .collect();
    assert!(
        crowded.is_empty(),
        "group the modules of these folders, at most {MAX_MODULES_PER_FOLDER} in each: {crowded:#?}"
    );
}

#[test]
fn crates_without_doc_tests_have_no_examples() {
    let has_example = |file: &PathBuf| {
        let text = fs::read_to_string(file).expect("failed to read a source file");
        let fences = text.lines().filter_map(|line| {
            let comment = line.trim().strip_prefix("//")?.strip_prefix(['/', '!'])?;
            comment.trim().strip_prefix("```")
        });
        // Every other fence opens a block.
        fences
            .step_by(2)
            .any(|language| !matches!(language, "text" | "toml" | "console"))
    };

    let untested: Vec<_> = workspace_packages()
        .iter()
        .filter(|package| !package.targets.iter().any(|target| target.doctest))
        .flat_map(|package| rust_files(&package.manifest_path.with_file_name("src")))
        .filter(has_example)
        .collect();
    assert!(
        untested.is_empty(),
        "remove `doctest = false` so that these examples run: {untested:#?}"
    );
}

#[test]
fn modules_have_no_forbidden_import_cycles() {
    let mut violations = Vec::new();
    for (package, tree) in MODULE_TREES.iter() {
        for cycle in forbidden_cycles(tree) {
            violations.push(format!("{package}: {cycle}"));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
