//! Checks that the engine's installed release supports its [optional flag](super::plan::optional_flag).

use starling_backend_remote::EngineProtocol;

use super::plan::EngineCommand;
use super::python_probe::run_probe;

/// Reads SGLang's sources, because importing them is slow. Looks in the OpenAI endpoints, which
/// garbled their streams in the first releases with the flag.
const SGLANG_PROBE: &str = "
import pathlib, sys
from importlib import util
api = pathlib.Path(util.find_spec('sglang').origin).parent / 'srt/entrypoints/openai'
sources = [(api / name).read_bytes() for name in ('serving_chat.py', 'serving_completions.py')]
sys.exit(not all(b'incremental_streaming_output' in source for source in sources))
";

const VLLM_PROBE: &str = "
import pathlib, sys
from importlib import util
api = pathlib.Path(util.find_spec('vllm').origin).parent / 'entrypoints'
sys.exit(not any(b'enable_scale_out' in path.read_bytes() for path in api.rglob('cli_args.py')))
";

/// Returns `false` if the release cannot be inspected, because engines exit on an unknown flag.
pub(super) async fn supports_optional_flag(command: &EngineCommand) -> bool {
    let probe = match command.protocol {
        EngineProtocol::Vllm => VLLM_PROBE,
        _ => SGLANG_PROBE,
    };
    run_probe(command, probe).await == Some(0)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    #[ignore = "needs python3; `make test-all` runs it"]
    async fn scale_out_needs_a_release_with_the_flag() {
        let site = tempfile::tempdir().unwrap();
        let api = site.path().join("vllm/entrypoints/common");
        fs::create_dir_all(&api).unwrap();
        fs::write(site.path().join("vllm/__init__.py"), "").unwrap();

        let path = format!("PYTHONPATH={}", site.path().display());
        let argv = ["env", &path, "python3", "-m", "vllm.entrypoints.cli.main"];
        let command = EngineCommand::parse(argv.map(str::to_owned).to_vec(), None).unwrap();
        assert!(!supports_optional_flag(&command).await);
        fs::write(api.join("cli_args.py"), "enable_scale_out: bool").unwrap();
        assert!(supports_optional_flag(&command).await);
    }

    #[tokio::test]
    #[ignore = "needs python3; `make test-all` runs it"]
    async fn incremental_streaming_needs_support_in_both_openai_endpoints() {
        let site = tempfile::tempdir().unwrap();
        let api = site.path().join("sglang/srt/entrypoints/openai");
        fs::create_dir_all(&api).unwrap();
        fs::write(site.path().join("sglang/__init__.py"), "").unwrap();
        fs::write(api.join("serving_completions.py"), "").unwrap();

        let path = format!("PYTHONPATH={}", site.path().display());
        let argv = ["env", &path, "python3", "-m", "sglang.launch_server"];
        let command = EngineCommand::parse(argv.map(str::to_owned).to_vec(), None).unwrap();
        for endpoint in ["serving_chat.py", "serving_completions.py"] {
            assert!(!supports_optional_flag(&command).await);
            fs::write(api.join(endpoint), "args.incremental_streaming_output").unwrap();
        }
        assert!(supports_optional_flag(&command).await);
    }
}
