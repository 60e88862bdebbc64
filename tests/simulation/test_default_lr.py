"""Tests that a learning rate which the user has not set trains a table, and that a diverged run fails."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.data.examples import Examples
from p2pfl.errors import TrainingDiverged
from p2pfl.learning.training.default_lr import TableShape, limit_default_lr, table_shape
from p2pfl.recipe.from_settings import build_network_recipe

COLUMNS = 30


def correlated_rows(count=300):
    draw = np.random.default_rng(0)
    level = draw.normal(size=(count, 1))
    rows = pd.DataFrame((level + 0.2 * draw.normal(size=(count, COLUMNS))).round(3)).add_prefix("s")
    return rows.assign(y=(level[:, 0] + 0.2 * draw.normal(size=count)).round(3))


@pytest.fixture
def settings(tmp_path):
    correlated_rows().to_csv(tmp_path / "rows.csv", index=False)
    table = {"data": str(tmp_path / "rows.csv"), "target": "y"}
    return table | {"model": "logistic", "peers": 2, "rounds": 3, "diagnostics": False}


@pytest.mark.parametrize("columns", [1, 10, 1000])
@pytest.mark.parametrize(("optimizer", "gain"), [("sgd", 1), ("sgd:momentum=0.9", 10)])
def test_rate_is_stable_for_perfectly_correlated_columns(columns, optimizer, gain):
    hessian = 2 * np.ones((columns, columns))  # of the squared error
    lr = limit_default_lr(build_network_recipe({"optimizer": optimizer}), TableShape(columns, is_regression=True))
    assert 0 < gain * lr * np.linalg.eigvalsh(hessian).max() < 2


@pytest.mark.parametrize(("given", "lr"), [({}, 0.1), ({"optimizer": "adam"}, 0.001), ({"epsilon": 4.0}, 1.0)])
def test_classes_in_a_narrow_table_keep_the_default(given, lr):
    assert limit_default_lr(build_network_recipe(given), TableShape(30, is_regression=False)) == lr


def test_rate_suits_normalized_embeddings_unless_they_are_private():
    def rate(scale, **given):
        rows = Examples(torch.full((8, 400), scale), torch.zeros(8, 1))
        return limit_default_lr(build_network_recipe(given), table_shape(rows))

    assert rate(1.0) < 1 / 400
    assert 0.02 <= rate(0.05) <= 0.1  # rows of norm 1
    assert rate(0.05, epsilon=4.0) == rate(1.0, epsilon=4.0)


def test_default_rate_fits_correlated_columns_and_is_stored(settings, tmp_path):
    lines = []
    run = p2pfl.simulate(**settings, out=tmp_path / "run", say=lines.append)
    new = correlated_rows(500)[300:]
    errors = p2pfl.load_model(tmp_path / "run/models/mean.safetensors").predict(new.drop(columns="y")) - new["y"]
    assert (errors**2).mean() < 0.15 * new["y"].var()
    assert p2pfl.load_run(tmp_path / "run").recipe.lr == run.recipe.lr < 1 / COLUMNS
    assert sum(f"{run.recipe.lr:g}" in line for line in lines) == 1


def test_stated_rate_is_kept_and_its_finite_divergence_fails(settings, tmp_path):
    with pytest.raises(TrainingDiverged, match="diverged"):
        p2pfl.simulate(**settings, lr=0.1, out=tmp_path / "run")
    run = p2pfl.load_run(tmp_path / "run")
    assert np.isfinite(run.metrics["test_loss"]).all()
    assert (run.recipe.lr, run.outcome.end, run.outcome.rounds) == (0.1, "diverged", 3)
    assert not list(tmp_path.glob("run/models/*"))


def train_live(out, **given):
    rows = torch.tensor(correlated_rows().to_numpy(), dtype=torch.float32)
    network = p2pfl.LocalNetwork(out=out, **given)
    for name, part in zip("ab", rows.chunk(2), strict=True):
        network.add(name, nn.Linear(COLUMNS, 1), (part[:, :-1], part[:, -1:]), (rows[:, :-1], rows[:, -1:]))
    return network.run(3)


def test_live_peers_get_the_rate_of_their_simulation(settings, tmp_path):
    simulated = p2pfl.simulate(**settings | {"rounds": 1})
    for result in train_live(tmp_path / "live").values():
        assert result.settings["lr"] == simulated.recipe.lr
        assert result.loss < 0.15


@pytest.mark.slow
@pytest.mark.parametrize("common_model", [False, True])
def test_live_peers_save_no_diverged_model(common_model, tmp_path):
    with pytest.raises(TrainingDiverged, match="final model"):
        train_live(tmp_path, lr=0.1, common_model=common_model)
    assert not list(tmp_path.glob("**/models/*.safetensors"))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["recipe", "file"])
def test_rate_of_a_recipe_is_kept(form, settings, tmp_path):
    file = tmp_path / "recipe.toml"
    file.write_text("lr = 0.1\n", encoding="utf-8")
    with pytest.raises(TrainingDiverged):
        p2pfl.simulate(p2pfl.Recipe(lr=0.1) if form == "recipe" else file, **settings)


@pytest.mark.slow
def test_high_loss_of_unscaled_targets_is_no_divergence():
    x = torch.linspace(-1, 1, 64)[:, None]
    run = p2pfl.simulate(train=(x, 1000 * x), test=(x, 1000 * x), model=nn.Linear(1, 1), peers=2, rounds=1, lr=0.001)
    assert run.outcome.end == "completed"
    assert run.outcome.mean("loss") > 1e5


@pytest.mark.slow
def test_site_with_smaller_targets_saves_the_common_model(tmp_path):
    x = torch.linspace(-1, 1, 64)[:, None]
    network = p2pfl.LocalNetwork(out=tmp_path)
    network.add("a", nn.Linear(1, 1), (x, x), (x, x))
    network.add("b", nn.Linear(1, 1), (x, x + 12), (x, x + 12))
    result = network.run(40)["a"]
    assert result.loss > 20
    assert result.file.is_file()


class GaussianOutput(nn.Linear):
    """Has a standard deviation, which its loss rejects if all weights are 0."""

    def __init__(self):
        super().__init__(1, 1)
        self.std = nn.Parameter(torch.ones(1))

    def forward(self, x):
        return torch.cat([super().forward(x), self.std.expand(len(x), 1)], 1)


def gaussian_loss(outputs, targets):
    return -torch.distributions.Normal(outputs[:, :1], outputs[:, 1:]).log_prob(targets).mean()


class TrainingOnly(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def forward(self, x):
        assert self.training
        return super().forward(x)


@pytest.mark.slow
@pytest.mark.parametrize(("module", "loss"), [(GaussianOutput, gaussian_loss), (TrainingOnly, None)])
def test_model_with_a_high_loss_is_saved_if_it_cannot_be_checked(module, loss, tmp_path):
    network = p2pfl.LocalNetwork(out=tmp_path, lr=1e-5)
    for name, x in zip("ab", torch.linspace(-1, 1, 64)[:, None].chunk(2), strict=True):
        network.add(name, module(), (x, 100 * x), loss=loss)
    for result in network.run(1).values():
        assert result.history[-1].train_loss > 100
        assert result.file.is_file()


@pytest.mark.slow
def test_resumed_run_keeps_the_values_that_it_started_with(settings, tmp_path):
    p2pfl.simulate(**settings, lr=0.003, fair_baselines=False, out=tmp_path / "run")
    resumed = p2pfl.simulate(**settings | {"rounds": 4}, out=tmp_path / "run", resume=True)
    assert (resumed.recipe.lr, resumed.recipe.fair_baselines, resumed.outcome.rounds) == (0.003, False, 4)


@pytest.mark.slow
def test_sweep_tells_a_stated_rate_from_the_lowered_default(settings, tmp_path):
    options = {"out": tmp_path / "sweep", "workers": 1, "say": print}
    first = p2pfl.sweep(settings, **options)
    assert first["error"].isna().all()
    stated = p2pfl.sweep(settings, {"lr": [0.1]}, **options)
    assert p2pfl.load_run(stated["folder"][0]).outcome.end == "diverged"
    table = pd.read_csv(tmp_path / "sweep/results.csv")
    assert table["lr"].tolist() == [p2pfl.load_run(first["folder"][0]).recipe.lr, 0.1]
    assert p2pfl.sweep(settings, **options)["wall_s"].tolist() == first["wall_s"].tolist()


@pytest.mark.slow
def test_sweep_of_an_earlier_release_keeps_its_runs_and_its_defaults(settings, tmp_path):
    settings |= {"steps": 1, "rounds": 1, "model": "mlp:hidden=4"}
    options = {"out": tmp_path / "sweep", "workers": 1, "references": ["pooled"], "say": print}
    stored = p2pfl.sweep(settings, {"seed": [0]}, lr=0.1, fair_baselines=False, **options)
    plan = json.loads((tmp_path / "sweep/plan.json").read_bytes())
    del plan["has_current_defaults"]
    (tmp_path / "sweep/plan.json").write_text(json.dumps(plan), encoding="utf-8")
    for seeds in ([0, 1], [0, 1, 2]):
        frame = p2pfl.sweep(settings, {"seed": seeds}, **options)
        assert (frame["folder"][0], frame["wall_s"][0]) == (stored["folder"][0], stored["wall_s"][0])
        recipe = p2pfl.load_run(frame["folder"][seeds[-1]]).recipe
        assert (recipe.lr, recipe.fair_baselines) == (0.1, False)


@pytest.mark.slow
def test_private_table_gets_a_clipping_norm_that_keeps_the_mean_risk(tmp_path):
    draw = np.random.default_rng(0)
    rows = pd.DataFrame(draw.normal(size=(4000, 3)).round(2), columns=[*"abc"])
    is_ill = draw.random(4000) < 1 / (1 + np.exp(2.8 - 0.8 * rows.a))
    rows.assign(ill=np.where(is_ill, "yes", "no")).to_csv(tmp_path / "rows.csv", index=False)
    settings = {"data": str(tmp_path / "rows.csv"), "target": "ill", "peers": 2, "noise": 1.0, "seed": 1}
    p2pfl.simulate(out=tmp_path / "run", rounds=8, **settings)
    risks = p2pfl.load_model(tmp_path / "run" / "models" / "mean.safetensors").predict_proba(rows)[:, 1]
    assert risks.mean() == pytest.approx(is_ill.mean(), rel=0.25)
    assert p2pfl.simulate(clip=1.0, rounds=1, **settings).recipe.clip == 1
