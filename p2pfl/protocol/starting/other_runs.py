"""Compares two runs of one network that were started apart and have met."""

from p2pfl.printable import printable
from p2pfl.protocol.messages import RunDescriptor


def run_difference(own: RunDescriptor, other: RunDescriptor) -> str:
    """Return why two runs cannot average their models, or an empty string if they can."""
    if b"" != own.meaning != other.meaning != b"":
        return "other classes, columns or scales"
    if own.fingerprint != other.fingerprint:
        names = sorted(
            name for name in {*own.settings, *other.settings} if own.settings.get(name) != other.settings.get(name)
        )
        return f"other settings ({printable(', '.join(names))})"
    return "" if own.layout == other.layout else "another model"


def run_rank(run: RunDescriptor) -> tuple[int, str, str, bytes]:
    """Return the key by which both sides decide which run continues: the one that started with more members."""
    return run.size, run.fingerprint, run.layout, run.meaning
