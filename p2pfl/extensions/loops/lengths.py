"""Reports to every loop of a run that their lengths differ much, as soon as their notices show it."""

from collections.abc import Collection, Mapping
from math import ceil

from p2pfl.events import Told, Warned
from p2pfl.printable import format_names
from p2pfl.protocol.loop_roster import LoopNotice
from p2pfl.types import PeerId

_SIMILAR_RATIO = 4 / 3  # up to this ratio of lengths, a finished loop stays in all averages
_LOST_RATIO = 3  # from this ratio on, little remains of a finished loop's own classes
_DECAYED_RATE = 0.5
_MAX_NAMES = 12
_PREPARE_ADVICE = "To give all loops one length, add `loader = peer.prepare(loader)` inside the block at every site."
_EPOCHS_ADVICE = "Train for the same number of epochs at every site, or stop together by a score from peer.mean()."
_LIMIT_ADVICE = "Give all sites the same step limit, and keep the best epoch instead of stopping early."
_NEW_LENGTH_ADVICE = "Compute the step limit from the new len(loader), after `loader = peer.prepare(loader)`."
_REPETITION_NOTE = "If a step limit has ended the loop, note that prepare() has changed len(loader)."
_STEPS_ADVICE = "Give all trainers the same `every` and the same number of steps."


class LengthMonitor:
    """Compares the lengths of the loops, and reports the first difference that matters."""

    def __init__(self, me: PeerId) -> None:
        self._me = me
        self._has_reported = False
        self._has_reported_own_limit = False

    def describe(self, notices: Mapping[str, LoopNotice], own: LoopNotice) -> list[Told | Warned]:
        """Return the messages that are due, given the notices of all loops by name, which include `own`."""
        if any(notice.may_prepare for notice in notices.values()):
            return []
        longest = max(map(_known_length, notices.values()), default=0.0)
        message: Told | Warned | None = None
        if not self._has_reported_own_limit and _has_old_limit(own, longest):  # only this site can correct it
            self._has_reported_own_limit = True
            message = self._describe_old_limit("this site", own)
        elif not self._has_reported:
            message = self._describe_unprepared(notices) or self._describe_late(notices)
            message = message or self._describe_short(notices, longest)
        if message is None:
            return []
        self._has_reported = True
        return [message]

    def _describe_old_limit(self, name: str, notice: LoopNotice) -> Warned:
        return Warned(peer=self._me, text=_explain_old_limit(name, notice))

    def _describe_unprepared(self, notices: Mapping[str, LoopNotice]) -> Warned | None:
        is_prepared = any(notice.epoch and not notice.epoch.is_trainer for notice in notices.values())
        unprepared = sorted(name for name, notice in notices.items() if notice.epoch is None)
        if not (is_prepared and unprepared):
            return None
        names = format_names(unprepared, _MAX_NAMES)
        return Warned(peer=self._me, text=f"the length of an epoch is agreed without {names}. {_PREPARE_ADVICE}")

    def _describe_late(self, notices: Mapping[str, LoopNotice]) -> Warned | None:
        lengths = {name: notice.epoch.length for name, notice in notices.items() if notice.epoch}
        agreed = max((length for name, length in lengths.items() if not notices[name].first_round), default=0)
        larger = sorted(name for name, length in lengths.items() if length > _SIMILAR_RATIO * agreed > 0)
        if not larger:
            return None
        text = (
            f"the length of an epoch was agreed before {format_names(larger, _MAX_NAMES)} joined with more data, so "
            "the model will favor that data. Set min_peers to the number of sites, and start again."
        )
        return Warned(peer=self._me, text=text)

    def _describe_short(self, notices: Mapping[str, LoopNotice], longest: float) -> Told | Warned | None:
        for name in sorted(notices):
            if _has_old_limit(notices[name], longest):
                return self._describe_old_limit(name, notices[name])
        short = {name: notice for name, notice in notices.items() if _is_short(notice, longest)}
        if not short:
            return None
        finding = f"the training of {format_names(sorted(short), _MAX_NAMES)} ends before that of other sites"
        advice = _choose_advice(notices, short.values())
        if all(notice.is_finished and not notice.is_distinct for notice in short.values()):
            return Told(peer=self._me, text=f"{finding}. {advice}")
        return Warned(peer=self._me, text=f"{finding}, so the common model may be poor on that data. {advice}")


def find_lost_site(notices: Mapping[str, LoopNotice], own: LoopNotice) -> str:
    """Return the error for a loop that would erase a site whose script has ended early by a slip, or ""."""
    for name, notice in sorted(notices.items()):
        if not notice.is_opposed or notice.first_round:
            continue
        if notice.epoch is None:
            if notice.has_loader and _known_length(own) > _LOST_RATIO * notice.trained + 1:
                return (
                    f"the loop of {name} has ended in round {ceil(notice.trained)}, and its data is unlike this "
                    f"site's, so further training erases it from the model. {_PREPARE_ADVICE}"
                )
        elif notice.epoch.length > _LOST_RATIO * notice.epoch.batches and _has_old_limit(notice, own.trained):
            return _explain_old_limit(name, notice)
    return ""


def _explain_old_limit(name: str, notice: LoopNotice) -> str:
    assert notice.epoch is not None
    return (
        f"{name} has stopped in mid-epoch after {notice.step_limit} steps, so the common model may be poor on its "
        f"data. That limit fits its {notice.epoch.batches} batches, but a prepared epoch has "
        f"{notice.epoch.length}. {_NEW_LENGTH_ADVICE}"
    )


def _known_length(notice: LoopNotice) -> float:
    """Return the number of rounds that a loop has trained, or plans to train."""
    end = notice.trained if notice.is_finished else max(notice.trained, notice.planned)
    return end - notice.first_round


def _is_short(notice: LoopNotice, longest: float) -> bool:
    if notice.first_round or not (notice.is_finished or notice.planned):  # a resumed loop is short for a good reason
        return False
    length = _known_length(notice)
    has_faded = notice.is_distinct and notice.rate <= _DECAYED_RATE  # its last weights have little of its own data
    return longest > length + 1 and (has_faded or longest > _SIMILAR_RATIO * length)


def _repeats_prepared_data(notice: LoopNotice) -> bool:
    return notice.epoch is not None and not notice.epoch.is_trainer and notice.epoch.length > notice.epoch.batches


def _has_old_limit(notice: LoopNotice, longest: float) -> bool:
    """Return whether a loop has stopped before the others, after as many steps as some passes over its data have."""
    if notice.epoch is None or not _repeats_prepared_data(notice):
        return False
    if notice.first_round or longest <= _known_length(notice) + 1:
        return False
    steps_per_pass = max(1.0, notice.epoch.batches / max(1, notice.epoch.accumulation))
    roundings = (int(steps_per_pass), ceil(steps_per_pass))
    # A script may notice its limit one step late.
    return any(notice.step_limit >= steps and notice.step_limit % steps <= 1 for steps in roundings)


def _choose_advice(notices: Mapping[str, LoopNotice], short: Collection[LoopNotice]) -> str:
    if all(notice.epoch for notice in notices.values()):
        if all(notice.step_limit for notice in short):
            return _LIMIT_ADVICE
        return f"{_EPOCHS_ADVICE} {_REPETITION_NOTE}" if any(map(_repeats_prepared_data, short)) else _EPOCHS_ADVICE
    if all(notice.planned for notice in notices.values()):
        return _STEPS_ADVICE
    return _PREPARE_ADVICE
