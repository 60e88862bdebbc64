"""Tests the diagnosis of a run, and runs the commands that it suggests."""

import json
import shutil

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl import diagnose
from p2pfl.analysis.diagnosis.headline import shareable_lines
from p2pfl.analysis.loading.find import find_runs
from p2pfl.errors import TrainingError
from tests.support.clients import write_site_files
from tests.support.commands import run_command
from tests.support.live_folders import write_live_run
from tests.support.messages import mentions
from tests.support.shell import split_command

DIGITS = {"data": "digits", "model": "logistic", "peers": 4, "topology": "complete", "rounds": 5, "steps": 3}


def simulate(folder, **settings):
    return p2pfl.simulate(DIGITS | {"diagnostics": False, "workers": 1} | settings, out=folder, say=lambda text: None)


@pytest.fixture
def paste(monkeypatch, capsys, tmp_path):
    """A function that runs a printed command, and returns its summary."""
    monkeypatch.chdir(tmp_path)

    def run(command):
        status, out, err = run_command(monkeypatch, capsys, *split_command(command)[1:], "--json")
        assert status == 0, err
        return json.loads(out)

    return run


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("settings", "cause", "changed"),
    [
        ({"topology": "ring", "peers": 8, "alpha": 0.1, "lr": 1.0, "steps": 10}, "disagreement", "topology"),
        ({"peers": 8, "alpha": 0.1, "rounds": 15, "compressor": "top-k:fraction=.1"}, "disagreement", "compressor"),
        ({"lr": 1e-4}, "learning rate", "lr"),
        ({"lr": 1e-7}, "learning rate", "lr"),
        ({"model": "mlp:hidden=32-16", "lr": 30.0}, "learning rate", "lr"),
        ({}, "rounds", "rounds"),
        ({"lr_schedule": "steps:every=5", "rounds": 20, "steps": 1}, "learning rate", "lr_schedule"),
        ({"attack": "gaussian", "peers": 6, "rounds": 20}, "attackers", "robust"),
        ({"attack": "gaussian", "peers": 6, "rounds": 20, "topology": "ring"}, "attackers", "robust"),
        ({"topology": "graph:edges=0-1/2-3", "alpha": 0.1, "rounds": 10}, "disagreement", "topology"),
    ],
)
def test_suggested_command_raises_the_accuracy(settings, cause, changed, tmp_path, paste):
    run = simulate(tmp_path / "my run", **settings)
    diagnosis = diagnose(p2pfl.load_run(run.folder))
    assert (diagnosis.limit.cause, list(diagnosis.limit.settings)) == (cause, [changed])
    assert diagnosis.lines[-1].strip() == diagnosis.limit.command
    assert len(diagnosis.lines) <= 6
    assert diagnose(run) == diagnosis
    assert paste(diagnosis.limit.command)["accuracy"]["mean"] > run.summary["accuracy"]["mean"] + 0.03


def diagnose_quadratic(**settings):
    """Diagnose a problem with curvature 1, on which a step multiplies the distance to the optimum by 1 - lr."""
    defaults = {"data": "quadratic", "peers": 4, "topology": "complete", "steps": 1, "batch_size": 100, "rounds": 20}
    return diagnose(p2pfl.simulate(defaults | settings, workers=1))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("settings", "state", "change"),
    [
        ({"lr": 0.05, "lr_schedule": "steps:every=6,factor=.01"}, "not learning", {"lr_schedule": "constant"}),
        ({"lr": 1e-5}, "not learning", {"lr": 0.1}),
        ({"lr": 1e-9}, "not learning", {"lr": 0.1}),
        ({"lr": 0.08, "lr_schedule": "cosine"}, "still improving", {"rounds": 60}),
        ({"lr": 0.5, "lr_schedule": "cosine", "rounds": 60}, "converged", None),
        ({"lr": 0.5, "lr_schedule": "steps:every=10"}, "still improving", {"rounds": 60}),  # by 0.95² per round
        ({"lr": 0.3, "batch_size": 1}, "converged", {"lr_schedule": "cosine"}),
    ],
)
def test_state_follows_from_the_schedule_and_the_known_optimum(settings, state, change):
    diagnosis = diagnose_quadratic(**settings)
    assert (diagnosis.state, diagnosis.limit and diagnosis.limit.settings) == (state, change)


