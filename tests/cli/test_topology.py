"""Tests for the output, plots and errors of `p2pfl topology list`, `show`, `compare` and `plot`."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pfl.analysis.plots import topologies
from p2pfl.graphs.mixing import mixing_matrix
from p2pfl.graphs.named import NAMES, build, schedule
from p2pfl.graphs.prediction import Prediction, predict
from p2pfl.learning.models.named import build_model
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.recipe.topology_files import list_files
from tests.support.commands import run_command
from tests.support.messages import line_mentions, mentions

Run = Callable[..., tuple[int, str, str]]

METRIC_KEYS = {
    "peers",
    "edges",
    "degree",
    "diameter",
    "spectral_gap",
    "singular_gap",
    "effective_neighbors",
    "exact_rounds",
}
ALL_TOPOLOGIES = [
    "ring",
    "chain",
    "star",
    "complete",
    "grid",
    "torus",
    "hypercube",
    "exponential",
    "exponential-symmetric",
    "random-regular",
    "erdos-renyi",
    "small-world",
    "barabasi-albert",
    "tree",
    "barbell",
    "equi-static",
    "expander",
    "one-peer-exponential",
    "one-peer-hypercube",
    "base",
    "random-matching",
    "epidemic-oracle",
    "epidemic-local",
    "equi-dynamic",
    "moshpit",
]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Run:
    """Return a function that runs `p2pfl topology` in a temporary folder and returns (status, stdout, stderr)."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: object, columns: int = 100) -> tuple[int, str, str]:
        monkeypatch.setenv("COLUMNS", str(columns))
        return run_command(monkeypatch, capsys, "topology", *arguments)

    return run


def run_text(run: Run, *arguments: object) -> str:
    code, out, _ = run(*arguments)
    assert code == 0
    return " ".join(out.split())


def run_json(run: Run, *arguments: object) -> dict[str, Any]:
    code, out, _ = run(*arguments, "--json")
    assert code == 0
    return dict(json.loads(out))


def run_rejected(run: Run, *arguments: object) -> str:
    code, out, err = run(*arguments)
    assert (code, out) == (2, "")
    assert err.startswith("p2pfl: ")
    assert err.count("\n") == 1
    return err


@pytest.mark.slow
def test_list_includes_all_topologies_and_bundled_files(run: Run) -> None:
    result = run_json(run, "list")
    assert [entry["name"] for entry in result["topologies"]] == [*NAMES, "stl-fw"]
    assert set(ALL_TOPOLOGIES) <= set(NAMES)
    assert [entry["name"] for entry in result["files"]] == list(list_files())
    petersen = next(entry for entry in result["files"] if entry["name"] == "petersen")
    assert (petersen["peers"], petersen["edges"]) == (10, 15)
    assert all(entry["note"] for entry in result["files"] if entry["name"] in ("petersen", "icosahedron"))
    text = run_text(run, "list")
    assert all(name in text for name in (*NAMES, *list_files()))
    assert "Options: k=4, seed=0." in text


def test_traffic_estimate_uses_default_model(run: Run) -> None:
    model = build_model(NetworkRecipe().model, (1, 28, 28), 10, 0)
    size = 4 * sum(parameter.numel() for parameter in model.parameters())
    assert run_json(run, "show", "ring", "--peers", 5)["bytes_per_round"] == 5 * 2 * size


def test_float64_doubles_traffic_estimate(run: Run) -> None:
    results = [
        run_json(run, "show", "ring", "--peers", 5, "--parameters", 1000, "--dtype", t) for t in ("float32", "float64")
    ]
    assert [result["bytes_per_round"] for result in results] == [5 * 2 * 4000, 5 * 2 * 8000]


