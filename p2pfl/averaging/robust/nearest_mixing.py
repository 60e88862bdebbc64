"""Nearest-neighbor mixing (NNM): replaces each model by the mean of its nearest models before a rule is applied."""

from dataclasses import replace

import torch

from p2pfl.averaging.robust.rule import Rule, RuleInputs, lowest_k_mask, renormalize_selected
from p2pfl.averaging.robust.tolerance import MajorityCheck
from p2pfl.lazy_torch import Tensor


def after_mixing(rule: Rule) -> Rule:
    """Replace each model by the weighted mean of its nearest models, then apply a robust aggregation rule.

    Each mean excludes the farthest models, one per assumed attacker. On non-IID data, this moves honest models closer
    together, which makes malicious models easier to detect. A majority of the nearest models must be honest, even if
    the rule by itself tolerates any number of Byzantine peers.

    Source: Allouah et al., "Fixing by mixing: a recipe for optimal Byzantine ML under heterogeneity", AISTATS 2023,
        algorithm 2.
    """

    def coefficients(inputs: RuleInputs) -> Tensor:
        model_count = inputs.weights.shape[-1]
        is_near = lowest_k_mask(inputs.squares, model_count - rule.attackers(model_count - 1))
        means = renormalize_selected(inputs.weights.unsqueeze(-2), is_near)
        if rule.coefficients is None:
            return means
        mixed_inputs = replace(
            inputs,
            squares=squared_distances_between_combinations(inputs.squares, means),
            losses=lambda combinations: inputs.losses(combinations @ means),
        )
        return rule.coefficients(mixed_inputs) @ means

    name, check_neighbors = f"nnm+{rule.name}", rule.objection
    if rule.tolerates_any:
        check_neighbors = MajorityCheck(name, rule.attackers)
    return replace(rule, name=name, objection=check_neighbors, coefficients=coefficients, tolerates_any=False)


def squared_distances_between_combinations(squared_distances: Tensor, combinations: Tensor) -> Tensor:
    """Compute the pairwise squared distances between r weighted combinations of m models.

    `squared_distances` holds the pairwise squared distances of the models. `combinations` has shape [..., r, m], and
    each row sums to 1. The result has shape [..., r, r].
    """
    products = combinations @ squared_distances @ combinations.mT
    self_terms = torch.diagonal(products, dim1=-2, dim2=-1) / 2
    return (products - self_terms.unsqueeze(-1) - self_terms.unsqueeze(-2)).clamp_(min=0)
