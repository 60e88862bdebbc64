"""Tests that the example notebook runs, and that it is stored without outputs, which would go stale."""

import re
from pathlib import Path

import pytest

from tests.support import forked, programs

EXAMPLES = Path(__file__).parent.parent / "examples"
PROCESS = str(Path(__file__).parent / "support" / "notebook_process.py")
NOTEBOOKS = sorted(EXAMPLES.rglob("*.ipynb"))

pytestmark = pytest.mark.exhaustive


@pytest.fixture
def nbformat():
    """The `nbformat` library, which is installed only for the exhaustive tier."""
    import nbformat

    return nbformat


def run(nbformat, notebook, folder: Path):
    """Execute a notebook in a forked process that has already imported PyTorch, and return it with its outputs."""
    input_path, output_path = folder / "read.ipynb", folder / "written.ipynb"
    nbformat.write(notebook, input_path)
    with forked.commands(folder):
        process = programs.python(PROCESS, str(input_path), str(output_path), str(folder / "python"), within_s=120)
    assert process.returncode == 0, process.stderr
    return nbformat.read(output_path, as_version=4)


def test_first_steps_notebook_shows_gain_from_joint_training(nbformat, tmp_path: Path) -> None:
    notebook = nbformat.read(EXAMPLES / "notebook" / "first_steps.ipynb", as_version=4)
    (parameters,) = (cell for cell in notebook.cells if "parameters" in cell.metadata.get("tags", ()))
    parameters.source = "rounds = 2"
    outputs = [output for cell in run(nbformat, notebook, tmp_path).cells for output in cell.get("outputs", ())]
    assert {output.output_type for output in outputs} == {"display_data", "execute_result"}  # no warnings
    assert all("text/html" in output.data for output in outputs)
    charts = [output.data for output in outputs if "image/svg+xml" in output.data["text/html"]]
    assert len(charts) == 3
    alone, together, simulated = (
        [float(value) for value in re.findall(r"([\d.]+) %", chart["text/plain"])] for chart in charts
    )
    assert min(together) > alone[0] + 10
    mean, _, each_alone, _ = simulated
    assert mean > each_alone + 5


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_is_stored_without_outputs(nbformat, path: Path) -> None:
    notebook = nbformat.read(path, as_version=4)
    nbformat.validate(notebook)
    cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    assert len(cells) > 3
    hint = "clear the outputs with: jupyter nbconvert --clear-output --inplace"
    assert [cell.source for cell in cells if cell.outputs or cell.execution_count is not None] == [], hint
    assert set(notebook.metadata) == {"kernelspec", "language_info"}
    assert notebook.metadata.language_info == {"name": "python"}


def test_notebook_links_point_to_existing_files(nbformat) -> None:
    for path in NOTEBOOKS:
        text = "\n".join(cell.source for cell in nbformat.read(path, as_version=4).cells)
        links = re.findall(r"\]\(([^)#]+)", text)
        assert links
        assert [link for link in links if not (path.parent / link).exists()] == []
