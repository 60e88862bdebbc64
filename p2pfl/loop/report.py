"""Tells the user of a loop what the common model lacks."""

from dataclasses import replace
from itertools import pairwise

from p2pfl.live.result import Result
from p2pfl.loop.output import LoopOutput
from p2pfl.loop.saved_files import SavedFiles
from p2pfl.printable import format_names, pluralize

_OWN_DATA_NOTE = (
    "the other sites' updates pull against this site's, so on this site's data only, a model trained alone may score "
    "higher. To specialize the saved weights, train them briefly after the block."
)
_SAVE_ADVICE = (
    "save the model itself, once the block or the trainer has ended. An earlier file or copy, such as the best weights "
    "or an EMA, is not the common model, even if it is loaded or saved later."
)
_MAX_NAMES = 12
_MAX_PATHS = 4


def count_rounds_since(result: Result, first_round: int) -> int:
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
    if (unused := count_rounds_since(result, outcome["round"])) > 0:
        output.warn(
            f"the common model lacks this loop's last {pluralize(unused, 'round')}, because the other loops had ended."
        )
    if similar := outcome["finished_early"]:
        output.tell(
            f"the last rounds lack the data of {format_names(similar, _MAX_NAMES)}, which finished early after updates "
            "that resembled the others'."
        )
    if absent := [name for name in outcome["missing"] if name not in similar]:
        output.warn(
            f"the last rounds of the common model lack the data of {format_names(absent, _MAX_NAMES)}, so the model "
            "may be poor on that data. Test it there, and check that site's output for the cause."
        )


def report_other_weights(result: Result, output: LoopOutput, finding: str, cause: str) -> Result:
    """Warn that the user's model is not the agreed one, and return a result that says so too."""
    text = f"{finding}: {cause}. peer.shared_state_dict() still returns the common model."
    output.warn(text)
    outcome = {**result.common_model, "agreed": False, "cause": cause, "text": text}
    return replace(result, extras={**result.extras, "common_model": outcome})


def report_saved_files(files: SavedFiles, output: LoopOutput, *, is_distinct: bool) -> None:
    """Say which weights the files have that the script has saved inside the block, or give advice if none is known."""
    if not files.writes:
        output.tell(_SAVE_ADVICE)
    elif not all(files.epochs.values()):
        paths = [path for path in files.paths if not files.epochs[path]]  # the script may have renamed them
        names = f" ({format_names(paths, _MAX_PATHS)})" if paths else ""
        output.warn(f"the common model is not in the files saved during training{names}. To keep it, {_SAVE_ADVICE}")
    if shared := [f"{path} (epoch {files.epochs[path]})" for path in files.paths if files.epochs[path]]:
        output.tell(
            f"saved with shared weights: {format_names(shared, _MAX_PATHS)}. Other sites may keep other epochs."
        )
    if shared and is_distinct:
        output.tell(_OWN_DATA_NOTE)
