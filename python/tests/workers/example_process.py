"""Runs code blocks in a child process, as an interactive `python -m asyncio` session would."""

import ast
import asyncio
import multiprocessing
import os
from multiprocessing.process import BaseProcess
from pathlib import Path

import starling

# The SDKs take seconds to import, so the processes are forked from one that has imported them.
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["anthropic", "openai", "starling"])


def start_blocks(page: Path, blocks: list[str], cwd: Path, env: dict[str, str]) -> BaseProcess:
    process = _CONTEXT.Process(target=_run_blocks, args=(page, blocks, cwd, env))
    process.start()
    return process


def _run_blocks(page: Path, blocks: list[str], cwd: Path, env: dict[str, str]) -> None:
    os.chdir(cwd)
    os.environ.update(env)

    scope = {"__name__": "__main__", "starling": starling}
    loop = asyncio.new_event_loop()
    for block in blocks:
        code = compile(block, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        if coroutine := eval(code, scope):
            loop.run_until_complete(coroutine)
