"""Rejects settings that would exceed this machine's memory, before allocating anything or importing PyTorch.

All estimates are lower bounds, so a run that fits in memory is never rejected. Most malformed values are treated as
small here and are reported later by the code that uses them.
"""

import math
import re
from collections.abc import Mapping, Sized
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.errors import DataError, ModelError, RecipeError, TopologyError, UsageError
from p2pfl.graphs import named
from p2pfl.graphs.builders import MAX_EDGES, MAX_HOP_EDGES, power_of_two_offsets
from p2pfl.graphs.topology import check_node_limit
from p2pfl.recipe.settings import MAX_COUNT, SETTINGS, RunSettings
from p2pfl.runtime.resources import machine_memory_bytes
from p2pfl.specs import parse, parse_name
from p2pfl.storage.run_layout import RECIPE_FILE
from p2pfl.text_files import (
    InvalidTomlError,
    TextDecodeError,
    TextTooLargeError,
    TomlLimitError,
    key_location,
    parse_toml,
    read_text,
)

MAX_RUNS = 250_000  # runs per sweep, whose recipes and results are all kept in memory
MAX_WIDTH = 1 << 20  # maximum layer width in a built-in model
MAX_IMAGE_BYTES = 8 << 30  # total for all images of a dataset, at one byte per pixel and channel
MAX_IMAGE_SIDE = 99_999  # pixels
_BUILD_EDGE_BYTES = 80  # peak memory per edge while building a topology (measured: 81 to 137)
# peak memory for predicting a topology's convergence (measured on a ring: 434 in total)
_PREDICT_EDGE_BYTES, _PREDICT_PEER_BYTES = 110, 300
_LARGE_GRAPH = 5000  # number of peers below which no edge limit can be exceeded
_SIZE_SETTINGS = ("peers", "model", "data", "samples", "engine", "algorithm", "device")
_PEER_BYTES = 400  # memory for a simulated peer's name, sample indices and links
_MAX_DIGITS = 18


def max_table_bytes() -> int:
    """Return the size limit for an edge list or matrix file, which must fit in memory both raw and decoded."""
    return machine_memory_bytes() // 2


