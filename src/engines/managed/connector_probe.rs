//! Checks that the engine's environment can run Starling's KV connector.

use starling_backend_remote::EngineProtocol;

use super::plan::EngineCommand;
use super::python_probe::run_probe;

/// Reports an obstacle through its exit code. Does not import vLLM, which is slow.
const VLLM_PROBE: &str = "
import os, sys
from importlib import metadata, util
if not (util.find_spec('starling') and util.find_spec('starling.vllm')):
    sys.exit(3)
from starling.vllm.releases import Release, UnsupportedEngineError
try:
    Release.parse(metadata.version('vllm'))
except UnsupportedEngineError:
    sys.exit(4)
except metadata.PackageNotFoundError:
    pass
for name in ('PYTORCH_CUDA_ALLOC_CONF', 'PYTORCH_ALLOC_CONF'):
    if 'expandable_segments:True' in os.environ.get(name, ''):
        sys.exit(5)
";

/// Also looks for the module that loads linkers from other packages.
const SGLANG_PROBE: &str = "
import pathlib, sys
from importlib import util
if not (util.find_spec('starling') and util.find_spec('starling.sglang')):
    sys.exit(3)
root = pathlib.Path(util.find_spec('sglang').origin).parent
if not (root / 'srt/mem_cache/unified_cache/linker_factory.py').exists():
    sys.exit(6)
";

/// Returns a warning with the remedy unless the connector is installed and usable.
pub(super) async fn find_obstacle(command: &EngineCommand) -> Option<&'static str> {
    if let Some(conflict) = command.find_connector_conflict() {
        return Some(conflict);
    }

    let probe = match command.protocol {
        EngineProtocol::Sglang => SGLANG_PROBE,
        _ => VLLM_PROBE,
    };
    match run_probe(command, probe).await {
        Some(0) => None,
        Some(3) => Some(
            "KV transfer and offloading are unavailable: the engine's environment lacks the `starling` Python package; run `pip install` with Starling's wheel in that environment, or pass --kv-connector off",
        ),
        Some(4) => Some(
            "KV transfer and offloading are unavailable: this vLLM version is too old for the connector; install a release from docs/engines/vllm-connector.md, or pass --kv-connector off",
        ),
        Some(5) => Some(
            "KV transfer and offloading are unavailable: KV connectors do not work with expandable_segments:True; remove it from PYTORCH_CUDA_ALLOC_CONF and PYTORCH_ALLOC_CONF, or pass --kv-connector off",
        ),
        Some(6) => Some(
            "KV transfer and offloading are unavailable: this SGLang version cannot load the connector; install a release from docs/engines/sglang-connector.md, or pass --kv-connector off",
        ),
        _ => Some(
            "KV transfer and offloading are unavailable: cannot run the engine's Python interpreter to look for the `starling` package; pass --kv-connector on if the package is installed",
        ),
    }
}
