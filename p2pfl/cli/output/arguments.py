"""Rewrites and checks the raw arguments of a command, before Typer parses them."""

import glob
import re
from collections.abc import Collection
from itertools import pairwise
from pathlib import Path

from p2pfl.errors import UsageError
from p2pfl.printable import format_names
from p2pfl.storage.run_layout import RECIPE_FILE


def expand_paths(args: list[str], value_flags: Collection[str]) -> list[str]:
    """Expand `~` and the wildcards `*` and `?` in paths, which the shells of Windows leave to the program.

    Click's own expansion also changes quoted text, such as "$$", "~ age" or the tensor pattern "body.*".

    Args:
        value_flags: The options that take one value. That value is a path only if it contains a slash or backslash.
    """
    expanded: list[str] = []
    for previous, argument in zip(["", *args], args, strict=False):
        path = f"{Path.home()}{argument[1:]}" if re.match(r"~($|[/\\])", argument) else argument
        is_text = previous in value_flags and not re.search(r"[/\\]", path)
        matches = []
        if re.search(r"[*?]", path) and not is_text:
            matches = glob.glob(path.replace("[", "[[]"), recursive=True)  # noqa: PTH207 (the path may be absolute)
        expanded += sorted(matches) or [path]
    return expanded


def check_single_target(args: list[str]) -> None:
    """Raise `UsageError` if --target names several columns. Click would keep the last, and the others became inputs."""
    separate = [value for flag, value in pairwise(args) if flag == "--target"]
    joined = [argument.removeprefix("--target=") for argument in args if argument.startswith("--target=")]
    if len(targets := dict.fromkeys([*separate, *joined])) > 1:
        raise UsageError(
            f"--target is given several times ({format_names([*targets])}), but a model predicts one column. Make one "
            "run for each target, and exclude the other targets with --ignore."
        )


def repeat_flag(flag: str, args: list[str]) -> list[str]:
    """Put `flag` before each further path that follows its value, as when the shell expands `--clients *.csv`."""
    repeated: list[str] = []
    for argument in args:
        continues = repeated[-2:-1] == [flag] and not argument.startswith("-") and not argument.endswith(".toml")
        repeated += [flag, argument] if continues and not Path(argument, RECIPE_FILE).exists() else [argument]
    return repeated
