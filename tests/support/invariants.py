"""Compares what the peers of a random scenario report with what happened. `virtual_gates` checks the releases."""

from __future__ import annotations

import re
from collections import defaultdict
from itertools import pairwise
from typing import TYPE_CHECKING

import torch

from p2pfl.events import RoundFinished, StateChanged
from p2pfl.extensions.agreement.consensus.notices import split_tags, tag_of
from p2pfl.extensions.agreement.outcome import Outcome, describe_outcome
from tests.support.virtual_peer import VirtualPeer, payload_hash

if TYPE_CHECKING:
    from tests.support.scenarios import Play

MAX_IDLE_S = 45.0  # less than the 60 s after which a peer gives up on another
SECURE_MEMBERS = 4  # a secure run with fewer members pauses
MAX_ROUNDS_ALONE = 6  # three to notice that the others are gone, and three to admit them again


def outcome(node: VirtualPeer) -> Outcome:
    """Return the entry of the peer's summary that its last line and its exit status follow from."""
    return describe_outcome(node.agreement, node.core.members, lambda name: f"{name}.safetensors") or {}


def run_of(node: VirtualPeer) -> str:
    """Return what two peers have in common if and only if they are in one run."""
    running, ending = node.core._components.lobby.running, node.agreement.ending
    return f"{running.fingerprint} {running.meaning.hex()} {ending and ending.voter.state.run}"


def check(play: Play) -> None:
    """Raise `AssertionError` for the first invariant that a finished scenario violates."""
    assert not [node for node in play.net.living if node.core.has_entered_run], "a member never finishes"
    members = [node for node in play.net.nodes if node.done is not None and node.core.has_entered_run]
    agreed = [node for node in members if outcome(node).get("agreed")]
    _check_one_model(play, agreed)
    if play.scenario.settings.get("common_model"):
        _check_majority_has_result(play, members, agreed)
        _check_pauses(play)
    _check_waits(play, members, agreed)
    for node in members:
        _check_report(play, node)


def _weights_hash(node: VirtualPeer) -> str:
    return payload_hash(node.core.final_model.vector).hex() if node.core.final_model else ""


def _check_one_model(play: Play, agreed: list[VirtualPeer]) -> None:
    results = defaultdict(set)
    for node in agreed:
        results[outcome(node)["run"]].add((_weights_hash(node), outcome(node)["signed"]))
    assert all(len(each) == 1 for each in results.values()), "one run has two results"
    assert len(results) <= 1 or play.scenario.second_site, "one start has led to two runs"
    assert len(play.after_meeting) <= 1, "two runs that have met continue side by side"


def _check_majority_has_result(play: Play, members: list[VirtualPeer], agreed: list[VirtualPeer]) -> None:
    """All faults but the loss of a process are shorter than the wait for a quorum."""
    survivors = [node for node in members if node not in play.lost and not node.done.error and node.agreement.ending]
    if not survivors or play.scenario.second_site or play.scenario.withholding or _may_lack_models(play, survivors):
        return
    if play.scenario.settings.get("secure") and len(survivors) < SECURE_MEMBERS:
        return
    state = max((n.agreement.ending.voter.state for n in play.net.nodes if n.agreement.ending), key=lambda s: s.slot)
    votes = {node.peer: node.agreement.ending.voter._vote.value for node in play.lost if node.agreement.ending}
    emptied = {peer for peer, value in votes.items() if value and value.record}  # a restart loses accepted weights
    voters = {tag_of(node.peer) for node in survivors if node.peer not in emptied} & {*split_tags(state.voters)}
    assert state.record or 2 * len(voters) <= len(split_tags(state.voters)), "a surviving majority has no result"
    unaffected = [play.net[index] for index in range(play.scenario.peers) if index not in play.affected]
    if 2 * len(unaffected) > play.scenario.peers:
        assert all(n in agreed for n in unaffected if n in survivors), "a connected member lacks the result"
    if agreed and min(node.events[-1][0] for node in agreed) > play.quiet_from + MAX_IDLE_S:
        assert all(node in agreed for node in survivors), "a member that has returned in time lacks the result"