@pytest.mark.exhaustive
def test_plateau_before_a_scheduled_step_has_not_converged():
    settings = {"topology": "ring", "peers": 8, "lr": 0.5}  # the peers' drift shrinks with the learning rate
    assert diagnose_quadratic(**settings).state == "converged"
    before = diagnose_quadratic(**settings, lr_schedule="steps:every=25")
    assert before.state == "too short to tell"
    assert mentions(before.lines[0], "round 26")
    assert mentions(diagnose_quadratic(**settings, lr_schedule="milestones:at=25,warmup=1").lines[0], "round 26")
    assert diagnose_quadratic(**settings, lr_schedule="steps:every=25", rounds=60).score < before.score - 0.1


@pytest.mark.exhaustive
def test_floor_above_the_untrained_model_is_blamed_on_the_learning_rate():
    settings = {"data": "quadratic:noise=5", "topology": "ring", "peers": 8, "batch_size": 1, "rounds": 40}
    untrained = diagnose_quadratic(**settings, lr=1e-12).score
    diagnosis = diagnose_quadratic(**settings, lr=0.5)
    assert diagnosis.score > untrained
    assert mentions(diagnosis.lines[0], "worse than the untrained model")
    assert diagnose_quadratic(**settings, **diagnosis.limit.settings).score < untrained


@pytest.mark.exhaustive
def test_short_run_at_its_noise_floor_has_converged():
    assert diagnose_quadratic(peers=8, lr=0.3, rounds=13, batch_size=32).state == "converged"


@pytest.mark.exhaustive
@pytest.mark.parametrize(("every", "last_lr"), [(20, None), (10, "0.01")])
def test_schedule_is_blamed_only_for_the_steps_that_it_has_taken(every, last_lr, tmp_path):
    limit = diagnose(simulate(tmp_path, lr_schedule=f"steps:every={every}", rounds=20, steps=5)).limit
    if last_lr is None:
        assert limit.cause == "rounds"
    else:
        assert mentions(limit.evidence, f"from 0.1 to {last_lr} ")


@pytest.mark.exhaustive
def test_custom_schedule_is_not_called_converged():
    assert diagnose_quadratic(lr_schedule=lambda round: 1.0 if round < 3 else 1e-6).state == "too short to tell"


@pytest.mark.exhaustive
def test_private_run_that_gets_worse_keeps_its_privacy_and_lowers_its_rate(tmp_path, paste):
    run = simulate(tmp_path / "run", noise=5.0, lr=3.0, batch_size=8, rounds=20)
    limit = diagnose(run).limit
    assert (limit.cause, list(limit.settings)) == ("privacy noise", ["lr"])
    assert paste(limit.command)["loss"]["mean"] < run.summary["loss"]["mean"] / 2


@pytest.mark.exhaustive
def test_run_without_a_test_set_is_judged_on_all_training_data():
    settings = {"model": "logistic", "peers": 4, "alpha": 0.1, "rounds": 100, "steps": 10}
    run = p2pfl.simulate(settings, train=p2pfl.load_data("digits").train)
    assert mentions(diagnose(run).lines[0], "training objective")


@pytest.mark.exhaustive
def test_suggested_command_shortens_a_run_on_slow_links(tmp_path, paste):
    run = simulate(tmp_path / "slow", bandwidth="0.002")
    limit = diagnose(p2pfl.load_run(run.folder)).limit
    assert (limit.cause, limit.promise) == ("network time", "time")
    assert paste(limit.command)["simulated_s"] < run.summary["simulated_s"] / 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{"latency": "1"}, {"step_s": "lognormal:median=.1,sigma=2"}])
def test_compression_is_not_suggested_for_latency_or_slow_machines(settings, tmp_path):
    limit = diagnose(p2pfl.load_run(simulate(tmp_path / "run", **settings).folder)).limit
    assert limit is None or "compressor" not in limit.settings


