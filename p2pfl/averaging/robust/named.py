"""Creates Byzantine-robust aggregation rules from spec strings of the form `NAME[:key=value,…]`.

The prefix `nnm+` adds nearest-neighbor mixing. The rules in `registry` are imported only if a recipe names one.
"""

from collections.abc import Callable
from functools import partial

from p2pfl.averaging.robust.rule import Rule
from p2pfl.errors import RecipeError
from p2pfl.specs import create_from_spec, parameter_defaults
from p2pfl.specs.plugins import NNM_PREFIX

MEAN = "mean"  # spec for plain weighted averaging, which is not robust


def make_rule(spec: str, rounds: int = 0) -> Rule | None:
    """Create the robust aggregation rule described by a spec string, or return None for plain averaging.

    Args:
        spec: `NAME` or `NAME:key=value,…`, such as `trimmed-mean` or `nnm+trimmed-mean:attackers=2`.
        rounds: Total number of rounds, or 0 if the run is unlimited. Used as the default of a rule's `rounds` option.

    Raises:
        RecipeError: If the name or an option is unknown, or an option value is invalid.
        UsageError: If the spec is malformed.
    """
    if spec == MEAN:
        return None
    from p2pfl.averaging.robust.nearest_mixing import after_mixing
    from p2pfl.averaging.robust.registry import RULES

    factories = {
        name: partial(factory, rounds=rounds) if _should_pass_rounds(factory, rounds) else factory
        for name, factory in RULES.items()
    }
    if "nnm" in spec.partition(":")[0].removeprefix(NNM_PREFIX).split("+"):
        raise RecipeError(
            f"invalid robust rule {spec!r}: nearest-neighbor mixing (nnm) must be a prefix of another rule. Use, for "
            "example, nnm+trimmed-mean."
        )
    base_spec = spec.removeprefix(NNM_PREFIX)
    if base_spec == spec:
        return create_from_spec("rule", spec, factories, disabled_name=MEAN)
    return after_mixing(create_from_spec("rule", base_spec, factories))


def depends_on_total_rounds(spec: str) -> bool:
    """Return whether the robust rule described by `spec` depends on the total number of rounds in the run."""
    from p2pfl.averaging.robust.registry import RULES

    name, _, options = spec.removeprefix(NNM_PREFIX).partition(":")
    return name in RULES and "rounds" in parameter_defaults(RULES[name]) and "rounds=" not in options


def _should_pass_rounds(factory: Callable[..., Rule], rounds: int) -> bool:
    """Return whether a rule factory has a `rounds` option and the run has a fixed number of rounds."""
    return rounds > 0 and "rounds" in parameter_defaults(factory)
