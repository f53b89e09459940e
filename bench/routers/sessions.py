"""Recorded Claude Code sessions: downloads, converts and scales them. docs/concepts/sessions.md describes the format."""

import hashlib
import itertools
import json
import re
import sys
import tarfile
import urllib.request
from pathlib import Path

from harness import DOWNLOADS

# Apache-2.0.
SOURCE_URL = "https://github.com/callanjfox/kv-cache-tester/archive/94f6046.tar.gz"
TOKENS_PER_ID = 64
MIN_TURNS = 3

# The limits of `starling bench replay`, before scaling.
MAX_PROMPT_TOKENS = 200_000
MAX_OUTPUT_TOKENS = 4_000
MAX_PAUSE_SECONDS = 300


def add_sessions_flag(parser):
    parser.add_argument("--sessions", type=Path, metavar="FILE", help="converted sessions; default: download them")


def consecutive_runs(ids):
    runs = []
    for block_id in ids:
        if runs and sum(runs[-1]) == block_id:
            runs[-1][1] += 1
        else:
            runs.append([block_id, 1])
    return runs


def convert(trace):
    """Converts one trace of the source, without its subagents."""
    turns = [
        {
            "pause_s": request.get("think_time") or 0.0,
            "input": request["in"],
            "output": request["out"],
            "stop": request.get("stop") or "",
            "blocks": consecutive_runs(request["hash_ids"]),
        }
        for request in trace["requests"]
        if request["type"] != "subagent" and request.get("hash_ids")
    ]
    return {"id": trace["id"], "tool_tokens": trace["tool_tokens"], "turns": turns}


def convert_archive(stream):
    """Returns every second session with enough turns."""
    with tarfile.open(fileobj=stream, mode="r|gz") as archive:
        traces = (entry for entry in archive if re.fullmatch(r"[^/]+/traces/trace_\d+\.json", entry.name))
        sessions = [convert(json.load(archive.extractfile(entry))) for entry in traces]

    sessions.sort(key=lambda session: session["id"])
    return [session for session in sessions if len(session["turns"]) >= MIN_TURNS][::2]


def download():
    path = DOWNLOADS / "agent_sessions.jsonl"
    if path.exists():
        return path

    print(f"downloading {SOURCE_URL}", file=sys.stderr)
    try:
        with urllib.request.urlopen(SOURCE_URL, timeout=120) as response:
            sessions = convert_archive(response)
    except (OSError, tarfile.TarError) as error:
        sys.exit(f"failed to download the sessions: {error}; pass --sessions FILE")
    if not sessions:
        sys.exit("the archive has no sessions; pass --sessions FILE")

    DOWNLOADS.mkdir(parents=True, exist_ok=True)
    write(path.with_suffix(".partial"), sessions).replace(path)
    return path


def load(path):
    """Reads a file of sessions, or the public ones if `path` is None."""
    with open(path or download()) as lines:
        return [json.loads(line) for line in lines]


def write(path, sessions):
    path.write_text("".join(f"{json.dumps(session)}\n" for session in sessions))
    return path


def describe(sessions):
    """Identifies the input, so that a reader can tell whether two runs used the same."""
    digest = hashlib.sha256(json.dumps(sessions, sort_keys=True).encode()).hexdigest()
    num_turns = sum(len(session["turns"]) for session in sessions)
    return f"{len(sessions)} sessions with {num_turns:,} turns (digest `{digest[:8]}`)"


def scale(session, sizes):
    """Returns the scaled session, in which an ID stands for `TOKENS_PER_ID / sizes.prompt_divisor` tokens."""
    turns = [
        {
            **turn,
            "pause_s": min(turn["pause_s"], MAX_PAUSE_SECONDS) / sizes.pause_divisor,
            "input": max(turn["input"] // sizes.prompt_divisor, 1),
            "output": max(min(turn["output"], MAX_OUTPUT_TOKENS) // sizes.output_divisor, 1),
        }
        for turn in itertools.takewhile(lambda turn: turn["input"] <= MAX_PROMPT_TOKENS, session["turns"])
    ]
    return {"tool_tokens": session.get("tool_tokens", 0) // sizes.prompt_divisor, "turns": turns}