def test_show_reports_torus_metrics(run: Run) -> None:
    result = run_json(run, "show", "torus", "--peers", 25, "--parameters", 1000)
    assert result.keys() >= METRIC_KEYS | {"noise_floor"}
    assert {key: result[key] for key in ("peers", "edges", "degree", "diameter", "exact_rounds")} == {
        "peers": 25,
        "edges": 50,
        "degree": {"min": 4, "max": 4},
        "diameter": 4,
        "exact_rounds": None,
    }
    assert result["spectral_gap"] == pytest.approx(0.276393, abs=5e-7)
    assert result["singular_gap"] == pytest.approx(0.276393, abs=5e-7)
    assert result["effective_neighbors"] == pytest.approx({"0.9": 15.39, "0.99": 23.44}, abs=5.1e-3)
    assert result["noise_floor"] == pytest.approx(0.2691, abs=5.1e-5)
    assert (result["noise_floor_how"], result["noise_floor_estimate"]) == ("formula", None)
    assert (result["finite_time_rounds"], result["mixing_time"], result["left_out"]) == (5, 22, [])
    assert (result["bytes_per_round"], result["busiest_peer_bytes_per_round"]) == (400_000, 16_000)
    assert result["name"] == "torus:rows=5,cols=5"  # the resolved name includes the options


@pytest.mark.exhaustive
def test_show_marks_monte_carlo_estimates(run: Run) -> None:
    result = run_json(run, "show", "epidemic-oracle:s=4", "--peers", 25)
    assert result["noise_floor"] is None
    estimate = result["noise_floor_estimate"]
    assert abs(estimate["value"] - 0.192) < 4 * estimate["standard_error"] + 5e-4
    assert (result["diameter"], result["period"], result["gaps_how"]) == (None, None, "monte carlo")
    text = run_text(run, "show", "epidemic-oracle:s=4", "--peers", 25)
    assert "new random graph in each round" in text
    assert "(Monte Carlo estimate)" in text


@pytest.mark.exhaustive
def test_show_supports_every_topology(run: Run) -> None:
    for name in ALL_TOPOLOGIES:
        result = run_json(run, "show", name, "--peers", 8)
        assert (result["peers"], set(result["effective_neighbors"])) == (8, {"0.9", "0.99"})
        assert result["noise_floor"] is not None or result["noise_floor_estimate"]["value"] > 0
        assert result["left_out"] == []
        assert 0 < result["spectral_gap"] <= 1 + 1e-12
    assert "exact consensus after 3 rounds" in run_text(run, "show", "one-peer-exponential", "--peers", 8)


def test_show_accepts_bundled_file_and_cycle_without_peers(run: Run) -> None:
    assert run_json(run, "show", "petersen")["spectral_gap"] == pytest.approx(0.5, abs=1e-12)
    assert "de-bruijn: 8 peers" in run_text(run, "show", "de-bruijn")
    assert run_json(run, "show", "cycle:files=petersen+petersen")["period"] == 2


def test_show_warns_if_weights_are_not_doubly_stochastic(run: Run) -> None:
    assert "not doubly stochastic" in run_text(run, "show", "star", "--peers", 9, "--mixing", "uniform")
    result = run_json(run, "show", "star", "--peers", 9, "--mixing", "uniform")
    assert (result["doubly_stochastic"], result["mixing"]) == (False, "uniform")
    assert "not doubly stochastic" not in run_text(run, "show", "star", "--peers", 9)


def test_show_accepts_mixing_method_and_model_size(run: Run) -> None:
    best = run_json(run, "show", "ring", "--peers", 16, "--mixing", "best-constant", "--model-mb", 2)
    assert best["spectral_gap"] == pytest.approx(0.0733, abs=5.1e-5)
    assert best["bytes_per_round"] == 64e6
    assert run_json(run, "show", "star", "--peers", 16, "--mixing", "finite-time")["exact_rounds"] == 2


@pytest.mark.exhaustive
def test_show_lists_metrics_skipped_for_large_graphs(run: Run) -> None:
    torus = run_json(run, "show", "torus", "--peers", 4096)
    assert torus["noise_floor"] == pytest.approx(1.2569, abs=1e-4)
    assert torus["left_out"] == []
    chain = run_json(run, "show", "chain", "--peers", 20_000)
    assert chain["left_out"] == ["noise_floor", "effective_neighbors", "diameter", "finite_time_rounds"]
    assert (chain["noise_floor"], chain["effective_neighbors"]["0.9"]) == (None, None)
    assert chain["spectral_gap"] == pytest.approx(8.2247e-9, rel=1e-3)


def test_show_suggests_finite_time_mixing_only_if_usable(run: Run) -> None:
    assert "never (after 5 with --mixing finite-time)" in run_text(run, "show", "torus", "--peers", 25)
    assert run_json(run, "show", "torus", "--peers", 25)["finite_time_serves"]
    assert "with --mixing finite-time" not in run_text(run, "show", "barabasi-albert", "--peers", 50)
    assert not run_json(run, "show", "barabasi-albert", "--peers", 50)["finite_time_serves"]


