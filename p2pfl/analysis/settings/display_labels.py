"""Translates the labels of result tables into the wording shown in terminals, reports and LaTeX tables.

Programs select rows and columns of the public tables by label, so the labels in those tables must never change.
"""

import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from p2pfl.specs import plugins
from p2pfl.telemetry.run_folder.quantities import QUANTITIES

if TYPE_CHECKING:
    import pandas as pd

_DIGEST_SUFFIX = re.compile(r"(.*?)( #\w+)?", re.DOTALL)  # see `input_labels`
_PATH = re.compile(r"([A-Za-z]:)?[^:=]*[/\\][^:=]*")
RELEASED_HEADINGS = {  # of the public tables, where they differ from the headings that readers see
    "accuracy": "accuracy, %",
    "accuracy_worst": "worst peer, %",
    "accuracy_p5": "5th percentile, %",
    "mean_model_accuracy": "averaged model, %",
    "train_loss": "training loss",
    "suboptimality": "f(x̄) − f*",
    "gradient_norm": "‖∇f(x̄)‖",
    "consensus_distance": "Ξ²",
}
_COLUMN_LABELS = {
    **{heading: QUANTITIES[key].heading_with_unit for key, heading in RELEASED_HEADINGS.items()},
    "held-back parts": "folds",
    "std over peers, points": "std across peers (points)",
    "MB a peer": "MB per peer",
    "expected, MB a peer": "expected MB per peer",
    "seeds that reached it": "seeds reaching target",
    "wall s to target": "wall-clock seconds to target",
    "simulated s to target": "simulated seconds to target",
    "alone, %": "alone (%)",
    "FedAvg, %": "FedAvg (%)",
    "pooled, %": "pooled (%)",
    "ρ, Ξ²": "ρ, steady-state distance",
    "p, Ξ²": "p, steady-state distance",
}
_ROW_LABELS = {
    "accuracy": "test accuracy",
    "accuracy, mean over peers": "test accuracy, mean over peers",
    "worst peer": "test accuracy of the worst peer",
    "5th percentile of peers": "test accuracy, 5th percentile of peers",
    "std over peers": "standard deviation across peers",
    "Jain index": "Jain fairness index",
    "accuracy of the averaged model": "test accuracy of the averaged model",
    "consensus distance Ξ², last round": QUANTITIES["consensus_distance"].name,
    "its mean over the last tenth of rounds": QUANTITIES["consensus_distance_settled"].name,
    "relative, Ξ/‖x̄‖": "relative consensus distance",
    "f(x̄) − f* of the averaged model": QUANTITIES["suboptimality"].name,
    "how it falls": "convergence rate of the excess loss",
    "‖∇f(x̄)‖, its gradient on all training data": "gradient norm of the averaged model",
    "labels: mean total variation": "label skew (mean total variation distance)",
    "labels: effective classes": "effective number of classes per peer",
    "sizes: Gini": "data size imbalance (Gini index)",
    "contraction of Ξ² in a mix": "fraction of consensus distance left by averaging",
    "drift of a round that explains Ξ²": "estimated variance of model drift per round",
    "to the target: rounds": "rounds to reach the target",
    "to the target: steps": "gradient steps to reach the target",
    "to the target: bytes": "traffic to reach the target",
    "to the target: wall s": "wall-clock seconds to reach the target",
    "to the target: simulated s": "simulated seconds to reach the target",
}
_ROW_PATTERNS = {  # row labels that contain a name or a number
    r"(.*), your metric": r"\1 (custom metric)",
    r"sent in a round, by (.*)": r"sent per round by \1 peers",
    r"sent by the busiest peer, (.*)": r"total sent by the busiest peer (peer \1)",
}
_COMPARISON_PATTERNS = {  # cells of the column "for comparison"; the first match applies
    r"at most (\S+), (\S+) for independent noise": r"predicted: \2 if models differ randomly, \1 at worst",
    r"(\S+) \(\1 from singular values\)": r"\1, computed from the topology",
    r"(\S+) \((\S+) from singular values\)": r"\1, computed from the topology (\2 at worst)",
}


def short_names(values: Iterable[str]) -> dict[str, str]:
    """Return a name for each value of one setting, without the file of a function or the folder of a file.

    Values whose names would be equal keep as much of their paths as tells them apart.
    """
    choices = {value: _names_from_short_to_long(value) for value in values}
    while True:
        names = [options[0] for options in choices.values()]
        ambiguous = [options for options in choices.values() if names.count(options[0]) > 1 and len(options) > 1]
        if not ambiguous:
            return dict(zip(choices, names, strict=True))
        for options in ambiguous:
            del options[0]


def short_name(value: str) -> str:
    """Return the name of a setting's value on its own. See `short_names`."""
    return _names_from_short_to_long(value)[0]


def _names_from_short_to_long(value: str) -> list[str]:
    spec, digest = _DIGEST_SUFFIX.fullmatch(value).groups("")  # type: ignore[union-attr]  # it matches any text
    if function := plugins.split_function_spec(spec):
        reference, options = function
        prefix = plugins.NNM_PREFIX if spec.startswith(plugins.NNM_PREFIX) else ""
        suffix = f":{options}" if options else ""
        place, _, name = reference.rpartition(":")
        endings = [name, *(f"{ending}:{name}" for ending in _path_endings(place))]
        return [*(f"{prefix}{ending}{suffix}{digest}" for ending in endings), value]
    if _PATH.fullmatch(spec):
        return [*(ending + digest for ending in _path_endings(spec)), value]
    return [value]


def _path_endings(path: str) -> list[str]:
    """Return the last part of a path, its last two parts, and so on."""
    parts = [part for part in re.split(r"[/\\]", path) if part]
    return ["/".join(parts[first:]) for first in reversed(range(len(parts)))]


def for_display(table: "pd.DataFrame", names: Mapping[str, str] | None = None) -> "pd.DataFrame":
    """Return a copy of a table from `analysis.overview` or `analysis.tables` with labels worded for readers.

    Args:
        names: The short names of functions and files, from `Study.names`.
    """
    table = table.rename(columns=_COLUMN_LABELS)
    if names:
        table = table.map(lambda cell: names.get(cell, cell) if isinstance(cell, str) else cell)
    if "" in table:  # the column in which `overview.format_summary` names each row
        table[""] = [_reword(_ROW_LABELS.get(label, label), _ROW_PATTERNS) for label in table[""]]
    if "for comparison" in table:
        table["for comparison"] = [_reword(cell, _COMPARISON_PATTERNS) for cell in table["for comparison"]]
    return table


def _reword(text: str, patterns: dict[str, str]) -> str:
    for pattern, template in patterns.items():
        if match := re.fullmatch(pattern, text):
            return match.expand(template)
    return text
