"""Tests for quadratic datasets with Hessians: exact optima regardless of noise, and validation of .npz files."""

import pickle
from pathlib import Path

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.data.sources.hessians import PeerQuadratics, read_quadratics
from p2pfl.data.sources.load import load_data
from p2pfl.data.sources.quadratic import QuadraticOptions, exact_objective, loss_for_dataset, make_quadratic_dataset
from p2pfl.errors import DataError
from p2pfl.learning.training.learner_builder import LearnerBuilder
from p2pfl.recipe.recipe import NetworkRecipe
from tests.support.messages import mentions, naming

TWO_PEERS = PeerQuadratics(
    np.array([[[1.0, 0.0], [0.0, 3.0]], [[3.0, 0.0], [0.0, 1.0]]]), np.array([[0.0, 0.0], [4.0, 8.0]])
)


def save_quadratics(path: Path, **arrays: object) -> str:
    np.savez(path / "functions.npz", **arrays)
    return f"quadratic:file={path / 'functions.npz'}"


def gradient(name: str, x: list[float], targets: torch.Tensor) -> list[float]:
    point = torch.tensor(x, dtype=torch.float64, requires_grad=True)
    loss_for_dataset(name)(point.expand(len(targets), -1), targets).backward()
    return point.grad.tolist()


def test_optimum_weights_each_minimum_by_its_hessian():
    objective = TWO_PEERS.objective
    assert objective.optimum.tolist() == pytest.approx([3.0, 2.0])
    assert objective.hessian.tolist() == [[2.0, 0.0], [0.0, 2.0]]
    assert objective.lowest == pytest.approx(0.5 * (9 + 12 + 3 + 36) / 2)


def test_eigenvalues_are_log_spaced_by_condition_number():
    data = make_quadratic_dataset(QuadraticOptions(dim=3, groups=2, condition=100))
    values = np.linalg.eigvalsh(exact_objective(data, np.arange(200)).hessian)
    assert values == pytest.approx([0.01, 0.1, 1.0])


def test_heterogeneous_hessians_stay_within_eigenvalue_bounds():
    data = make_quadratic_dataset(QuadraticOptions(dim=3, groups=5, condition=100, hessian_heterogeneity=1))
    values = np.linalg.eigvalsh(exact_objective(data, np.arange(500)).hessian)
    assert 0.01 < values[0] < values[-1] < 1
    assert "hessian_heterogeneity=1" in data.name


def test_noise_changes_sample_gradients_but_not_their_mean():
    name = "quadratic:dim=4,groups=2,samples=1000,condition=10,noise=3"
    data = load_data(name, part=(2, 2))
    noiseless = load_data(name.replace("noise=3", "noise=0"), part=(2, 2))
    x = [1.0, 2.0, 3.0, 4.0]
    exact = gradient(name, x, noiseless.train.targets[:1])
    assert gradient(name, x, data.train.targets) == pytest.approx(exact, abs=1e-12)
    assert data.train.targets[:, 1:].std() == pytest.approx(3, rel=0.05)


def test_test_loss_equals_global_objective():
    name = "quadratic:dim=3,groups=4,samples=6,condition=10,hessian_heterogeneity=0.5"
    data = load_data(name)
    objective = exact_objective(data, np.arange(24))
    x = torch.tensor([0.3, -1.0, 2.0], dtype=torch.float64)
    test_loss = float(loss_for_dataset(name)(x.expand(1, 3), data.test.targets))
    assert test_loss == pytest.approx(objective.lowest + objective.excess(x.numpy()))
    assert test_loss == pytest.approx(float(loss_for_dataset(name)(x.expand(24, 3), data.train.targets)))


def test_exact_objective_is_unknown_for_sample_subset():
    assert (
        exact_objective(make_quadratic_dataset(QuadraticOptions(groups=2, samples=4, condition=2)), np.arange(7))
        is None
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["event", "matrix"])
def test_simulation_reaches_exact_optimum_of_file(engine: str, tmp_path: Path):
    data = save_quadratics(tmp_path, A=TWO_PEERS.hessians, b=np.array([[0.0, 0.0], [12.0, 8.0]]))
    settings = {"peers": 2, "topology": "complete", "rounds": 60, "steps": 1, "lr": 0.3, "dtype": "float64"}
    run = p2pfl.simulate(data=data, engine=engine, **settings)
    assert run.problem.objective.optimum.tolist() == pytest.approx([3.0, 2.0])
    assert run.problem.objective.excess(run.mean_vector.numpy()) < 1e-20
    assert run.summary["loss"]["mean"] == pytest.approx(run.summary["optimum"])


