"""Turns a copy of the source tree into a plausible next release. Usage: next_release.py TREE

Each message gains a trailing field that is set when sent and defaulted when missing, and the
protocol range advances. A message keeps its Rust definition and is converted to and from a twin
with the extra field, so the code that builds messages needs no change.
"""

import re
import sys
from pathlib import Path

MESSAGE_FILES = [
    "actors/protocol/src/*.rs",
    "actors/src/transfer/wire.rs",
    "cluster/src/control/envelope.rs",
    "cluster/src/discovery/*.rs",
    "cluster/src/membership/message.rs",
    "cluster/src/transport/wire/frame.rs",
    "kv/direct/src/slice.rs",
    "kv/direct/src/tcp/mod.rs",
    "kv/direct/src/worker.rs",
    "kv/src/events.rs",
]
REQUIRED_MESSAGES = {
    "BlocksRequest",
    "CacheUpdates",
    "Envelope",
    "GenerateFrame",
    "GenerateSpec",
    "Hello",
    "LoadReport",
    "ModelCard",
    "Offer",
    "ReadySlice",
    "RecordBroadcast",
    "RecordPatch",
    "RouteReply",
    "RouteRequest",
    "TokenizerBundle",
}
STRUCT = re.compile(
    r"^(#\[derive\([^)]*Clone[^)]*Serialize, Deserialize,?\s*\)\]\n)"
    r"((?:pub\S* )?struct (\w+) \{\n(.*?)^\})",
    re.MULTILINE | re.DOTALL,
)
FIELD = re.compile(r"^    (?:pub\S* )?(\w+):", re.MULTILINE)
OTHER_ATTRIBUTE = re.compile(r"^    #\[(?!serde).*\]\n", re.MULTILINE)
TEMPLATE = """{derive}#[serde(from = "Next{name}", into = "Next{name}")]
{definition}

#[derive(Serialize, Deserialize)]
#[allow(unreachable_pub)]
struct Next{name} {{
{body}    #[serde(default)]
    added: Vec<u32>,
}}

impl From<{name}> for Next{name} {{
    fn from({name} {{ {fields} }}: {name}) -> Self {{
        Self {{ {fields}, added: vec![7] }}
    }}
}}

impl From<Next{name}> for {name} {{
    fn from(Next{name} {{ {fields}, .. }}: Next{name}) -> Self {{
        Self {{ {fields} }}
    }}
}}"""


def add_fields(tree: Path) -> set[str]:
    """Returns the names of the changed messages."""
    names: set[str] = set()

    def extend(struct: re.Match[str]) -> str:
        derive, definition, name, body = struct.groups()
        names.add(name)
        body = OTHER_ATTRIBUTE.sub("", body)
        fields = ", ".join(FIELD.findall(body))
        return TEMPLATE.format(
            derive=derive, definition=definition, name=name, body=body, fields=fields
        )

    for pattern in MESSAGE_FILES:
        for file in tree.glob(pattern):
            text, count = STRUCT.subn(extend, file.read_text())
            if count:
                file.write_text(text)
    return names


def advance_protocol(tree: Path) -> None:
    file = tree / "cluster/src/transport/wire/frame.rs"
    text, count = re.subn(
        r"(const PROTOCOL: \(u16, u16\) = )\(\d+, (\d+)\)", r"\1(\2, \2 + 1)", file.read_text()
    )
    if count != 1:
        sys.exit(f"PROTOCOL not found in {file}")
    file.write_text(text)


if __name__ == "__main__":
    root = Path(sys.argv[1])
    changed = add_fields(root)
    if missing := REQUIRED_MESSAGES - changed:
        sys.exit(f"messages not found: {sorted(missing)}")
    advance_protocol(root)
    print(f"added a field to {len(changed)} message types")
