"""Tests that the closing lines of a loop agree with its warnings."""

import pytest
import torch

from tests.support.loops import TIMEOUT_S
from tests.support.messages import line_mentions
from tests.support.target_sites import run_sites

pytestmark = pytest.mark.system


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ending", ["break", "raise"])
def test_no_closing_line_vouches_for_a_model_that_lacks_a_site(ending, tmp_path, capsys, caplog):
    def script(site, peer, loader):
        for epoch in range(8):
            for _ in peer.prepare(loader):
                site.step()
            torch.save(site.model.state_dict(), tmp_path / f"{site.name}.pt")
            if site.name == "site-1" and epoch == 1:
                if ending == "raise":
                    raise ZeroDivisionError
                break

    for future in run_sites(script, (10, 10, 4), progress=None)[1]:
        future.exception(TIMEOUT_S)
    printed = capsys.readouterr().err
    assert line_mentions(caplog.text, "p2pfl site-0", "lack the data of site-1", "that site's output")
    assert line_mentions(printed, "site-0.pt", "epoch 8", "lack the data of site-1")
    assert not line_mentions(printed, "site-0.pt", "shared weights")
    assert not line_mentions(printed, "own mix")
    assert not line_mentions(caplog.text, "p2pfl site-1", "that site's output")
