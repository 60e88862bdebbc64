"""Simulates what a neighbor observes in the most revealing training step of a recipe: a step on a single sample.

The update is computed by the same learner that a live peer uses, with the recipe's clipping and noise. With secure
aggregation, it is masked as it would be when sent. If individual updates reveal little, all updates of the run are
summed. Each starts from the same weights, because the party that proposes the training could keep the model fixed.
"""

import hashlib
import math

import msgspec
import numpy as np
import torch

from p2pfl.audit.attacks.observed_step import ObservedStep
from p2pfl.audit.loop import SEAT, TrainingLoop
from p2pfl.data.examples import Examples
from p2pfl.graphs.mixing import mixing_weights
from p2pfl.learning.learner import default_loss
from p2pfl.privacy.aggregation import fixed_point
from p2pfl.privacy.aggregation.masks import KeyExchange, MaskedModel, SecureSumSender, SecureSumSpec, derive_masking
from p2pfl.privacy.differential import PrivacyPlan
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.problem import Problem
from p2pfl.vectors.layout import ModelLayout, Vector


def simulate_worst_case_step(
    problem: Problem,
    loop: TrainingLoop,
    plan: PrivacyPlan | None,
    inputs: torch.Tensor,
    targets: torch.Tensor,
    value_range: tuple[float, float],
    key: int,
) -> ObservedStep:
    """Simulate a peer's first round as a training step on a single sample, and return what a neighbor observes.

    For k samples, the result is the unmasked sum of the updates of k peers. A receiver obtains this from secure
    aggregation if all other senders collude with it.

    Args:
        plan: Differential privacy plan for the peer's full dataset, or None.
        inputs: Inputs of the samples, with shape [k, …].
        targets: Targets of the samples, with shape [k, …].
        key: Seed for the noise and masks, which makes the audit reproducible.
    """
    recipe = problem.recipe
    lr = recipe.lr
    clip = math.inf
    if plan is not None:
        if plan.wanted.unit == "peer":
            clip = plan.wanted.clip / lr
        else:  # the sum of clipped gradients is divided by the expected batch size, not the actual one
            lr = lr / min(recipe.batch_size, plan.units)
            clip = plan.wanted.clip
    noise = plan.noise if plan is not None else 0.0
    single_sample_recipe = msgspec.structs.replace(
        recipe, lr=lr, lr_schedule="constant", batch_size=1, steps=loop.steps, epsilon=0.0, noise=noise
    )

    # Train on each sample separately, and add up the updates. Every round starts from the same parameters.
    total: Vector | None = None
    for index, pair in enumerate(zip(torch.split(inputs, 1), torch.split(targets, 1), strict=True)):
        learner = loop.make_learner(Examples(*pair), single_sample_recipe, derive_seed(key, "noise", index))
        before = torch.empty(learner.layout.size, dtype=learner.layout.torch_dtype)
        after = torch.empty_like(before)
        learner.parameters(before)
        for round in range(loop.rounds):
            learner.load(before)
            learner.train(round, None, lambda: False)
            learner.parameters(after)
            if recipe.secure and len(inputs) == 1:
                after = _mask_and_decode(problem, learner.layout, after, derive_seed(key, "masks", round))
            update = before.double() - after.double()
            total = update if total is None else total + update
    assert total is not None

    # Scale the summed updates back to the gradient of one step.
    gradient = total / (lr * loop.gain * loop.rounds * loop.steps)
    model = problem.build().train()
    views = learner.layout.views(gradient.to(learner.layout.torch_dtype))
    return ObservedStep(
        model,
        problem.loss or default_loss,
        tuple(views[name] for name, parameter in model.named_parameters() if parameter.requires_grad),
        tuple(inputs.shape[1:]),
        value_range,
        clip,
        derive_seed(recipe.seed, "training", SEAT, 0),
    )


def _mask_and_decode(problem: Problem, layout: ModelLayout, vector: Vector, key: int) -> Vector:
    """Mask a model for secure aggregation, and decode it as the receiver could without the other senders' models."""
    topology = problem.schedule.at(0)
    receiver = next(node for node in range(topology.nodes) if topology.sources(node))
    weights = mixing_weights(topology, receiver)
    exchanges = {node: KeyExchange(_derive_secret(key, node)) for node in topology.sources(receiver)}
    senders = tuple(SecureSumSender(str(node), exchange.public, weights[node]) for node, exchange in exchanges.items())
    sender, exchange = next(iter(exchanges.items()))
    secure_sum = SecureSumSpec("audit", str(receiver), 0, layout.digest, senders)
    masked = MaskedModel(vector.numpy(), derive_masking(secure_sum, str(sender), exchange))
    decoded = np.empty(layout.size, dtype=np.float32)
    fixed_point.decode(np.concatenate(list(masked.pieces())), decoded)
    return torch.from_numpy(decoded) / weights[sender]


def _derive_secret(key: int, node: int) -> bytes:
    return hashlib.blake2b(f"{key} {node}".encode(), digest_size=32).digest()
