"""Writes the folders of three live peers with unequal data, through the code that records a real run."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.events import Listening, PeerJoined, RoundFinished, ShareReceived, ShareSent, Started, ViewTaken
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.writer import RunFolderSink

SITES = {"alice": (500, 100), "bob": (10, 50), "carol": (100, 100)}  # samples of each label
MESSAGE_BYTES = 1000
ROUNDS = 6


def write_live_run(
    folder: Path,
    present: Mapping[str, Collection[int]] | None = None,
    summary: Mapping[str, Any] | None = None,
    **settings: Any,
) -> list[Path]:
    """Write a run on the complete graph, in which a round takes 5 steps and 2 s. Return the peers' folders.

    In round r, peer i has the losses 10 + i − r and the accuracy (1 + i + r) / 10.

    Args:
        present: The rounds of the peers that are not always present.
        summary: Entries that replace those of each summary.
    """
    recipe = NetworkRecipe(rounds=ROUNDS, topology="complete", **settings)
    views = [tuple(name for name in SITES if r in (present or {}).get(name, [r])) for r in range(ROUNDS)]
    for index, name in enumerate(SITES):
        sink = RunFolderSink(folder / name, print)
        sink.open()
        sink(Listening(peer=name, name=name, seat=name, addresses=()))
        for other in SITES.keys() - {name}:
            sink(PeerJoined(peer=name, other=other, name=other, seat=other))
        rounds = [round for round, view in enumerate(views) if name in view]
        unreported = 0  # the neighbors download a model after its sender has finished the round
        for round in rounds:
            view = views[round]
            if round - 1 not in rounds:
                sink(Started(peer=name, settings=msgspec.structs.asdict(recipe), round=round, members=view, ids=view))
            sink(ViewTaken(peer=name, round=round, members=view, topology="complete"))
            loss = 10.0 + index - round
            scores = {"train_loss": loss, "test_loss": loss, "test_accuracy": (1 + index + round) / 10}
            costs = {"steps": 5, "wall_time_s": 2.0, "bytes_sent": unreported, "neighbors": len(view) - 1}
            sink(RoundFinished(peer=name, round=round, missing=0, neighbor_distance=1.0, **scores, **costs))
            for other in set(view) - {name}:
                sink(ShareSent(peer=name, round=round, other=other, bytes=MESSAGE_BYTES))
                sink(ShareReceived(peer=name, round=round, other=other, bytes=MESSAGE_BYTES))
            unreported = (len(view) - 1) * MESSAGE_BYTES
        sink.close()
        accuracy = scores["test_accuracy"]
        verdict = {"together": {"accuracy": accuracy}, "alone": {"accuracy": (1 + index) / 10}}
        entries = {"peer": name, "peers": 3, "rounds": rounds[-1] + 1, "accuracy": {"mean": accuracy}, "loss": loss}
        entries["verdict"] = {"metric": "accuracy", "scores": verdict}
        if recipe.compressor == "none":
            entries["share_bytes"] = MESSAGE_BYTES
        files = RunFolder(folder / name)
        files.write_summary(entries | dict(summary or {}))
        files.write_partition((name, label, count) for label, count in zip("xy", SITES[name], strict=True))
    return [folder / name for name in SITES]
