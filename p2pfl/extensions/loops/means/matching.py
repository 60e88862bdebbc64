"""Finds the reasons why the other sites will never make the same call of `mean` as this one."""

from collections.abc import Collection, Iterable

from p2pfl.errors import UsageError
from p2pfl.extensions.agreement.consensus.notices import Tag
from p2pfl.extensions.loops.means.board import MeanBoard, MeanCall
from p2pfl.printable import format_names, printable
from p2pfl.protocol.loop_roster import LoopRoster
from p2pfl.protocol.mean_request import MeanPlace
from p2pfl.protocol.messages import MAX_ROUND

_MAX_NAMES = 12
_POSITION_ADVICE = (
    "Call mean() at the same points at every site. Loops with unequal data reach those together only with "
    "`loader = peer.prepare(loader)`, or with a trainer that repeats its data."
)


def check_calls(board: MeanBoard, call: MeanCall) -> None:
    """Raise `UsageError` if another site has made a different call, or has continued without it."""
    present = board.present_sites()
    for tag, site in board.sites.items():
        other = site.call
        if other is None or other == call or (other.run, other.number) != (call.run, call.number):
            continue
        if tag in present or other.round == call.round:  # a site that has noticed the difference first has left
            alike = [tag for tag, site in board.sites.items() if site.call == other]
            check_call(call, other, name_sites(board, alike))
    _check_places(board, call)
    behind = {tag: site.status for tag, site in present.items() if site.status and site.status.calls < call.number}
    if finished := [tag for tag, status in behind.items() if status.trained == MAX_ROUND]:
        raise _position_error(call, f"the loop of {name_sites(board, finished)} has ended without that call")
    if passed := [tag for tag, status in behind.items() if status.trained > call.round]:
        raise _position_error(call, f"{name_sites(board, passed)} ended that round without the call")


def _check_places(board: MeanBoard, call: MeanCall) -> None:
    own = board.own.place
    if own is None:
        return
    for tag, site in board.sites.items():
        other = site.place
        if other is None or site.call != call:
            continue
        if _are_different_places(own, other, site.matched_places):
            raise UsageError(
                f"this site calls mean() in line {own.line}, but {name_sites(board, [tag])} at another point of its "
                f"script, in line {other.line}. One of them has skipped a call. Make every call at every site. To call "
                'from different lines, name the value, as in mean({"loss": loss}), and pass weight=0 if there is none.'
            )
        site.matched_places.add((own.first_call, other.first_call))


def _are_different_places(own: MeanPlace, other: MeanPlace, matched: Collection[tuple[int, int]]) -> bool:
    """Return whether two places are different lines of one function, or have so far matched only other places."""
    if own.function == other.function and own.line != other.line:
        return True
    is_own_known = any(first == own.first_call for first, _ in matched)
    is_other_known = any(second == other.first_call for _, second in matched)
    return is_own_known and is_other_known and (own.first_call, other.first_call) not in matched


def check_call(call: MeanCall, other: MeanCall, names: str) -> None:
    """Raise `UsageError` unless the named sites' call with the same number equals this site's."""
    if other.round != call.round:
        raise _position_error(call, f"{names} made that call in round {other.round + 1}")
    if other != call:
        raise UsageError(
            f"this site passes {call.layout.description} to mean(), but {names} passed "
            f"{printable(other.layout.description)}. Pass the same keys, shapes and dtypes at every site."
        )


def check_preparation(roster: LoopRoster) -> None:
    """Raise `UsageError` if a site that has yet to call `mean` waits for this loop to call `prepare`."""
    own = roster.own
    if own.may_prepare and any(other.epoch and other.first_round == own.first_round for other in roster.others):
        raise UsageError(
            "this site calls mean() before prepare(), but another site has called prepare() or started its trainer "
            "without that call. Call mean() and prepare() in the same order at every site. Beside a trainer, call "
            "prepare() first."
        )


def name_sites(board: MeanBoard, tags: Iterable[Tag]) -> str:
    return format_names(sorted(map(board.name, tags)), _MAX_NAMES, conjunction="and")


def _position_error(call: MeanCall, difference: str) -> UsageError:
    return UsageError(f"this site calls mean() in round {call.round + 1}, but {difference}. {_POSITION_ADVICE}")
