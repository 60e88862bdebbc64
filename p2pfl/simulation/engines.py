"""Lists the simulation engines and selects one for a problem."""

import importlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import cast

from p2pfl.errors import UsageError
from p2pfl.events import Sink
from p2pfl.printable import format_names
from p2pfl.recipe.recipe import NETWORK_MODEL_SETTINGS, Recipe
from p2pfl.simulation.setup.engine_interface import Engine
from p2pfl.simulation.setup.problem import Problem


@dataclass(frozen=True)
class EngineInfo:
    """The import path and capabilities of a simulation engine, as shown in the table of engines."""

    import_path: str  # package.module:class, imported on first use
    description: str
    network_effects: str  # support for latency, bandwidth, message loss, churn and stragglers
    models: str
    max_size: str
    agrees_with: str


ENGINES: Mapping[str, EngineInfo] = {
    "event": EngineInfo(
        "p2pfl.simulation.event.engine:EventEngine",
        "the code of live peers on a simulated clock",
        "all, and peers may be in different rounds",
        "any PyTorch module",
        "about 1,000 peers",
        "live peers, bit for bit if batching is off",
    ),
    "matrix": EngineInfo(
        "p2pfl.simulation.matrix.engine:MatrixEngine",
        "all peers' parameters as one array, on all cores or a GPU",
        "none (synchronous rounds, no lost messages)",
        "any PyTorch module; fastest if it can be vectorized",
        "thousands of peers",
        "event, within 1e-10 in float64",
    ),
    "ray": EngineInfo(
        "p2pfl.simulation.ray.engine:RayEngine",
        "the matrix engine, with peers distributed over Ray actors",
        "none (same as matrix)",
        "same as matrix",
        "more peers than fit on one machine",
        "matrix",
    ),
}
_SCALARS = EngineInfo(
    "p2pfl.simulation.scalars.engine",
    "averaging of one number per peer (p2pfl average)",
    "failures",
    "none (no training)",
    "1,000,000 peers",
    "closed-form results",
)


def engine_table() -> list[dict[str, str]]:
    """Return a comparison table of the simulation engines, with one row per engine."""
    rows = []
    for name, info in (*ENGINES.items(), ("scalars", _SCALARS)):
        row = {"engine": name, "what it runs": info.description, "delays, loss, churn": info.network_effects}
        rows.append(row | {"models": info.models, "up to": info.max_size, "agrees with": info.agrees_with})
    return rows


def describe_engine_reason(reason: str) -> str:
    """Word the reason for an engine choice for display. "asked for" and "given" are fixed values of summary.json."""
    return {"asked for": "it was requested explicitly", "given": "it was passed as an object"}.get(reason, reason)


def select_engine(problem: Problem, *, sink: Sink | None = None, address: str | None = None) -> tuple[Engine, str, str]:
    """Select the simulation engine for a problem, and return it with its name and the reason for the choice.

    `auto` selects the matrix engine, which is the fastest, unless the recipe simulates delays or failures or the matrix
    engine cannot run the problem. Otherwise it selects the event engine.

    Args:
        sink: A callback that receives the events of all peers, if the engine emits events.
        address: The address of a Ray cluster. If None, the Ray engine starts a local cluster.

    Raises:
        UsageError: The requested engine cannot run the problem. The message suggests a fix.
    """
    recipe = problem.recipe
    if recipe.engine == "scalars":
        raise UsageError(
            "the scalars engine cannot train models. To average numbers, use p2pfl simulate --engine scalars, p2pfl "
            "average, or p2pfl.average() in Python."
        )
    load = partial(_load_engine, sink=sink, address=address)
    if recipe.engine != "auto":
        ignored = changed_network_settings(recipe) if recipe.engine != "event" else ()
        if ignored:
            raise UsageError(
                f"the {recipe.engine} engine does not simulate delays or failures, so it would ignore "
                f"{' and '.join(ignored)}. Use engine event or auto, or remove {' and '.join(ignored)}."
            )
        return _require_support(load(recipe.engine), recipe.engine, problem), recipe.engine, "asked for"
    network_settings = changed_network_settings(recipe)
    if network_settings:
        reason = f"it is the only engine that simulates {format_names(network_settings, 10, conjunction='and')}"
        return _require_support(load("event"), "event", problem), "event", reason
    matrix = load("matrix")
    unsupported_reason = matrix.objection(problem)
    if not unsupported_reason:
        return matrix, "matrix", "it is the fastest, and this run simulates no network delays or failures"
    if recipe.device != "auto":
        problem.choose_device()  # raises for an unusable device, which another engine would not fix
    return (
        _require_support(load("event"), "event", problem),
        "event",
        f"the matrix engine cannot run this simulation: {unsupported_reason}",
    )


def is_built_in_engine(engine: Engine) -> bool:
    """Return whether a simulation engine is one of p2pfl's built-in engines."""
    return f"{type(engine).__module__}:{type(engine).__name__}" in {info.import_path for info in ENGINES.values()}


def changed_network_settings(recipe: Recipe) -> tuple[str, ...]:
    """Return the names of the non-default settings for simulated step time, links and churn."""
    return tuple(recipe.changed_settings(NETWORK_MODEL_SETTINGS))


def _require_support(engine: Engine, name: str, problem: Problem) -> Engine:
    unsupported_reason = engine.objection(problem)
    if unsupported_reason:
        raise UsageError(f"the {name} engine cannot run this simulation: {unsupported_reason}")
    return engine


def _load_engine(name: str, sink: Sink | None, address: str | None) -> Engine:
    module, _, class_name = ENGINES[name].import_path.partition(":")
    engine_class = getattr(importlib.import_module(module), class_name)
    if name == "event":
        return cast(Engine, engine_class(sink))
    return cast(Engine, engine_class(address) if name == "ray" and address is not None else engine_class())
