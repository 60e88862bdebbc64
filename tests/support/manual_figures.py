"""Draws the figures of the guides again, by running the first commands of each guide as they are printed.

python -m tests.support.manual_figures
"""

import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
FIGURES = {  # by guide: the plot that its first commands write, and the image that the guide shows
    "analyze": ("runs/ring/plots/accuracy.png", "ring.png"),
    "sweeps": ("runs/three/plots/accuracy.png", "topologies.png"),
}


def draw(guide: str, plot: str, image: str) -> None:
    page = (ROOT / "docs" / "guides" / f"{guide}.md").read_text(encoding="utf-8")
    block = page.partition("```sh\n")[2].partition("```")[0]
    with tempfile.TemporaryDirectory() as folder:
        for command in block.replace("\\\n", "").splitlines():
            words = shlex.split(command.replace("--format pdf", "--format png"))
            subprocess.run([sys.executable, "-m", *words], cwd=folder, check=True)
        shutil.copy(Path(folder, plot), ROOT / "docs" / "images" / image)


if __name__ == "__main__":
    for guide, (plot, image) in FIGURES.items():
        draw(guide, plot, image)
