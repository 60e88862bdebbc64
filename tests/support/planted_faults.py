"""Plants faults in the protocol, to show that the random scenarios find them.

python -m tests.support.planted_faults    # print the first seed that finds each fault
"""

from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import pairwise
from unittest.mock import patch

from p2pfl.extensions.agreement.consensus.notices import split_tags
from p2pfl.extensions.agreement.consensus.quorum import Quorum
from p2pfl.extensions.agreement.consensus.voting import Voter
from p2pfl.extensions.agreement.ending import Ending
from p2pfl.extensions.agreement.protocol import Agreement
from p2pfl.extensions.agreement.runs.config import AgreementConfig
from p2pfl.extensions.agreement.runs.other_runs import OtherRuns
from p2pfl.extensions.agreement.runs.records import CheckpointedRun, ResumedFolder
from p2pfl.extensions.agreement.saved_votes import SavedVotes
from p2pfl.extensions.agreement.stages.transfers import Transfers
from p2pfl.protocol.membership import run_separation
from p2pfl.protocol.participant import AllowSnapshot, SnapshotAllowed
from p2pfl.protocol.peer.run_members import RunMembers
from p2pfl.protocol.rounds.progress import PeerProgress
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from tests.support import scenarios, sequences
from tests.support.virtual_disk import VirtualFolder
from tests.support.virtual_peer import payload_hash

MAX_SEEDS = 5000


def _wrap(owner, name, wrapper):
    """Return a patch that calls `wrapper` with the original function and its arguments."""
    original = getattr(owner, name)
    return patch.object(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def _keep_own_model(final_model, agreement):
    return None if agreement._components.table.me.since else final_model(agreement)


def _drop_absent_voters(update, ending, now):
    state = ending.voter.state
    active = "".join(filter(ending._quorum.is_active, split_tags(state.voters)))
    if active != state.voters and state.record is None:
        ending.voter.state = state.followed_by(voters=active)
    return update(ending, now)


def _accept_without_weights(advance, voter, votes, wanted, leaders, has_weights, *rest):
    return advance(voter, votes, wanted, leaders, lambda value: True, *rest)


def _skip_gate(poll, transfers, model_for):
    effects = poll(transfers, model_for)
    for served, request in pairwise(effects):
        if isinstance(request, AllowSnapshot):
            digest = payload_hash(served.vector)
            transfers.on_transfer(request.peer, SnapshotAllowed(request.token, request.peer, digest))
    return [effect for effect in effects if not isinstance(effect, AllowSnapshot)] + poll(transfers, model_for)


def _forget_snapshot_age(request, rounds, *args):
    rounds._snapshots.model_round = None
    return request(rounds, *args)


@contextmanager
def _wait_for_finished_peers():
    with (
        patch.object(PeerProgress, "is_done_before", lambda *_: False),
        _wrap(RunMembers, "is_needed", lambda is_needed, members, rounds: is_needed(members, None)),
    ):
        yield


PLANTED_FAULTS = {  # each function returns a context in which the fault exists
    "a late joiner keeps its own model": partial(_wrap, Agreement, "final_model", _keep_own_model),
    "a peer trains on without a majority": partial(_wrap, Agreement, "review_round", lambda *_: ([], "continue")),
    "different runs continue side by side": partial(_wrap, OtherRuns, "_is_superseded", lambda *_: False),
    "peers wait for one that has finished": _wait_for_finished_peers,
    "voters are removed without agreement": partial(_wrap, Ending, "update", _drop_absent_voters),
    "a voter accepts weights that it lacks": partial(_wrap, Voter, "advance", _accept_without_weights),
    "a final model bypasses the release gate": partial(_wrap, Transfers, "poll", _skip_gate),
    "a snapshot does not name its age": partial(_wrap, SynchronousRound, "on_snapshot_request", _forget_snapshot_age),
}


def _ignore_end(read, folder, rounds):
    resumed = read(folder, rounds)
    return resumed if resumed.end is None or resumed.asks_for_more(resumed.end) else ResumedFolder()


def _count_voters(read, folder, rounds):
    resumed = read(folder, rounds)
    if resumed.end is not None or resumed.run.state is None:
        return resumed
    return replace(
        resumed,
        run=CheckpointedRun(resumed.run.lineage, names=resumed.run.names),
        unnamed_voters=len(split_tags(resumed.run.state.voters)),
    )


def _claim_saved(save, config, *args):
    save(config, *args)
    return True


def _forget_votes(init, votes, *args):
    init(votes, *args)
    votes.votes = {}


def _mix_runs():
    return patch.object(run_separation, "_are_one_run", lambda *_: True)


SEQUENCE_FAULTS = {  # as `PLANTED_FAULTS`, for sequences of runs
    "finished members agree again": partial(_wrap, VirtualFolder, "read", _ignore_end),
    "resumed members count the voters": partial(_wrap, VirtualFolder, "read", _count_voters),
    "a woken peer meets the next run as a member": _mix_runs,
    "a secure run trains on without sums": partial(_wrap, Quorum, "lacks_senders", lambda *_: False),
    "a member signs without having saved": partial(_wrap, AgreementConfig, "record_and_save", _claim_saved),
    "a restarted voter forgets its promise": partial(_wrap, SavedVotes, "__init__", _forget_votes),
    "a peer in its next run hands nothing over": partial(_wrap, SavedVotes, "load_weights", lambda *_: None),
}

if __name__ == "__main__":
    scenarios.prepare_search()
    for faults, violation in ((SEQUENCE_FAULTS, sequences.violation), (PLANTED_FAULTS, scenarios.violation)):
        for name, fault in faults.items():
            with fault():
                text = next(filter(None, map(violation, range(MAX_SEEDS))), "not found")
            print(f"{name}: {text.splitlines()[0]}", flush=True)
