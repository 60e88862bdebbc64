"""Sets aside the finished runs of a sweep on the LAN that other data or other machines have produced."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from p2pfl.printable import format_names, pluralize
from p2pfl.simulation.sweeps.changed_inputs import set_aside
from p2pfl.standby.messages import OWN_DATA
from p2pfl.storage.run_layout import SUMMARY_FILE
from p2pfl.telemetry.run_folder.folder import RunFolder
from p2pfl.telemetry.run_folder.sweep_record import SweepRecord, read_record

_KEPT = "which the results and the analysis now leave out. The folders are kept."


def read_fingerprints(sweep: Path) -> dict[Path, dict[str, str]]:
    """Return for each finished run on the machines' own data the fingerprint of each peer, which may be empty."""
    runs = {}
    for file in sorted(sweep.glob(f"*/{SUMMARY_FILE}")):
        summary, record = RunFolder(file.parent).summary_or_empty(), read_record(file.parent)
        if summary.get("data") == OWN_DATA and not (record and record.is_outdated):
            runs[file.parent] = dict.fromkeys(summary.get("members", ()), "") | summary.get("data_fingerprints", {})
    return runs


def set_aside_runs_of_other_data(sweep: Path, current: Mapping[str, str], note: Callable[[str], None]) -> bool:
    """Set aside the runs in which a peer had another fingerprint than in `current`, and return whether there are any.

    A run without a fingerprint is kept and gets the current one, so that a later change is noticed.
    """
    changed_peers: set[str] = set()
    outdated = 0
    adopted = 0
    for folder, stored in read_fingerprints(sweep).items():
        known = {peer: current[peer] for peer in stored if current.get(peer)}
        if changed := {peer for peer in known if stored[peer] not in ("", known[peer])}:
            changed_peers |= changed
            outdated += 1
            _set_aside(folder)
        elif stored | known != stored:
            adopted += 1
            files = RunFolder(folder)
            with suppress(OSError):  # writing the results reports an unwritable folder
                files.write_summary({**files.summary_or_empty(), "data_fingerprints": stored | known})
    if outdated:
        peers = format_names(sorted(changed_peers), conjunction="and")
        note(f"the data of {peers} changed since {pluralize(outdated, 'earlier run')}, {_KEPT}")
    if adopted:
        note(
            f"keeping {pluralize(adopted, 'run')} whose data cannot be compared with the machines' current data. To "
            "repeat a run, delete its folder."
        )
    return outdated > 0


def set_aside_runs_of_other_peers(members: Mapping[Path, Sequence[str]], note: Callable[[str], None]) -> None:
    """Set aside the finished runs whose peers were not the `members` that are given for their folders."""
    outdated = 0
    for folder, names in members.items():
        if RunFolder(folder).summary_or_empty().get("members", list(names)) != list(names):
            outdated += 1
            _set_aside(folder)
    if outdated:
        note(f"other machines than the topology names made {pluralize(outdated, 'earlier run')}, {_KEPT}")


def _set_aside(folder: Path) -> None:
    set_aside(folder, read_record(folder) or SweepRecord("", {}))
