"""Applies an algorithm's step correction (`StepCorrection`) to the local training steps of one or many peers."""

from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import compress, pairwise
from typing import Protocol, TypeAlias, runtime_checkable

import torch
from torch import nn

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.torch_fallbacks import copy_each

ParameterViews: TypeAlias = Callable[[torch.Tensor], Sequence[torch.Tensor]]
_CorrectedParameter: TypeAlias = tuple[torch.Tensor, torch.Tensor | None, torch.Tensor | None, torch.Tensor | None]


@runtime_checkable
class SupportsStepCorrection(Protocol):
    """A learner that lets an averaging algorithm apply a correction to each local training step."""

    def steer(self, steering: StepCorrection | None) -> None:
        """Set the correction that is applied to all subsequent local training steps.

        Args:
            steering: The step correction, or None for no correction. Its tensors have shape [size], are on the CPU and
                have the model's dtype. Each round updates its velocity in place.
        """
        ...


class StepCorrector:
    """A callable that applies a step correction to the parameters after each optimizer step.

    Only trainable parameters are modified.
    """

    def __init__(self, steering: StepCorrection, parameters: Sequence[torch.Tensor], views: ParameterViews) -> None:
        """Initialize the correction from the current parameter values.

        Args:
            steering: The step correction to apply.
            parameters: The trainable parameters, which are modified in place. For several peers, each has shape [peers,
                …].
            views: A function that splits a tensor of `steering` into views with the shapes of `parameters`.
        """
        parameters, views = _select_corrected_parameters(steering, parameters, views)
        placeholders = [None] * len(parameters)
        pulls = placeholders if steering.pull is None else views(steering.pull)
        velocities = placeholders if steering.velocity is None else views(steering.velocity)
        previous = placeholders if steering.velocity is None else [values.clone() for values in parameters]
        self._keep, self._momentum = steering.keep, steering.momentum
        self._corrected_parameters: list[_CorrectedParameter] = list(
            zip(parameters, pulls, velocities, previous, strict=True)
        )

    def __call__(self, peers: Sequence[int] | None = None) -> None:
        """Correct the latest optimizer step of all peers, or of the peers with the given ascending indices."""
        for x, pull, velocity, previous in self._corrected_parameters:
            if peers is None or len(peers) == len(x):
                self._apply_correction(x, pull, velocity, previous)
                continue
            for peer_slice in _contiguous_slices(peers):
                self._apply_correction(
                    x[peer_slice],
                    _optional_slice(pull, peer_slice),
                    _optional_slice(velocity, peer_slice),
                    _optional_slice(previous, peer_slice),
                )

    def _apply_correction(
        self, x: torch.Tensor, pull: torch.Tensor | None, velocity: torch.Tensor | None, previous: torch.Tensor | None
    ) -> None:
        if velocity is not None and previous is not None:
            x.add_(velocity, alpha=self._momentum)
            torch.sub(x, previous, out=velocity)
        if pull is not None:
            torch.add(pull, x, alpha=self._keep, out=x)
        elif self._keep != 1:
            x.mul_(self._keep)
        if previous is not None:
            previous.copy_(x)


@contextmanager
def step_corrector(
    steering: StepCorrection | None, vectors: torch.Tensor, module: nn.Module, excluded: Container[str] = ()
) -> Iterator[StepCorrector | None]:
    """Yield a `StepCorrector` that corrects the module's optimizer steps, or None if there is no step correction.

    Args:
        steering: The step correction to apply.
        vectors: The flat parameter vector [size] of the module, or the vectors [peers, size] of several peers. The
            steps modify it in place.
        module: The module, which determines the trainable parameters.
        excluded: The names of parameters that are not in the vector.
    """
    if steering is None:
        yield None
        return
    spans = trainable_slices(module, excluded)
    if steering.only is not None:
        is_trainable = torch.zeros_like(steering.only)
        for span in spans:
            is_trainable[span] = True
        spans = _mask_to_slices(is_trainable & steering.only)

    def views(values: torch.Tensor) -> list[torch.Tensor]:
        return [values[..., span] for span in spans]

    on_device = replace(
        steering,
        pull=None if steering.pull is None else steering.pull.to(vectors.device),
        velocity=None if steering.velocity is None else steering.velocity.to(vectors.device),
        only=None,  # the spans already apply this mask
    )
    yield StepCorrector(on_device, views(vectors), views)
    if steering.velocity is not None and on_device.velocity is not None:
        steering.velocity.copy_(on_device.velocity)  # copies back from the device (otherwise both are the same tensor)


