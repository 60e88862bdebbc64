"""Reads the weights of a peer's `--init` file or module, and loads them once the run has selected them."""

import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

import torch
from msgspec import structs
from torch import nn

from p2pfl.averaging.shares.frozen_weights import (
    frozen_buffers,
    frozen_buffers_digest,
    frozen_parameters_digest,
    replace_frozen,
)
from p2pfl.budget.gate import ReleasePolicy
from p2pfl.budget.module_origin import read_origin, trained_module
from p2pfl.events import RunEvent, Started
from p2pfl.extensions.initial_weights.protocol import WeightSelection
from p2pfl.extensions.initial_weights.redrawing import is_constant, redraw_weights
from p2pfl.learning.learner import DEFAULT_RNG_LOCK, Learner
from p2pfl.learning.training.peer_data import PeerData
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.computation import device_lock
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.live.extension import LiveExtension
from p2pfl.printable import format_names
from p2pfl.protocol.initial_weights import InitialWeights, Substitute
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.prepared import Prepared
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.specs import is_function_reference
from p2pfl.storage.models.model_files import constant_buffers
from p2pfl.vectors.layout import Vector, vector_digest


class InitialWeightsFile(LiveExtension):
    """The live part of initial weights."""

    def attach(self, core: PeerCore) -> None:
        core.attach(WeightSelection)

    def on_learner_built(self, prepared: Prepared, learner: Learner, recipe: NetworkRecipe) -> Prepared:
        setup = self.run.config.training
        if setup.resumed is not None:
            return prepared
        is_private = bool(recipe.secure or recipe.privacy)
        may_send = self.options["share_init"] or not is_private
        if setup.init is not None and check_initial_model(setup, recipe)[0]:
            with device_lock(learner):
                initial = read_initial_weights(setup.init, learner, prepared, self.run.warn, may_send=may_send)
            prepared = replace(prepared, initial=initial)
        if not is_private or not self._may_be_trained(learner, prepared, recipe):
            return prepared
        if prepared.initial is None:
            prepared = replace(prepared, initial=_module_weights(prepared, may_send=may_send))
        module = trained_module(learner)
        if may_send or module is None:  # only the layers of a module can draw new weights
            return prepared
        # Secure sums of two runs must not be comparable. A network in one process may repeat its run with a seed.
        is_random = recipe.secure and (setup.has_real_data or not recipe.seed_for("init"))
        seed = secrets.randbits(31) if is_random else recipe.seed_for("init")
        return _with_substitute(prepared, learner, module, seed)

    def _may_be_trained(self, learner: Learner, prepared: Prepared, recipe: NetworkRecipe) -> bool:
        """Return whether the model's weights come from this peer's user, and not from a seed, a hub or a proposal."""
        if isinstance(self.run.config.release.gate, ReleasePolicy):
            return False  # every owner has received the weights with the proposal
        assert prepared.vector is not None
        own = learner.layout.views(prepared.vector)
        if trained_module(learner) is None:
            return not all(map(is_constant, own.values())) and _has_fixed_tensor(own, self._build_again(recipe))
        if not isinstance(learner, TorchLearner) or learner.build_module is None:
            return True
        if not is_function_reference(recipe.model):
            return False
        if prepared.frozen.digest:
            return True
        with DEFAULT_RNG_LOCK:
            second = learner.build_module(secrets.randbits(31)).state_dict()
        return _has_fixed_tensor(own, second)

    def _build_again(self, recipe: NetworkRecipe) -> Mapping[str, torch.Tensor]:
        """Return the initial weights that the function of a custom learner creates for another seed."""
        build = self.run.config.training.model
        assert not isinstance(build, nn.Module)
        with DEFAULT_RNG_LOCK:
            learner = build(structs.replace(recipe, seed=1 + secrets.randbits(31), init_seed=-1))
        vector = torch.empty(learner.layout.size, dtype=learner.layout.torch_dtype)
        learner.parameters(vector)
        return learner.layout.views(vector)

    def on_event(self, event: RunEvent) -> None:
        recipe = self.run.recipe if isinstance(event, Started) else None
        if recipe is not None and (warning := check_initial_model(self.run.config.training, recipe)[1]):
            self.run.warn(warning)


