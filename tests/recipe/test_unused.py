"""Tests that a given setting changes the run, or else gets a warning or a refusal, and that no warning is false."""

import re
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.cli.options.checks import validate_settings
from p2pfl.errors import P2pflError, UsageError
from p2pfl.recipe.protocol_rules import build_protocol_rules
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.settings import SETTINGS
from tests.support.commands import run_command
from tests.support.messages import mentions, naming
from tests.support.setting_changes import CHANGES, LIVE_ONLY, TABLE, WITHOUT_RESULT, write_files

SAMPLES = (torch.linspace(-1, 1, 16).view(8, 2), torch.tensor([0, 1] * 4))
TINY = {"data": "quadratic:dim=2", "peers": 2, "rounds": 1}
CONTEXTS = {"matrix": {}, "event": {"engine": "event"}, "alone": {"algorithm": "alone", "steps": 2}}


def unused_names(messages: list[str]) -> list[str]:
    """Return the settings that messages call ineffective, once for each message."""
    subjects = [re.search(r"([\w, ]+?)(?: \S+ \(--\w+\))? ha(?:s|ve) no effect", text) for text in messages]
    return [word for subject in subjects if subject for word in re.findall(r"\w+", subject[1]) if word in SETTINGS]


def warned(*recipe: Any, **settings: Any) -> list[str]:
    messages: list[str] = []
    p2pfl.simulate(*recipe, say=messages.append, **settings)
    return unused_names(messages)


def test_every_setting_has_a_change_to_try() -> None:
    assert CHANGES.keys() == SETTINGS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("clip", [0.0001, SETTINGS["clip"].default])
def test_clip_without_privacy_names_plain_clipping(clip: float, caplog: pytest.LogCaptureFixture) -> None:
    plain = p2pfl.simulate(**TINY)
    assert not caplog.messages
    run = p2pfl.simulate(**TINY, clip=clip)
    [message] = caplog.messages
    assert mentions(message, "clip", "max_grad_norm")
    assert list(run.summary["unused_settings"]) == ["clip"]
    assert torch.equal(run.vectors, plain.vectors)


def test_start_refuses_clip_and_names_plain_clipping() -> None:
    with pytest.raises(UsageError, match=naming("--clip", "--max-grad-norm")):
        validate_settings(clip=1.0)


@pytest.mark.slow
def test_command_warns_about_a_flag_with_its_default_value(tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    flags = [text for name, value in TINY.items() for text in (f"--{name}", str(value))]
    simulate = partial(run_command, monkeypatch, capsys, "simulate")
    assert unused_names(simulate(*flags, "--clip", "1", "--out", tmp_path)[1].splitlines()) == ["clip"]
    assert unused_names(simulate("--engine", "scalars", "--lr", "0.5")[1].splitlines()) == ["lr"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{}, {"model": "auto", "rounds": 2}, {"noise": 1.0, "dp_unit": "peer"}])
def test_stored_recipes_get_no_warning(settings: dict[str, Any], files: Path) -> None:
    assert not warned(**TABLE | settings, out="first", references=["alone", "pooled", "fedavg"][: 2 if settings else 3])
    for recipe in Path("first").rglob("recipe.toml"):
        assert not warned(recipe)
    assert not warned(msgspec.structs.asdict(p2pfl.Recipe(**TINY)))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("grid", "settings", "expected"),
    [
        ({"seed": [0, 1]}, {"clip": 1.0, "batched": False}, ["clip", "batched"]),
        ({"optimizer": ["sgd", "adam"]}, {"reset_optimizer": True}, []),
        ({"optimizer": ["sgd", "adam"]}, {"reset_optimizer": True, "shard": "1/2"}, []),
        ({"engine": ["matrix", "event"]}, {"patience": 5.0, "shard": "1/2"}, []),
        ({"algorithm": ["alone", "gossip"]}, {"topology": "star"}, []),
        ({"clip": [0.1, 2.0]}, {}, ["clip"]),
        ({"peers": [2, 10]}, {"participation": 0.9}, []),
        ({"peers": [2, 4]}, {"participation": 0.9}, ["participation"]),
    ],
)
def test_sweep_warns_once_if_no_run_uses_a_setting(grid: Any, settings: Any, expected: Any, tmp_path: Path) -> None:
    for _ in ("new", "reused"):
        messages: list[str] = []
        p2pfl.sweep(TINY, grid, out=tmp_path, workers=1, say=messages.append, **settings)
        assert unused_names(messages) == expected


