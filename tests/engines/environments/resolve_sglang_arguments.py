"""Prints the page size, and whether the linker is on, for each command line in a JSON list."""

import json
import sys

from sglang.srt.arg_groups.model_override_base import resolving_view
from sglang.srt.plugins import load_plugins
from sglang.srt.server_args import prepare_server_args


def resolve(flags: list[str]) -> object:
    server_args = prepare_server_args(flags)
    try:
        server_args.resolve_once()
    except (AssertionError, ValueError) as error:
        return str(error)

    arguments = resolving_view(server_args)
    return [arguments.page_size, arguments.enable_unified_cache_external_linker]


load_plugins()
print(json.dumps([resolve(flags) for flags in json.loads(sys.argv[1])]))
