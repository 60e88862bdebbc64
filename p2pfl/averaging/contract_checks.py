"""Validates custom algorithms, compressors and robust rules on small test models before a run starts."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import wraps
from typing import Any, NoReturn

import torch

from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, Shares, send_trained_model, use_mixed_model
from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.averaging.robust.apply import aggregate_vectors
from p2pfl.averaging.robust.rule import Rule
from p2pfl.errors import P2pflError, RecipeError
from p2pfl.lazy_torch import Tensor
from p2pfl.specs.calling import call_and_notice_draws, describe_unknown_inputs, required_parameters, seeded
from p2pfl.specs.plugins import error_location, function_location

_PEERS, _SIZE = 3, 6  # shape of the test models, distinct from all other axis lengths


def validate_algorithm(algorithm: Algorithm) -> Algorithm:
    """Validate a custom algorithm on small test models and return it with `elementwise` detected automatically.

    Raises:
        RecipeError: If one of its functions raises or returns a value of the wrong type, shape or dtype.
    """
    asks_for_inputs = required_parameters(algorithm.send, 2) or required_parameters(algorithm.update, 4)
    per_peer = replace(
        algorithm,
        send=_with_inputs(algorithm, "send", 2),
        update=_with_inputs(algorithm, "update", 4),
        elementwise=False,
    )
    if asks_for_inputs:
        _check_rounds(per_peer)
        return per_peer
    is_elementwise, is_random = call_and_notice_draws(lambda: _check_rounds(algorithm))
    return algorithm if is_elementwise and algorithm.elementwise and not is_random else per_peer


def run_trial_round(algorithm: Algorithm) -> None:
    """Call each function of an algorithm once, or raise `RecipeError`."""
    _run_round(algorithm, _random_models(torch.float32, 1)[:1], _random_models(torch.float32, 2)[:1])


def _check_rounds(algorithm: Algorithm) -> bool:
    """Run test rounds, and return whether the algorithm is elementwise."""
    for dtype in (torch.float64, torch.float32):
        before, after = _random_models(dtype, 1), _random_models(dtype, 2)
        for trained in (before, after):  # also test an unchanged model, as for a peer without data
            batched = _run_round(algorithm, before, trained)
    rows = [_run_round(algorithm, before[[peer]], trained[[peer]]) for peer in range(_PEERS)]
    per_peer = [torch.cat([row[index] for row in rows]) for index in range(len(batched))]
    midpoint = _SIZE // 2
    halves = [
        _run_round(algorithm, before[:, part], trained[:, part]) for part in (slice(midpoint), slice(midpoint, None))
    ]
    return all(map(_is_close, batched, per_peer, strict=False)) and all(
        _is_close(expected, torch.cat(parts, 1) if expected.shape[1] == _SIZE else parts[0])
        for expected, *parts in zip(batched, *halves, strict=True)
    )


def _with_inputs(algorithm: Algorithm, name: str, skipped: int) -> Callable[..., Any]:
    """Return the function `send` or `update`, seeded for the peer and the round, and with the inputs that it asks for.

    Args:
        skipped: The number of its positional arguments.
    """
    function: Callable[..., Any] = getattr(algorithm, name)
    if function in (send_trained_model, use_mixed_model):
        return function
    wanted = required_parameters(function, skipped)
    if problem := describe_unknown_inputs(wanted, ("round", "peer")):
        _raise_invalid_result(algorithm, name, function, problem)

    @wraps(function)
    def call(local: LocalResult, *arguments: object) -> Any:
        seat = local.seats[0] if local.seats else "0"
        inputs = {"round": local.round, "peer": int(seat) if seat.isdecimal() else seat}
        with seeded(name, seat, local.round):
            return function(local, *arguments, **{key: inputs[key] for key in wanted})

    return call


def _is_close(first: Tensor, second: Tensor) -> bool:
    return torch.allclose(first, second, rtol=1e-4, atol=1e-5)


def _random_models(dtype: torch.dtype, seed: int) -> Tensor:
    return torch.randn(_PEERS, _SIZE, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).to(dtype)


def _run_round(algorithm: Algorithm, before: Tensor, after: Tensor) -> list[Tensor]:
    """Run and validate one round of an algorithm, and return the resulting shares, models and state tensors."""
    peers, size = before.shape
    memory = _call_user_function(algorithm, "begin", algorithm.begin, before)
    if not isinstance(memory, Mapping):
        _raise_invalid_result(
            algorithm,
            "begin",
            algorithm.begin,
            f"the return value must be a dict of tensors, got {_describe_type(memory)}",
        )
    for name, tensor in memory.items():
        _check_tensor(
            algorithm, "begin", algorithm.begin, f"entry {name!r} of the returned dict", tensor, before, (size, 1)
        )

    # Check what the algorithm sends after a made-up phase of local training.
    steps = torch.full((peers, 1), 2.0, dtype=before.dtype)
    local = LocalResult(before, after, steps, 0, 0.5)
    if algorithm.step_correction is not None:
        _call_user_function(algorithm, "step_correction", algorithm.step_correction, memory)
    shares = _call_user_function(algorithm, "send", algorithm.send, local, memory)
    _check_part_count(algorithm, shares)
    for index, part in enumerate(shares):
        width = 1 if index == algorithm.parts else size
        _check_tensor(
            algorithm, "send", algorithm.send, f"part {index + 1} of the returned tuple", part, before, (width,)
        )
    if algorithm.exchange != "average":
        return [*shares]

    # Check the update, with halved shares in place of an average.
    mixed: Shares = tuple(part * 0.5 for part in shares)
    result = _call_user_function(algorithm, "update", algorithm.update, local, shares, mixed, memory)
    if not isinstance(result, tuple) or len(result) != 2 or not isinstance(result[1], Mapping):
        _raise_invalid_result(
            algorithm,
            "update",
            algorithm.update,
            f"the return value must be a tuple (model, memory), got {_describe_type(result)}",
        )
    model, next_memory = result
    _check_tensor(algorithm, "update", algorithm.update, "the returned model", model, before, (size,))
    for name in next_memory.keys() - memory.keys():
        _raise_invalid_result(
            algorithm,
            "update",
            algorithm.update,
            f"the returned memory has the key {name!r}, which begin() does not return. Add the key in begin() too.",
        )
    for name, tensor in next_memory.items():
        _check_tensor(
            algorithm,
            "update",
            algorithm.update,
            f"entry {name!r} of the returned memory",
            tensor,
            before,
            (memory[name].shape[1],),
        )
    updated_memory = {**memory, **next_memory}
    return [*shares, model, *updated_memory.values()]


def _check_part_count(algorithm: Algorithm, shares: object) -> None:
    """Raise `RecipeError` unless `send` has returned a tuple with as many parts as the algorithm declares."""
    count = algorithm.parts + algorithm.counts
    if isinstance(shares, tuple) and len(shares) == count:
        return
    expected = "a one-element tuple, (model,)" if count == 1 else f"a tuple of {count} parts"
    actual = f"{len(shares)} parts" if isinstance(shares, tuple) else _describe_type(shares)
    hint = ""
    if isinstance(shares, tuple) and len(shares) > count and not algorithm.counts:
        hint = f". If that is intended, pass parts={len(shares)} to Algorithm."
    _raise_invalid_result(algorithm, "send", algorithm.send, f"the return value must be {expected}, got {actual}{hint}")


def validate_compressor(compressor: Compressor, size: int) -> None:
    """Raise `RecipeError` if a custom compressor fails to encode and decode a test vector of length `size`."""
    values = torch.randn(size, generator=torch.Generator().manual_seed(1))
    memory = {} if compressor.of_differences else _call_user_function(compressor, "begin", compressor.begin, values)
    encoded = _call_user_function(compressor, "encode", compressor.encode, values.clone(), memory, 1, 2)
    if not isinstance(encoded, tuple) or len(encoded) != 2:
        _raise_invalid_result(
            compressor,
            "encode",
            compressor.encode,
            f"the return value must be a tuple (bytes, memory), got {_describe_type(encoded)}",
        )
    body, _ = encoded
    if not isinstance(body, Tensor) or body.dtype != torch.uint8 or body.ndim != 1:
        detail = f"{_describe_type(body)}. Convert the values with tensor.view(torch.uint8)."
        _raise_invalid_result(
            compressor,
            "encode",
            compressor.encode,
            f"the encoded bytes must be a one-dimensional torch.uint8 tensor, got {detail}",
        )
    if len(body) > compressor.most_bytes:
        detail = (
            f"the output has {len(body)} bytes, which exceeds most_bytes={compressor.most_bytes}. Increase most_bytes."
        )
        _raise_invalid_result(compressor, "encode", compressor.encode, detail)
    for out in (None, torch.empty(size)):
        decoded = _call_user_function(compressor, "decode", compressor.decode, body, out)
        if not isinstance(decoded, Tensor) or decoded.shape != values.shape:
            _raise_invalid_result(
                compressor,
                "decode",
                compressor.decode,
                f"the return value must be a tensor of shape [{size}], got {_describe_type(decoded)}",
            )
        if decoded.isnan().any() and not compressor.sparse:
            problem = "the decoded tensor contains NaN. If NaN marks omitted values, pass sparse=True to Compressor."
            _raise_invalid_result(compressor, "decode", compressor.decode, problem)


def validate_rule(rule: Rule) -> None:
    """Raise `RecipeError` if a custom robust aggregation rule fails on five random test models."""
    if rule.asks_losses:
        return
    models = torch.randn(5, 8, generator=torch.Generator().manual_seed(1))
    out = torch.full((8,), torch.nan)
    received = [(0.2, model) for model in models[1:]]
    function = rule.elementwise or rule.coefficients or rule.attackers
    _call_user_function(
        rule, "aggregation", lambda: aggregate_vectors(rule, models[0], 0.2, received, out), source_function=function
    )
    if not out.isfinite().all():
        _raise_invalid_result(
            rule, "aggregation", function, "the result contains NaN or infinity although all input models are finite"
        )


def _call_user_function(
    component: Any,
    function_name: str,
    function: Callable[..., Any],
    *arguments: object,
    source_function: Callable[..., Any] | None = None,
) -> Any:
    """Call a user-defined function and convert any exception into a `RecipeError` with the file and line."""
    try:
        return function(*arguments)
    except P2pflError:
        raise
    except Exception as error:  # user code can raise anything
        location = error_location(error) or function_location(source_function or function)
        raise RecipeError(
            f"{location}{function_name} in {component.name} raised {type(error).__name__}: {error}"
        ) from error


def _check_tensor(
    algorithm: Algorithm,
    function_name: str,
    function: Callable[..., Any],
    description: str,
    value: object,
    models: Tensor,
    widths: Any,
) -> None:
    """Raise `RecipeError` unless `value` is a finite tensor with one row per peer and the expected width and dtype."""
    if not isinstance(value, Tensor):
        _raise_invalid_result(
            algorithm, function_name, function, f"{description} must be a tensor, got {_describe_type(value)}"
        )
    if value.ndim != 2 or len(value) != len(models) or value.shape[1] not in widths:
        shape, expected = list(value.shape), " or ".join(str([len(models), width]) for width in widths)
        hint = ". Use keepdim=True when you take a sum or norm along the last axis." if value.ndim < 2 else ""
        _raise_invalid_result(
            algorithm,
            function_name,
            function,
            f"{description} has shape {shape}, but must have shape {expected} for models of shape "
            f"{list(models.shape)}{hint}",
        )
    if value.dtype != models.dtype:
        problem = (
            f"{description} has dtype {value.dtype}, but the models have dtype {models.dtype}. Create tensors with "
            "torch.zeros_like(model)."
        )
        _raise_invalid_result(algorithm, function_name, function, problem)
    if not value.isfinite().all():
        _raise_invalid_result(
            algorithm,
            function_name,
            function,
            f"{description} contains NaN or infinity although the models are finite. Check the case in which training "
            "leaves a model unchanged.",
        )


def _raise_invalid_result(component: Any, function_name: str, function: Callable[..., Any], problem: str) -> NoReturn:
    raise RecipeError(
        f"{function_location(function)}invalid result from {function_name} in {component.name}: {problem}"
    )


def _describe_type(value: object) -> str:
    return (
        f"a tensor of shape {list(value.shape)} and dtype {value.dtype}"
        if isinstance(value, Tensor)
        else type(value).__name__
    )
