"""BALANCE: averages only with neighbors whose models are close to the local model."""

import math

from p2pfl.averaging.robust.rule import Rule, RuleInputs, assign_remainder_to_local
from p2pfl.averaging.robust.tolerance import make_tolerance_functions
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor

_DEFAULT_DECAY_ROUNDS = 200  # rounds over which the threshold decays in an unlimited run


def balance(gamma: float = 0.3, kappa: float = 1.0, rounds: int | None = None) -> Rule:
    """Reject models whose distance from the local model exceeds `gamma` times the local model's norm (BALANCE).

    The threshold decays by a factor of exp(-`kappa`) over `rounds` rounds. By default, that is the length of the run,
    or 200 if the run is unlimited. The weight of a rejected model is added to the local model, as for a lost message.
    The network average is therefore preserved if both ends of a link reject each other.

    Tolerates any number of attackers, or up to half of the neighbors when combined with `nnm+`.

    Source: Fang et al., "Byzantine-robust decentralized federated learning", CCS 2024, section 4.
    """
    rounds = _DEFAULT_DECAY_ROUNDS if rounds is None else rounds
    if gamma <= 0 or kappa < 0 or rounds < 1:
        raise RecipeError(
            f"balance requires gamma > 0, kappa >= 0 and rounds >= 1, got gamma={gamma:g}, kappa={kappa:g} and "
            f"rounds={rounds}"
        )

    def coefficients(inputs: RuleInputs) -> Tensor:
        threshold = gamma * math.exp(-kappa * min(1.0, inputs.round / rounds)) * inputs.norm
        is_close = inputs.squares[..., 0, :] <= threshold.square().unsqueeze(-1)
        return assign_remainder_to_local(inputs.weights.where(is_close, 0))

    assumed_attackers, _ = make_tolerance_functions("balance", None)
    return Rule("balance", assumed_attackers, lambda neighbors, peers=None: "", coefficients, tolerates_any=True)
