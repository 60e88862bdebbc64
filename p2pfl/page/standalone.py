"""Embeds the web page's views and their data in a single HTML file that needs no server or network."""

import base64
import gzip
import hashlib
import json
import re
from collections.abc import Hashable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec

from p2pfl.analysis.loading.interface import repetition_of
from p2pfl.analysis.repetitions import aggregate_over_runs
from p2pfl.analysis.report.html import InteractiveViews
from p2pfl.page.runs.run_view import RunViewUpdate
from p2pfl.page.runs.sweep_view import OWN_METRICS, describe_metric

if TYPE_CHECKING:
    from p2pfl.analysis.study import RunGroup, Study

_WEB_DIR = Path(__file__).with_name("web")
_ENTRY_SCRIPT = "report.js"
_STYLES = ("lib/uPlot.min.css", "style.css", "charts.css", "gains.css")
_MAX_POINTS = 200  # per curve
_IMPORT = re.compile(r'\b(from|import) "\./([\w./-]+)"')
_URL_SAFE_CHARACTERS = " !$&'()*+,-./:;<=>?@[\\]^_`{|}~\""  # allowed in a data: URL, unlike "%", "#" and line breaks


def embed_run(update: RunViewUpdate) -> InteractiveViews:
    """Return the embeddable HTML views that replay a run."""
    return _embed({"run": update})


def embed_study(study: "Study", title: str, warnings: str = "") -> InteractiveViews:
    """Return the embeddable HTML views that compare the runs of a study, in the layout used for sweeps."""
    runs = [
        _run_entry(
            group,
            seeds,
            dict(zip((study.compared, *study.within), (group.label, *group.within), strict=True)),
            study.ranking_metric,
        )
        for group in study.groups
        for seeds in dict.fromkeys(map(repetition_of, group.runs.values()))
    ]
    run_count = sum(len(group.runs) for group in study.groups)
    sweep = {
        "title": title,
        "compared": ", ".join((study.compared, *study.within)),
        **describe_metric(study.ranking_metric, study.quantity, study.unranked_reason),
        "done": run_count,
        "total": run_count,
        "runs": runs,
        "absent": study.describe_absent(),
        "warnings": warnings,
    }
    return _embed({"sweep": sweep})


def _run_entry(group: "RunGroup", seeds: Hashable, settings: Mapping[str, Any], metric: str) -> dict[str, Any]:
    """Return the entry for one run, or for the mean of its repetitions, in the format of `server.Site.sweep`."""
    run, curves = group.runs[seeds], group.curves[seeds]
    if group.has_repetitions:
        repeats = {key: other for key, other in group.runs.items() if repetition_of(other) == seeds}
        curves = aggregate_over_runs(repeats.values(), [group.curves[key] for key in repeats], "mean")
    values = curves.reindex(columns=[metric])[metric].dropna()  # some scores have no curve
    stride = -(-len(values) // _MAX_POINTS) or 1
    values = values.iloc[(len(values) - 1) % stride :: stride]  # always includes the last round
    return {
        "id": "",
        "label": group.label,
        "settings": {**settings, "seed": run.recipe.seed},
        "state": "stopped" if run.summary.get("stopped") else "finished",
        "round": int(curves["rounds"].iloc[-1]),
        "rounds": int(curves["rounds"].iloc[-1]),
        "accuracy" if metric == "accuracy" else "loss": group.ended_with(metric).get(seeds),
        "own": group.ended_with(OWN_METRICS.get(metric, "")).get(seeds),
        "rounding": group.rounding_error(metric),
        "curve": [(round, float(f"{value:.4g}")) for round, value in zip(values.index.tolist(), values, strict=True)],
    }


def _embed(data: Mapping[str, Any]) -> InteractiveViews:
    packed = base64.b64encode(gzip.compress(msgspec.json.encode(data), mtime=0)).decode()
    modules = json.dumps({"imports": _import_map()}, separators=(",", ":")).replace("<", "\\u003c")
    charts = (_WEB_DIR / "lib" / "uPlot.iife.min.js").read_text(encoding="utf-8")
    nonce = base64.b64encode(hashlib.sha256((packed + modules + charts).encode()).digest()[:16]).decode()
    return InteractiveViews(
        style="\n".join((_WEB_DIR / name).read_text(encoding="utf-8") for name in _STYLES),
        body=f"""<div id="app"></div>
<script type="application/json" id="data">{packed}</script>
<script nonce="{nonce}">{charts}</script>
<script type="importmap" nonce="{nonce}">{modules}</script>
<script type="module" nonce="{nonce}">import "p2pfl/{_ENTRY_SCRIPT}";</script>
""",
        nonce=nonce,
    )


def _import_map() -> dict[str, str]:
    """Return an import map with `data:` URLs for the entry script and all modules that it imports.

    Relative imports cannot be resolved from a `data:` URL, so they are rewritten to names such as "p2pfl/store.js".
    """
    imports: dict[str, str] = {}
    names = [_ENTRY_SCRIPT]
    for name in names:
        text = (_WEB_DIR / name).read_text(encoding="utf-8")
        names += [imported for _, imported in _IMPORT.findall(text) if imported not in names]
        imports[f"p2pfl/{name}"] = "data:text/javascript," + quote(
            _IMPORT.sub(r'\1 "p2pfl/\2"', text), safe=_URL_SAFE_CHARACTERS
        )
    return imports
