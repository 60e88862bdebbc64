"""Calls a model in the way that its `forward` method expects, and extracts the loss and logits from its output.

A model may take one input, several inputs or keyword arguments. Hugging Face transformers and torchvision's detection
models also take the targets, and return their own loss.
"""

import inspect
from collections.abc import Mapping
from contextlib import suppress
from itertools import product, takewhile
from typing import Any

import torch
from torch import nn

from p2pfl.specs.signatures import read_signature

TARGET_NAMES = ("labels", "label", "targets", "target", "y", "start_positions")  # target keys and argument names
_LOGITS_NAMES = ("logits", "out")  # used by Hugging Face and by torchvision's segmentation models


class Fields(tuple[Any, ...]):
    """The elements after the first of a sample with three or more elements, which may be inputs or targets."""


class ModelCaller:
    """A wrapper that passes inputs and targets to a model in the form that its `forward` method expects.

    The signature of `forward` is inspected only once, because that takes longer than a training step of a small model.
    If the signature allows several forms, the first call that succeeds decides.

    Attributes:
        targets_name: The `forward` parameter that receives the targets, or an empty string if there is none.
        passes_targets: Whether calls pass the targets to the model.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        parameters = _forward_parameters(model)
        self._names = tuple(p.name for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY))
        # The first parameter is always an input, whatever its name.
        self.targets_name = next((name for name in TARGET_NAMES if name in self._names[1:]), "")
        inputs = list(takewhile(lambda p: p.name != self.targets_name and p.kind < p.VAR_POSITIONAL, parameters))
        self._required_inputs = sum(p.default is p.empty for p in inputs)
        self._max_inputs = len(inputs)
        self.passes_targets = any(p.name == self.targets_name and p.default is p.empty for p in parameters)
        self._unpacks = self._required_inputs > 1  # whether a tuple of inputs is passed as separate arguments
        self._confirmed_modes: set[bool] = set()  # the values of `model.training` with which a call has succeeded

    def regroup(self, inputs: Any, targets: Any) -> tuple[Any, Any]:
        """Divide the elements of a flat batch such as (a, b, y) or (x, time, event) into inputs and targets.

        All elements but the last are inputs if `forward` accepts that many. Otherwise, the inputs are as many elements
        as `forward` requires.
        """
        has_fields = isinstance(targets, Fields)
        if self.targets_name == "y" and self.passes_targets and not self._confirmed_modes:
            if has_fields:
                count = len(targets)
            elif isinstance(inputs, tuple | list):
                count = len(inputs)
            else:
                count = 1
            if count == self._max_inputs + 1:  # in forward(x, y), `y` is the second input
                self.targets_name = ""
                self.passes_targets = False
                self._unpacks = True
                self._required_inputs = self._max_inputs = count
        if not has_fields and (self._required_inputs < 2 or targets is None or not isinstance(inputs, torch.Tensor)):
            return inputs, targets
        elements = (inputs, *targets) if has_fields else (inputs, targets)
        accepts_all_but_last = self._required_inputs < len(elements) <= self._max_inputs + 1
        count = len(elements) - 1 if accepts_all_but_last else max(1, self._required_inputs)
        if count > 1:
            self._unpacks = True
            inputs = elements[:count]
        remaining = elements[count:]
        if len(remaining) == 1:
            return inputs, remaining[0]
        return inputs, remaining or None

    def __call__(self, inputs: Any, targets: Any = None) -> Any:
        """Run the model and return its output."""
        try:
            outputs = self.call(inputs, targets if self.passes_targets else None, unpack=self._unpacks)
        except Exception:  # a custom module can raise any exception
            if self._model.training in self._confirmed_modes:
                raise
            outputs = self._call_in_other_form(inputs, targets)
            if outputs is None:
                raise
        self._confirmed_modes.add(self._model.training)
        return outputs

    def call(self, inputs: Any, targets: Any, *, unpack: bool = False) -> Any:
        """Run the model with the inputs and, unless they are None, the targets."""
        keywords = {} if targets is None else {self.targets_name: targets}
        if isinstance(inputs, Mapping):
            # A model that takes targets receives only the keys that it accepts, since datasets have extra columns.
            accepted = {name: value for name, value in inputs.items() if name in self._names}
            if accepted and (len(accepted) == len(inputs) or self.targets_name):
                return self._model(**accepted, **keywords)
        elif unpack and isinstance(inputs, tuple | list):
            return self._model(*inputs, **keywords)
        return self._model(inputs, **keywords)

    def detect_own_loss(self, inputs: Any, targets: Any) -> None:
        """Pass the targets from now on if the model uses them to compute its loss.

        The check runs the model in evaluation mode, which does not change its parameters.
        """
        training = self._model.training
        self._model.eval()
        with torch.no_grad(), suppress(Exception):  # a model that returns a tensor may reject the targets
            self.passes_targets = (
                not isinstance(self(inputs, targets), torch.Tensor)
                or self.passes_targets
                or extract_loss(self.call(inputs, targets, unpack=self._unpacks)) is not None
            )
        self._model.train(training)

    def _call_in_other_form(self, inputs: Any, targets: Any) -> Any:
        """Try the other forms of call, remember the first that succeeds, and return its output, or None."""
        current = self._unpacks, self.passes_targets
        unpack_options = {self._unpacks, isinstance(inputs, tuple | list)}
        target_options = {self.passes_targets, bool(self.targets_name) and targets is not None}
        for unpack, passes_targets in sorted(set(product(unpack_options, target_options)) - {current}):
            with suppress(Exception):  # only the first error is reported
                outputs = self.call(inputs, targets if passes_targets else None, unpack=unpack)
                self._unpacks, self.passes_targets = unpack, passes_targets
                return outputs
        return None


def _forward_parameters(model: nn.Module) -> list[inspect.Parameter]:
    """Return the parameters of the model's `forward` method, or of its base model if it is a forwarding adapter."""
    try:
        parameters = list(read_signature(model.forward).parameters.values())
    except TypeError, ValueError:  # a compiled function has no inspectable signature
        return []
    get_base_model = getattr(model, "get_base_model", None)
    has_names = any(p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD) for p in parameters)
    return parameters if has_names or get_base_model is None else _forward_parameters(get_base_model())


