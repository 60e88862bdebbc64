"""Shares a peer's test scores with all members, and reports the scores that the members share.

A notice is dropped when its author leaves. A peer that lacks a final score therefore announces that it is waiting, and
the members stay after the last round until no peer is waiting.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from p2pfl.errors import P2pflError
from p2pfl.events import RoundFinished, ScoreShared, Told
from p2pfl.extensions.classroom.protocol import SCORES, WAITING
from p2pfl.learning.verdict.record import Verdict
from p2pfl.live.driver.driver import PeerDriver
from p2pfl.protocol.loop_roster import LoopRoster
from p2pfl.protocol.participant import PostNotice, Stop
from p2pfl.protocol.peer.core import PeerCore
from p2pfl.types import PeerId

NO_SCORE = ScoreShared(peer="", other="")  # the IDs are not sent, because a notice names its author
MAX_ALONE_S = 60.0  # time allowed for training alone while the other members wait
_MAX_STAY_S = MAX_ALONE_S + 30.0
_MIN_STAY_S = 1.0  # time for a waiting peer's notice to arrive, in a very short run
_POLL_INTERVAL_S = 0.25
_MAX_METRIC_CHARS = 24  # see `ScoreShared`
_NOTICES_PER_S = 4.0  # the provisional scores that all members together post, in a network of any size


def to_score(last: RoundFinished | None, verdict: Verdict | None, is_final: bool) -> ScoreShared:
    """Return the deciding metric of a verdict, or else the test accuracy or loss of the last round."""
    score = replace(NO_SCORE, round=last.round + 1 if last else 0, is_final=is_final)
    if verdict is not None:
        values = {name: verdict.scores.get(name, {}).get(verdict.metric) for name in ("together", "alone")}
        outcome = verdict.versus_alone.outcome if verdict.versus_alone else ""
        return replace(score, metric=verdict.metric, outcome=outcome, **values)
    metrics = {"accuracy": last.test_accuracy, "test loss": last.test_loss} if last else {}
    return _with_first_usable(score, metrics)


def to_loop_score(roster: LoopRoster, is_final: bool) -> ScoreShared:
    """Return the test accuracy, the test loss or else the first other score that a user's loop has logged last."""
    logged = roster.scores
    if logged is None:
        return replace(NO_SCORE, is_final=is_final)
    has_trained_on = roster.own.trained > logged.round or roster.trained_by_others(logged.round) != 0
    is_of_common_model = logged.is_of_average and roster.is_complete and not has_trained_on
    score = replace(NO_SCORE, round=logged.round, is_final=is_final, is_earlier=is_final and not is_of_common_model)
    others = {re.sub(r"\W", "_", name)[:_MAX_METRIC_CHARS]: value for name, value in logged.values.items()}
    usual = {"accuracy": logged.values.get("test_accuracy"), "test loss": logged.values.get("test_loss")}
    return _with_first_usable(score, usual | others)


def _with_first_usable(score: ScoreShared, metrics: Mapping[str, float | None]) -> ScoreShared:
    # Members reject a value outside the range of `ScoreShared`, such as NaN, and stop waiting for the final score.
    usable = ((metric, value) for metric, value in metrics.items() if value is not None and 0 <= value <= 1e30)
    return next((replace(score, metric=metric, together=value) for metric, value in usable), score)


async def share_scores(
    core: PeerCore,
    driver: PeerDriver,
    release: Callable[[Sequence[PeerId]], None],
    score: Callable[[], Awaitable[ScoreShared]],
) -> None:
    """Post `score` until it is final. `release` first authorizes each post, and logs its new recipients."""
    recipients: set[PeerId] = set()
    latest, posted_at = NO_SCORE, -float("inf")
    driver.handle(PostNotice(SCORES, msgspec.msgpack.encode(latest)))  # announces the scores, and contains no data
    while not latest.is_final:
        await asyncio.sleep(_POLL_INTERVAL_S)
        is_due = core.has_entered_run and time.monotonic() >= posted_at + len(core.members) / _NOTICES_PER_S
        if is_due or core.is_ready_to_leave:
            latest, posted_at = await score(), time.monotonic()
            members = {member.peer for member in core.members if member.state not in ("left", "dead")}
            try:
                await asyncio.to_thread(release, sorted(members - recipients))
            except P2pflError as error:
                driver.reporter.warn(f"this peer's scores are not shared: {error}")
                latest = replace(NO_SCORE, is_final=True)  # so that no member waits for them
            recipients |= members
            driver.handle(PostNotice(SCORES, msgspec.msgpack.encode(latest)))


async def receive_scores(core: PeerCore, driver: PeerDriver, me: PeerId) -> None:
    """Report each new score until canceled. Polling limits the number of events that one member can cause."""
    previous: dict[PeerId, bytes] = {}
    awaited: set[PeerId] = set()
    while True:
        bodies, was_waiting = dict(core.notices(SCORES)), bool(awaited)
        awaited = {author for author in bodies if author in awaited or author not in previous}
        for author, body in bodies.items() - previous.items():
            score = None
            with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):  # an invalid score is ignored
                score = msgspec.msgpack.decode(body, type=ScoreShared)
                driver.reporter.emit(replace(score, peer=me, other=author))
            if score is None or score.is_final:
                awaited.discard(author)
        if bool(awaited) != was_waiting:
            driver.handle(PostNotice(WAITING, b"waiting" if awaited else b""))
        previous = bodies
        await asyncio.sleep(_POLL_INTERVAL_S)


async def leave_after_final_scores(core: PeerCore, driver: PeerDriver, me: PeerId) -> None:
    """Wait for the end of the run, and leave once all members have the final scores or the time is up."""
    while not core.is_ready_to_leave:  # noqa: ASYNC110 (the protocol core cannot set an asyncio event)
        await asyncio.sleep(_POLL_INTERVAL_S)
    driver.reporter.emit(Told(peer=me, text="exchanging final scores (Ctrl-C skips this)"))
    deadline = time.monotonic() + _MAX_STAY_S
    await asyncio.sleep(_MIN_STAY_S)
    while any(core.notices(WAITING).values()) and time.monotonic() < deadline:  # noqa: ASYNC110 (as above)
        await asyncio.sleep(_POLL_INTERVAL_S)
    driver.handle(Stop())