def split_step_correction(steering: StepCorrection | None, num_peers: int) -> list[StepCorrection | None]:
    """Split a step correction with tensors [peers, size] into one correction per peer, using views of the tensors."""
    if steering is None:
        return [None] * num_peers
    placeholders = [None] * num_peers
    pulls = placeholders if steering.pull is None else steering.pull.unbind()
    velocities = placeholders if steering.velocity is None else steering.velocity.unbind()
    pairs = zip(pulls, velocities, strict=True)
    return [replace(steering, pull=pull, velocity=velocity) for pull, velocity in pairs]


@contextmanager
def stack_step_corrections(steerings: Sequence[StepCorrection | None]) -> Iterator[StepCorrection | None]:
    """Stack the step corrections of several peers into one, and copy the updated velocities back on exit.

    The stacked tensors have shape [peers, size]. All corrections must come from the same algorithm: either they differ
    only in their tensor values, or all are None.
    """
    corrections = [steering for steering in steerings if steering is not None]
    if not corrections:
        yield None
        return
    pulls = [steering.pull for steering in corrections if steering.pull is not None]
    velocities = [steering.velocity for steering in corrections if steering.velocity is not None]
    assert all(len(tensors) in (0, len(steerings)) for tensors in (pulls, velocities))
    pull, velocity = (torch.stack(values) if values else None for values in (pulls, velocities))
    yield replace(corrections[0], pull=pull, velocity=velocity)
    if velocity is not None:
        copy_each(velocities, list(velocity.unbind()))


def trainable_slices(module: nn.Module, excluded: Container[str] = ()) -> list[slice]:
    """Return the slices of the module's flat vector that contain trainable parameters, merging adjacent slices."""
    spans: list[slice] = []
    end = 0
    for name, parameter in module.named_parameters():
        if name in excluded:
            continue
        start, end = end, end + parameter.numel()
        if parameter.requires_grad:
            spans.append(slice(spans.pop().start if spans and spans[-1].stop == start else start, end))
    return spans


def _select_corrected_parameters(
    steering: StepCorrection, parameters: Sequence[torch.Tensor], views: ParameterViews
) -> tuple[Sequence[torch.Tensor], ParameterViews]:
    """Return the parameters that a step correction applies to, and a function that returns their views.

    A correction always applies to complete tensors.
    """
    only, pull = steering.only, steering.pull
    if only is None or pull is None:
        return parameters, views
    is_selected = [bool(part.any()) for part in views(only.expand_as(pull))]
    return list(compress(parameters, is_selected)), lambda values: list(compress(views(values), is_selected))


def _mask_to_slices(mask: torch.Tensor) -> list[slice]:
    """Return a slice for each run of True values in a one-dimensional mask."""
    changes = torch.diff(mask.int(), prepend=mask.new_zeros(1).int(), append=mask.new_zeros(1).int())
    edges = changes.nonzero().flatten().tolist()
    return [slice(low, high) for low, high in zip(edges[::2], edges[1::2], strict=True)]


def _contiguous_slices(peers: Sequence[int]) -> list[slice]:
    """Group ascending indices into contiguous slices, because slicing returns a view while indexing would copy."""
    gaps = [k for k in range(1, len(peers)) if peers[k] != peers[k - 1] + 1]
    return [slice(peers[low], peers[high - 1] + 1) for low, high in pairwise((0, *gaps, len(peers)))]


def _optional_slice(values: torch.Tensor | None, peer_slice: slice) -> torch.Tensor | None:
    return None if values is None else values[peer_slice]