@pytest.mark.slow
def test_run_that_diverges_in_its_first_round_is_analyzed(tmp_path, paste):
    with pytest.raises(TrainingError):
        simulate(tmp_path / "run", data="quadratic", model="point", lr=1e6, steps=30)
    diagnosis = paste("p2pfl analyze run --html run.html")["diagnosis"]
    assert "Diverged" in (tmp_path / "run.html").read_text(encoding="utf-8")
    assert (diagnosis["state"], diagnosis["score"]) == ("diverged", None)
    assert paste(diagnosis["limit"]["command"])["error"] is None


@pytest.mark.exhaustive
def test_stopped_run_is_resumed(tmp_path, paste):
    rounds = []
    p2pfl.simulate(DIGITS, rounds=9, out=tmp_path / "run", progress=rounds.append, stopped=lambda: len(rounds) >= 4)
    diagnosis = diagnose(p2pfl.load_run(tmp_path / "run"))
    assert mentions(diagnosis.lines[0], "stopped", "of its 9 rounds")
    assert paste(diagnosis.limit.command)["rounds"] == 9


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "objects",
    [
        {"model": nn.Sequential(nn.Flatten(), nn.Linear(64, 10))},
        {"loss": lambda outputs, targets: nn.functional.cross_entropy(outputs, targets)},
        {"optimizer": lambda parameters, lr: torch.optim.SGD(parameters, lr)},
    ],
)
def test_run_with_python_objects_gets_settings_instead_of_a_command(objects, tmp_path):
    settings = {name: value for name, value in DIGITS.items() if name not in objects}
    diagnosis = diagnose(p2pfl.simulate(settings, out=tmp_path, **objects))
    assert (diagnosis.limit.command, diagnosis.limit.settings) == (None, {"rounds": 15})
    assert "rounds = 15" in diagnosis.lines[-1]


@pytest.mark.exhaustive
def test_no_command_is_suggested_where_the_data_file_is_missing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.csv").write_text("x,y\n" + "".join(f"{i / 7},{i / 3}\n" for i in range(200)), encoding="utf-8")
    run = simulate(tmp_path / "run", data="rows.csv", target="y", lr=0.06, steps=1)
    assert diagnose(run).limit.command
    shutil.move("rows.csv", "moved.csv")
    assert diagnose(run).limit.command is None


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings", [{"noise": 1.0, "lr": 0.1, "batch_size": 32}, {"attack": "sign-flip", "robust": "median"}]
)
def test_private_or_defended_run_is_not_told_to_train_differently(settings, tmp_path):
    assert diagnose(simulate(tmp_path, **settings)).limit is None


def test_converged_run_is_described_by_its_best_round():
    run = p2pfl.simulate(DIGITS | {"peers": 2, "optimizer": "adam", "lr": 0.5, "rounds": 60, "stop_after": 1})
    best = run.summary["best"]["round"]
    assert best < run.summary["rounds"]
    assert mentions(str(diagnose(run)).splitlines()[0], f"Converged at round {best}")


@pytest.mark.exhaustive
def test_result_is_the_best_round_beside_the_baselines(tmp_path):
    settings = DIGITS | {"model": "mlp:hidden=16", "optimizer": "adam", "lr": 0.2, "rounds": 100, "stop_after": 1}
    run = p2pfl.simulate(settings, out=tmp_path, references=["alone"])
    diagnosis, best = diagnose(run), run.summary["best"]["round"]
    assert (diagnosis.state, diagnosis.converged_round) == ("converged", best)
    test = p2pfl.load_data("digits").test
    inputs, targets = test.batch(torch.arange(len(test)))[:2]
    assert diagnosis.score == pytest.approx((run.model(0)(inputs).argmax(1) == targets).float().mean().item())
    assert mentions(str(diagnosis), f"round {best}", f"alone {100 * run.summary['alone']['mean']:.1f} %")


