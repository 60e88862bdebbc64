"""Caches the template and result types of each remote operation, so that repeated calls are cheap."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from p2pfl.errors import UsageError
from p2pfl.grid.remote.messages import Argument, NumberSlot, OperationTemplate, TensorSlot, TorchConstant
from p2pfl.grid.remote.operations import OpOverload, data_dependent_shape_error, operation_name
from p2pfl.grid.remote.prepared_operations import PreparedOperation, TensorType
from p2pfl.grid.remote.store import MAX_TEMPLATES

IGNORED_ARGUMENTS = {"device", "layout", "pin_memory", "generator", "non_blocking"}  # the worker chooses these


class CachedOperation:
    """The cached template and result types of a remote operation."""

    __slots__ = ("container_type", "is_in_place", "result_types", "template")

    def __init__(
        self,
        template: OperationTemplate,
        prepared: PreparedOperation,
        input_types: tuple[TensorType, ...],
        numbers: Sequence[float],
    ) -> None:
        self.template = template
        self.is_in_place = prepared.is_in_place
        self.result_types, self.container_type = prepared.infer_results(input_types, numbers)


OPERATION_CACHE: dict[tuple[object, ...], CachedOperation] = {}


def add_to_cache(
    key: tuple[object, ...],
    func: OpOverload,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    input_types: tuple[TensorType, ...],
    numbers: Sequence[float],
) -> CachedOperation:
    """Create, cache and return the entry for an operation that is called with a new argument signature.

    Raises:
        UsageError: Workers do not support the operation. The message suggests an alternative.
    """
    if len(OPERATION_CACHE) >= MAX_TEMPLATES:
        OPERATION_CACHE.clear()  # template IDs restart at 0, and workers receive the new templates
    keyword_args = {name: value for name, value in kwargs.items() if name not in IGNORED_ARGUMENTS}
    template = OperationTemplate(
        len(OPERATION_CACHE),
        operation_name(func),
        tuple(_to_template_argument(argument) for argument in (*args, *keyword_args.values())),
        tuple(keyword_args),
    )
    try:
        entry = OPERATION_CACHE[key] = CachedOperation(template, PreparedOperation(template), input_types, numbers)
    except NotImplementedError as error:  # boolean mask indexing: the result shape depends on the mask's values
        raise data_dependent_shape_error(template.operation) from error
    return entry


def _to_template_argument(value: Any) -> Argument:
    if isinstance(value, torch.Tensor):
        return TensorSlot()
    if isinstance(value, float):
        return NumberSlot()
    if isinstance(value, torch.dtype | torch.memory_format):
        return TorchConstant(str(value).removeprefix("torch."))
    if isinstance(value, list | tuple):
        items = [item if isinstance(item, float) else _to_template_argument(item) for item in value]
        return tuple(items)  # type: ignore[arg-type]  # PyTorch's operations take no nested lists
    if value is None or isinstance(value, bool | int | str):
        return value
    raise UsageError(
        f"cannot send the argument {value!r} of type {type(value).__name__} to a worker. Rewrite the operation "
        "without it."
    )
