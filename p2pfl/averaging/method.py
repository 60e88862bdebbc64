"""Combines an algorithm, a compressor and a Byzantine-robust rule, and checks that they are compatible."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeAlias

from p2pfl.averaging.algorithms.algorithm import Algorithm, send_trained_model
from p2pfl.averaging.algorithms.named import make_algorithm
from p2pfl.averaging.compression.compressor import Compressor
from p2pfl.averaging.compression.named import NO_COMPRESSION, make_compressor
from p2pfl.averaging.robust.named import make_rule
from p2pfl.averaging.robust.rule import Rule
from p2pfl.errors import RecipeError
from p2pfl.specs import plugins
from p2pfl.vectors.layout import ModelLayout

# A Python object passed instead of the name of an algorithm, compressor or rule. See `recipe.user_code.objects`.
CustomComponent: TypeAlias = Callable[..., Any] | Algorithm | Compressor | Rule

_TEST_LAYOUT = ModelLayout((("weight", (8, 8)),))  # arbitrary layout for validating a compressor's options


@dataclass(frozen=True)
class Method:
    """An averaging method, consisting of an algorithm, a compressor and an optional robust aggregation rule.

    Attributes:
        algorithm: Decentralized learning algorithm.
        compressor: Spec string of the compressor. The compressor itself depends on the model layout.
        rule: Byzantine-robust aggregation rule, or None for plain weighted averaging.
        by_examples: Whether peers are weighted by their number of training samples.
    """

    algorithm: Algorithm
    compressor: str = NO_COMPRESSION
    rule: Rule | None = None
    by_examples: bool = False

    @property
    def multiplied(self) -> bool:
        """Whether sample weighting is applied by scaling the sent models instead of the mixing weights."""
        return self.by_examples and self.algorithm.exchange == "push"

    @property
    def plain(self) -> bool:
        """Whether peers send their uncompressed trained models and use the weighted mean as the next model."""
        return self.algorithm.is_plain_averaging and self.compressor == NO_COMPRESSION and self.rule is None

    @property
    def allows_slices(self) -> bool:
        """Whether a peer needs only the average of the uncompressed trained models, which others can compute for it."""
        algorithm = self.algorithm
        if self.compressor != NO_COMPRESSION or self.rule is not None or algorithm.balanced:
            return False
        return algorithm.exchange == "average" and algorithm.send is send_trained_model

    def has_enough_shares(self, came: int, due: int) -> bool:
        """Return whether receiving `came` of `due` expected models is enough for the robust aggregation rule.

        Always true if there is no rule.
        """
        return self.rule is None or self.rule.has_enough_shares(came, due)


@plugins.cache_per_revision(64)
def make_method(
    algorithm_spec: str = "gossip",
    compressor_spec: str = NO_COMPRESSION,
    rule_spec: str = "mean",
    by_examples: bool = False,
    rounds: int = 0,
) -> Method:
    """Create an averaging method from the spec strings of its algorithm, compressor and robust rule.

    Args:
        by_examples: Whether to weight peers by their number of training samples.
        rounds: Total number of rounds, which some rules need, or 0 if the run is unlimited.

    Raises:
        RecipeError: If a component does not exist or the components are incompatible.
        UsageError: If a spec is malformed.
    """
    selected_algorithm, robust_rule = make_algorithm(algorithm_spec), make_rule(rule_spec, rounds)
    selected_compressor = make_compressor(compressor_spec, _TEST_LAYOUT)
    custom = {spec for spec in (algorithm_spec, compressor_spec, rule_spec) if plugins.split_function_spec(spec)}
    if custom:
        from p2pfl.averaging.contract_checks import validate_algorithm, validate_compressor, validate_rule

        if algorithm_spec in custom:
            selected_algorithm = validate_algorithm(selected_algorithm)
        if selected_compressor is not None and compressor_spec in custom:
            validate_compressor(selected_compressor, _TEST_LAYOUT.size)
        if robust_rule is not None and rule_spec in custom:
            validate_rule(robust_rule)
    problem = component_incompatibility(selected_algorithm, selected_compressor, robust_rule)
    if not problem and by_examples:
        problem = sample_weighting_incompatibility(selected_algorithm, robust_rule)
    if problem:
        raise RecipeError(problem)
    return Method(selected_algorithm, compressor_spec, robust_rule, by_examples)


def component_incompatibility(
    selected_algorithm: Algorithm, selected_compressor: Compressor | None = None, robust_rule: Rule | None = None
) -> str:
    """Return an error message if the algorithm, compressor and robust rule are incompatible, or an empty string."""
    name = selected_algorithm.name.partition(":")[0]
    needs_exact_sums = (
        not selected_algorithm.of_models or selected_algorithm.own_as_sent or selected_algorithm.spectral
    )  # the algorithm needs exact weighted sums
    if robust_rule is not None and needs_exact_sums:
        return (
            f"robust rule {robust_rule.name} does not work with algorithm {name}, which needs exact weighted sums. Use "
            "--algorithm gossip or quasi-global-momentum, or disable the rule with --robust mean."
        )
    if robust_rule is not None and selected_algorithm.exchange == "pairs":
        return (
            f"robust rule {robust_rule.name} compares several neighbors, but algorithm {name} averages with one "
            "neighbor at a time. "
            "Use --algorithm gossip, or disable the rule with --robust mean."
        )
    if selected_compressor is None:
        if selected_algorithm.own_as_sent:
            return (
                f"algorithm {name} needs a compressor. "
                "Add one, such as --compressor top-k:fraction=0.1, or use --algorithm gossip."
            )
        return ""
    if selected_algorithm.exchange != "average":
        return (
            f"algorithm {name} does not support compression, because the values that a compressor drops would be lost. "
            "Use --compressor none or --algorithm choco."
        )
    if selected_compressor.of_differences and not selected_algorithm.own_as_sent:
        return (
            f"compressor {selected_compressor.name} works only with an algorithm that sends model differences. Use "
            "--algorithm choco."
        )
    if selected_compressor.sparse and needs_exact_sums and not selected_algorithm.own_as_sent:
        return (
            f"compressor {selected_compressor.name} sends only some of the values, but algorithm {name} needs all of "
            "them. "
            "Use --compressor quantize, or use --algorithm gossip, quasi-global-momentum or choco."
        )
    return ""


def sample_weighting_incompatibility(selected_algorithm: Algorithm, robust_rule: Rule | None = None) -> str:
    """Return an error message if the algorithm or rule cannot weight peers by sample count, or an empty string."""
    name = selected_algorithm.name.partition(":")[0]
    if robust_rule is not None:
        return (
            f"robust rule {robust_rule.name} does not work "
            "with --weighting examples"
            ", because a Byzantine peer could gain influence by claiming more samples. "
            "Use --weighting peers."
        )
    if selected_algorithm.exchange == "push":
        return ""
    if (
        selected_algorithm.exchange != "average"
        or not selected_algorithm.of_models
        or selected_algorithm.own_as_sent
        or selected_algorithm.spectral
    ):
        return (
            f"algorithm {name} cannot weight peers by their number of samples. "
            "Use --weighting peers, or use --algorithm gossip, quasi-global-momentum or push-sum."
        )
    return ""