def test_joiner_with_a_harder_test_set_does_not_hide_progress(tmp_path):
    folders = write_live_run(tmp_path, present={"bob": [5], "carol": [5]})
    for folder in folders[1:]:  # alice gains ten points per round, and the joiners start at a tenth
        table = p2pfl.load_run(folder).metrics.assign(test_accuracy=0.1, test_loss=50.0)
        table.to_csv(folder / "metrics.csv", index=False)
    diagnosis = diagnose(*find_runs(folders))
    assert diagnosis.state == "still improving"
    assert mentions(diagnosis.lines[0], "alice", "40.0 %", "60.0 %")


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_model_that_beats_a_constant_at_one_site_has_learned(order, tmp_path):
    folders = write_live_run(tmp_path)
    for folder, comparison in zip(folders, ("no clear difference", "worse", "better"), strict=True):
        run = p2pfl.load_run(folder)
        run.summary["verdict"]["versus_trivial"] = {"outcome": comparison}
        run.summary["verdict"]["versus_alone"] = {"outcome": comparison}
        (folder / "summary.json").write_text(json.dumps(run.summary), encoding="utf-8")
        flat = run.metrics.assign(test_accuracy=0.7, test_loss=0.5, train_loss=0.5)  # only the verdicts decide
        flat.to_csv(folder / "metrics.csv", index=False)
    assert diagnose(*find_runs(folders[::order])).state == "converged"
    assert mentions(str(diagnose(*find_runs(folders[::order]))), "clearly better at 1", "clearly worse at 1")
    assert diagnose(p2pfl.load_run(folders[0])).state == "not learning"


@pytest.mark.exhaustive
def test_class_weights_on_a_rare_class_are_not_called_not_learning(tmp_path):
    inputs = torch.randn(4000, 3, generator=torch.Generator().manual_seed(0))
    targets = (inputs[:, 0] + inputs[:, 2] > 2.5).long()  # the model does not see the last column
    train, test = (inputs[:3000, :2], targets[:3000]), (inputs[3000:, :2], targets[3000:])
    run = p2pfl.simulate(train=train, test=test, model="logistic", class_weight="balanced", peers=3, rounds=20)
    rate = targets[3000:].double().mean()
    assert run.summary["trivial_loss"] == pytest.approx(torch.distributions.Bernoulli(rate).entropy().item())
    assert run.summary["loss"]["mean"] > run.summary["trivial_loss"]
    assert "constant prediction" not in str(diagnose(run))


@pytest.mark.exhaustive
def test_clients_from_files_are_repeated_by_the_command(tmp_path, paste):
    sites = write_site_files(tmp_path / "sites")
    run = p2pfl.simulate(clients=str(sites), target="outcome", rounds=3, steps=1, out=tmp_path / "run")
    assert paste(diagnose(run).limit.command)["peers"] == run.summary["peers"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shortfall", "flags"),
    [("slow", ["--wait-for-all"]), ("late", ["--wait-for-all"]), ("absent", ["--min-peers", "3"])],
)
def test_site_that_hardly_took_part_is_the_first_limit(shortfall, flags, tmp_path):
    counts = {"rounds": 2, "steps": 4, "planned_steps": 30, "averages": 1, "expected_averages": 12}
    participation = {"alice": {}, "bob": counts | {"shortfall": shortfall}, "carol": {}}
    folder = write_live_run(tmp_path, summary={"participation": participation})[0]
    (folder / "arguments.json").write_text('{"data": ["--data", "my rows.csv"]}', encoding="utf-8")
    limit = diagnose(p2pfl.load_run(folder)).limit
    assert limit.cause == "participation"
    assert limit.evidence.startswith("bob ")
    assert split_command(limit.command) == ["p2pfl", "start", "--data", "my rows.csv", *flags]
    shared = "\n".join(shareable_lines(p2pfl.load_run(folder)))
    assert limit.evidence in shared
    assert "rows.csv" not in shared


@pytest.mark.exhaustive
def test_live_peers_continue_with_their_suggested_commands(live):
    flags = ("--data", "digits", "--model", "logistic", "--rounds", "4", "--steps", "3", "--no-page")
    for peer in [live.start(name, *flags, "--part", part) for name, part in (("alice", "1/2"), ("bob", "2/2"))]:
        assert peer.wait_for_exit() == 0
    before = {name: diagnose(p2pfl.load_run(live.folder / name)) for name in ("alice", "bob")}
    for peer in [live.command(name, *split_command(each.limit.command)[1:]) for name, each in before.items()]:
        assert peer.wait_for_exit() == 0
    after = p2pfl.load_run(live.folder / "alice").outcome
    assert after.rounds == 12
    assert after.mean("accuracy") > before["alice"].score
