#!/usr/bin/env python3
"""Lists vLLM's reads of `kv_transfer_config` that have not been reviewed, and fails if there are any.

Usage: check_vllm_reads.py FOLDER_OF_THE_VLLM_PACKAGE [REVIEWED_LIST]

With such a read, vLLM can refuse to start or turn off a fast path because Starling added a
connector. A line of the list is `FILE FUNCTION COUNT`.
"""

import ast
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

NAME = "kv_transfer_config"
REVIEWED = Path(__file__).resolve().parents[1] / "tests/engines/environments/vllm_reads.txt"
# These run only if the user selects them.
OTHER_CONNECTORS = "distributed/kv_transfer/kv_connector/v1/"


def find_reads(node: ast.AST, scope: tuple[str, ...] = ()) -> Iterator[str]:
    """Yields the enclosing function of each read. A string may be an argument of `getattr`."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            scope = (*scope, node.name)
        case (
            ast.Attribute(attr=name, ctx=ast.Load())
            | ast.Name(id=name, ctx=ast.Load())
            | ast.Constant(value=name)
        ) if name == NAME:
            yield ".".join(scope) or "<module>"

    for child in ast.iter_child_nodes(node):
        yield from find_reads(child, scope)


def count_reads(package: Path) -> Counter[str]:
    reads: Counter[str] = Counter()
    for path in sorted(package.rglob("*.py")):
        name = path.relative_to(package).as_posix()
        is_other_connector = name.startswith(OTHER_CONNECTORS) and path.name != "base.py"
        if not is_other_connector and NAME.encode() in (source := path.read_bytes()):
            reads.update(f"{name} {function}" for function in find_reads(ast.parse(source)))
    return reads


def main(package: Path, reviewed_list: Path = REVIEWED) -> None:
    lines = (line.partition("#")[0].strip() for line in reviewed_list.read_text().splitlines())
    pairs = (line.rsplit(maxsplit=1) for line in lines if line)
    reviewed = Counter({place: int(count) for place, count in pairs})

    reads = count_reads(package)
    if not reads:
        sys.exit(f"{package} has no read of {NAME}; name the folder of the vllm package")
    if new := reads - reviewed:
        print(*(f"{place} {reads[place]}" for place in new), sep="\n")
        sys.exit(f"these reads of {NAME} are new; review each, and add it to {reviewed_list}")
    print(f"all {reads.total()} reads of {NAME} are reviewed")


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    main(*map(Path, sys.argv[1:]))