def extract_loss(outputs: Any) -> torch.Tensor | None:
    """Extract the loss from a model's output, or return None if the output has no loss.

    The output may be the loss itself, an object or dict with a `loss`, a dict of scalar losses, which are summed, or a
    tuple in which the loss is the only scalar.
    """
    if isinstance(outputs, torch.Tensor | tuple | list):
        return next(filter(_is_scalar, [outputs] if isinstance(outputs, torch.Tensor) else outputs), None)
    loss = outputs.get("loss") if isinstance(outputs, Mapping) else getattr(outputs, "loss", None)
    if loss is None and isinstance(outputs, Mapping) and all(map(_is_scalar, outputs.values())):
        loss = sum(outputs.values())
    return loss if isinstance(loss, torch.Tensor) and loss.numel() == 1 else None


def extract_logits(outputs: Any) -> torch.Tensor | None:
    """Extract the logits from a model's output, or return None if the output has no single logits tensor."""
    if isinstance(outputs, torch.Tensor | tuple | list):
        candidates = [outputs] if isinstance(outputs, torch.Tensor) else outputs
    elif isinstance(outputs, Mapping):
        candidates = [*outputs.values()] if len(outputs) == 1 else [outputs.get(name) for name in _LOGITS_NAMES]
    else:
        candidates = [getattr(outputs, "logits", None)]
    return next((value for value in candidates if isinstance(value, torch.Tensor) and value.ndim), None)


def _is_scalar(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and not value.ndim
