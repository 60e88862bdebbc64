"""Draws the figures of the guides again, by running the first commands of each guide as they are printed.

python -m tests.support.manual_figures
"""

import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.test_guides import ROOT, read_blocks, shell_commands

FIGURES = {  # by guide: the plot that its first commands write, and the image that the guide shows
    "analyze": ("runs/ring/plots/accuracy.png", "ring.png"),
    "sweeps": ("runs/three/plots/accuracy.png", "topologies.png"),
}


def draw(guide: str, plot: str, image: str) -> None:
    block = next(block for block in read_blocks(f"docs/guides/{guide}.md") if block.language == "sh")
    with tempfile.TemporaryDirectory() as folder:
        for command in shell_commands(block):
            words = shlex.split(command.replace("--format pdf", "--format png"))
            subprocess.run([sys.executable, "-m", *words], cwd=folder, check=True)
        shutil.copy(Path(folder, plot), ROOT / "docs" / "images" / image)


if __name__ == "__main__":
    for guide, (plot, image) in FIGURES.items():
        draw(guide, plot, image)
