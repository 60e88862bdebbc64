"""Tests that a site whose model is wrapped shares all its tensors with a site that has the plain model."""

import pytest
import torch
from torch import nn

from p2pfl.loop.weights import LoopWeights, as_module
from tests.support.loops import Site, train_together
from tests.support.wrappers import Delegating, DelegatingWithoutArguments

pytestmark = pytest.mark.system


def new_model():
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))


def wrapping_layers(wrap):
    return lambda model: nn.Sequential(*map(wrap, model))


def with_checkpointing(layer):
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    return checkpoint_wrapper(layer)


def with_fabric(model, wrap=lambda model: model):
    fabric = pytest.importorskip("lightning").Fabric(accelerator="cpu", precision="64-true")
    return fabric.setup(wrap(model))  # Lightning must be imported before `torch.compile` is called


def compiled(model):
    torch.compiler.reset()  # after the recompilations of earlier tests, PyTorch may run the model uncompiled
    return torch.compile(model, backend="eager")


# PyTorch hides this warning of its own compiler from users, but not from a filter that makes warnings errors.
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf:UserWarning:torch")
@pytest.mark.parametrize(
    "wrap",
    [
        pytest.param(Delegating, id="delegating", marks=pytest.mark.fast),
        pytest.param(wrapping_layers(Delegating), id="delegating layers"),
        pytest.param(DelegatingWithoutArguments, id="no arguments", marks=pytest.mark.exhaustive),
        pytest.param(wrapping_layers(nn.DataParallel), id="parallel layers", marks=pytest.mark.exhaustive),
        pytest.param(wrapping_layers(compiled), id="compiled layers", marks=pytest.mark.exhaustive),
        pytest.param(wrapping_layers(with_checkpointing), id="checkpointed layers", marks=pytest.mark.exhaustive),
        pytest.param(with_fabric, id="fabric", marks=pytest.mark.exhaustive),
        pytest.param(lambda model: with_fabric(model, compiled), id="compiled fabric", marks=pytest.mark.exhaustive),
    ],
)
def test_wrapped_and_plain_site_end_with_the_same_weights_and_statistics(wrap):
    sites = [Site(number, new_model()) for number in range(2)]
    models = [site.model for site in sites]
    for model in models:
        model[0].bias.requires_grad = False  # and differs between the sites
    sites[1].model = wrap(sites[1].model)
    sites[1].loss()  # compiles the model before the deadline of the training starts
    models[1][1].reset_running_stats()
    train_together(sites, 4)
    assert models[0][1].running_mean.any()
    for model in models:
        model[1].num_batches_tracked.zero_()  # counters stay local
    torch.testing.assert_close(models[0].state_dict(), models[1].state_dict(), rtol=0, atol=0)


@pytest.mark.fast
@pytest.mark.parametrize("wrap", [Delegating, wrapping_layers(Delegating), wrapping_layers(nn.DataParallel)])
def test_quantized_weights_are_compared_inside_wrappers(wrap):
    def digest(value, wrap=lambda model: model):
        model = new_model()
        model[0].weight = nn.Parameter(torch.full((5, 4), value, dtype=torch.int8), requires_grad=False)
        return LoopWeights(as_module(wrap(model)), "mix").quantized_digest

    assert digest(1) == digest(1, wrap) != digest(2, wrap)


@pytest.mark.fast
def test_model_with_one_child_keeps_its_names():
    model = nn.ModuleDict({"module": nn.Sequential(nn.Sequential(nn.Linear(1, 1)))})
    layout = LoopWeights(as_module(model), "mix").sent_layout
    assert [name for name, _ in layout.tensors] == ["module.0.0.weight", "module.0.0.bias"]
