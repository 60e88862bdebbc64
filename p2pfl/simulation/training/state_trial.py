"""Finds the state that training keeps outside a model's `state_dict`, which peers neither exchange nor save."""

from dataclasses import dataclass
from functools import partial

import torch
from torch import nn

from p2pfl.averaging.contract_checks import run_trial_round
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.nested import tensors_in
from p2pfl.errors import suppress_warnings
from p2pfl.learning.modules import has_only_known_layers, preserve_rng_state
from p2pfl.learning.step.dry_run import trial_batch
from p2pfl.recipe.user_code.fresh_state import StateMark, has_watched_code, watched_iterators, without_traces
from p2pfl.runtime.worker_pool import single_threaded
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.python_state import StateSnapshot
from p2pfl.specs import plugins
from p2pfl.vectors.wrappers import saved_tensors

_TRIAL_SAMPLES = 8


@dataclass(frozen=True)
class HiddenState:
    """The names of variables that training changes, each "" if there is none.

    Attributes:
        in_model: An attribute or an unsaved buffer of each peer's model, other than a cache.
        shared: A variable that all peers of a process share, other than a cache.
    """

    in_model: str = ""
    shared: str = ""


def find_hidden_state(problem: Problem) -> HiddenState:
    """Run the user's training code twice on one batch. A cache changes only the first time, and changes no output."""
    if not has_watched_code():
        return HiddenState()
    with without_traces(), single_threaded(), suppress_warnings(".*"):
        try:
            return _run_trial(problem)
        except Exception:  # the run reports the errors of the user's code
            return HiddenState()


def _run_trial(problem: Problem) -> HiddenState:
    """Compare snapshots of a model around two runs of the training code, and return the variables that change."""
    train = problem.data.train
    if isinstance(train, LazyExamples) and train.is_stream and watched_iterators():
        return HiddenState()  # the run would lose the samples that are read here
    module = problem.build().to(problem.scoring_device)
    start = _snapshot(module.train())
    _run_training_code(problem, module)
    after_first = _snapshot(module)

    # Caches are filled by now, so what the second run changes is state.
    mark = StateMark()
    _run_training_code(problem, module)
    shared = mark.first_change()
    after_second = _snapshot(module)

    if counters := after_second.changed_numbers(after_first):
        return HiddenState(in_model=counters[0], shared=shared)
    changed = [*after_second.changes(after_first), *after_first.changes(start)]
    in_model = _find_missing_state(problem, module, changed) if changed else ""
    return HiddenState(in_model, shared)


def _run_training_code(problem: Problem, module: nn.Module) -> None:
    recipe = problem.recipe
    with preserve_rng_state(problem.scoring_device, seed=0), torch.enable_grad():
        if plugins.split_function_spec(recipe.algorithm):
            run_trial_round(recipe.method.algorithm)
        step = problem.batch_loss(module.train())
        batch = trial_batch(problem.data.train, min(_TRIAL_SAMPLES, recipe.batch_size))
        if problem.loss is not None or not has_only_known_layers(module):
            step(*step.prepare(*batch))


def _exchanged_tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters and buffers that evaluation receives, which include all integer buffers."""
    saved = saved_tensors(module)
    buffers = {name: each for name, each in module.named_buffers() if name in saved or not each.is_floating_point()}
    return {**dict(module.named_parameters()), **buffers}


def _snapshot(module: nn.Module) -> StateSnapshot:
    ignored_ids = set(map(id, _exchanged_tensors(module).values()))
    return StateSnapshot({"model": module}, ignored_ids, follows_code=False)


def _find_missing_state(problem: Problem, trained: nn.Module, changed: list[str]) -> str:
    """Return a changed path without which a new module computes other outputs from the trained tensors, or ""."""
    untrained = problem.build().to(problem.scoring_device)
    values = _exchanged_tensors(trained)
    for name, tensor in _exchanged_tensors(untrained).items():
        tensor.data = values[name].detach().clone()
    plain_outputs = _evaluate(problem, untrained)
    if _are_close(plain_outputs, _evaluate(problem, trained)):
        return ""
    layers = dict(untrained.named_modules(prefix="model"))
    for layer_name, layer in trained.named_modules(prefix="model"):
        for path in changed:
            if path.rpartition(".")[0] == layer_name:
                attribute = path.rpartition(".")[2]
                setattr(layers[layer_name], attribute, getattr(layer, attribute))
                if not _are_close(plain_outputs, _evaluate(problem, untrained)):
                    return path
    return changed[0]


def _evaluate(problem: Problem, module: nn.Module) -> list[torch.Tensor]:
    step = problem.batch_loss(module.eval())
    with without_traces(), preserve_rng_state(problem.scoring_device, seed=0), torch.no_grad():
        # Other samples than in training, because a layer may initialize itself from its first batch.
        indices = torch.arange(len(problem.data.train))[1:][: min(_TRIAL_SAMPLES, problem.recipe.batch_size)]
        batch = step.prepare(*problem.data.train.batch(indices))
        try:
            return tensors_in(step.forward(*batch))
        except Exception:  # the module may need an attribute that only training creates
            return []


def _are_close(first: list[torch.Tensor], second: list[torch.Tensor]) -> bool:
    if [tensor.shape for tensor in first] != [tensor.shape for tensor in second]:
        return False
    return all(map(partial(torch.allclose, rtol=1e-6, atol=1e-9, equal_nan=True), first, second, strict=False))
