"""Tests copies of the package from which the optional features were removed, or to which one was added."""

import json
import re
import shutil
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from tests.support.live import TIMEOUT_S, Live
from tests.support.sources import PACKAGE

pytestmark = pytest.mark.exhaustive
ROOT = PACKAGE.parent
APPLICATIONS = ("grid", "desk", "fits", "relay", "audit", "bench")
TRAINING = ("--data", "digits", "--model", "mlp", "--steps", "2", "--seed", "3")


def copy_package(folder: Path) -> Path:
    shutil.copytree(PACKAGE, folder / "p2pfl")
    shutil.copytree(ROOT / "topologies", folder / "topologies")
    return folder


def train_two_peers(live: Live, names: str, package: Path | None, *flags: tuple[str, ...]) -> None:
    peers = [
        live.start(name, *TRAINING, "--part", f"{part}/2", "--run", names, "--no-page", *own, package=package)
        for part, (name, own) in enumerate(zip(names, flags, strict=True), 1)
    ]
    assert [peer.wait_for_exit(2 * TIMEOUT_S) for peer in peers] == [0, 0], peers[0].output_tail()


def weights(file: Path) -> dict[str, bytes]:
    return {name: tensor.tobytes() for name, tensor in load_file(file).items()}


def test_plain_package_gives_the_same_bits_as_the_full_one(live: Live, tmp_path: Path) -> None:
    plain = copy_package(tmp_path / "plain")
    features = [folder.parent for folder in (plain / "p2pfl/extensions").glob("*/__init__.py")]
    assert len(features) >= 5
    for folder in (*features, *(plain / "p2pfl" / name for name in APPLICATIONS)):
        shutil.rmtree(folder)
    outputs = []
    for names, package in (("ab", None), ("cd", plain)):
        train_two_peers(live, names, package, *[("--rounds", "3")] * 2)
        run = tmp_path / f"simulated-{names}"
        for arguments in (
            ("simulate", *TRAINING, "--peers", "4", "--rounds", "3", "--out", str(run)),
            ("analyze", str(run)),
            ("topology", "compare", "ring", "star", "--peers", "6", "--json"),
        ):
            process = live.command(f"{arguments[0]}-{names}", *arguments, package=package)
            assert process.wait_for_exit() == 0, process.output_tail()
        models = [*(tmp_path / name / f"models/{name}.safetensors" for name in names), run / "models/mean.safetensors"]
        outputs.append(([weights(model) for model in models], json.loads("".join(process.out))))
    assert outputs[0] == outputs[1]
    verdicts = [json.loads((tmp_path / name / "summary.json").read_text(encoding="utf-8"))["verdict"] for name in "ac"]
    assert [verdict is None for verdict in verdicts] == [False, True]  # confirms that the copy was used


def test_example_of_the_extensions_page_ends_the_run_of_all_members(live: Live, tmp_path: Path) -> None:
    package = copy_package(tmp_path / "extended")
    page = (ROOT / "docs/implementers/extensions.md").read_text(encoding="utf-8")
    for path, source in re.findall(r'```python title="(.+?)"\n(.*?)```', page, re.DOTALL):
        (package / path).parent.mkdir(exist_ok=True)
        (package / path).write_text(source, encoding="utf-8")
    flags = ("--rounds", "50", "--alone", "no")
    train_two_peers(live, "ab", package, (*flags, "--time-limit", "0"), flags)
    summaries = [json.loads((tmp_path / name / "summary.json").read_text(encoding="utf-8")) for name in "ab"]
    assert [(summary["rounds"], summary["time_is_up"]) for summary in summaries] == [(4, True)] * 2
