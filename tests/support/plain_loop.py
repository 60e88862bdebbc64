"""Trains and evaluates a model with plain PyTorch, as the reference for the conformance suite.

The loop shares only its seeds with p2pfl. It uses no other code of the package.
"""

import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader, IterableDataset, Subset

from p2pfl.errors import suppress_warnings
from p2pfl.seeds import derive_seed
from tests.support.sam import TwoHalvesSam

SEED, ROUNDS, STEPS, BATCH_SIZE, LR = 3, 3, 5, 4, 0.1
TRAIN_SAMPLES = 42  # each of three peers has three full batches and a partial one, so a round spans two epochs


@dataclass(frozen=True)
class Case:
    """A model with its data, described once for p2pfl and once for the plain loop.

    Attributes:
        model: A function that builds the module. `build` seeds it and converts it to float64.
        data: A function that returns a Dataset with the given number of samples.
        path: The training path that the matrix engine must select.
        reason: A term in the reason for the "learners" path.
        loss: The loss function that p2pfl receives, or None for its default.
        plain_loss: The loss of (model, batch) in the plain loop. By default, `loss` or else the cross-entropy.
        accuracy: The accuracy of (model, batch), or None if no accuracy may be reported.
        metrics: The functions of (outputs, targets) that p2pfl receives.
        reported: The value for (model, batch) of each further metric that may be reported.
        form: How p2pfl receives the samples: "tensors", "dataset", "random" (a random Dataset) or "stream".
        loader: The arguments of a DataLoader that wraps the samples.
        optimizer: The optimizer of the plain loop. p2pfl receives it too, unless `settings` names a built-in one.
        settings: Further recipe settings.
    """

    model: Callable[[], nn.Module]
    data: Callable[[int], Any]
    path: str = "learners"
    reason: str = ""
    loss: Any = None
    plain_loss: Callable[[Any, Any], torch.Tensor] | None = None
    accuracy: Callable[[Any, Any], float] | None = None
    metrics: Mapping[str, Callable[..., Any]] = field(default_factory=dict)
    reported: Mapping[str, Callable[[Any, Any], Any]] = field(default_factory=dict)
    form: str = "tensors"
    loader: Mapping[str, Any] = field(default_factory=dict)
    optimizer: Callable[..., torch.optim.Optimizer] | None = None
    schedule: Callable[..., Any] | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    test_data: Callable[[int], Any] | None = None
    test_samples: int = 10
    keeps_dtype: bool = False

    def build(self, seed: int = 0) -> nn.Module:
        torch.manual_seed(seed)
        return self.model() if self.keeps_dtype else self.model().double()

    def test_set(self) -> Any:
        return (self.test_data or self.data)(self.test_samples)

    def batch_loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        precision = self.settings.get("mixed_precision")
        with torch.autocast("cpu", getattr(torch, precision or "bfloat16"), enabled=bool(precision)):
            if self.plain_loss is not None:
                return self.plain_loss(model, batch)
            return (self.loss or nn.functional.cross_entropy)(model(batch[0]), batch[1])


class Stream(IterableDataset):
    """The samples of a Dataset as a stream without a length."""

    def __init__(self, samples: Any) -> None:
        self.samples = samples

    def __iter__(self) -> Iterator[Any]:
        return (self.samples[index] for index in range(len(self.samples)))


def initial_model(case: Case) -> nn.Module:
    """Build the model, and create the parameters of any lazy layers."""
    model = case.build()
    if any(map(nn.parameter.is_lazy, model.parameters())):
        torch.manual_seed(derive_seed(SEED, "lazy layers"))
        model(case.data(1)[0][0][None])
    return model


def train(case: Case, parts: Sequence[Sequence[int]], *, shuffles_in_loader: bool) -> list[dict[str, torch.Tensor]]:
    """Train one model on each part of the samples, average the models after each round, and return their states."""
    models = [initial_model(case) for _ in parts]
    loops = [
        _rounds(case, model, Subset(case.data(TRAIN_SAMPLES), part), str(seat), shuffles_in_loader)
        for seat, (model, part) in enumerate(zip(models, parts, strict=True))
    ]
    for _ in range(ROUNDS):
        for loop in loops:
            next(loop)
        states = [model.state_dict() for model in models]
        for name, tensor in states[0].items():
            if tensor.dtype in (torch.float32, torch.float64):
                mean = sum(state[name] for state in states) / len(states)
                for state in states:
                    state[name].copy_(mean)
    return [model.state_dict() for model in models]


