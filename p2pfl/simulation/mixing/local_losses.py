"""Computes the loss of models on individual peers' local samples, for robust rules that need it."""

from collections.abc import Callable

import numpy as np
import torch
from torch.func import functional_call
from torch.nn.functional import cross_entropy

from p2pfl.learning.devices import to_device
from p2pfl.learning.learner import default_loss, is_classification
from p2pfl.learning.training.neighbor_loss import LOCAL_LOSS_SAMPLES
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.training.quiet_vmap import quiet_vmap

_BATCH_ELEMENTS = 1 << 22  # model elements evaluated per batch


class LocalLossEvaluator:
    """An evaluator of model losses on each peer's training samples, matching `learning.training.neighbor_loss`."""

    def __init__(
        self,
        problem: Problem,
        dtype: torch.dtype,
        device: torch.device,
        merge_with_private: Callable[[torch.Tensor, torch.Tensor], torch.Tensor] = lambda peers, models: models,
    ) -> None:
        """Select each peer's evaluation samples. `merge_with_private` builds full models from shared tensors."""
        self._samples = problem.data.train
        self._sample_indices = torch.from_numpy(
            np.stack([np.resize(part, LOCAL_LOSS_SAMPLES) for part in problem.parts])
        )
        self._module = problem.build_as(dtype).to(device).eval()
        self._layout = problem.recipe.model_layout(self._module)
        self._loss = problem.batch_loss(self._module).loss or default_loss
        self._dtype = dtype
        self._device = device
        self._merge_with_private = merge_with_private
        self._use_vmap = True  # false once the module has failed under `vmap`

    def __call__(self, peers: torch.Tensor, models: torch.Tensor) -> torch.Tensor:
        """Return the float64 loss [q] of each model in `models` [q, size] on the local data of the matching peer."""
        losses = []
        for chunk in torch.split(torch.arange(len(peers)), max(1, _BATCH_ELEMENTS // self._layout.size)):
            inputs, targets = self._samples.batch(self._sample_indices[peers[chunk]].flatten())
            batch = [inputs.to(self._device, self._dtype), to_device(targets, self._device)]
            full_models = self._merge_with_private(peers[chunk], models[chunk].to(self._device))
            losses.append(
                self._batch_losses(
                    full_models, *(part.view(len(chunk), LOCAL_LOSS_SAMPLES, *part.shape[1:]) for part in batch)
                )
            )
        return torch.cat(losses).cpu().double()

    def _batch_losses(self, models: torch.Tensor, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        with torch.no_grad():
            if self._use_vmap:
                try:
                    return self._mean_losses(quiet_vmap(self._forward)(models, inputs), targets)
                except RuntimeError:  # a custom module may not support `vmap`
                    self._use_vmap = False
            return torch.stack(
                [self._single_loss(*arguments) for arguments in zip(models, inputs, targets, strict=True)]
            )

    def _single_loss(self, model: torch.Tensor, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return self._loss(self._forward(model, inputs), targets)

    def _forward(self, model: torch.Tensor, inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = functional_call(self._module, self._layout.views(model), (inputs,))
        return outputs

    def _mean_losses(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        """Return the mean loss [q] of each model, given the outputs [q, samples, ...] of all models."""
        if self._loss is not default_loss or outputs.ndim != 3 or not is_classification(outputs, targets):
            means: torch.Tensor = quiet_vmap(self._loss)(outputs, targets)
            return means
        # Equivalent to `vmap` but four times as fast, because `vmap` decomposes the loss into many small operations.
        sample_losses = cross_entropy(outputs.flatten(0, 1), targets.flatten(), reduction="none")
        return sample_losses.view(targets.shape).mean(dim=1)
