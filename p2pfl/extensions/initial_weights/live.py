"""Reads a peer's `--init` file, and loads its weights into the learner once the run has selected them."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import torch

from p2pfl.averaging.shares.frozen_weights import (
    frozen_buffers,
    frozen_buffers_digest,
    frozen_parameters_digest,
    replace_frozen,
)
from p2pfl.events import RunEvent, Started
from p2pfl.extensions.initial_weights.protocol import WeightSelection
from p2pfl.learning.learner import Learner
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.driver.computation import device_lock
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.live.extension import LiveExtension
from p2pfl.printable import format_names
from p2pfl.protocol.initial_weights import InitialWeights
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.protocol.prepared import Prepared
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.storage.models.model_files import constant_buffers
from p2pfl.vectors.layout import Vector, vector_digest


class InitialWeightsFile(LiveExtension):
    """The live part of initial weights."""

    def attach(self, core: PeerCore) -> None:
        core.attach(WeightSelection)

    def on_learner_built(self, prepared: Prepared, learner: Learner, recipe: NetworkRecipe) -> Prepared:
        setup = self.run.config.training
        if setup.init is None or setup.resumed is not None or not check_initial_model(setup, recipe)[0]:
            return prepared
        may_send = self.options["share_init"] or not (recipe.secure or recipe.privacy)
        with device_lock(learner):
            initial = read_initial_weights(setup.init, learner, prepared, self.run.warn, may_send=may_send)
        return replace(prepared, initial=initial)

    def on_event(self, event: RunEvent) -> None:
        recipe = self.run.recipe if isinstance(event, Started) else None
        if recipe is not None and (warning := check_initial_model(self.run.config.training, recipe)[1]):
            self.run.warn(warning)


def check_initial_model(setup: LearnerSetup, recipe: NetworkRecipe) -> tuple[bool, str]:
    """Return whether the weights of `init` suit the schema of the last build, and a warning about differences."""
    model = setup.model
    if not (isinstance(model, LearnerBuilder) and model.earlier and model.earlier.is_init and model.loaded):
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
