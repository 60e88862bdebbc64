"""Reads the scores that the members of a live run have shared with the peers whose folders are analyzed."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from p2pfl.events import PeerJoined, RunEvent, ScoreShared, Started
from p2pfl.telemetry.run_folder.outcome import Outcome, SavedModel, Score
from p2pfl.types import PeerId

_SCORE_NAMES = {"test loss": "loss", "mean absolute error": "mae"}  # in an outcome, where they differ


@dataclass(frozen=True)
class SharedScores:
    """The scores of some members, by name.

    Attributes:
        history: All scores of each member, in the order of each folder's events.
        final: The score of each member's saved model.
    """

    history: dict[str, list[ScoreShared]] = field(default_factory=dict)
    final: dict[str, ScoreShared] = field(default_factory=dict)


def collect_shared_scores(logs: Iterable[Iterable[RunEvent]], members: Collection[str]) -> SharedScores:
    """Return the scores of the named members, given the events of each folder."""
    shared = SharedScores()
    for events in logs:
        names: dict[PeerId, str] = {}
        final: dict[str, ScoreShared] = {}
        for event in events:
            match event:
                case PeerJoined(other=other, name=name):
                    distinct_name = f"{name}-{other[:4]}"
                    names[other] = distinct_name if distinct_name in members else name
                case Started():
                    names.update(zip(event.ids, event.members, strict=False))
                    final.clear()  # the run was resumed, so the saved models are newer
                case ScoreShared(other=other) if names.get(other) in members and _is_usable(event):
                    shared.history.setdefault(names[other], []).append(event)
                    if event.is_final and not event.is_earlier:
                        final[names[other]] = event
        shared.final.update(final)
    return shared


def _is_usable(score: ScoreShared) -> bool:
    if not score.metric or score.together is None:
        return False
    is_fraction = score.metric not in _SCORE_NAMES
    return not is_fraction or max(score.together, score.alone or 0) <= 1


def to_outcome(name: str, score: ScoreShared, recorded: Outcome) -> Outcome:
    """Return the outcome of a member as far as its final score shows it, given that of the peers with a folder."""
    assert recorded.model is not None
    assert score.together is not None
    metric = _SCORE_NAMES.get(score.metric, score.metric)
    accuracies = {name: score.together} if metric == "accuracy" else {}
    model = SavedModel(recorded.model.kind, recorded.model.round, {metric: Score(score.together)}, (), accuracies)
    baselines = {} if score.alone is None else {"alone": {metric: Score(score.alone)}}
    rounds = min(score.round, recorded.rounds)
    return replace(recorded, rounds=rounds, model=model, other_models=(), baselines=baselines, participants=())