def test_live_learner_steps_along_local_gradient():
    name = "quadratic:dim=3,groups=1,samples=4,condition=10"
    learner = LearnerBuilder(data=name, part=(1, 1))(NetworkRecipe(model="point", lr=0.5, batch_size=4))
    learner.train(0, None, lambda: False)
    vector = torch.empty(3)
    learner.parameters(vector)
    at_zero = exact_objective(load_data(name), np.arange(4)).gradient(np.zeros(3))
    assert vector.tolist() == pytest.approx((-0.5 * at_zero).tolist(), rel=1e-5)


def test_loss_is_picklable():
    name = "quadratic:dim=2,groups=3,samples=2,condition=4,hessian_heterogeneity=1"
    targets = load_data(name).train.targets
    original, unpickled = loss_for_dataset(name), pickle.loads(pickle.dumps(loss_for_dataset(name)))
    assert original(torch.ones(6, 2), targets) == unpickled(torch.ones(6, 2), targets)


def test_single_hessian_is_shared_by_all_peers(tmp_path: Path):
    save_quadratics(tmp_path, A=np.diag([1.0, 4.0]), b=np.array([[1.0, 4.0], [3.0, 4.0], [2.0, 4.0]]))
    functions = read_quadratics(tmp_path / "functions.npz")
    assert functions.objective.optimum.tolist() == pytest.approx([2.0, 1.0])


def test_singular_hessian_is_accepted_if_minimum_exists(tmp_path: Path):
    save_quadratics(
        tmp_path, A=np.array([np.diag([1.0, 0.0]), np.diag([0.0, 1.0])]), b=np.array([[2.0, 0.0], [0.0, 6.0]])
    )
    assert read_quadratics(tmp_path / "functions.npz").objective.optimum.tolist() == pytest.approx([2.0, 6.0])


IDENTITIES, ZEROS = np.stack([np.eye(2)] * 2), np.zeros((2, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arrays", "facts"),
    [
        ({"A": IDENTITIES}, ("no array named 'b'", "A")),
        ({"A": IDENTITIES, "b": np.zeros((3, 2))}, ("shape [2, 2, 2]", "b has shape [3, 2]", "[peers, dim, dim]")),
        ({"A": IDENTITIES, "b": np.zeros(2)}, ("shape [2, 2, 2]", "b has shape [2]")),
        ({"A": IDENTITIES * np.nan, "b": ZEROS}, ("NaN or infinite",)),
        ({"A": np.array([[1.0, 1.0], [0.0, 1.0]]), "b": ZEROS}, ("not symmetric",)),
        ({"A": IDENTITIES * [[[1]], [[-1]]], "b": ZEROS}, ("A[1]", "eigenvalue -1", "no minimum")),
        ({"A": np.diag([1.0, 0.0]), "b": np.array([[1.0, 0], [0, 1.0]])}, ("singular", "b[1]")),
        ({"A": np.diag([1.0, 0.0]), "b": ZEROS}, ("not unique",)),
        ({"A": np.array(["x"]), "b": ZEROS}, (".npz", "numeric")),
    ],
)
def test_invalid_quadratic_arrays_are_rejected(arrays: dict[str, object], facts: tuple[str, ...], tmp_path: Path):
    with pytest.raises(DataError) as caught:
        load_data(save_quadratics(tmp_path, **arrays))
    assert mentions(caught.value, *facts)


def test_non_npz_files_are_rejected(tmp_path: Path):
    for name, content in (("not.npz", b"x,y\n1,2\n"), ("zip.npz", b"PK\x03\x04 cut")):
        (tmp_path / name).write_bytes(content)
        with pytest.raises(DataError, match=naming("cannot read")):
            load_data(f"quadratic:file={tmp_path / name}")


@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("quadratic:condition=0.5", ("condition", "'0.5'", "at least 1")),
        ("quadratic:condition=9,hessian_heterogeneity=2", ("'2'", "0 to 1")),
        ("quadratic:condition=9,dim=1", ("single eigenvalue",)),
        ("quadratic:hessian_heterogeneity=1", ("condition=10",)),
        ("quadratic:condition=9,samples=5", ("even number",)),
        ("quadratic:condition=9,dim=9000", ("memory",)),
        ("quadratic:file=a.npz,dim=3", ("already defines", "dim")),
        ("quadratic:file=none.npz", ("No such file",)),
    ],
)
def test_invalid_options_are_rejected(name: str, facts: tuple[str, ...]):
    with pytest.raises(DataError) as caught:
        load_data(name)
    assert mentions(caught.value, *facts)


def test_file_with_wrong_peer_count_is_rejected(tmp_path: Path):
    with pytest.raises(DataError, match=naming("functions", "2 peers", "5")):
        p2pfl.simulate(data=save_quadratics(tmp_path, A=IDENTITIES, b=ZEROS), peers=5, rounds=1)
