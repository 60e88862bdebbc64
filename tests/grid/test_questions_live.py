"""Tests in which owner nodes run as processes and answer a scientist who has no data."""

import json
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import UsageError
from p2pfl.fits.requests.request import FitError
from tests.support.live import LOOPBACK, TIMEOUT_S, Live
from tests.support.messages import mentions, naming

OWNERS = {"ann": 40, "ben": 55, "cleo": 70, "dora": 90}  # number of rows per owner
POLICY = 'recipes = ["statistics", "fits"]\nwho = ["members"]\nmin_samples = 30\n'


def rows(name: str) -> np.ndarray:
    """Return an owner's data with shape [rows, 2]: the age, and whether the patient is ill."""
    rng = np.random.default_rng(OWNERS[name])
    return np.stack([rng.integers(18, 100, OWNERS[name]), rng.integers(0, 2, OWNERS[name])], axis=1)


@pytest.mark.exhaustive
@pytest.mark.waits(10)
def test_three_owners_answer_and_locked_owner_is_excluded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    policy_file = tmp_path / "policy.toml"
    policy_file.write_text(POLICY)
    with ExitStack() as stack:
        scientist = stack.enter_context(Live(tmp_path / "scientist"))
        machines = {name: stack.enter_context(Live(tmp_path / name, scientist)) for name in OWNERS}
        published = []
        for name, live in machines.items():
            path = live.folder / "patients.csv"
            path.write_text("\n".join(["age,ill", *(f"{age},{ill}" for age, ill in rows(name))]))
            policy = "locked" if name == "dora" else str(policy_file)
            published.append(
                live.command(name, "dataset", "add", "patients", str(path), "--target", "ill", "--policy", policy)
            )
        assert [process.wait_for_exit() for process in published] == [0] * 4, published[0].output_tail()
        for name, live in machines.items():
            live.command(name, "serve", "--name", name, "--network", live.network, "--interface", LOOPBACK)

        monkeypatch.setenv("P2PFL_HOME", str(scientist.home))
        with p2pfl.connect(scientist.network, name="sofia", interface=LOOPBACK) as network:
            node = network.node
            assert network.run_coroutine(lambda: node.wait_until(lambda: len(node.table.datasets) == 4, TIMEOUT_S))
            datasets = network.search("#patients")
            answer = datasets.ask("age", "ill", bins={"age": (0, 100, 5)})
            ages, ill = np.concatenate([rows(name) for name in ("ann", "ben", "cleo")]).T
            assert (answer.count, answer.owners) == (165, ("ann", "ben", "cleo"))
            assert list(answer.without) == ["dora"]
            assert mentions(answer.without["dora"], "permits no requests")
            age = answer.columns["age"]
            assert (age.sum, age.mean) == (ages.sum(), ages.sum() / 165)
            assert age.std == pytest.approx(ages.std(), rel=1e-14)
            assert age.histogram == tuple(np.histogram(ages, age.edges)[0])
            assert answer.columns["ill"].values == {"0": 165 - ill.sum(), "1": ill.sum()}

            fit = datasets.fit("linear", "Age ~ ill")
            assert (fit.rows, fit.owners, list(fit.without)) == (165, ("ann", "ben", "cleo"), ["dora"])
            healthy_mean, ill_mean = ages[ill == 0].mean(), ages[ill == 1].mean()
            assert list(fit.table["coefficient"]) == pytest.approx([healthy_mean, ill_mean - healthy_mean], rel=1e-10)
            with pytest.raises(FitError, match=naming("fewer than 10 rows", "age > 96")):
                datasets.fit("logistic", "ill ~ I(age > 96)")

            plan = {"title": "Age", "analysis": [{"name": "age", "method": "linear", "formula": "age ~ ill"}]}
            assert datasets.check_study(plan) == {}
            path = machines["ann"].folder / "patients.csv"
            path.write_text(
                path.read_text(encoding="utf-8").replace(f"\n{ages[0]},", f"\n{ages[0] + 1},", 1), encoding="utf-8"
            )
            assert machines["ann"].command("ann", "dataset", "update", "patients").wait_for_exit() == 0
            assert network.run_coroutine(
                lambda: node.wait_until(lambda: any(c.amendments for c in node.table.datasets), TIMEOUT_S)
            )
            study = network.search("#patients").study(plan)
            assert 110 <= study["age"].rows <= 155
            assert mentions(study.methods, "ann had been amended", "withheld", "one intercept per site")
            assert network.search("#patients").ask("ill").columns["ill"] == answer.columns["ill"]
            with pytest.raises(UsageError, match=naming("'age'", "changed")):
                network.search("#patients").mean("age")

        log_command = machines["ben"].command("ben", "log", "--json")
        assert log_command.wait_for_exit() == 0, log_command.output_tail()
        log = json.loads("\n".join(log_command.out))
        assert log["runs"] == []  # no model was trained
        # On a busy machine, an aborted attempt may repeat an entry.
        assert {
            (entry["what"], entry["columns"], entry["samples"], entry["summed"])
            for entry in log["releases"]
            if entry["request"]
        } == {
            ("totals", "age, ill", 55, 3),
            ("totals", "age", 55, 3),
            ("totals", "ill", 55, 3),
            ("totals", "the linear regression Age ~ ill", 55, 3),
            ("totals", "the logistic regression ill ~ I(age > 96)", 55, 3),
            ("totals", "the linear regression age ~ ill", 55, 3),
        }


@pytest.mark.exhaustive
@pytest.mark.waits(10)
def test_query_and_fit_count_the_same_categories(live: Live, monkeypatch: pytest.MonkeyPatch) -> None:
    """A difference would show the few patients of an owner that has not declared their arm, or spells it otherwise."""
    with ExitStack() as stack:
        for name, declared, count in (("ann", "a,b", 3), ("ben", "a,b,c", 40), ("cleo", "a,b,C", 5)):
            owner = stack.enter_context(Live(live.folder / name, live))
            arms = ["a", "b"] * 60 + ["c"] * count + ["secret"] * 4
            path = owner.folder / "trial.csv"
            lines = [f"{20 + row % 47},{arm}" for row, arm in enumerate(arms)]
            path.write_text("\n".join(["age,arm", *lines]), encoding="utf-8")
            options = ["--column", f"arm={declared}", "--policy", "fits"]
            adding = owner.command(name, "dataset", "add", "trial", str(path), *options)
            assert adding.wait_for_exit() == 0, adding.output_tail()
            owner.command(name, "serve", "--name", name, "--network", live.network, "--interface", LOOPBACK)
        monkeypatch.setenv("P2PFL_HOME", str(live.home))
        network = stack.enter_context(p2pfl.connect(live.network, name="sofia", interface=LOOPBACK))
        assert network.run_coroutine(
            lambda: network.node.wait_until(lambda: len(network.node.table.datasets) == 3, TIMEOUT_S)
        )
        datasets = network.search("#trial")
        expected = {"a": 180, "b": 180, "c": 48, "others": 12}
        counts = datasets.ask("arm").columns["arm"].values
        assert {value.lower(): count for value, count in counts.items()} == expected
        table = datasets.fit("baseline", "~ arm").table.query("variable == 'arm'")
        assert table.set_index("level")["count"].rename(str.lower).to_dict() == expected
