"""Tests that the audit hook, which cannot be removed, is installed only where its record is used."""

import subprocess
import sys

import pytest

from p2pfl.recipe.user_code.loading import files_read_on_import, import_user_function, unload_modified_files
from p2pfl.runtime.opened_files import skip_import_records
from tests.support.slack import SLACK

MODEL = """
from pathlib import Path
from torch import nn
from p2pfl.runtime import opened_files

def build(input_shape, outputs):
    Path(__file__).with_name(f"{opened_files._install_hook.cache_info().currsize}.hooks").touch()
    return nn.Sequential(nn.Flatten(), nn.Linear(64, outputs))
"""


@pytest.mark.exhaustive
@pytest.mark.computes
@pytest.mark.parametrize(
    ("command", "hooks"),
    [pytest.param("simulate", 0, marks=pytest.mark.system), ("demo", 0), ("sweep --grid seed=0", 1)],
)
def test_command_installs_the_hook_only_if_it_uses_the_record(command, hooks, tmp_path):
    (tmp_path / "model.py").write_text(MODEL, encoding="utf-8")
    options = ["--model", "model.py:build", "--data", "digits", "--peers", "2", "--rounds", "1", "--out", "run"]
    # A forked program would inherit the hook if an earlier test of this worker has installed it.
    arguments = [sys.executable, "-m", "p2pfl", *command.split(), *options]
    result = subprocess.run(arguments, capture_output=True, text=True, cwd=tmp_path, timeout=60 * SLACK)
    assert result.returncode == 0, result.stderr
    assert [path.name for path in tmp_path.glob("*.hooks")] == [f"{hooks}.hooks"]


def test_file_without_a_record_is_imported_again_when_one_is_needed(tmp_path):
    size = tmp_path / "size.txt"
    size.touch()
    (tmp_path / "code.py").write_text(f"open({str(size)!r}, 'rb').close()\ndef f(): return f", encoding="utf-8")
    reference = f"{tmp_path / 'code.py'}:f"
    with skip_import_records():
        first = import_user_function(reference)()
        unload_modified_files()
        assert import_user_function(reference)() is first
    assert files_read_on_import(reference) == []
    unload_modified_files()
    import_user_function(reference)
    assert files_read_on_import(reference) == [size]
