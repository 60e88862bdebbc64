"""Converts a plan as a scientist writes it, in TOML or as the same values in Python, to a `StudyPlan`."""

import os
import re
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, TypeAlias

import msgspec
import tomlkit
from msgspec import Meta

from p2pfl.fits.requests.formula import make_request
from p2pfl.fits.requests.plan import DerivedColumn, ParsedPlan, StudyPlan, parse_plan, prefix_errors_with
from p2pfl.fits.requests.request import FitError, FitRequest
from p2pfl.fits.requests.unsupported import refuse_unsupported_word
from p2pfl.printable import printable
from p2pfl.specs import did_you_mean_suffix
from p2pfl.specs.matching import match_key
from p2pfl.text_files import InvalidTomlError, TextDecodeError, parse_toml, read_text, toml_hint

PlanSource: TypeAlias = str | os.PathLike[str] | Mapping[str, Any]

_MAX_BYTES = 10**6
_DERIVATIONS = (
    'Use { days_from = "start", to = "end" }, { cut = "age", at = [50, 65] }, or '
    '{ merge = "stage", into = { early = [1, 2], late = [3, 4] } }.'
)


class _Derivation(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    days_from: str = ""
    to: str | list[str] = ""
    cut: str = ""
    at: list[float] = []
    merge: str = ""
    into: dict[str, list[str | float]] = {}


class _Analysis(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    name: Annotated[str, Meta(min_length=1)]
    method: str
    formula: str
    include: str | list[str] = []
    times: str | list[int | float] | None = None
    report_at: float | list[float] = []
    adjust_for_site: bool = True
    ties: str = "efron"


class _PlanFile(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    title: Annotated[str, Meta(min_length=1, max_length=200)]
    analysis: list[_Analysis]
    include: str | list[str] = []
    derive: dict[str, _Derivation] = {}
    labels: dict[str, Annotated[str, Meta(min_length=1, max_length=100)]] = {}


def load_plan(source: PlanSource) -> tuple[StudyPlan, str]:
    """Return a plan and its TOML text, given a file or its content as a mapping. Raises `FitError` if it is invalid."""
    name = "the plan" if isinstance(source, Mapping) else printable(os.fspath(source))
    text = ""
    try:
        if not isinstance(source, Mapping):
            text = read_text(Path(source), _MAX_BYTES)
            source = parse_toml(text)
        _refuse_unsupported_keys(source)
        written = msgspec.convert(source, _PlanFile)
        plan = _to_plan(written)
    except OSError as error:
        raise FitError(f"cannot read {name}: {error.strerror}") from error
    except InvalidTomlError as error:
        raise FitError(f"{name} is not valid TOML: {toml_hint(text) or error}") from error
    except msgspec.ValidationError as error:
        # Turn msgspec's path "$.analysis[0]" into "analysis 1".
        problem = re.sub(r"\[(\d+)\]", lambda index: f" {int(index[1]) + 1}", str(error)).replace("$.", "")
        raise FitError(f"{name}: {printable(problem)}. The manual page 'Study plans' lists the keys.") from error
    except (TextDecodeError, FitError) as error:
        raise FitError(f"{name}: {error}") from error
    return plan, text or tomlkit.dumps(msgspec.to_builtins(written))


def _to_plan(written: _PlanFile) -> StudyPlan:
    """Validate the content of a plan file, and convert it to a plan."""
    derived = tuple(_to_derived(name, derivation) for name, derivation in written.derive.items())
    fits = tuple(map(_to_request, written.analysis))
    plan = StudyPlan(fits, written.title, _as_tuple(written.include), derived)
    return msgspec.structs.replace(plan, labels=_match_labels(written.labels, parse_plan(plan)))


def _refuse_unsupported_keys(source: Mapping[str, Any]) -> None:
    """Raise `FitError` if a key of an analysis asks for a feature that only other libraries have."""
    analyses = source.get("analysis")
    if not isinstance(analyses, list):  # the later validation reports a malformed plan
        return
    for analysis in analyses:
        if isinstance(analysis, Mapping):
            for key in map(str, analysis):
                with prefix_errors_with(key):
                    refuse_unsupported_word(key)


def _match_labels(labels: Mapping[str, str], plan: ParsedPlan) -> tuple[tuple[str, str], ...]:
    """Return (name, label) pairs, with the names as the results spell them. Raises `FitError` for an unused name."""

    def compact(name: str) -> str:
        """Normalize a name, so that letter case, spaces and the choice of = or == do not matter."""
        return match_key(name).replace(" ", "").replace("==", "=")

    variables = (str(variable) for fit in plan.fits for variable in fit.formula.variables)
    names = [*plan.columns, *(column.name for column in plan.derived), *variables]
    spellings = {compact(form): name for name in names for form in (name, f"I({name})")}
    matched = {}
    for key, label in labels.items():
        name = key if key in names else spellings.get(compact(key))
        if name is None:
            suggestion = did_you_mean_suffix(key, names) or ". Remove the label."
            raise FitError(f"{printable(key)!r} has a label, but the plan does not use it{suggestion}")
        matched[name] = printable(label)
    return tuple(matched.items())


def _as_tuple(texts: str | list[str]) -> tuple[str, ...]:
    return (texts,) if isinstance(texts, str) else tuple(texts)


def _to_request(analysis: _Analysis) -> FitRequest:
    """Validate one analysis of a plan file, and convert it to a request."""
    with prefix_errors_with(analysis.name):
        times: Any = analysis.times.split(":") if isinstance(analysis.times, str) else analysis.times
        request = make_request(analysis.method, analysis.formula, times)
        ties = analysis.ties.strip().lower()
        is_default = ties == "efron"
        is_cox_alternative = ties == "breslow" and request.method == "cox"
        if not (is_default or is_cox_alternative):
            raise FitError('only a Cox model has the key ties, which is "efron" or "breslow"')
        if not analysis.adjust_for_site and request.method == "cox":
            raise FitError("a Cox model always adjusts for site, because owners do not pool exact times")
    report_at = analysis.report_at if isinstance(analysis.report_at, list) else [analysis.report_at]
    include = _as_tuple(analysis.include)
    return msgspec.structs.replace(
        request,
        name=analysis.name,
        include=include,
        adjust_for_site=analysis.adjust_for_site,
        ties=ties,
        report_at=tuple(dict.fromkeys(report_at)),
    )


def _to_derived(name: str, written: _Derivation) -> DerivedColumn:
    """Convert an entry of a plan's `derive` table to a duration, a cut or a merge, depending on its keys."""
    given_keys = sorted(msgspec.to_builtins(written))  # this omits the fields that have their default
    match given_keys:
        case ["days_from", "to"]:
            return DerivedColumn(name, "days", (written.days_from, *_as_tuple(written.to)))
        case ["at", "cut"]:
            return _to_cut(name, written)
        case ["into", "merge"]:
            return _to_merge(name, written)
    raise FitError(f"the derived column {printable(name)!r} has the wrong keys. {_DERIVATIONS}")


def _to_cut(name: str, written: _Derivation) -> DerivedColumn:
    """Return the column that divides the numbers of the column `written.cut` into ranges at `written.at`."""
    points = [f"{point:.15g}" for point in written.at]
    inner_labels = (f"{low} to below {high}" for low, high in pairwise(points))
    labels = (f"below {points[0]}", *inner_labels, f"{points[-1]} or more")
    return DerivedColumn(name, "cut", (written.cut,), labels, points=tuple(written.at))


def _to_merge(name: str, written: _Derivation) -> DerivedColumn:
    """Return the column that merges values into the categories of `written.into`, and the rest into "others"."""
    labels = tuple(dict.fromkeys((*written.into, "others")))
    targets = []
    for label, values in written.into.items():
        for value in values:
            text = value if isinstance(value, str) else f"{value:.15g}"
            targets.append((text, labels.index(label)))
    return DerivedColumn(name, "merge", (written.merge,), labels, targets=tuple(targets), others=labels.index("others"))
