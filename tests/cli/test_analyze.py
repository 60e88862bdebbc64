"""Tests for `p2pfl analyze`: its output, the files it writes, and its errors."""

import json
import re
import subprocess
import sys
from pathlib import Path
from shutil import copytree, ignore_patterns

import pytest
from rich.text import Text
from typer.testing import CliRunner

from p2pfl.analysis.study import find_runs, study
from p2pfl.cli.app import app
from p2pfl.cli.experiments.analyze_comparison import ComparisonTables, print_comparison
from p2pfl.cli.output import printing
from p2pfl.errors import P2pflError
from tests.support.messages import line_mentions, mentions, naming
from tests.support.synthetic_runs import synthetic_run, write_run_files


def analyze(*arguments: object, width: int = 120) -> str:
    """Run the command with the given terminal width, assert that it succeeds, and return its output."""
    argv = ["analyze", *map(str, arguments)]
    result = CliRunner().invoke(app, argv, catch_exceptions=False, env={"COLUMNS": str(width)})
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.fixture(scope="module")
def single_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_run_files(synthetic_run("ring", rounds=8), tmp_path_factory.mktemp("one") / "ring")


@pytest.fixture(scope="module")
def sweep(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("many")
    for topology in ("ring", "star", "complete"):
        for seed in (0, 1):
            write_run_files(synthetic_run(topology, rounds=8, seed=seed), folder / f"{topology}-{seed}")
    return folder


@pytest.mark.fast
def test_single_run_is_summarized_and_plotted_in_its_folder(single_run: Path) -> None:
    text = analyze(single_run, "--target", ".1")
    assert [line.split()[0] for line in text.splitlines()[:2]] == ["State:", "Result:"]
    assert line_mentions(text, "accuracy 20.6 %", "round 8")
    assert line_mentions(text, "alone 20.0 %", "98.0 %")
    assert line_mentions(text, "9 peers", "ring", "seed 0")
    assert line_mentions(text, "target", "rounds")
    assert line_mentions(text, "spectral gap", "0.156")  # 1 − (1 + 2 cos(2π / 9)) / 3
    assert len(text.splitlines()) <= 25
    plots = sorted(path.name for path in (single_run / "plots").glob("[!.]*"))
    assert plots == [
        f"{name}.png"
        for name in ("accuracy", "consensus", "labels", "mixing-matrix", "network", "spectrum", "training-loss")
    ]


@pytest.mark.exhaustive
def test_two_peers_get_no_rows_about_the_topology_but_the_report_has_them(tmp_path):
    run = write_run_files(synthetic_run("complete", peers=2), tmp_path / "pair")
    text = analyze(run, "--html", tmp_path / "report.html")
    assert not re.search("spectral|noise floor|consensus", text)
    assert not {"consensus", "spectrum", "network"} & {file.stem for file in (run / "plots").iterdir()}
    report = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert report.index("State:") < report.index("spectral gap")


@pytest.mark.exhaustive
def test_figures_are_drawn_again_only_after_a_change(tmp_path):
    run = write_run_files(synthetic_run("ring", rounds=8), tmp_path / "ring")
    figure = run / "plots" / "accuracy.png"

    def draw(*options):
        return json.loads(analyze(run, "--json", "--csv", *options)), figure.stat().st_mtime_ns, figure.read_bytes()

    first = draw()
    assert draw() == first
    figure.write_bytes(b"edited")
    assert draw()[2] == first[2]
    write_run_files(synthetic_run("ring", rounds=9), tmp_path / "longer")
    copytree(tmp_path / "longer", run, dirs_exist_ok=True)
    longer = draw()[2]
    assert longer != first[2]
    assert draw("--width", 85)[2] != longer


@pytest.mark.exhaustive
def test_analysis_does_not_import_torch(sweep, tmp_path):
    program = (
        "import sys; from p2pfl.cli.app import app; app(sys.argv[1:], standalone_mode=False); "
        "assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, "analyze", sweep, "--out", tmp_path], check=True, timeout=120)
    assert (tmp_path / "report.html").exists()


@pytest.mark.system
@pytest.mark.fault(56)
def test_killed_run_is_analyzed_up_to_last_round(single_run: Path, tmp_path: Path) -> None:
    killed = tmp_path / "killed"
    copytree(single_run, killed, ignore=ignore_patterns("summary.json", "partition.csv", "plots"))
    for table in killed.glob("*.csv"):
        table.write_bytes(table.read_bytes() + b"8,1")  # a truncated row
    text = analyze(killed)
    assert mentions(text.splitlines()[0], "killed", "8")
    assert "9 peers on ring, seed 0" in text
    assert (killed / "plots" / "accuracy.png").exists()


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", [60, 80, 100])
def test_numbers_are_not_broken_in_narrow_terminal(
    sweep: Path, width: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("FORCE_COLOR", "1")  # the legend is wrapped only in a terminal
    print_comparison(printing.console(json=False), ComparisonTables.from_study(study(find_runs([sweep])), None))
    text = Text.from_ansi(capsys.readouterr().out).plain
    assert re.search(r"^star .* 20\.1±0\.6 ", text, re.MULTILINE)


@pytest.mark.exhaustive
def test_single_run_json_contains_all_metrics_and_plots(single_run: Path, tmp_path: Path) -> None:
    report = json.loads(analyze(single_run, "--json", "--out", tmp_path, "--target", "1", "--format", "svg"))
    assert report["runs"] == 1
    assert next(iter(report)) == "diagnosis"
    assert report["diagnosis"]["score"] == pytest.approx(report["accuracy"]["mean"])
    assert "noise floor" in report["definitions"]
    assert set(report["accuracy"]) == {"mean", "worst", "p5", "std", "jain"}
    assert report["predicted"]["effective_neighbors"].keys() == {"0.9", "0.99"}
    assert report["volume"]["busiest"] == {"peer": "0", "bytes": 16_000}
    assert report["references"] == {"alone": 0.2, "pooled": 0.98}
    assert set(report["to_target"].values()) == {None}
    assert len(report["figures"]) == 7
    assert all(Path(figure).read_text(encoding="utf-8").startswith("<?xml") for figure in report["figures"])
    assert report["report"] is None


@pytest.mark.exhaustive
def test_sweep_produces_tables_tests_prediction_and_report(sweep: Path) -> None:
    text = analyze(sweep, "--target", ".1", "--csv", "--latex")
    assert "3 topologies compared, 9 peers" in text
    assert "Spearman's ρ" in text
    assert line_mentions(text, "2 seeds", "Wilcoxon's uncorrected p", "0.5")
    assert line_mentions(text, "alone 20.0 %", "98.0 %")
    written = {path.name for path in (sweep / "plots").glob("[!.]*")}
    assert {"report.html", "comparison.csv", "comparison.tex", "tests.csv", "tests.tex", "prediction.tex"} <= written
    assert {"accuracy.png", "consensus.png", "ranking.png", "prediction.png"} <= written
    assert "<h1>3 topologies compared" in (sweep / "plots" / "report.html").read_text(encoding="utf-8")


@pytest.mark.exhaustive
def test_multiple_runs_are_compared_as_json(sweep: Path, tmp_path: Path) -> None:
    report = json.loads(
        analyze(*sorted(sweep.glob("*-?")), "--json", "--out", tmp_path, "--html", tmp_path / "all.html")
    )
    assert (report["runs"], report["compared"], report["within"]) == (6, "topology", [])
    assert [group["topology"] for group in report["groups"]] == ["complete", "ring", "star"]
    assert report["spearman"][0]["distance"] == {"rho": 1.0, "p": report["spearman"][0]["distance"]["p"], "n": 3}
    assert [test["topology"] for test in report["tests"]] == ["ring", "star"]
    assert report["tests"][0]["note"].startswith("with only 2 seeds")
    assert report["groups"][0]["fedavg"] is None
    assert Path(report["report"]).read_text(encoding="utf-8").startswith("<!doctype html>")


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        (["nowhere"], ("nowhere", "does not exist")),
        (["ONE", "--target", "90"], ("--target 90", "fraction")),
    ],
)
def test_invalid_arguments_are_rejected(single_run: Path, arguments: list[str], facts: tuple[str, ...]) -> None:
    argv = [str(single_run) if argument == "ONE" else argument for argument in arguments]
    with pytest.raises(P2pflError, match=naming(*facts)):
        CliRunner().invoke(app, ["analyze", *argv], catch_exceptions=False)


@pytest.mark.exhaustive
def test_unwritable_output_folder_is_reported(single_run: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("", encoding="utf-8")
    with pytest.raises(P2pflError, match="cannot write"):
        CliRunner().invoke(app, ["analyze", str(single_run), "--out", str(tmp_path / "file")], catch_exceptions=False)


def test_help_shows_examples() -> None:
    assert "p2pfl analyze runs/my-sweep --target .9" in analyze("--help")


@pytest.mark.exhaustive
def test_width_option_applies_to_all_figures(single_run: Path, tmp_path: Path) -> None:
    analyze(single_run, "--out", tmp_path, "--width", "85", "--format", "svg")
    widths = {re.search(r'width="([\d.]+)pt"', file.read_text(encoding="utf-8"))[1] for file in tmp_path.glob("*.svg")}
    assert {round(float(width) / 72 * 25.4) for width in widths} == {85}
