"""The recipes of docs/guides/serve/recipes.md."""

import re
import subprocess

from .paths import ROOT

_PAGE = (ROOT / "docs/guides/serve/recipes.md").read_text()
_RECIPE = re.compile(r"```sh\n(.*?)```.*?examples/([\w-]+)\.yaml", re.DOTALL)

# Each recipe's script, by the name of its file in the chart's examples.
RECIPES: dict[str, str] = {example: script for script, example in _RECIPE.findall(_PAGE)}


def node_arguments(example: str) -> list[list[str]]:
    """Returns the arguments of each `starling` command of a recipe, as Bash expands them."""
    script = f"starling() {{ printf '%s\\0' \"$@\"; echo; }}\n{RECIPES[example]}"
    output = subprocess.check_output(["bash", "-ec", script], text=True)
    return [line.split("\0")[:-1] for line in output.splitlines()]
