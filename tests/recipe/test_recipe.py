"""Tests for recipes: defaults, early validation and fingerprints."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import RecipeError, TopologyError, UsageError
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.protocol.rounds.neighborhood import why_cannot_start
from p2pfl.recipe.from_settings import (
    RequestedSettings,
    build_network_recipe,
    build_run_recipe,
    received_settings_error,
)
from p2pfl.recipe.recipe import NetworkRecipe, to_toml
from tests.support.messages import mentions, naming

COUNTS = st.integers(1, 1 << 31)
POSITIVE = st.floats(1e-300, 1e300)
SETTINGS = st.fixed_dictionaries(
    {},
    optional={
        "topology": st.text(st.characters(exclude_categories=["Cs"]), max_size=20),
        "rounds": st.integers(0, 1 << 31),
        "seed": st.integers(0, 1 << 62),
        "model": st.text(st.characters(exclude_categories=["Cs"]), max_size=20),
        "epochs": COUNTS,
        "lr": POSITIVE,
        "batch_size": COUNTS,
        "alpha": st.floats(0, 1e300),
        "patience": st.floats(1, 1e300),
        "max_wait_s": POSITIVE,
    },
)


@pytest.mark.exhaustive
@given(SETTINGS)
def test_recipe_round_trips_through_toml(settings: dict[str, Any]) -> None:
    recipe = build_network_recipe(settings)
    assert build_network_recipe(msgspec.toml.decode(to_toml(recipe))) == recipe


@pytest.mark.slow
@given(SETTINGS)
def test_fingerprint_is_independent_of_setting_order(settings: dict[str, Any]) -> None:
    backwards = dict(reversed(settings.items()))
    assert build_network_recipe(settings).fingerprint == build_network_recipe(backwards).fingerprint


@pytest.mark.exhaustive
def test_fingerprint_is_identical_across_processes() -> None:
    program = "from p2pfl.recipe.recipe import NetworkRecipe; print(NetworkRecipe(model='cnn', lr=0.3).fingerprint)"
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert process.stdout.strip() == NetworkRecipe(model="cnn", lr=0.3).fingerprint


def test_fingerprint_depends_on_every_setting() -> None:
    changed = {"topology": "star", "rounds": 1, "seed": 1, "model": "cnn", "epochs": 2, "steps": 3, "lr": 0.2}
    changed |= {
        "batch_size": 8,
        "alpha": 1.0,
        "stop_after": 3,
        "common_model": True,
        "drop_last": True,
        "reset_optimizer": True,
        "max_grad_norm": 1.0,
        "rollback": True,
        "classes": "no,yes",
        "min_peers": 3,
        "patience": 4.0,
        "min_deadline_s": 1.0,
        "max_wait_s": 9.0,
        "wait_for_all": True,
        "mixing": "lazy",
        "data_seed": 1,
        "init_seed": 1,
        "topology_seed": 1,
        "healing": "average",
        "secure": True,
        "recover": True,
        "epsilon": 2.0,
        "noise": 1.5,
        "delta": 1e-6,
        "clip": 0.5,
        "dp_unit": "peer",
        "algorithm": "d2",
        "compressor": "quantize:bits=8",
        "robust": "median",
        "overlap": True,
        "weighting": "examples",
        "share": "body.*",
        "buffers": "mix",
        "prox": 0.1,
        "tune": 5,
        "personalize": True,
        "optimizer": "sgd:momentum=.9",
        "lr_schedule": "cosine",
        "loss": "mse",
        "class_weight": "balanced",
        "exact_average": True,
    }
    assert set(changed) == set(NetworkRecipe.__struct_fields__)
    # Settings that require other settings.
    prerequisites = {"recover": {"secure": True}, "exact_average": {"weighting": "examples", "topology": "complete"}}
    fingerprints = {
        build_network_recipe({name: value, **prerequisites.get(name, {})}).fingerprint
        for name, value in changed.items()
    }
    assert len(fingerprints | {NetworkRecipe().fingerprint}) == len(changed) + 1


def test_toml_lists_all_settings_with_defaults() -> None:
    assert to_toml(NetworkRecipe(alpha=0.3)) == (
        "# p2pfl recipe with all settings of this run\n"
        'topology = "ring"\n'
        'mixing = "auto"\n'
        'algorithm = "gossip"\n'
        'compressor = "none"\n'
        'robust = "mean"\n'
        "overlap = false\n"
        'weighting = "peers"\n'
        "exact_average = false\n"
        'share = ""\n'
        'buffers = "refuse"\n'
        "prox = 0.0\n"
        "tune = 0\n"
        "personalize = false\n"
        "rounds = 15\n"
        "stop_after = 0\n"
        "common_model = false\n"
        "rollback = false\n"
        "seed = 0\n"
        "data_seed = -1\n"
        "init_seed = -1\n"
        "topology_seed = -1\n"
        'model = "mlp"\n'
        "epochs = 1\n"
        "steps = 0\n"
        "lr = 0.1\n"
        'optimizer = "sgd"\n'
        "reset_optimizer = false\n"
        "max_grad_norm = 0.0\n"
        'lr_schedule = "constant"\n'
        'loss = "auto"\n'
        'class_weight = ""\n'
        "batch_size = 32\n"
        "drop_last = false\n"
        "alpha = 0.3\n"
        "min_peers = 2\n"
        'classes = ""\n'
        "patience = 3.0\n"
        "min_deadline_s = 2.0\n"
        "max_wait_s = 600.0\n"
        "wait_for_all = false\n"
        'healing = "catch-up"\n'
        "secure = false\n"
        "recover = false\n"
        "epsilon = 0.0\n"
        "noise = 0.0\n"
        "delta = 1e-05\n"
        "clip = 1.0\n"
        'dp_unit = "sample"\n'
    )


def test_int_is_accepted_for_float_setting() -> None:
    assert build_network_recipe({"lr": 1}) == build_network_recipe({"lr": 1.0})


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"round": 5}, ("unknown", "`round`")),
        ({"rounds": -1}, ("rounds", "`int` >= 0", "-1")),
        ({"rounds": 1 << 64}, ("rounds", "`int` <= 2147483648")),
        ({"rounds": "5"}, ("rounds", "`int`", "`str`", "'5'")),
        ({"rounds": 1.5}, ("rounds", "`int`")),
        ({"seed": -1}, ("seed", "`int` >= 0")),
        ({"epochs": 0}, ("epochs", "`int` >= 1")),
        ({"batch_size": 0}, ("batch_size", "`int` >= 1")),
        ({"min_peers": 0}, ("min_peers", "`int` >= 1")),
        ({"lr": 0.0}, ("lr", "`float` > 0.0")),
        ({"lr": float("nan")}, ("lr", "`float` > 0.0")),
        ({"lr": float("inf")}, ("lr", "finite")),
        ({"alpha": -0.1}, ("alpha", "`float` >= 0.0")),
        ({"max_wait_s": float("inf")}, ("max_wait_s", "finite")),
        ({"patience": 0.5}, ("patience", "`float` >= 1.0")),
        ({"model": 3}, ("model", "`str`")),
    ],
)
def test_invalid_value_error_names_setting(settings: dict[str, Any], facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError) as raised:
        build_network_recipe(settings)
    assert mentions(raised.value, *facts)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        (
            {"algorithm": "push-sum", "mixing": "lazy"},
            ("mixing = lazy", "push-sum", "weights"),
        ),
        ({"algorithm": "alone", "compressor": "quantize"}, ("compressor = quantize", "alone")),
        ({"algorithm": "pooled", "robust": "median"}, ("robust = median", "pooled")),
        ({"algorithm": "alone", "mixing": "lazy"}, ("mixing = lazy", "alone")),
        ({"algorithm": "alone", "share": "body.*"}, ("share = body.*", "alone")),
        ({"algorithm": "pooled", "secure": True}, ("secure = True", "pooled")),
        (
            {"algorithm": "fedavg", "topology": "ring"},
            ("fedavg", "complete", "ring"),
        ),
        ({"secure": True, "robust": "median"}, ("rule median", "individual")),
        ({"secure": True, "compressor": "quantize"}, ("masks", "quantize")),
        ({"secure": True, "algorithm": "d2"}, ("d2", "sends", "gossip")),
        ({"algorithm": "d2", "optimizer": "adam"}, ("optimizer = adam", "d2")),
        (
            {"algorithm": "quasi-global-momentum", "optimizer": "sgd:momentum=.9"},
            ("quasi-global-momentum", "momentum", "built-in"),
        ),
        ({"lr_schedule": "cosine", "rounds": 0}, ("lr_schedule", "cosine", "fixed number of rounds")),
        ({"secure": True, "attack": "sign-flip"}, ("attacks", "masked")),
        ({"attack": "sign-flip", "algorithm": "push-sum"}, ("push-sum", "sends", "gossip")),
    ],
)
def test_ineffective_or_conflicting_settings_are_rejected(settings: dict[str, Any], facts: tuple[str, ...]) -> None:
    with pytest.raises(RecipeError) as raised:
        build_run_recipe(settings)
    assert mentions(raised.value, *facts)


def test_requested_settings_omit_unset_arguments() -> None:
    assert RequestedSettings.from_arguments(rounds=3, seed=None, lr=0.5).settings == {"rounds": 3, "lr": 0.5}


def test_adam_has_separate_default_learning_rate() -> None:
    assert build_network_recipe({"optimizer": "adam"}).lr == 0.001
    assert build_network_recipe({"optimizer": "adamw:weight_decay=.1", "lr": 0.01}).lr == 0.01
    assert build_network_recipe({"optimizer": "sgd:momentum=.9"}).lr == 0.1


def test_learning_rate_follows_schedule_and_resets_for_fine_tuning() -> None:
    recipe = build_network_recipe({"lr": 0.4, "lr_schedule": "steps:every=2,factor=.5", "rounds": 5})
    assert [recipe.lr_at(round) for round in range(6)] == [0.4, 0.4, 0.2, 0.2, 0.1, 0.4]


def test_epochs_and_steps_are_mutually_exclusive() -> None:
    with pytest.raises(RecipeError, match=(naming("--epochs", "--steps", "together"))):
        RequestedSettings.from_arguments(epochs=1, steps=1)
    assert RequestedSettings.from_arguments(epochs=1, steps=None).settings == {"epochs": 1}


@pytest.mark.parametrize(
    ("topology", "expected"),
    [("rng", "Did you mean 'ring'"), ("there/is/none.toml", "none.toml"), ("nowhere.graphml", "")],
)
def test_unknown_topology_is_rejected(topology: str, expected: str) -> None:
    with pytest.raises(TopologyError) as raised:
        RequestedSettings.from_arguments(topology=topology)
    assert expected in str(raised.value)


def test_topology_file_is_embedded_in_settings(tmp_path: Path) -> None:
    file = tmp_path / "kite.toml"
    file.write_text('name = "kite"\nedges = [[0, 1], [1, 2], [2, 0], [2, 3]]\n')
    settings = RequestedSettings.from_arguments(topology=str(file)).settings
    file.unlink()
    assert set(build_network_recipe(settings).build_topology(4).edges) == {(0, 1), (1, 2), (0, 2), (2, 3)}
    with pytest.raises(TopologyError, match="4"):
        build_network_recipe(settings).build_topology(5)


def test_topology_must_fit_peer_count() -> None:
    with pytest.raises(TopologyError, match=naming("torus", "7 peers", "6 or 8")):
        NetworkRecipe(topology="torus").build_topology(7)


@pytest.mark.parametrize(
    ("settings", "facts"),
    [
        ({"mixing": "lazy:keep=7"}, ("'lazy'", "7.0", "keep", "at least 0 and less than 1")),
        ({"mixing": "lazy:kep=.5"}, ("'lazy'", "option 'kep'", "keep")),
        ({"mixing": "lazy:keep=nan"}, ("'lazy'", "keep", "nan")),
        ({"mixing": "lazy:"}, ("'lazy:'", "NAME:key=value")),
        ({"mixing": "os:system"}, ("mixing", "'os:system'", "auto, metropolis")),
        ({"topology": "torus:rows=banana"}, ("'rows'", "'torus'", "'banana'")),
        ({"topology": "torus:rws=2"}, ("'torus'", "option 'rws'", "rows")),
        ({"topology": "base:k=1000000000000"}, ("'k'", "'base'", "1000000000000")),
        ({"topology": "equi-static:m=1000001"}, ("'m'", "'equi-static'", "1000001")),
        ({"topology": f"tree:k={'9' * 25}"}, ("'k'", "'tree'", "9" * 25)),
        ({"topology": "erdos-renyi:p=nan"}, ("'p'", "'erdos-renyi'", "nan")),
        ({"topology": "random-regular:seed=-5"}, ("'seed'", "'random-regular'", "-5")),
    ],
)
def test_invalid_options_are_rejected_from_user_and_peers(settings: dict[str, Any], facts: tuple[str, ...]) -> None:
    assert mentions(received_settings_error(settings), *facts)
    with pytest.raises(UsageError) as raised:
        RequestedSettings.from_arguments(**settings)
    assert mentions(raised.value, *facts)


@pytest.mark.parametrize(
    "settings",
    [
        {"mixing": "lazy:keep=.5"},
        {"mixing": "finite-time", "topology": "torus:rows=2"},
        {"topology": f"random-regular:k=3,seed={1 << 62}"},
        {"topology": "graph:edges=0-1/1-2"},
        {"min_peers": 4096},
    ],
)
def test_valid_options_are_accepted_from_user_and_peers(settings: dict[str, Any]) -> None:
    assert received_settings_error(settings) == ""
    assert RequestedSettings.from_arguments(**settings).settings == settings


def test_overlong_setting_is_rejected_without_parsing() -> None:
    assert received_settings_error({"topology": "graph:edges=" + "0-1/" * 5000}) == (
        "the setting topology is too long (20012 characters)"
    )


@pytest.mark.parametrize(
    ("topology", "mixing", "facts"),
    [
        ("exponential", "metropolis", ("'metropolis'", "undirected")),
        ("base", "best-constant", ("'best-constant'", "connected")),
        ("torus", "auto", ("torus", "5 peers")),
    ],
)
def test_run_cannot_start_with_incompatible_topology_or_mixing(
    topology: str, mixing: str, facts: tuple[str, ...]
) -> None:
    recipe = NetworkRecipe(topology=topology, mixing=mixing)
    rules = ProtocolRules(recipe.build_topology, rounds=3, min_peers=5, schedule=recipe.schedule)
    text = why_cannot_start(rules, 5, 0)
    assert mentions(text, "cannot start", "5 peers")
    assert mentions(text, *facts)
    assert "\n" not in text
    assert why_cannot_start(rules, 5, 0, peers_flag="--peers") == text.replace("--min-peers", "--peers")
    assert why_cannot_start(ProtocolRules(NetworkRecipe().build_topology, rounds=3, min_peers=5), 5, 0) == ""


def test_dropout_recovery_requires_secure_aggregation() -> None:
    with pytest.raises(RecipeError, match=r"recover: .* Enable the secure setting"):
        build_network_recipe({"recover": True})


def test_numpy_scalars_are_converted_to_python_values() -> None:
    numpy_settings = {"alpha": np.float64(0.5), "rounds": np.int64(3), "secure": np.bool_(False)}
    assert build_network_recipe(numpy_settings) == build_network_recipe({"alpha": 0.5, "rounds": 3, "secure": False})
    assert [type(value) for value in RequestedSettings.from_arguments(**numpy_settings).settings.values()] == [
        float,
        int,
        bool,
    ]


def test_error_about_a_data_frame_shows_none_of_its_rows() -> None:
    import pandas as pd

    frame = pd.DataFrame({"name": ["Zoe"]})
    for value in (frame, [frame]):
        with pytest.raises(RecipeError, match="data: expected") as raised:
            build_run_recipe({"data": value})
        assert "Zoe" not in str(raised.value)
