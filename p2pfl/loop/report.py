"""Tells the user of a loop what the common model lacks."""

from itertools import pairwise

from p2pfl.live.result import Result
from p2pfl.loop.output import LoopOutput
from p2pfl.loop.saved_files import SavedFiles
from p2pfl.printable import format_names, pluralize

EQUAL_ROUNDS_ADVICE = "To give all loops equally many rounds, choose `every` in proportion to each loop's steps."
_SAVE_ADVICE = (
    "save the model itself, once the block or the trainer has ended. An earlier file or copy, such as the best weights "
    "or an EMA, is not the common model, even if it is loaded or saved later."
)
_MAX_NAMES = 12
_MAX_PATHS = 4


def _count_rounds_since(result: Result, first_round: int) -> int:
    """Count the loop's rounds from a zero-based round on, without those that its history shows as skipped."""
    count = result.round - first_round
    for earlier, later in pairwise(result.history):
        skipped = range(max(first_round, earlier.round + 1), later.round)
        count -= len(skipped)
    return count


def report_common_model(result: Result, output: LoopOutput) -> None:
    """Print the agreed model's hash, and name the members and rounds that are not in it."""
    outcome = result.common_model
    output.tell(outcome["text"])
    if result.round <= 1:
        output.warn(
            "the model was averaged in only one round. Lower `every`, and check that the loop steps the given "
            "optimizer or calls average()."
        )
    if (unused := _count_rounds_since(result, outcome["round"])) > 0:
        output.warn(f"the common model lacks this loop's last {pluralize(unused, 'round')}. {EQUAL_ROUNDS_ADVICE}")
    if similar := outcome["finished_early"]:
        output.tell(
            f"the last rounds lack the data of {format_names(similar, _MAX_NAMES)}, which finished early after updates "
            f"that resembled the others'. {EQUAL_ROUNDS_ADVICE}"
        )
    if absent := [name for name in outcome["missing"] if name not in similar]:
        output.warn(
            f"the last rounds of the common model lack the data of {format_names(absent, _MAX_NAMES)}, so the model "
            "may be poor on that data. Test it there, and check that site's output for the cause."
        )


def report_saved_files(files: SavedFiles, output: LoopOutput) -> None:
    """Name the files that the script has saved with this peer's own weights, or give advice if none is known."""
    if not files.writes:
        output.tell(_SAVE_ADVICE)
        return
    names = f" ({format_names(files.paths, _MAX_PATHS)})" if files.paths else ""  # the script may have renamed them
    output.warn(f"the common model is not in the files saved during training{names}. To keep it, {_SAVE_ADVICE}")
