"""The vLLM releases that the connector supports.

The connector depends on scheduler internals that vLLM changes between minor releases. A newer
release gets only plain saves, and only if it passes the node's self-check. To qualify it, extend
`QUALIFIED` and run `make qualify-vllm VERSION=0.N.0`.

The node runs this module to probe an installation, so it imports nothing of vLLM.
"""

from __future__ import annotations

import re

from starling.connector.errors import UnsupportedEngineError

# Major and minor versions, oldest first.
QUALIFIED = [(0, 36)]


def check_release(version: str) -> str | None:
    """Returns why a release gets only plain saves, or None if it is qualified.

    Raises:
        UnsupportedEngineError: The release is older than all qualified ones.
    """
    match = re.match(r"(\d+)\.(\d+)\.", version)
    release = (int(match[1]), int(match[2])) if match else (0, 0)
    if release in QUALIFIED:
        return None

    major, minor = QUALIFIED[-1]
    remedy = f"pip install 'vllm=={major}.{minor}.*'"
    if release < QUALIFIED[0]:
        raise UnsupportedEngineError(f"vLLM {version} is too old for the connector; {remedy}")
    return f"vLLM {version} is not qualified; upgrade Starling, or {remedy}"
