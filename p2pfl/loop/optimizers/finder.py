"""Recognizes the copies of the weights in an optimizer's state."""

from collections.abc import Set

from torch import Tensor
from torch.optim import Optimizer

from p2pfl.loop.optimizers.copies import Origin, StateTensors, StepSum, WeightCopy
from p2pfl.loop.optimizers.samples import Samples, equals, resembles, sample, sample_weights
from p2pfl.loop.optimizers.structure import is_dense_float, parameter_sized_state, parameters_of

# The statistics of `torch.optim` can resemble the weights under strong weight decay, or by chance in a tiny model.
_NEVER_COPIES = {
    *("momentum_buffer", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "square_avg", "grad_avg", "acc_delta"),
    *("sum", "variance", "row_var", "col_var", "prev", "step", "step_size", "eta", "mu", "mu_product"),
}


class CopyFinder:
    """Finds the copies in one optimizer. It has no reference to the optimizer, so that a discarded one is freed."""

    def __init__(self, parameters: Set[Tensor]) -> None:
        self._parameters = parameters
        self._copies: dict[str, WeightCopy] = {}
        self._other_names = set(_NEVER_COPIES)
        self._initial: Samples = {}  # the weights before the optimizer's first step
        self._has_stepped = False

    def before_step(self, optimizer: Optimizer) -> None:
        """Record the weights that the first step may copy."""
        if not self._has_stepped:
            self._initial = sample_weights(parameters_of(optimizer))

    def after_step(self, optimizer: Optimizer) -> None:
        """Examine the state after the first step, when a copy is still close to the weights."""
        if not self._has_stepped:
            self._has_stepped = True
            self.find(optimizer)

    def replace_discarded(self, optimizer: Optimizer, discarded: Samples) -> None:
        """Put the current weights into copies of the weights that the model had before the run."""
        for tensors in self._candidates(optimizer).values():
            values = sample(tensors)
            if equals(values, discarded) and not equals(values, sample_weights(tensors)):
                for parameter, tensor in tensors.items():
                    tensor.detach().copy_(parameter.detach().reshape(tensor.shape))

    def find(self, optimizer: Optimizer) -> list[tuple[WeightCopy, StateTensors]]:
        """Return each copy with its tensors by parameter, which `load_state_dict` may have exchanged."""
        candidates = self._candidates(optimizer)
        if "x0" in candidates and "x0" not in self._copies:
            self._classify_dual_averaging(candidates)
        if "z" in candidates and "z" not in self._copies and hasattr(optimizer, "eval"):
            self._copies["z"] = WeightCopy(candidates["z"])  # a resumed schedule-free z may be far from the weights
        for name in candidates.keys() - self._copies.keys():
            self._classify(name, candidates[name])
        return [(self._copies[name], tensors) for name, tensors in candidates.items() if name in self._copies]

    def _classify(self, name: str, tensors: StateTensors) -> None:
        values = sample(tensors)
        if equals(values, self._initial) or resembles(values, sample_weights(tensors)):
            self._copies[name] = WeightCopy(tensors)
        elif self._has_stepped and any(part.any() for part in values.values()):
            self._other_names.add(name)  # for good, because a sum of steps comes to resemble the weights

    def _classify_dual_averaging(self, state: dict[str, StateTensors]) -> None:
        """Use the papers' symbols, because values do not show whether the weights are computed from `x0`."""
        if state.keys() >= {"s", "z"}:  # z = x0 - s, and the step size grows with s
            self._copies["x0"] = WeightCopy(state["x0"])
            self._copies["s"] = StepSum(state["s"])
        else:
            self._copies["x0"] = Origin(state["x0"])

    def _candidates(self, optimizer: Optimizer) -> dict[str, StateTensors]:
        candidates: dict[str, StateTensors] = {}
        for name, parameter, tensor in parameter_sized_state(optimizer):
            if name not in self._other_names and parameter in self._parameters and is_dense_float(parameter):
                candidates.setdefault(name, {})[parameter] = tensor
        return candidates
