"""Tests that `share_scores` sends the members the scores that a loop has logged."""

import pytest

import p2pfl
from p2pfl.analysis.loading.shared_scores import collect_shared_scores
from p2pfl.extensions.classroom.scores import to_loop_score
from p2pfl.protocol.loop_roster import LoggedScores, LoopNotice, LoopRoster
from tests.support.loops import Loops, results, start
from tests.support.messages import line_mentions
from tests.support.target_sites import distinct_sites


@pytest.mark.system
def test_members_receive_and_print_the_last_logged_scores(capsys, caplog):
    loops = Loops(min_peers=3, share_scores=True, progress=None)
    logs = {"site-0": (1, {"test_accuracy": 0.613, "loss": 2}), "site-1": (0, {"val_dice": 0.874}), "site-2": (1, {})}

    def run(site):
        logged_epoch, values = logs[site.name]
        with p2pfl.gossip(site.model, site.optimizer, **loops.options(site.name)) as peer:
            for epoch in range(2):
                for _ in peer.prepare(range(2)):
                    site.step()
                if epoch == logged_epoch:
                    peer.log(**values)

    results(*(start(run, site) for site in distinct_sites(3)))
    printed = capsys.readouterr().err
    for name in logs:
        assert line_mentions(printed, f"p2pfl {name}", "site-0 (accuracy 61.3 %)", "site-1 (val_dice", "round 2")
    final = collect_shared_scores([loops.events["site-2"]], logs).final
    assert {name: score.together for name, score in final.items()} == {"site-0": 0.613}
    assert [bool(line_mentions(caplog.text, name, "share_scores")) for name in logs] == [False, False, True]


@pytest.mark.parametrize(
    ("own", "other", "is_complete", "is_earlier"),
    [(4, 4, True, False), (4.5, 4, True, True), (4, 6, True, True), (4, 4, False, True)],
)
def test_score_is_of_the_common_model_only_after_the_last_complete_average(own, other, is_complete, is_earlier):
    roster = LoopRoster(LoopNotice(trained=own), is_complete=is_complete)
    roster.others = (LoopNotice(trained=other, is_finished=True),)
    roster.scores = LoggedScores({"val_r2": -1.0, "val/dice": 0.5}, 4, is_of_average=True)
    score = to_loop_score(roster, is_final=True)
    assert (score.metric, score.together, score.is_earlier) == ("val_dice", 0.5, is_earlier)
