"""Tests simulations with several workers in a process whose state does not allow training in a fork."""

import pytest

from tests.support import programs

PROGRAM = """
import networkx, torch, p2pfl

model = torch.nn.Linear(2, 2)
torch.export.export(model, (torch.ones(1, 2),))
model(torch.ones(1, 2)).sum().backward()

settings = {"data": "digits", "model": "cnn", "peers": 4, "rounds": 2, "steps": 1}
one, two = (p2pfl.simulate(**settings, workers=workers).vectors for workers in (1, 2))
assert torch.equal(one, two)
frame = p2pfl.sweep(settings, {"topology": ["ring", lambda n: networkx.cycle_graph(n)]}, out="sweep", workers=2)
assert len(frame) == 2 and not frame["error"].any(), list(frame["error"])
"""


@pytest.mark.exhaustive
def test_simulation_and_sweep_with_workers_succeed_after_export_and_training(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    process = programs.python("program.py", within_s=60, cwd=tmp_path)
    assert process.returncode == 0, process.stderr