@pytest.mark.exhaustive
def test_sweep_warns_before_its_first_run(tmp_path: Path) -> None:
    seen: list[object] = []
    p2pfl.sweep(TINY, out=tmp_path, workers=1, say=seen.append, progress=seen.append, clip=0.5)
    assert mentions(seen[0], "clip")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({}, {}, []),
        ({"clip": 0.5, "reset_optimizer": True, "buffers": "mix"}, {}, ["buffers", "clip", "reset_optimizer"]),
        ({"clip": 0.5}, {"noise": 1.0, "dp_unit": "peer"}, []),
        ({"optimizer": torch.optim.Adam, "lr": 0.5, "reset_optimizer": True}, {}, ["lr"]),
        ({"alpha": 0.5, "init_seed": 1, "patience": 5.0}, {}, ["alpha", "init_seed"]),
    ],
)
def test_peer_warns_about_what_the_agreed_recipe_ignores(first: Any, second: Any, expected: Any, caplog: Any) -> None:
    network = p2pfl.LocalNetwork()
    network.add("ann", nn.Linear(2, 2), SAMPLES, rounds=1, **first)
    network.add("bob", nn.Linear(2, 2), SAMPLES, rounds=1, **second)
    network.run()
    assert sorted(unused_names(caplog.messages)) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("settings", "name", "value", "is_used"),
    [
        ({"optimizer": lambda parameters: torch.optim.SGD(parameters, 0.2)}, "lr", 0.5, False),
        ({"optimizer": partial(torch.optim.SGD, lr=0.2)}, "lr", 0.5, False),
        ({"optimizer": partial(torch.optim.SGD, lr=0.2), "prox": 1.0}, "lr", 0.5, True),
        ({"optimizer": lambda parameters, rate: torch.optim.SGD(parameters, rate)}, "lr", 0.5, True),
        ({"optimizer": torch.optim.SGD}, "lr", 0.5, True),
        ({"model": nn.Linear(2, 2)}, "init_seed", 1, False),
        ({"model": lambda: nn.Linear(2, 2)}, "init_seed", 1, True),
        ({"topology": "random-regular:k=2,seed=3", "peers": 6}, "topology_seed", 1, False),
    ],
)
def test_warning_depends_on_the_users_objects(settings: Any, name: str, value: Any, is_used: bool) -> None:
    simulate = partial(p2pfl.simulate, **{"train": SAMPLES, "model": "logistic", "peers": 2, "rounds": 1} | settings)
    run = simulate(**{name: value})
    assert torch.equal(run.vectors, simulate().vectors) != is_used
    assert (name in run.summary.get("unused_settings", ())) != is_used


# The whole catalog


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_files(tmp_path_factory.mktemp("settings"))


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(write_files(tmp_path))
    return tmp_path


def observe(settings: dict[str, Any]) -> tuple[object, list[str]]:
    """Return everything that a run did, apart from real times and echoes of its recipe, and its unused settings.

    The first value is None if the run is refused.
    """
    messages: list[str] = []
    out = Path(mkdtemp(dir=".")) if "keep" in settings else None
    try:
        run = p2pfl.simulate(say=messages.append, out=out, **settings)
    except P2pflError:
        return None, []
    rounds = run.rounds.drop(columns=[name for name in run.rounds if name.endswith("_s") and "simulated" not in name])
    rounds = rounds.drop(columns="distance_before_mixing")  # differs between the mixing paths, even for equal models
    results = [
        np.asarray(run.vectors).tobytes(),
        rounds.to_csv(),
        [run.summary.get(key) for key in ("engine", "facts", "tuned", "personalization", "privacy", "epsilon")],
        [text for text in messages if text.startswith("differential privacy")],
        {name: np.asarray(baseline.vectors).tobytes() for name, baseline in run.references.items()},
        list(run.metrics.columns),
        [] if out is None else [path.name for path in out.glob("models/round-*")],
    ]
    return results, unused_names(messages)


@pytest.fixture(scope="module")
def unchanged() -> dict[str, object]:
    """The results of the runs without a change, by their settings."""
    return {}


def try_change(name: str, context: dict[str, Any], unchanged: dict[str, object]) -> str:
    """Return whether the change of a setting is "refused", "effective", "warned" or "silent" in a context."""
    settings = TABLE | context
    if (key := repr(settings)) not in unchanged:
        unchanged[key] = observe(settings)[0]
    results, unused = observe(settings | {name: CHANGES[name].value})
    if results is None:
        return "refused"
    has_changed = results != unchanged[key]
    assert not (has_changed and name in unused), "the warning is false"
    return "effective" if has_changed else "warned" if name in unused else "silent"


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CHANGES)
def test_setting_has_an_effect_or_gets_a_warning(name: str, folder: Path, unchanged: Any, monkeypatch: Any) -> None:
    monkeypatch.chdir(folder)
    change = CHANGES[name]
    found = {
        label: try_change(name, context, unchanged)
        for label, context in CONTEXTS.items()
        if context.get(name) != change.value
    }
    assert {label for label in found if found[label] == "silent"} <= set(change.dormant_in), found
    if name in LIVE_ONLY:
        assert set(found.values()) == {"warned"}
    elif name not in WITHOUT_RESULT and "effective" not in found.values():
        assert try_change(name, change.needs, unchanged) == "effective"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("context", "name", "value", "is_used"),
    [
        ({"algorithm": "fedavg"}, "mixing", "lazy", False),
        ({"algorithm": "fedavg", "participation": 0.5, "prox": 0.5}, "mixing", "lazy", False),
        ({"algorithm": "fedavg", "weighting": "examples", "prox": 0.5}, "mixing", "lazy", False),
        ({}, "participation", 0.9, False),
        ({}, "participation", 0.8, True),
        ({"algorithm": "fedavg", "fair_baselines": False}, "participation", 0.9, True),
        ({"noise": 1.0, "dp_unit": "peer"}, "batched", False, False),
        ({"algorithm": "pairwise", "engine": "event"}, "batched", False, False),
        ({"prox": 0.5}, "reset_optimizer", True, True),
    ],
)
def test_warning_depends_on_other_settings(context: Any, name: str, value: Any, is_used: bool) -> None:
    settings = TINY | {"peers": 4, "rounds": 2, "steps": 2, "dtype": "float64"} | context

    def results(run: Any) -> torch.Tensor:
        vectors = [each.vectors.flatten() for each in (run, *run.references.values())]
        return torch.cat([*vectors, torch.tensor([run.summary["bytes_sent"]])])

    run = p2pfl.simulate(**settings | {name: value})
    assert torch.allclose(results(run), results(p2pfl.simulate(**settings)), rtol=0, atol=1e-12) != is_used
    assert (name in run.summary.get("unused_settings", ())) != is_used


@pytest.mark.parametrize("name", ["min_peers", "healing"])
def test_live_only_setting_reaches_the_protocol(name: str) -> None:
    rules = build_protocol_rules(NetworkRecipe(**{name: CHANGES[name].value}))
    assert getattr(rules, name) == CHANGES[name].value
