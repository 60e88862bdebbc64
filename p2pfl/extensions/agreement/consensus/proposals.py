"""Chooses the state that a member proposes next: other voters, closing rounds, or the result."""

from collections import Counter
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from p2pfl.extensions.agreement.consensus.notices import (
    MAX_VOTERS,
    Record,
    State,
    Status,
    Tag,
    Tags,
    blocks_majority,
    is_majority,
    join_tags,
    split_tags,
)
from p2pfl.graphs.topology import Topology

MIN_VOTERS = 3  # two voters tolerate no failure, so nothing is gained by removing a third
DISTANT_RESULT = "the model that the others agreed on is too far from this peer's to be trusted"
REVEALING_RESULT = "the agreed model and this peer's secure sum could together reveal another member's model"


def has_majority_finished(state: State, statuses: Mapping[Tag, Status]) -> bool:
    """Return whether a majority of the voters has finished training."""
    voters = split_tags(state.voters)
    finished = [tag for tag in voters if tag in statuses and statuses[tag].phase in ("finished", "closed")]
    return is_majority(len(finished), len(voters))


def is_anyone_busy(state: State, statuses: Mapping[Tag, Status]) -> bool:
    """Return whether a member is still working on the model that it will offer as the result."""
    if state.closers:
        closers = [statuses[tag] for tag in split_tags(state.closers) if tag in statuses]
        # "finished" refers to training. A member that has also completed the closing rounds is "closed".
        return any(status.phase == "finished" and status.model is not None for status in closers)
    return any(status.phase in ("joining", "training") for status in statuses.values())


def propose_voters(state: State, statuses: Mapping[Tag, Status], active: Collection[Tag]) -> State | None:
    """Return the state in which new members vote and departed members do not, or None if nothing changes."""
    voters = split_tags(state.voters)
    remaining = [tag for tag in voters if tag in active]
    departed = [tag for tag in voters if tag not in active]
    newcomers = sorted(tag for tag, status in statuses.items() if tag not in voters and status.phase != "lobby")
    next_voters = remaining + newcomers
    if len(next_voters) < MIN_VOTERS:  # fewer voters would tolerate no failure, so departed ones keep their vote
        next_voters += departed[: MIN_VOTERS - len(next_voters)]
    tags = join_tags(next_voters[:MAX_VOTERS])
    return None if tags == state.voters else state.followed_by(voters=tags)


def find_holders(digest: bytes, statuses: Mapping[Tag, Status]) -> list[Tag]:
    """Return the members that can send the model with a hash."""
    holders = []
    for tag, status in statuses.items():
        is_own_offer = status.model is not None and status.model.hash == digest
        if is_own_offer or digest in status.holds:
            holders.append(tag)
    return holders


def is_refused(digest: bytes, state: State, statuses: Mapping[Tag, Status]) -> bool:
    """Return whether so many voters refuse a model that no majority can accept it."""
    voters = split_tags(state.voters)
    refusing = [tag for tag in voters if tag in statuses and digest in statuses[tag].refuses]
    return blocks_majority(len(refusing), len(voters))


def has_safe_model(topology: Topology) -> bool:
    """Return whether some member's secure sum could become the result without revealing a single peer's model.

    Each node can subtract its own sum from the result, which leaves the models that are in only one of the two. Apart
    from the node's own model, that must never be exactly one. All sums are assumed to be complete.
    """
    senders_by_node = [{node, *topology.sources(node)} for node in range(topology.nodes)]

    def is_safe(contributors: set[int]) -> bool:
        for node, senders in enumerate(senders_by_node):
            exposed = contributors.symmetric_difference(senders) - {node}
            if len(exposed) == 1:
                return False
        return True

    return any(is_safe(contributors) for contributors in senders_by_node)


def reveals_one_model(model: Record, statuses: Mapping[Tag, Status]) -> bool:
    """Return whether a member could subtract its own secure sum from a model and be left with one peer's model."""
    # A partial sum lacks some senders, and so may differ from a complete one by a single model.
    partial_sum_rounds = {round for status in statuses.values() for round in status.partial_sums}
    if model.round in partial_sum_rounds:
        return True
    if model.is_smoothed and any(round < model.round for round in partial_sum_rounds):
        return True  # a moving average also contains the earlier rounds
    contributors = set(split_tags(model.contributors))
    for tag, status in statuses.items():
        for known_sum in (status.model, status.private_sum):
            if known_sum is None or known_sum.round != model.round:
                continue
            # The difference of two sums contains the models that are in only one of them. A member knows its own.
            exposed = contributors.symmetric_difference(split_tags(known_sum.contributors)) - {tag}
            if len(exposed) == 1:
                return True
    return False


def latest_offers(offers: Mapping[Tag, Status], *, is_secure: bool) -> dict[Tag, Status]:
    """Return the offers from the round that the result of an open-ended run should be from."""
    rounds = {tag: status.model.round for tag, status in offers.items() if status.model}
    chosen_round = _last_useful_round(rounds, offers)
    if is_secure:  # a finished member cannot stay in a secure sum, so later rounds may undo its training
        latest_round = max(rounds.values(), default=0)
        chosen_round = min([chosen_round, *_indispensable_rounds(offers, latest_round)])
    return {tag: offers[tag] for tag in rounds if rounds[tag] == chosen_round}


