"""Krum and Multi-Krum: select the models that are closest to their nearest neighbors, and discard the rest."""

from p2pfl.averaging.robust.rule import Rule, RuleInputs, lowest_k_mask, renormalize_selected
from p2pfl.averaging.robust.tolerance import make_tolerance_functions
from p2pfl.lazy_torch import Tensor


def krum(attackers: int | None = None) -> Rule:
    """Select the single model that is closest to its nearest neighboring models, ignoring mixing weights.

    With m models and f assumed attackers (`attackers`), each model is scored by its m - f - 1 nearest models. This
    matches the byzfl package. The paper uses one model fewer. With attackers=0, the rule is disabled and all models are
    averaged.

    Source: Blanchard et al., "Machine learning with adversaries: Byzantine tolerant gradient descent", NeurIPS 2017,
        section 4.
    """
    return _make_krum_rule("krum", attackers, select_one=True)


def multi_krum(attackers: int | None = None) -> Rule:
    """Discard the models with the worst Krum scores, one per assumed attacker, and average the rest.

    `attackers` is the assumed number of Byzantine neighbors. Scores are computed as in `krum`, and the average uses the
    mixing weights.

    Source: Blanchard et al., "Machine learning with adversaries: Byzantine tolerant gradient descent", NeurIPS 2017,
        section 5.
    """
    return _make_krum_rule("multi-krum", attackers, select_one=False)


def _make_krum_rule(name: str, attackers: int | None, select_one: bool) -> Rule:
    assumed_attackers, check_neighbors = make_tolerance_functions(name, attackers, extra_neighbors=2)

    def coefficients(inputs: RuleInputs) -> Tensor:
        model_count = inputs.weights.shape[-1]
        attacker_count = assumed_attackers(model_count - 1)
        if not attacker_count:
            return inputs.weights.unsqueeze(-2)
        nearest_distances = inputs.squares.sort(dim=-1).values[
            ..., : model_count - attacker_count
        ]  # includes the zero self-distance
        selected = lowest_k_mask(nearest_distances.sum(dim=-1), 1 if select_one else model_count - attacker_count)
        return renormalize_selected(inputs.weights, selected).unsqueeze(-2)

    return Rule(name, assumed_attackers, check_neighbors, coefficients)
