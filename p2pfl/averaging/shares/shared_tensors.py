"""Selects the model tensors that peers exchange. The other tensors are private, and algorithms ignore them."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import cached_property, lru_cache
from math import prod

from p2pfl.averaging.algorithms.algorithm import StepCorrection
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch
from p2pfl.printable import format_names
from p2pfl.types import Buffers
from p2pfl.vectors.layout import ModelLayout

_MAX_LISTED_TENSORS = 12  # maximum number of tensor names in an error message


@dataclass(frozen=True)
class SharedTensors:
    """The subset of a model's tensors that peers exchange, with methods to extract it from and copy it into models."""

    model: ModelLayout
    layout: ModelLayout  # layout of a vector that holds only the shared tensors
    spans: tuple[slice, ...]  # positions of the shared tensors in the model vector, with adjacent ones merged

    @property
    def is_full_model(self) -> bool:
        """Whether every tensor of the model is shared with other peers."""
        return self.layout is self.model

    @cached_property
    def private_spans(self) -> tuple[slice, ...]:
        """The slices of the flat model vector that hold the private (not shared) tensors."""
        ends = [0, *(end for span in self.spans for end in (span.start, span.stop)), self.model.size]
        return tuple(slice(low, high) for low, high in zip(ends[::2], ends[1::2], strict=True) if low < high)

    @cached_property
    def mask(self) -> Tensor:
        """A boolean mask of shape [size] that is true for the model elements shared with other peers."""
        mask = torch.zeros(self.model.size, dtype=torch.bool)
        for span in self.spans:
            mask[span] = True
        return mask

    @cached_property
    def parameters(self) -> "SharedTensors":
        """The shared parameters without the buffers, over which the consensus distance is measured."""
        if not self.layout.buffers:
            return self
        tensors = self.layout.tensors[: -self.layout.buffers]
        spans = _selected_spans(self.model, [tensor in tensors for tensor in self.model.tensors])
        return SharedTensors(self.model, ModelLayout(tensors, self.layout.dtype), tuple(spans))

    def extract(self, models: Tensor) -> Tensor:
        """Extract the shared elements from flat models of shape [..., size], as a view if contiguous or else a copy."""
        if self.is_full_model:
            return models
        if len(self.spans) == 1:
            return models[..., self.spans[0]]
        return torch.cat([models[..., span] for span in self.spans], dim=-1)

    def copy_into(self, shared: Tensor, models: Tensor) -> None:
        """Copy the values of the shared tensors into the flat model vectors, unless they already are a view of them."""
        start = 0
        for span in self.spans:
            end = start + span.stop - span.start
            destination, values = models[..., span], shared[..., start:end]
            if destination.data_ptr() != values.data_ptr():
                destination.copy_(values)
            start = end

    def copy_private(self, trained: Tensor, models: Tensor) -> None:
        """Copy the private (not shared) tensors from the `trained` models into `models`."""
        for span in self.private_spans:
            models[..., span] = trained[..., span]

    def expand_correction(self, correction: StepCorrection | None) -> StepCorrection | None:
        """Expand a step correction from the shared tensors to the full model, leaving private tensors unaffected.

        The velocity of an expanded correction is a copy.
        """
        if correction is None or self.is_full_model:
            return correction
        reference = correction.pull if correction.pull is not None else correction.velocity
        assert reference is not None  # every step correction has a pull or a velocity

        def expand(values: Tensor | None) -> Tensor:
            expanded = reference.new_zeros((*reference.shape[:-1], self.model.size))
            if values is not None:
                self.copy_into(values, expanded)
            return expanded

        velocity = None if correction.velocity is None else expand(correction.velocity)
        return replace(correction, pull=expand(correction.pull), velocity=velocity, only=self.mask.to(reference.device))


def select_shared_tensors(layout: ModelLayout, pattern: str = "", buffers: Buffers = "mix") -> SharedTensors:
    """Select the model tensors that peers exchange, by matching their names against glob patterns.

    Args:
        pattern: Comma-separated glob patterns. An empty string selects all tensors.
        buffers: Whether the buffers in the layout are shared (`mix`) or private (`local`).

    Raises:
        RecipeError: If a pattern matches no tensor, or only private buffers match.
    """
    if layout.rest or layout.whole is not None:  # avoid caching the module's tensors, which may be large
        layout = replace(layout, rest={}, whole=None)
    return _select_shared_tensors(layout, pattern, buffers)


def is_shared(name: str, pattern: str) -> bool:
    """Return whether the setting `share` selects the tensor of this name."""
    return any(fnmatchcase(name, name_pattern) for name_pattern in _split_patterns(pattern))


def _split_patterns(pattern: str) -> list[str]:
    return [name_pattern.strip() for name_pattern in pattern.split(",")] if pattern else ["*"]


@lru_cache(maxsize=16)
def _select_shared_tensors(layout: ModelLayout, pattern: str, buffers: Buffers) -> SharedTensors:
    first_buffer = len(layout.tensors) - layout.buffers
    names = [name for name, _ in layout.tensors]
    for name_pattern in _split_patterns(pattern):
        if not any(fnmatchcase(name, name_pattern) for name in names):
            raise RecipeError(
                "the --share pattern"
                f" {name_pattern!r} matches no tensor of the model. The tensor names are: "
                f"{format_names(names, _MAX_LISTED_TENSORS)}."
            )
    is_selected = [
        is_shared(name, pattern) and (index < first_buffer or buffers != "local") for index, name in enumerate(names)
    ]
    if all(is_selected):
        return SharedTensors(layout, layout, (slice(0, layout.size),))
    tensors = tuple(tensor for tensor, shared in zip(layout.tensors, is_selected, strict=True) if shared)
    if not sum(prod(shape) for _, shape in tensors):
        raise RecipeError(
            "the --share pattern"
            f" {pattern!r} matches only buffers, which are set to stay local. Include parameters in the pattern, "
            "or use --buffers mix."
        )
    return SharedTensors(layout, layout.select(dict(tensors)), tuple(_selected_spans(layout, is_selected)))


def _selected_spans(layout: ModelLayout, is_selected: list[bool]) -> Iterator[slice]:
    """Yield the slices of the flat model vector that hold the selected tensors, merging adjacent ones."""
    start = end = 0
    for (_, shape), shared in zip(layout.tensors, is_selected, strict=True):
        if not shared:
            if start < end:
                yield slice(start, end)
            start = end + prod(shape)
        end += prod(shape)
    if start < end:
        yield slice(start, end)
