"""Tests that a loop's user learns which saved files are not the common model."""

import io
import pickle

import pytest
import torch
from torch import nn

from p2pfl.loop.saved_files import SavedFiles
from tests.support.loops import Loops, Site, results, start
from tests.support.messages import mentions


@pytest.mark.parametrize(
    ("content", "is_model"),
    [
        (lambda site: site.model, True),
        (lambda site: site.model.state_dict(), True),
        (lambda site: [3, {"net": nn.Sequential(site.model).half().state_dict()}], True),
        (lambda site: site.optimizer.state_dict(), False),
        (lambda site: {"inputs": site.inputs}, False),
        (lambda site: nn.Linear(7, 7), False),
    ],
    ids=["module", "state", "checkpoint", "optimizer", "data", "other model"],
)
def test_only_model_files_are_recorded_and_no_file_changes(content, is_model, tmp_path):
    site = Site(0)
    site.step()
    saved = content(site)
    files = SavedFiles(site.model)
    path = tmp_path / "file.pt"
    original = torch.save
    with files.observing(), path.open("wb") as file:
        torch.save(saved, f=file)
        assert pickle.loads(pickle.dumps(torch.save)) is torch.save
    assert files.paths == ([str(path)] if is_model else [])
    assert torch.save is original
    expected = io.BytesIO()
    torch.save(saved, expected)
    assert path.read_bytes() == expected.getvalue()
    path.unlink()
    assert files.paths == []


@pytest.mark.slow
def test_warning_names_the_own_weights_and_other_loops_get_a_reminder(tmp_path, caplog, capsys):
    def save(peer, step):
        torch.save(site.model.state_dict(), tmp_path / "own.pt")
        with peer.shared_weights():
            torch.save(site.model.state_dict(), tmp_path / "average.pt")

    loops = Loops(progress=True)
    site = Site(0)
    results(start(loops.train, site, 5, after_step=save), start(loops.train, Site(1), 5))
    (warning,) = [message for message in caplog.messages if "saved" in message]
    assert mentions(warning, "site-0", "own.pt", "best weights")
    assert "average.pt" not in warning
    assert "site-1: save the model itself" in capsys.readouterr().err