def _has_fixed_tensor(weights: Mapping[str, torch.Tensor], second: Mapping[str, torch.Tensor]) -> bool:
    """Return whether some tensor was not drawn from the seed, given the weights of a build with another seed."""
    for name, values in weights.items():
        other = second.get(name)
        if not is_constant(values) and (other is None or torch.equal(values, other.to(values))):
            return True
    return False


def _module_weights(prepared: Prepared, *, may_send: bool) -> InitialWeights:
    """Describe the weights that the learner already has."""
    vector, frozen = prepared.vector, prepared.frozen
    assert vector is not None
    return InitialWeights(prepared.init, frozen.digest, may_send, lambda _: vector, frozen.buffers, is_module=True)


def _with_substitute(prepared: Prepared, learner: Learner, module: nn.Module, seed: int) -> Prepared:
    """Return the model with newly drawn weights, because the module's weights may have learned private rows.

    The module gets the new weights only if the members do not agree to start from its present ones.
    """
    initial, averaging = prepared.initial, prepared.averaging
    assert initial is not None
    assert averaging is not None
    assert prepared.vector is not None
    shared = averaging.shared
    names = {name for name, _ in shared.layout.tensors}
    new = redraw_weights(module, learner.layout, prepared.vector, names, seed)
    digest = vector_digest(shared.extract(new.vector))
    views = learner.layout.views(new.vector)
    kept_names = (*new.kept, *learner.layout.frozen)
    if initial.is_module and digest == prepared.init and not kept_names:
        return replace(prepared, initial=None)  # the weights reveal nothing
    load_initial = initial.load
    assert load_initial is not None

    def load(is_used: bool) -> Vector:
        vector = load_initial(is_used)
        if not is_used:
            shared.copy_private(vector, new.vector)
            vector = new.vector
            learner.load(vector)
        return vector

    kept = prepared.frozen.digest + frozen_parameters_digest({name: views[name] for name in new.kept})
    substitute = Substitute(kept_names, kept, loses_training=new.loses_training or any(read_origin(module)))
    return replace(prepared, vector=new.vector, init=digest, initial=replace(initial, load=load, substitute=substitute))


def check_initial_model(setup: LearnerSetup, recipe: NetworkRecipe) -> tuple[bool, str]:
    """Return whether the weights of `init` suit the schema of the last build, and a warning about differences."""
    model = setup.schema_source
    if not (isinstance(model, PeerData) and model.earlier and model.earlier.is_init and model.loaded):
        return True, ""
    return model.earlier.check_fit(model.loaded, may_send=model.earlier.may_send(recipe))


def read_initial_weights(
    path: Path, learner: Learner, prepared: Prepared, warn: Callable[[str], None], *, may_send: bool
) -> InitialWeights:
    """Read and check a weights file without changing the learner, or raise `ModelError` if it does not fit."""
    from p2pfl.storage.models.weight_files import read_weights

    averaging = prepared.averaging
    assert averaging is not None  # always set by `LearnerSetup.build`
    layout, shared = learner.layout, averaging.shared
    own_buffers = frozen_buffers(learner.model, shared.layout, layout) if isinstance(learner, TorchLearner) else {}
    weights = read_weights(path, layout)
    buffers_digest = frozen_buffers_digest(
        {name: weights.get(name, own).to(own.dtype) for name, own in own_buffers.items()}
    )
    initial = torch.cat([weights.pop(name).reshape(-1) for name, _ in layout.tensors])

    def load(is_used: bool) -> Vector:
        vector = initial
        if is_used:
            replace_frozen(layout, weights)
            buffers = {name: buffer for name, buffer in constant_buffers(layout).items() if name in weights}
            if changed := [name for name, buffer in buffers.items() if not torch.equal(buffer.cpu(), weights[name])]:
                warn(
                    f"{path} changes buffers that are not sent to other peers: {format_names(changed, 3)}. Give every "
                    "peer this file, or use --buffers mix to send floating-point buffers."
                )
            for name in changed:
                buffers[name].copy_(weights[name])
        else:
            vector = torch.empty_like(initial)
            learner.parameters(vector)
            shared.copy_private(initial, vector)
        learner.load(vector)
        averaging.store_private_tensors(vector)
        return vector

    frozen_digest = frozen_parameters_digest({name: weights[name] for name in layout.frozen})
    return InitialWeights(vector_digest(shared.extract(initial)), frozen_digest, may_send, load, buffers_digest)


EXTENSION = InitialWeightsFile