@pytest.mark.slow
def test_show_reports_skipped_metrics_as_not_computed(run: Run) -> None:
    arguments = ("show", "one-peer-exponential", "--peers", 5000)
    assert "exact_rounds" in run_json(run, *arguments)["left_out"]
    output = run_text(run, *arguments)
    assert mentions(output, "mixing time not computed")
    assert mentions(output, "exact consensus not computed")


@pytest.mark.slow
def test_show_skips_noise_floor_that_is_too_slow_to_compute(run: Run) -> None:
    result = run_json(run, "show", "equi-dynamic:eta=.002", "--peers", 25)
    assert (result["noise_floor"], result["noise_floor_estimate"]) == (None, None)
    assert result["left_out"] == ["noise_floor", "effective_neighbors"]


def test_compare_ranks_by_predicted_noise_floor(run: Run) -> None:
    names = ["star", "ring", "exponential", "base:k=1", "complete", "torus"]
    result = run_json(run, "compare", *names, "--peers", 25)["topologies"]
    order = ["complete", "exponential", "torus:rows=5,cols=5", "base:k=1", "ring", "star"]
    assert [entry["name"] for entry in result] == order
    assert [entry["noise_floor"] for entry in result] == sorted(entry["noise_floor"] for entry in result)
    code, out, _ = run("compare", *names, "--peers", 25)
    assert code == 0
    assert [line.split()[0] for line in out.splitlines() if line.startswith(tuple(order))] == order
    assert line_mentions(out, "best first", "noise floor")


def test_compare_takes_peer_count_from_topology_file(run: Run) -> None:
    result = run_json(run, "compare", "ring", "petersen")["topologies"]
    assert [(entry["name"], entry["peers"]) for entry in result] == [("petersen", 10), ("ring", 10)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (("show", "ring"), ("--peers 16",)),
        (("show", "torus", "--peers", 7), ("7", "prime", "6 or 8")),
        (("show", "random-regular:k=3", "--peers", 7), ("even", "k=2", "k=4")),
        (("show", "rnig", "--peers", 7), ("'ring'",)),
        (("show", "petersen", "--peers", 7), ("10 nodes", "10 peers")),
        (("show", "hypercube", "--peers", 7), ("power of two",)),
        (("show", "nowhere.toml"), ("topology file",)),
        (("show", "ring", "--peers", 7, "--mixing", "nope"), ("mixing method", "'nope'")),
        (("show", "ring", "--peers", 7, "--parameters", 5, "--model-mb", 1), ("--parameters", "--model-mb")),
        (("show", "ring", "--peers", 7, "--plot", "ring.gif"), ("'ring.gif'", ".png", ".svg", ".pdf")),
        (("show", "ring", "--peers", 7, "--width", 85), ("--plot FILE",)),
        (("leakage", "ring", "--peers", 7, "--plot", "ring.png", "--width", 5), ("5 mm",)),
        (("plot", "ring", "ring", "--peers", 7), (".png",)),
        (("compare", "ring", "torus", "--peers", 7), ("7", "prime")),
    ],
)
def test_invalid_arguments_print_one_line_error(
    run: Run, arguments: tuple[object, ...], facts: tuple[str, ...]
) -> None:
    assert mentions(run_rejected(run, *arguments), *facts)


# Plots


@pytest.mark.exhaustive
@pytest.mark.parametrize("suffix", ["png", "svg", "pdf"])
def test_plot_writes_png_svg_and_pdf(run: Run, tmp_path: Path, suffix: str) -> None:
    file = tmp_path / f"ring.{suffix}"
    assert f"Saved the plot to {file}" in run_text(run, "plot", "ring", file, "--peers", 9)
    assert file.read_bytes()[:5] in (b"\x89PNG\r", b"<?xml", b"%PDF-")