def _may_lack_models(play: Play, survivors: list[VirtualPeer]) -> bool:
    """Return whether the peers report that there is no model to agree on, and may be right."""
    is_reported = any("no member has a model" in node.agreement.ending.problem for node in survivors)
    is_secure = play.scenario.settings.get("secure") and bool(play.quiet_from or play.scenario.rollback)
    models = [node.core.final_model.vector for node in survivors if node.core.final_model]
    is_far = play.scenario.settings.get("robust") and any((a - b).norm() > b.norm() / 2 for a in models for b in models)
    return is_reported and (is_secure or is_far or not any(node.rounds() for node in survivors))


def _check_pauses(play: Play) -> None:
    for node in play.net.nodes:
        alone = 0
        for event in node.find_events(RoundFinished):
            alone = alone + 1 if node.agreement.ending and event.round in play.cut_off[node.address] else 0
            assert alone <= MAX_ROUNDS_ALONE, "a peer without a majority uses up its rounds"


def _check_waits(play: Play, members: list[VirtualPeer], agreed: list[VirtualPeer]) -> None:
    """Only a peer that lacks the members that it needs may sit out a time limit."""
    for node in members:
        voters = split_tags(node.agreement.ending.voter.state.voters) if node in agreed else ()
        is_in_majority = 2 * sum(tag_of(n.peer) in voters for n in agreed if n not in play.lost) > len(voters) > 0
        if is_in_majority or not (node.agreement.ending or node.done.error):
            changes = [time for time, event in node.events if isinstance(event, StateChanged | RoundFinished)]
            times = [max(time, play.quiet_from) for time in changes]
            assert all(b - a < MAX_IDLE_S + 10 * play.scenario.download_s for a, b in pairwise(times)), (
                f"{node.name} waits although no fault remains"
            )


def _check_report(play: Play, node: VirtualPeer) -> None:
    report, final, last = outcome(node), node.core.final_model, play.scenario.settings["rounds"]
    if final is None or not final.round:
        return
    models, own_hash = play.averaged[final.round], _weights_hash(node)
    assert report.get("hash", "") in ("", own_hash), "the reported hash is not that of the saved weights"
    same = {other.peer for other in play.net.nodes if _weights_hash(other) == own_hash}
    assert report.get("same_at", 1) <= len(same), "a member with other weights is counted"
    if not report.get("agreed"):
        assert bytes.fromhex(own_hash) in models, "the weights are from another round"
        if "up to rounding" in report.get("text", "") and not play.scenario.second_site:
            for other in play.net.nodes[: play.scenario.peers]:
                if other not in play.lost and other.rounds():
                    distance = torch.dist(other.core.final_model.vector, final.vector)
                    assert distance <= 1e-4 * final.vector.norm(), "a real difference is reported as rounding"
        elif not re.search("differ|could be compared", report.get("text", "")) and not report.get("required"):
            ends = {
                _weights_hash(n) for n in play.net.nodes[: play.scenario.peers] if n not in play.lost and n.rounds()
            }
            assert ends <= {own_hash} or play.scenario.second_site, "the last line hides that the models differ"
        return
    assert report["round"] == final.round, "the summary and the file name different rounds"
    partial = {min(round + 1, last) for round in play.partial_sums[node.address]}
    assert final.round not in partial, "the result reveals one model"
    values = torch.stack([*models.values()])
    is_average = (values.amin(0) - 1e-4 <= final.vector) & (final.vector <= values.amax(0) + 1e-4)
    assert is_average.all(), "the result is no average of that round's models"
    trained = {tag_of(n.peer) for n in play.net.nodes if final.round in (min(round + 1, last) for round in n.trains)}
    contributors = {*split_tags(node.agreement.ending.voter.state.record.contributors)}
    assert contributors <= trained, "a contributor did not train in that round"
    if not (play.quiet_from or play.scenario.is_held or play.scenario.withholding):
        assert report["same_at"] == report["members"] == play.scenario.peers, "a member is not counted"