def require_memory(description: str, needed_bytes: int, fix: str, error: type[UsageError] = UsageError) -> None:
    """Raise `error` if `needed_bytes` exceeds this machine's memory.

    The message names `description` as the cause and ends with the sentence `fix`.
    """
    limit = machine_memory_bytes()
    if needed_bytes > limit:
        gigabytes, tenths = divmod(needed_bytes // 10**8, 10)  # integer arithmetic, because a float could overflow
        raise error(
            f"{description} would need at least {gigabytes:,}.{tenths} GB of memory, but the limit on this machine is "
            f"{limit / 1e9:.1f} GB. {fix}"
        )


def check_numbers(settings: Mapping[str, Any]) -> None:
    """Raise `RecipeError` if a numeric setting is NaN, infinite, or very large and out of range."""
    for name, value in settings.items():
        if not isinstance(value, int | float) or abs(value) <= MAX_COUNT:
            continue
        try:
            msgspec.convert({name: value}, RunSettings)
        except msgspec.ValidationError as error:
            bound = str(error).partition(" - at ")[0].lower()
            raise RecipeError(f"{name}: {bound}, got {value!r}", setting=name) from None
        if not math.isfinite(value):
            raise RecipeError(f"{name}: expected a finite number, got {value!r}", setting=name)


def parse_model_width(option: str, text: str) -> int:
    """Parse a size option of a built-in model, and raise `ModelError` unless it is an integer in the valid range."""
    if not (text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS and 1 <= int(text) <= MAX_WIDTH):
        raise ModelError(
            f"model option {option} must be an integer from 1 to {MAX_WIDTH}, such as {option}=128, got {text!r}"
        )
    return int(text)


def check_model_size(model: str) -> None:
    """Raise `ModelError` if the weights and gradients of a built-in model do not fit in memory."""
    require_memory(f"model {model}", 2 * 4 * _min_parameters(model), "Use a smaller model.", ModelError)


def check_topology_size(spec: str, peers: int, *, for_prediction: bool = False) -> None:
    """Raise `TopologyError` if a built-in topology does not fit in memory.

    If `for_prediction` is true, check the memory needed to predict the topology's convergence instead.
    """
    check_node_limit(peers)
    edges = _min_edges(spec, peers)
    needed_bytes = _BUILD_EDGE_BYTES * edges
    if for_prediction and edges:
        rounds = (
            len(power_of_two_offsets(peers)) if parse_name(spec).startswith("one-peer-") else 1
        )  # period of the schedule
        needed_bytes = _PREDICT_EDGE_BYTES * edges * rounds + _PREDICT_PEER_BYTES * peers
    require_memory(f"topology {spec!r} with {peers} peers", needed_bytes, "Use fewer peers.", TopologyError)


def check_image_size(shape: tuple[int, int, int]) -> None:
    """Raise `DataError` if a single image of shape (channels, height, width) is too large to load."""
    description = f"image shape {'x'.join(map(str, shape))}"
    if max(shape) > MAX_IMAGE_SIDE or math.prod(shape) > MAX_IMAGE_BYTES:
        raise DataError(
            f"{description} is too large. The limits are {MAX_IMAGE_SIDE:,} pixels per side and "
            f"{MAX_IMAGE_BYTES >> 30} GiB for all images together. Use a smaller shape, such as 3x224x224."
        )
    require_memory(description, 4 * math.prod(shape), "Use a smaller shape.", DataError)  # model inputs are float32


def parse_image_size(text: str) -> tuple[int, int]:
    """Parse an --image-size value, such as "64" or "640x480" (width first), into (height, width).

    Raises:
        DataError: If the value is malformed or too large.
    """
    parsed = re.fullmatch(r"([1-9][0-9]{0,5})(?: *[x×] *([1-9][0-9]{0,5}))?", text.strip().lower())
    if parsed is None or max(size := (int(parsed[2] or parsed[1]), int(parsed[1]))) > MAX_IMAGE_SIDE:
        raise DataError(
            f"--image-size {text!r} is not a size of 1 to {MAX_IMAGE_SIDE:,} pixels per side. Use one number for a "
            "square, such as 64, or WIDTHxHEIGHT, such as 96x64."
        )
    require_memory(f"--image-size {text}", 4 * math.prod(size), "Use a smaller size.", DataError)
    return size


def check_simulation_size(settings: Mapping[str, Any]) -> None:
    """Raise `UsageError` if a simulation does not fit in memory. Missing settings take their defaults."""
    peers, model, data, samples, engine, algorithm, device = (
        _setting_or_default(settings, name) for name in _SIZE_SETTINGS
    )
    check_node_limit(peers)
    if engine == "scalars":
        return
    check_model_size(model)
    require_memory(
        f"{peers} peers with {samples} samples each", 16 * peers * samples, "Reduce the samples setting.", RecipeError
    )
    parameters = _min_parameters(model)
    if parse_name(data) == "quadratic":
        options = _parse_options(data)
        dim, samples_per_peer = _int_option(options, "dim", 1), _int_option(options, "samples", samples or 100)
        check_quadratic_size(peers, samples_per_peer, dim)
        parameters = dim
    if engine != "ray" and algorithm != "pooled" and device == "cpu":
        models = 1 if algorithm == "fedavg" else peers  # a server may sample few of its clients
        needed_bytes = peers * _PEER_BYTES + models * 4 * parameters
        require_memory(f"{peers} peers with model {model}", needed_bytes, "Use fewer peers.", RecipeError)


def check_quadratic_size(groups: int, samples: int, dim: int) -> None:
    """Raise `DataError` if the float64 samples of the synthetic dataset `quadratic` do not fit in memory."""
    description = f"quadratic data with dim={dim}, groups={groups} and samples={samples}"
    require_memory(description, 8 * groups * samples * dim, "Reduce one of these values.", DataError)


def check_grid_size(grid: Mapping[str, Sized]) -> None:
    """Raise `RecipeError` if a sweep's parameter grid has too many combinations."""
    runs = math.prod(map(len, grid.values()))
    if runs > MAX_RUNS:
        factors = " × ".join(f"{len(values)} {name}" for name, values in grid.items())
        raise RecipeError(f"the sweep has {runs:,} runs ({factors}), but the limit is {MAX_RUNS:,}. Use fewer values.")


def peek_settings(recipe: Path | None, overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Read the raw settings of a recipe file or folder, apply `overrides`, and check only the fixed size limits.

    An unreadable file is treated as empty here and is reported later.

    Raises:
        UsageError: The file or one of the values exceeds a limit.
    """
    path = Path()
    text = ""
    settings = {}
    if recipe is not None:
        with suppress(OSError, TextDecodeError, InvalidTomlError):
            path = recipe.expanduser()
            path = path / RECIPE_FILE if path.is_dir() else path
            try:
                text = read_text(path) if _is_rereadable(path) else ""
                settings = parse_toml(text)
            except (TextTooLargeError, TomlLimitError) as error:
                raise RecipeError(f"cannot read {path}: {error}") from None
    privacy = settings.get("privacy")
    settings = {**settings, **(privacy if isinstance(privacy, dict) else {}), **overrides}
    for name in filter(settings.__contains__, SETTINGS):
        try:
            _check_limits(name, settings[name])
        except UsageError as error:
            if name in overrides:
                raise
            raise RecipeError(f"{key_location(path, text, name)}{error}", setting=name) from None
    return settings


def _is_rereadable(path: Path) -> bool:
    """Return whether a file can be read more than once, unlike a pipe or a terminal."""
    if not path.is_char_device():
        return path.is_file()
    with path.open("rb") as device:
        return device.seekable()


def _check_limits(name: str, setting_value: Any) -> None:
    """Raise `UsageError` if a setting's value, or any value in its list, exceeds a machine-independent limit."""
    if name == "model" and isinstance(setting_value, str):
        _min_parameters(setting_value)  # validates the layer widths
    for value in setting_value if isinstance(setting_value, list) else [setting_value]:
        if name == "peers" and isinstance(value, int):
            check_node_limit(value)
        check_numbers({name: value})


def check_sizes(recipe: Path | None, overrides: Mapping[str, Any]) -> None:
    """Raise `UsageError` if a simulation or sweep is too large. List values are treated as sweep axes.

    Memory is not checked for a sweep that varies a size setting, because each run then reports its own error.
    """
    settings = peek_settings(recipe, overrides)
    settings |= {name: value[0] for name, value in settings.items() if isinstance(value, list) and len(value) == 1}
    grid = {
        name: dict.fromkeys(map(str, values))
        for name, values in settings.items()
        if isinstance(values, list) and name in SETTINGS
    }
    check_grid_size(grid)
    if grid.keys() & _SIZE_SETTINGS:
        return
    check_simulation_size(settings)
    topology, peers = _setting_or_default(settings, "topology"), _setting_or_default(settings, "peers")
    is_named = "topology" in settings and parse_name(topology) in named.NAMES and not named.is_cycle(topology)
    if is_named:
        check_topology_size(topology, peers)
    if not grid and peers > _LARGE_GRAPH and is_named:
        seed = _setting_or_default(settings, "topology_seed")
        named.schedule(
            topology, peers, _setting_or_default(settings, "seed") if seed < 0 else seed
        )  # cached for the run


def _setting_or_default(settings: Mapping[str, Any], name: str) -> Any:
    """Return a setting's value, or its default if the value is missing or has the wrong type."""
    value, default = settings.get(name), SETTINGS[name].default
    return value if type(value) is type(default) else default


def _min_parameters(model: str) -> int:
    """Return a lower bound on a built-in model's parameter count, independent of the data, or 0 for other models."""
    options = _parse_options(model)

    def width(option: str, default: str = "1") -> int:
        return parse_model_width(option, options.get(option, default))

    match parse_name(model):
        case "mlp" | "scattering":
            widths = [parse_model_width("hidden", text) for text in options.get("hidden", "128").split("-")]
            return sum(inputs * outputs for inputs, outputs in pairwise([1, *widths, 1]))
        case "cnn":
            return 2 * (width("kernel", "3") * width("channels")) ** 2 + 8 * width("channels") * width("hidden")
        case "tabm":
            return width("hidden") ** 2 * (width("layers", "3") - 1) + width("members") * width("hidden")
        case "bag-of-words":
            return width("words")
        case "gru":
            return 6 * width("hidden") ** 2 + width("words") * width("hidden")
        case "transformer":
            return 12 * width("hidden", "64") ** 2 * width("layers", "2") + width("words") * width("hidden", "64")
        case _:
            return 0


def _min_edges(spec: str, peers: int) -> int:
    """Return a lower bound on the number of edges per round in a built-in topology.

    Returns 0 for other topologies, and also above the fixed edge limit, which the topology's builder reports.
    """
    options = _parse_options(spec)
    match name := parse_name(spec):
        case "ring" | "chain" | "star" | "tree" | "one-peer-exponential" | "equi-dynamic":
            return peers - 1
        case "grid" | "torus":
            return peers - 1 if options else 3 * peers // 2  # a single row has the fewest edges
        case "one-peer-hypercube" | "base" | "random-matching" | "moshpit":
            return peers // 2
        case "hypercube" | "exponential" | "exponential-symmetric":
            links = peers * len(power_of_two_offsets(peers))
            edges = {"hypercube": links // 2, "exponential": links}.get(name, links - peers)
            return edges if links <= MAX_HOP_EDGES else 0
        case "complete":
            edges = peers * (peers - 1) // 2
        case "barbell":
            edges = (peers // 2) * (peers // 2 - 1)
        case "random-regular" | "small-world" | "expander":
            edges = peers * min(_int_option(options, "k", 4), peers - 1) // 2
        case "barabasi-albert":
            edges = peers * _int_option(options, "m", 2) // 2
        case "epidemic-oracle" | "epidemic-local":
            edges = peers * _int_option(options, "s", len(power_of_two_offsets(peers)) - 1) // 2
        case "erdos-renyi" | "equi-static":
            edges = 0 if options.keys() & {"p", "m"} else peers * len(power_of_two_offsets(peers)) // 2
        case _:
            return 0
    return edges if edges <= MAX_EDGES else 0


def _parse_options(spec: str) -> Mapping[str, str]:
    try:
        return parse(spec).options
    except UsageError:
        return {}


def _int_option(options: Mapping[str, str], name: str, default: int) -> int:
    text = options.get(name, "")
    return int(text) if text.isdecimal() and len(text) <= _MAX_DIGITS else default