def _rounds(case: Case, model: nn.Module, samples: Any, seat: str, shuffles_in_loader: bool) -> Iterator[None]:
    """Train one round for each value that is requested."""
    optimizer = case.optimizer(model.parameters()) if case.optimizer else torch.optim.SGD(model.parameters(), LR)
    scheduler = case.schedule(optimizer) if case.schedule else None
    scaler = torch.amp.GradScaler("cpu", enabled=case.settings.get("mixed_precision") == "float16")
    stream = (batch for _ in count() for batch in DataLoader(Stream(samples), BATCH_SIZE, generator=torch.Generator()))
    for round in count():
        seed = derive_seed(SEED, "training", seat, round)
        torch.manual_seed(seed)
        np.random.seed(seed % 2**32)
        random.seed(seed)
        model.train()
        if case.settings.get("reset_optimizer") and case.optimizer and round:
            rate = optimizer.param_groups[0]["lr"] if scheduler is None else scheduler.get_last_lr()[0]
            optimizer = case.optimizer(model.parameters())
            optimizer.param_groups[0]["lr"] = rate
        batches = stream if case.form == "stream" else _epochs(case, samples, seat, round, shuffles_in_loader)
        start = [parameter.detach().clone() for parameter in model.parameters()] if "prox" in case.settings else []
        losses = []
        for batch in islice(batches, STEPS):
            losses.append(_step(case, model, batch, optimizer, scaler))
            for parameter, anchor in zip(model.parameters(), start, strict=False):
                pull = LR * case.settings["prox"]  # the exact minimizer of ½ ‖y − x‖² + ½ pull ‖y − anchor‖²
                parameter.data = (parameter.data + pull * anchor) / (1 + pull)
        if isinstance(scheduler, ReduceLROnPlateau):
            scheduler.step(sum(losses) / STEPS)
        elif scheduler is not None:
            with suppress_warnings(".*lr_scheduler.step"):  # the two halves of SAM do not count as a step
                scheduler.step()
        yield


def _step(case: Case, model: nn.Module, batch: Any, optimizer: Any, scaler: torch.amp.GradScaler) -> float:
    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        loss = case.batch_loss(model, batch)
        scaler.scale(loss).backward()
        if "max_grad_norm" in case.settings:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), case.settings["max_grad_norm"])
        return loss.detach()

    if isinstance(optimizer, torch.optim.LBFGS):
        return float(optimizer.step(closure))
    loss = closure()
    if isinstance(optimizer, TwoHalvesSam):
        optimizer.first_step()
        closure()
        optimizer.second_step()
        return float(loss)
    scaler.step(optimizer)
    scaler.update()
    return float(loss)


def _epochs(case: Case, samples: Any, seat: str, round: int, shuffles_in_loader: bool) -> Iterator[Any]:
    options = {**case.loader, "num_workers": 0, "multiprocessing_context": None}
    for epoch in count():
        generator = torch.Generator().manual_seed(derive_seed(SEED, "order", seat, round, epoch))
        order = None if shuffles_in_loader else torch.randperm(len(samples), generator=generator).tolist()
        yield from DataLoader(samples, BATCH_SIZE, shuffles_in_loader, order, generator=generator, **options)


def evaluate(case: Case, state: Mapping[str, torch.Tensor]) -> dict[str, float]:
    """Load a state into a new module, and return its metrics on the whole test set."""
    model = case.build(seed=1)
    model.load_state_dict(state)
    model.eval()
    batch = next(iter(DataLoader(case.test_set(), case.test_samples, collate_fn=case.loader.get("collate_fn"))))
    functions = {"loss": case.batch_loss, **case.reported, **({"accuracy": case.accuracy} if case.accuracy else {})}
    torch.manual_seed(0)
    with torch.no_grad():
        return {name: float(function(model, batch)) for name, function in functions.items()}
