"""Chooses the state that a member proposes next: other voters, closing rounds, or the result."""

from collections import Counter
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.notices import MAX_VOTERS, Record, State, Status, Tag, join_tags, split_tags
from p2pfl.graphs.topology import Topology

MIN_VOTERS = 3  # two voters tolerate no failure, so nothing is gained by removing a third
DISTANT_RESULT = "the model that the others agreed on is too far from this peer's to be trusted"
REVEALING_RESULT = "the agreed model and this peer's secure sum would together reveal another member's model"


def has_majority_finished(state: State, statuses: Mapping[Tag, Status]) -> bool:
    voters = split_tags(state.voters)
    return 2 * sum(statuses[tag].phase in ("finished", "closed") for tag in voters if tag in statuses) > len(voters)


def is_anyone_busy(state: State, statuses: Mapping[Tag, Status]) -> bool:
    """Return whether a member is still working on the model that it will offer as the result."""
    if state.closers:
        closers = filter(None, map(statuses.get, split_tags(state.closers)))
        return any(status.phase == "finished" and status.model is not None for status in closers)
    return any(status.phase in ("joining", "training") for status in statuses.values())


def propose_voters(state: State, statuses: Mapping[Tag, Status], active: Collection[Tag]) -> State | None:
    """Return the state in which new members vote and departed members do not, or None if nothing changes."""
    voters = split_tags(state.voters)
    kept = [tag for tag in voters if tag in active]
    kept += sorted(tag for tag, status in statuses.items() if tag not in voters and status.phase != "lobby")
    kept += [tag for tag in voters if tag not in active][: max(0, MIN_VOTERS - len(kept))]
    tags = join_tags(kept[:MAX_VOTERS])
    return None if tags == state.voters else state.followed_by(voters=tags)


def find_holders(digest: bytes, statuses: Mapping[Tag, Status]) -> list[Tag]:
    """Return the members that can send the model with a hash."""
    return [tag for tag, s in statuses.items() if digest in s.holds or (s.model and s.model.hash == digest)]


def is_refused(digest: bytes, state: State, statuses: Mapping[Tag, Status]) -> bool:
    """Return whether so many voters refuse a model that no majority can accept it."""
    voters = split_tags(state.voters)
    return 2 * sum(digest in statuses[tag].refuses for tag in voters if tag in statuses) >= len(voters)


def has_safe_model(topology: Topology) -> bool:
    """Return whether some member's average of secure sums passes `reveals_one_model` when all sums are complete."""
    sums = [{node, *topology.sources(node)} for node in range(topology.nodes)]
    return any(all(len((model ^ own) - {node}) != 1 for node, own in enumerate(sums)) for model in sums)


def reveals_one_model(model: Record, statuses: Mapping[Tag, Status]) -> bool:
    """Return whether a member could subtract its own secure sum from a model and be left with one peer's model."""
    senders = set(split_tags(model.contributors))
    partial_sums = {round for status in statuses.values() for round in status.partial_sums}
    if any(round <= model.round if model.is_smoothed else round == model.round for round in partial_sums):
        return True
    sums = ((tag, s.model.contributors) for tag, s in statuses.items() if s.model and s.model.round == model.round)
    return any(len((senders ^ set(split_tags(others))) - {tag}) == 1 for tag, others in sums)


def latest_offers(offers: Mapping[Tag, Status], *, is_secure: bool) -> dict[Tag, Status]:
    """Return the offers from the latest round of an open-ended run, or from the latest that two members have reached.

    The rounds that one member trains alone at the end pull its model towards its own data. They are left out, unless
    they are most of the run, or unless that would discard more rounds with members that have since failed.

    A finished member cannot stay in a secure sum. If it is indispensable, the result is its last sum, provided that all
    present members have contributed to it, and that it has at least a third of the rounds.
    """
    rounds = {tag: status.model.round for tag, status in offers.items() if status.model}
    *_, shared, latest = sorted([0, 0, *rounds.values()])
    alone = max((offers[tag].rounds_alone for tag in rounds if rounds[tag] == latest), default=0)
    chosen = shared if latest <= 2 * shared and latest - shared < 2 * alone else latest
    for status in offers.values():
        model = status.model if is_secure and status.is_indispensable else None
        if model is None or latest > 3 * model.round:
            continue
        if offers.keys() <= set(split_tags(model.contributors)):
            chosen = min(chosen, model.round)
    return {tag: offers[tag] for tag in rounds if rounds[tag] == chosen}


def propose_result(state: State, statuses: Mapping[Tag, Status], *, may_average: bool) -> State | None:
    """Return the state with the result, or with the closing rounds that lead to it. None if no model is offered.

    The result is from the round that most members have chosen, or from the later one in a tie. `statuses` is in seat
    order, which decides all other ties, so that the same seed gives the same result.
    """
    closed = {tag: status for tag, status in statuses.items() if status.phase == "closed" and status.model}
    models = {
        tag: status.model
        for tag, status in (closed if closed and state.closers else statuses).items()
        if status.model and status.model.run == state.run
    }
    models = {tag: model for tag, model in models.items() if model.contributors} or models  # a copy adds nothing
    if not models:
        return None
    rounds = Counter(model.round for model in models.values())
    round = max(rounds, key=lambda round: (rounds[round], round))
    models = {tag: model for tag, model in models.items() if model.round == round}
    hashes = Counter(model.hash for model in models.values())
    if may_average and not state.closers and len(hashes) > 1:
        closers = list(models)[:MAX_VOTERS]
        if not all(statuses[tag].closes_by_seat for tag in closers):
            closers.sort()
        return state.followed_by(closers="".join(closers))
    chosen = max(models.values(), key=lambda m: (2 * hashes[m.hash] > len(models), len(m.contributors), hashes[m.hash]))
    return state.followed_by(closers="", record=_with_all_contributors(chosen, models.values()))


def _with_all_contributors(chosen: Record, models: Collection[Record]) -> Record:
    same = (model for model in models if model.hash == chosen.hash)
    return replace(chosen, contributors=join_tags(tag for model in same for tag in split_tags(model.contributors)))
