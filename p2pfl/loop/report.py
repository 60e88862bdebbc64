"""Tells the user of a loop what the common model lacks."""

from dataclasses import replace
from itertools import pairwise

from p2pfl.live.result import Result
from p2pfl.loop.final_scores import without_scores
from p2pfl.loop.member import RunState
from p2pfl.loop.output import LoopOutput
from p2pfl.loop.saved_files import SavedFiles
from p2pfl.printable import format_names, pluralize

_OWN_DATA_NOTE = (
    "tested only on this site's own mix of data, the common model may score below a model trained here alone. To "
    "specialize a copy, train it for one epoch at a tenth of the initial learning rate."
)
_SAVE_ADVICE = (
    "save the model itself, once the block or the trainer has ended. An earlier file or copy, such as the best weights "
    "or an EMA, is not the common model, even if it is loaded or saved later."
)
_LARGE_FRACTION = 0.25  # of the largest site; a smaller site gains on its own data too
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
        output.tell(f"the last rounds lack the data of {format_names(similar, _MAX_NAMES)}, which finished early.")
    if absent := [name for name in outcome["missing"] if name not in similar]:
        advice = "Test it there, and check that site's output for the cause."
        if absent == [result.name]:
            advice = "Test it here before you use it."
        output.warn(
            f"the last rounds of the common model lack the data of {format_names(absent, _MAX_NAMES)}, so the model "
            f"may be poor on that data. {advice}"
        )


def report_other_weights(result: Result, output: LoopOutput, finding: str, cause: str) -> Result:
    """Warn that the user's model is not the agreed one, and return a result that says so too."""
    text = f"{finding}: {cause}. peer.shared_state_dict() still returns the common model."
    output.warn(text)
    outcome = {**result.common_model, "agreed": False, "cause": cause, "text": text}
    return replace(without_scores(result), model_kind="own", extras={**result.extras, "common_model": outcome})


def report_saved_files(
    files: SavedFiles, result: Result, output: LoopOutput, state: RunState, *, is_prepared: bool
) -> None:
    """Say which weights the files have that the script has saved inside the block, or give advice if none is known."""
    if not files.writes:
        if not (is_prepared and state.is_complete):  # otherwise, every epoch ends with shared weights
            output.tell(_SAVE_ADVICE)
    elif not all(files.epochs.values()):
        paths = [path for path in files.paths if not files.epochs[path]]  # the script may have renamed them
        names = f" ({format_names(paths, _MAX_PATHS)})" if paths else ""
        output.warn(f"the common model is not in the files saved during training{names}. To keep it, {_SAVE_ADVICE}")
    shared = [f"{path} (epoch {files.epochs[path]})" for path in files.paths if files.epochs[path]]
    if not shared:
        return
    names = format_names(shared, _MAX_PATHS)
    if missing := [name for name in result.common_model["missing"] if name != result.name]:
        output.tell(f"saved with weights that may lack the data of {format_names(missing, _MAX_NAMES)}: {names}.")
    elif state.is_complete:
        output.tell(f"saved with shared weights: {names}. Other sites may keep other epochs.")
    else:
        output.warn(
            f"saved with the average of only this site and its neighbors: {names}. To end each epoch with the average "
            'of all sites, pass topology="complete".'
        )


def report_own_data(result: Result, output: LoopOutput, state: RunState, relative_size: float) -> None:
    """Explain to a site with much data of its own kind why its own validation score may not show a gain."""
    if result.common_model["missing"] or result.round <= 1:  # a low score then has a cause that was reported
        return
    if state.is_distinct and relative_size >= _LARGE_FRACTION:
        output.tell(_OWN_DATA_NOTE)
