"""Runs an algorithm's pure functions for one peer, and keeps their state between the steps and rounds of a run."""

from collections.abc import Callable
from dataclasses import replace

from p2pfl.averaging.algorithm_steps import (
    compute_step_correction,
    rescale_memory,
    store_velocity,
    update_models,
    write_shares,
)
from p2pfl.averaging.algorithms.algorithm import Algorithm, LocalResult, Memory, StepCorrection
from p2pfl.averaging.algorithms.fedprox import proximal_shrink_factor
from p2pfl.averaging.shares.share import CollectedShares
from p2pfl.averaging.shares.shared_tensors import SharedTensors
from p2pfl.vectors.layout import Vector


class PeerAlgorithm:
    """One peer's instance of an algorithm.

    The functions of an `Algorithm` work on many peers at once, so this class passes them a batch of one.

    Attributes:
        memory: The algorithm state. If it is None, the next round initializes it.
        model: The full model that the state belongs to.
        lr: The learning rate by which the state is scaled, if any.
        local_result: The training result of the current round.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        shared: SharedTensors,
        lr: float | Callable[[int], float],
        multiplier: int,
        seat: str = "0",
    ) -> None:
        """Set up the algorithm, deferring creation of its state to the first round.

        Args:
            lr: Learning rate, or a function that returns the learning rate of a round.
            multiplier: Factor by which the initial state is scaled.
        """
        self._algorithm = algorithm
        self._shared = shared
        self._seat = seat
        self._lr_at: Callable[[int], float] = lr if callable(lr) else lambda round: lr
        self._rescales = callable(lr) and algorithm.rescale is not None
        self._multiplier = multiplier
        self._velocities: tuple[Vector | None, Vector | None] = None, None  # in the state, and for the full model
        self.memory: dict[str, Vector] | None = None
        self.model: Vector | None = None
        self.lr: float | None = None
        self.local_result: LocalResult | None = None

    def step_correction(self, model: Vector, round: int, prox: float) -> StepCorrection | None:
        """Return the correction for the local steps of a round that starts from `model`, if any.

        Args:
            prox: Weight of the FedProx proximal term, or 0 to disable it.
        """
        self._prepare_memory(model, round)
        assert self.memory is not None
        shrink_factor = proximal_shrink_factor(self._lr_at(round), prox)
        correction, velocity = compute_step_correction(self._algorithm, self.memory, model, shrink_factor, self._shared)
        self._velocities = velocity, None if correction is None else correction.velocity
        return correction

    def record_training(self, round: int, before: Vector, after: Vector, steps: int) -> LocalResult:
        """Store and return the result of a round's local training, given the full models before and after it."""
        self._prepare_memory(before, round)
        store_velocity(*self._velocities, self._shared)
        self.local_result = LocalResult(
            self._shared.extract(before),
            self._shared.extract(after),
            max(1, steps),
            round % self._algorithm.mixes,
            round=round,
        )
        return self.local_result

    def write_share(self, out: Vector) -> Vector:
        """Write the model share for the current training result to `out`, and return `out`."""
        write_shares(self._algorithm, self._batched_result(), self._batched_memory(), out[None])
        return out

    def update(self, round_shares: CollectedShares, mixed: Vector, model: Vector, parameter_count: int) -> None:
        """Run the algorithm's update function on the averaged shares to compute the next model and algorithm state."""
        local = replace(self._batched_result(), round=round_shares.round)  # checkpoints do not store it
        if self._algorithm.spectral and round_shares.topology is not None:
            # Imported here, because most algorithms do not need SciPy.
            from p2pfl.graphs.spectra import second_eigenvalue_modulus

            local = replace(local, radius=second_eigenvalue_modulus(round_shares.topology))
        update_models(
            self._algorithm,
            local,
            round_shares.own[None],
            mixed[None],
            self._batched_memory(),
            model[None],
            parameter_count,
        )

    def _prepare_memory(self, model: Vector, round: int) -> None:
        """Prepare the algorithm state for a round that starts from `model`.

        State that is valid for the model is kept and rescaled to the round's learning rate. Otherwise it is
        reinitialized.
        """
        lr, previous_lr = self._lr_at(round), self.lr
        self.lr = lr if self._rescales else None
        # `self.model` keeps its storage alive, so the same address implies the same model.
        is_same_model = self.model is not None and model.data_ptr() == self.model.data_ptr()
        if self.memory is not None and (is_same_model or self._algorithm.resumes):
            if self._rescales and previous_lr is not None and lr != previous_lr:
                rescale_memory(
                    self._algorithm, self._shared.extract(model)[None], self._batched_memory(), lr / previous_lr
                )
            return
        initial_memory = self._algorithm.begin(self._shared.extract(model))
        # copies even if the factor is 1
        self.memory = {name: value * self._multiplier for name, value in initial_memory.items()}
        self.model = model

    def _batched_result(self) -> LocalResult:
        local = self.local_result
        assert local is not None  # set by `record_training`
        return replace(local, before=local.before[None], after=local.after[None], seats=(self._seat,))

    def _batched_memory(self) -> Memory:
        assert self.memory is not None  # set by `record_training`
        return {name: value[None] for name, value in self.memory.items()}