def _last_useful_round(rounds: Mapping[Tag, int], offers: Mapping[Tag, Status]) -> int:
    """Return the latest of the members' final `rounds`, or else the latest that two members have reached.

    The extra rounds that one member trains alone at the end pull its model towards its own data. They are left out,
    unless they are most of the run, or at least half of them were averaged with members that have since failed.
    Rounds in which all other members were idle count towards "most of the run".
    """
    latest_round = max(rounds.values(), default=0)
    if len(rounds) < 2:
        return latest_round
    second_latest_round = sorted(rounds.values())[-2]
    extra_rounds = latest_round - second_latest_round
    jointly_trained_rounds = sorted(rounds[tag] - offers[tag].idle_rounds for tag in rounds)[-2]
    are_most_of_run = latest_round > 2 * jointly_trained_rounds
    if are_most_of_run:
        return latest_round
    rounds_alone = max(offers[tag].rounds_alone for tag in rounds if rounds[tag] == latest_round)
    were_mostly_alone = 2 * rounds_alone > extra_rounds
    return second_latest_round if were_mostly_alone else latest_round


def _indispensable_rounds(offers: Mapping[Tag, Status], latest_round: int) -> list[int]:
    """Return the last round of each indispensable member whose secure sum qualifies as the result.

    A member is indispensable if it has finished early, and later rounds would undo its training. Its sum qualifies if
    it includes all offering members, and is from at least a third of the way to `latest_round`.
    """
    rounds = []
    for status in offers.values():
        if status.model is None or not status.is_indispensable:
            continue
        has_third_of_rounds = 3 * status.model.round >= latest_round
        includes_all_members = set(split_tags(status.model.contributors)).issuperset(offers)
        if has_third_of_rounds and includes_all_members:
            rounds.append(status.model.round)
    return rounds


def propose_result(state: State, statuses: Mapping[Tag, Status], *, may_average: bool) -> State | None:
    """Return the state with the result, or with the closing rounds that lead to it. None if no model is offered.

    The result is from the round that most informed members have chosen, or from the later one in a tie. `statuses` is
    in seat order, which decides all other ties, so that the same seed gives the same result.
    """
    candidates = _candidate_models(state, statuses)
    if not candidates:
        return None
    chosen_round = _most_offered_round(_informed_offers(candidates, statuses))
    models = {tag: model for tag, model in candidates.items() if model.round == chosen_round}
    models_differ = len({model.hash for model in models.values()}) > 1
    has_had_closing_rounds = bool(state.closers)
    if models_differ and may_average and not has_had_closing_rounds:
        return state.followed_by(closers=_encode_closers(models.keys()))
    chosen = _choose_model(models.values())
    return state.followed_by(closers="", record=_with_all_contributors(chosen, models.values()))


def _informed_offers(offers: Mapping[Tag, Record], statuses: Mapping[Tag, Status]) -> list[Record]:
    """Return the offers that count in the choice of the round.

    A member that has joined late or restarted offers the best of the rounds that it has seen. That offer does not count
    if another member has seen its round too, and prefers a round that the first member has missed.
    """

    def is_overruled(status: Status, own: Record) -> bool:
        return any(
            not status.has_considered(other) and statuses[tag].has_considered(own) for tag, other in offers.items()
        )

    informed = [
        model
        for tag, model in offers.items()
        if not (statuses[tag].unscored_rounds and is_overruled(statuses[tag], model))
    ]
    return informed or list(offers.values())


def _most_offered_round(models: Collection[Record]) -> int:
    """Return the round that most models are from, or the later one in a tie."""
    counts = Counter(model.round for model in models)
    return max(counts, key=lambda round: (counts[round], round))


def _encode_closers(members: Collection[Tag]) -> Tags:
    """Concatenate the tags of the members that average in the closing rounds, in an order that all of them use."""
    return "".join(list(members)[:MAX_VOTERS])


def _candidate_models(state: State, statuses: Mapping[Tag, Status]) -> dict[Tag, Record]:
    """Return the offers to choose from. Averages from closing rounds take precedence, and mere copies come last."""
    closed = {tag: status for tag, status in statuses.items() if status.phase == "closed" and status.model}
    eligible = closed if state.closers and closed else statuses
    models = {tag: status.model for tag, status in eligible.items() if status.model and status.model.run == state.run}
    originals = {tag: model for tag, model in models.items() if model.contributors}  # a copy lists no contributors
    return originals or models


def _choose_model(models: Collection[Record]) -> Record:
    """Return the model that a majority offers, or else the most frequent of those with the most contributors."""
    offer_counts = Counter(model.hash for model in models)

    def rank(model: Record) -> tuple[bool, int, int]:
        count = offer_counts[model.hash]
        return is_majority(count, len(models)), len(model.contributors), count

    return max(models, key=rank)


def _with_all_contributors(chosen: Record, models: Collection[Record]) -> Record:
    """Return the chosen record with the contributors of all offers that have the same weights."""
    same = (model for model in models if model.hash == chosen.hash)
    return replace(chosen, contributors=join_tags(tag for model in same for tag in split_tags(model.contributors)))