@pytest.mark.exhaustive
def test_show_and_compare_save_plots(run: Run, tmp_path: Path) -> None:
    code, out, _ = run("show", "base", "--peers", 9, "--plot", tmp_path / "base.png", "--json")
    assert (code, json.loads(out)["peers"]) == (0, 9)
    code, _, _ = run("compare", "ring", "complete", "epidemic-local", "--peers", 9, "--plot", tmp_path / "all.png")
    assert code == 0
    for name in ("base", "all"):
        pixels = np.asarray(Image.open(tmp_path / f"{name}.png").convert("L"))
        assert pixels.shape[1] > 1000
        assert pixels.std() > 5


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", ["ring", "torus", "star", "exponential", "random-regular", "epidemic-local", "base"])
def test_topology_plot_has_matrix_and_spectrum_panels(name: str) -> None:
    prediction = Prediction(schedule(name, 12))
    figure = topologies.plot_topology(prediction)
    axes = [panel for part in (figure, *figure.subfigs) for panel in part.axes]
    labels = {panel.get_xlabel() for panel in axes} | {panel.get_ylabel() for panel in axes}
    assert {"sending node", "receiving node", "weight"} <= labels
    assert {"eigenvalue", "eigenvalue index"} <= labels or {"real part", "imaginary part"} <= labels


@pytest.mark.slow
def test_network_plot_colors_nodes_and_scales_edge_widths() -> None:
    topology = build("ring", 4)
    volume = {(0, 1): 5.0, (1, 0): 5.0, (1, 2): 2.5, (2, 1): 2.5}
    axes = topologies.plot_network(topology, [0.1, 0.9, float("nan"), 0.5], volume, ["a", "bob", "carol", "dave"]).axes
    edges, nodes = axes[0].collections
    assert dict(zip(topology.edges, edges.get_linewidths(), strict=True)) == pytest.approx(
        {(0, 1): 3.0, (0, 3): 0.3, (1, 2): 1.65, (2, 3): 0.3}
    )
    assert np.asarray(nodes.get_array()).tolist()[:2] == [0.1, 0.9]
    assert {text.get_text() for text in axes[0].texts} == {"a", "bob", "carol", "dave"}
    assert axes[1].get_ylabel() == "test accuracy"


def test_mixing_matrix_plot_masks_zero_weights() -> None:
    matrix = mixing_matrix(build("ring", 5))
    image = topologies.plot_mixing_matrix(matrix).axes[0].images[0].get_array()
    assert image is not None
    assert np.array_equal(np.ma.getmaskarray(image), matrix == 0)
    assert np.allclose(np.asarray(image)[matrix > 0], 1 / 3)


def test_spectrum_plot_shows_each_eigenvalue() -> None:
    line = topologies.plot_spectrum(mixing_matrix(build("star", 5))).axes[0].lines[0]
    assert np.asarray(line.get_ydata()) == pytest.approx([1, 0.8, 0.8, 0.8, 0], abs=1e-12)


@pytest.mark.slow
def test_comparison_plot_preserves_input_order() -> None:
    ranked = predict([schedule(name, 9) for name in ("star", "ring", "complete")])
    axes = topologies.plot_topology_comparison(ranked, [3e6, 2e6, 1e6]).axes
    assert [text.get_text() for text in axes[0].get_yticklabels()] == ["complete", "ring", "star"]
    assert [bar.get_width() for bar in axes[2].patches] == [3, 2, 1]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "command", ["plot ring", "show ring --plot", "compare ring star --plot", "leakage ring --plot"]
)
def test_width_option_sets_image_width(run: Run, tmp_path: Path, command: str) -> None:
    run_text(run, *command.split(), tmp_path / "ring.png", "--peers", 5, "--width", 85)
    with Image.open(tmp_path / "ring.png") as image:
        assert image.width == pytest.approx(85 / 25.4 * 250, abs=2)  # 250 pixels per inch


@pytest.mark.parametrize(
    ("arguments", "columns", "expected"),
    [
        ((), 200, {"rounds to consensus"}),
        (("--upload-limit", 5), 200, {"s to consensus"}),
    ],
)
def test_legend_explains_only_shown_columns(run: Run, arguments: tuple, columns: int, expected: set[str]) -> None:
    status, out, _ = run("compare", "ring", "chain", "--peers", 8, *arguments, columns=columns)
    terms = {line.partition(":")[0] for line in out.splitlines() if ":" in line}
    assert status == 0
    assert "noise floor" in terms
    assert terms & {"rounds to consensus", "s to consensus"} == expected
