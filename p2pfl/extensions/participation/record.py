"""Combines the members' counts into the participation of each, and explains a shortfall."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, TypeAlias, TypedDict

import msgspec

from p2pfl.printable import format_names
from p2pfl.protocol.messages.fields import MAX_MESH_MEMBERS, Id
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.tally import AverageCounts, RoundTally, TrainingCounts, describe_shortfall
from p2pfl.types import PeerId

MAX_REPORTED_NEIGHBORS = 4 * MAX_MESH_MEMBERS  # allows for members that have come and gone
_MAX_LOST_FRACTION = 1 / 3  # of a member's steps, or of the averages that should contain it
_MIN_LOST_ROUNDS = 3  # one or two can be lost by chance
_MAX_NAMES = 5

Shortfall: TypeAlias = Literal["late", "slow", "absent"]


class Participation(TypedDict):
    """One member's entry in a result. The keys are described in docs/reference/run_files.md."""

    rounds: int | None
    steps: int | None
    planned_steps: int | None
    averages: int
    expected_averages: int
    shortfall: Shortfall | None


class TallyReport(msgspec.Struct, frozen=True, array_like=True):
    """The counts that a member sends to the others. They cannot be verified."""

    training: TrainingCounts
    averages: Annotated[dict[Id, AverageCounts], msgspec.Meta(max_length=MAX_REPORTED_NEIGHBORS)]


class ParticipationLog(msgspec.Struct):
    """What a peer knows about the members' participation. It is stored in checkpoints."""

    own: RoundTally = msgspec.field(default_factory=RoundTally)
    reports: dict[PeerId, TallyReport] = {}
    names: dict[PeerId, str] = {}  # of the members to list, including departed ones


def summarize(
    log: ParticipationLog, me: PeerId, *, hides_steps: bool, expects_presence: bool
) -> dict[PeerId, Participation]:
    """Return the participation of each member. With `expects_presence`, missing most rounds is a shortfall."""
    by_sender: dict[PeerId, list[AverageCounts]] = defaultdict(list)
    for averages in (log.own.averages, *(report.averages for report in log.reports.values())):
        for sender, counts in averages.items():
            by_sender[sender].append(counts)
    trainings = {**_trainings_of_others(log), me: log.own.training}
    absent = _find_absent(trainings, log.names) if expects_presence else set()
    entries = {}
    for peer in log.names:
        training = trainings.get(peer)
        entry = entries[peer] = Participation(
            rounds=None if training is None else training.rounds,
            steps=None,
            planned_steps=None,
            averages=sum(counts.included for counts in by_sender[peer]),
            expected_averages=sum(counts.expected for counts in by_sender[peer]),
            shortfall=None,
        )
        if training is not None and not hides_steps:
            entry["steps"] = training.steps
            entry["planned_steps"] = training.steps + training.skipped_steps
        entry["shortfall"] = _find_shortfall(entry, by_sender[peer], is_absent=peer in absent)
    return entries


def _trainings_of_others(log: ParticipationLog) -> dict[PeerId, TrainingCounts]:
    """Return the reported counts, or those from offers if a member has crashed since or never reports."""
    trainings = {peer: counts for peer, counts in log.own.offered.items() if counts.rounds}
    for peer, report in log.reports.items():
        reported = report.training
        offered = trainings.get(peer, reported)
        trainings[peer] = TrainingCounts(
            max(reported.rounds, offered.rounds), max(reported.steps, offered.steps), reported.skipped_steps
        )
    return trainings


def _find_absent(trainings: Mapping[PeerId, TrainingCounts], names: Mapping[PeerId, str]) -> set[PeerId]:
    """Return the members that have trained less than half as many rounds as the most active one."""
    known = trainings.keys() & names.keys()
    rounds_by_name: Counter[str] = Counter()  # a site may have restarted with a new identity
    for peer in known:
        rounds_by_name[names[peer]] += trainings[peer].rounds
    most = max(training.rounds for training in trainings.values())
    enough = min(most / 2, most - _MIN_LOST_ROUNDS + 1)
    return {peer for peer in known if rounds_by_name[names[peer]] < enough}


def _find_shortfall(entry: Participation, by_receiver: Sequence[AverageCounts], *, is_absent: bool) -> Shortfall | None:
    # Most receivers must agree, because all models are late at a receiver with a slow downlink.
    often_late = [counts.late >= max(_MIN_LOST_ROUNDS, _MAX_LOST_FRACTION * counts.expected) for counts in by_receiver]
    if 2 * sum(often_late) > len(often_late):
        return "late"
    steps = entry["steps"] or 0
    planned_steps = entry["planned_steps"] or 0
    if steps < (1 - _MAX_LOST_FRACTION) * planned_steps:
        return "slow"
    return "absent" if is_absent else None


def describe_shortfalls(entries: Mapping[str, Participation], context: RoundContext) -> str:
    """Return one warning about members that have fallen short, given their entries by name."""
    facts = format_names([describe_shortfall(name, entry) for name, entry in entries.items()], _MAX_NAMES)
    remedies = dict.fromkeys(_remedy(entry, context) for entry in entries.values())
    whose = "its" if len(entries) == 1 else "their"
    return f"{facts}, so the model may fit {whose} data poorly. {' '.join(remedies)}"


def _remedy(entry: Participation, context: RoundContext) -> str:
    if entry["shortfall"] == "absent":
        return "Set min_peers (--min-peers) to the number of sites, and keep all of them running until the end."
    if context.rules.waits_for_all:
        return "Run 'p2pfl doctor' there to check the connection."
    if context.working.is_enabled:
        return "Check the output and the connection there. If the site only needs more time, raise max_wait_s."
    if context.rules.is_open_ended:
        return "To wait longer, raise `min_deadline_s` and `max_wait_s` at every site."
    return "To wait for slow machines and links, set wait_for_all (--wait-for-all)."
