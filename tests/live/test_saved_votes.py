"""Tests the files in which an identity keeps its votes, the ends of its runs, and their results."""

import hashlib

import msgspec
import pytest

from p2pfl.budget.ledger import Limit, set_limit
from p2pfl.budget.log import open_release_log
from p2pfl.budget.model_cost import UnaccountedRun, record_unaccounted_run
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import BudgetError, UsageError
from p2pfl.extensions.agreement.consensus.notices import Record, SavedVote, State, Vote, join_tags, tag_of
from p2pfl.extensions.agreement.consensus.voting import Voter
from p2pfl.extensions.agreement.runs.records import Lineage, RunEnd
from p2pfl.extensions.agreement.saved_votes import KEPT_RESULTS, ReleaseTerms, SavedVotes
from p2pfl.privacy.provenance import Provenance
from tests.support.virtual import identity

ABSENT = identity(1)
WEIGHTS = b"weights"


def promise(run):
    return SavedVote(State(run, "", 2, ""), Vote(run, 0, (3, "leader")))


def end_of(run):
    state = State(run, "", 2, "", 1, record=Record(run, 5, "", hashlib.sha256(WEIGHTS).digest()))
    return RunEnd(Lineage(run), state, 5, {tag_of(ABSENT.peer): "absent"}, frozenset())


def open_votes(folder, warn=pytest.fail, **terms):
    return SavedVotes(folder, "peer", warn, lambda: ReleaseTerms(**terms))


def test_promises_and_ends_outlast_many_later_runs(tmp_path):
    votes = open_votes(tmp_path)
    assert votes.save_vote(promise("open"))
    for number in range(KEPT_RESULTS + 1):
        votes.save_end(str(number), end_of(str(number)))
    votes = open_votes(tmp_path)
    assert votes.votes["open"] == promise("open")
    assert not votes.save_vote(promise("0"))
    assert votes.votes["0"].record == end_of("0").record


@pytest.mark.parametrize(("ballot_number", "is_accepted"), [(4, False), (6, True)])
def test_restarted_voter_accepts_no_ballot_below_its_promise(tmp_path, ballot_number, is_accepted):
    me, first, second = (tag_of(identity(number).peer) for number in range(3))
    state = State("r", "", 3, join_tags([me, first, second]))

    def start_and_answer(votes):
        files = open_votes(tmp_path)
        voter = Voter(me, state, files.votes.get("r"), files.save_vote, post=lambda topic, body: None)
        for effect in voter.advance(votes, None, [], has_weights=lambda _: True, is_viable=lambda _: True, now=0.0):
            effect.work()
        return files.votes["r"].vote

    assert start_and_answer({first: Vote("r", 0, promised=(5, first))}).promised == (5, first)
    ballot = (ballot_number, second)
    vote = start_and_answer({second: Vote("r", 0, promised=ballot, accepted=ballot, value=state.followed_by())})
    assert (vote.value is not None) == is_accepted


def test_processes_with_one_identity_keep_each_others_votes(tmp_path):
    first, second = open_votes(tmp_path), open_votes(tmp_path)
    first.save_vote(promise("a"))
    second.save_vote(promise("b"))
    assert open_votes(tmp_path).votes.keys() == {"a", "b"}


def test_votes_of_an_earlier_release_are_read(tmp_path):
    stored = {"r": [["r", "", 2, "", 0, "", None], ["r", 0, [3, "leader"], [0, ""], None]]}
    (tmp_path / "peer.msgpack").write_bytes(msgspec.msgpack.encode(stored))
    assert open_votes(tmp_path).votes == {"r": promise("r")}


def test_damaged_file_prevents_votes_and_is_kept(tmp_path):
    (tmp_path / "peer.msgpack").write_bytes(b"\xc1")
    warnings = []
    assert not open_votes(tmp_path, warnings.append).save_vote(promise("r"))
    assert "peer.msgpack" in warnings[0]
    assert (tmp_path / "peer.msgpack").read_bytes() == b"\xc1"


def test_weights_are_kept_until_every_member_has_signed(tmp_path):
    votes, end = open_votes(tmp_path), end_of("r")
    votes.save_weights(end.record, [memoryview(WEIGHTS)])
    votes.save_end("r", end)
    assert open_votes(tmp_path).load_weights(end.record) == WEIGHTS
    votes.save_end("r", end.signed_by(ABSENT))
    assert not list(tmp_path.glob("*.safetensors"))


def test_result_passes_the_gate_for_the_data_of_its_own_run(tmp_path):
    open_votes(tmp_path, source=ReleaseSource("first data")).save_end("r", end_of("r"))
    later = open_votes(tmp_path, source=ReleaseSource("second data"))
    later.release(end_of("r"), ABSENT.peer)
    assert [(entry.data, entry.recipients) for entry in open_release_log().entries] == [("first data", (ABSENT.peer,))]
    set_limit("first data", Limit(1.0, 1e-5))
    with pytest.raises(BudgetError, match="first data"):
        later.release(end_of("r"), ABSENT.peer)


def test_stored_result_is_not_sent_if_its_initial_weights_lack_noise(tmp_path):
    record_unaccounted_run(UnaccountedRun("plain", "first data"))
    terms = {"source": ReleaseSource("second data", "next"), "provenance": Provenance(("next", "plain"))}
    open_votes(tmp_path, **terms).save_end("r", end_of("r"))
    set_limit("first data", Limit())
    with pytest.raises(BudgetError, match="first data"):
        open_votes(tmp_path).release(end_of("r"), ABSENT.peer)


@pytest.mark.parametrize(("stored", "current"), [({"needs_resume": True}, {}), ({}, {"is_encrypted": False})])
def test_result_is_not_sent_with_less_protection_than_in_its_run(tmp_path, stored, current):
    open_votes(tmp_path, **stored).save_end("r", end_of("r"))
    with pytest.raises(UsageError):
        open_votes(tmp_path, **current).release(end_of("r"), ABSENT.peer)
