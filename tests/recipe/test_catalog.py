"""Tests that the component catalog states the true requirements and costs of each component."""

import pytest
import torch

from p2pfl.averaging.algorithms.named import ALGORITHMS, make_algorithm
from p2pfl.averaging.attacks.named import ATTACKS
from p2pfl.averaging.catalog_cache import load_component_catalog
from p2pfl.averaging.compatibility import topology_incompatibility
from p2pfl.averaging.compression.named import make_compressor
from p2pfl.averaging.compression.registry import COMPRESSORS
from p2pfl.averaging.robust.named import make_rule
from p2pfl.averaging.robust.registry import RULES
from p2pfl.optimization.losses import LOSSES
from p2pfl.optimization.named import OPTIMIZERS, SCHEDULES
from p2pfl.recipe.catalog import REFERENCE_LAYOUT, ComponentInfo, build_catalog
from p2pfl.recipe.from_settings import build_run_recipe
from tests.support.messages import mentions

CATALOG = build_catalog()


def find_entry(name: str) -> ComponentInfo:
    return next(entry for entry in CATALOG if entry.name == name)


def test_catalog_lists_every_component_once_with_its_source() -> None:
    steps = [*OPTIMIZERS, *SCHEDULES, *LOSSES]
    assert [entry.name for entry in CATALOG] == [
        *ALGORITHMS,
        *COMPRESSORS,
        *RULES,
        "nnm+trimmed-mean",
        *steps,
        *ATTACKS,
    ]
    assert all(entry.what.endswith(".") and entry.needs for entry in CATALOG)  # descriptions are complete sentences
    assert not any("{" in entry.what + entry.needs for entry in CATALOG)
    assert [entry.name for entry in CATALOG if not entry.source] == ["constant", "steps", *LOSSES, "replay"]


def test_algorithm_costs_match_implementation() -> None:
    x = torch.zeros(1000)
    for entry in CATALOG:
        if entry.kind == "algorithm":
            algorithm = make_algorithm(entry.name)
            assert entry.shares == algorithm.parts
            if not entry.each:  # per-neighbor memory belongs to the engine, not to the algorithm
                assert entry.memory == sum(part.numel() for part in algorithm.begin(x).values()) // 1000


def test_compressor_costs_are_measured_on_reference_model() -> None:
    quantizer = make_compressor("quantize", REFERENCE_LAYOUT)
    assert quantizer is not None
    assert find_entry("quantize").shares == quantizer.most_bytes / (4 * 79_510) == pytest.approx(0.25, abs=0.003)
    assert find_entry("change-ranked").memory == 1
    assert find_entry("random-k").memory == 0


def test_rule_requires_listed_number_of_neighbors() -> None:
    for name, min_neighbors in (("trimmed-mean", 3), ("krum", 4)):
        rule = make_rule(name)
        assert rule is not None
        assert find_entry(name).needs == f"at least {min_neighbors} neighbors"
        assert rule.objection(min_neighbors - 1)
        assert not rule.objection(min_neighbors)


def test_attack_entries_list_attacker_requirements() -> None:
    assert mentions(find_entry("sign-flip").needs, "simulation", "p2pfl start --ATTACK-THE-NETWORK")
    assert mentions(find_entry("alie").needs, "simulation", "p2pfl start --ATTACK-THE-NETWORK", "all models")
    assert not any(mentions(find_entry("sign-flip").needs, need) for need in ("all models", "labeled samples"))
    assert mentions(find_entry("label-flip").needs, "simulation", "p2pfl start --ATTACK-THE-NETWORK", "labeled samples")


@pytest.mark.parametrize("entry", CATALOG, ids=lambda entry: entry.name)
def test_companion_settings_form_valid_recipe(entry: ComponentInfo) -> None:
    recipe = build_run_recipe({entry.kind: entry.name, **entry.along})
    assert topology_incompatibility(recipe.method, recipe.schedule(25)) == ""


def test_cached_catalog_is_up_to_date() -> None:
    assert load_component_catalog() == CATALOG, "run: python tests/support/choices.py"
