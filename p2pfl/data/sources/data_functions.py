"""Loads a dataset by calling the user's function, as in `--data data.py:examples`."""

from collections.abc import Callable
from typing import Any

import torch

from p2pfl.data.examples import Data
from p2pfl.data.from_python import to_data
from p2pfl.errors import DataError, UsageError
from p2pfl.recipe.user_code.loading import continue_import_draws, import_user_function
from p2pfl.specs.calling import SEEDING, describe_unknown_inputs, required_parameters, seeded


def data_function_arguments(spec: str, function: Callable[..., object], seed: int) -> dict[str, Any]:
    """Return the arguments that a data function asks for, or raise `DataError` if one is unknown."""
    inputs: dict[str, Any] = {"seed": seed, "memory": {}}
    required = required_parameters(function)
    if problem := describe_unknown_inputs(required, inputs):
        raise DataError(f"the data function {spec}: {problem}")
    return {name: inputs[name] for name in required}


def load_from_function(spec: str) -> Data:
    """Import and call a data function, or raise `DataError` if it fails or does not return a dataset."""
    seeding = SEEDING.get()
    seed = 0 if seeding is None else seeding.data_seed
    try:
        function = import_user_function(spec)
        with seeded("data", seed=seed):
            continue_import_draws(spec)
            result = function(**data_function_arguments(spec, function, seed))
    except DataError:
        raise
    except UsageError as error:
        raise DataError(str(error)) from error
    if isinstance(result, Data):
        return result
    if not (isinstance(result, tuple | list) and len(result) == 2):
        raise DataError(
            f"the data function {spec} returned an object of type {type(result).__name__}. It must return Data or a "
            "(train, test) pair."
        )
    if all(isinstance(part, torch.Tensor) for part in result) and result[0].shape[1:] != result[1].shape[1:]:
        raise DataError(
            f"the data function {spec} returned two Tensors of different shapes. It must return (train, test), each a "
            "Dataset or an (inputs, targets) pair."
        )
    return to_data(result[0], result[1], spec)
