"""Reads and writes network files, which list the speed and the limits of each peer and the capacities they share."""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta, Struct

from p2pfl.errors import RecipeError
from p2pfl.runtime.input_paths import input_path
from p2pfl.text_files import InvalidTomlError, TextDecodeError, parse_toml, read_text, toml_hint

EVERY_PEER = "*"
_Number: TypeAlias = Annotated[float, Meta(ge=0, le=1e9)]
_Names: TypeAlias = tuple[str | int, ...]


class AtLeast(Struct, frozen=True, forbid_unknown_fields=True):
    """A lower bound on a limit, in MB/s."""

    at_least: Annotated[float, Meta(gt=0, le=1e9)]


Limit: TypeAlias = _Number | AtLeast  # in MB/s, where 0 means unlimited


class PeerEntry(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The values that a network file gives for one peer. `steps` per round are used only if there is no dataset."""

    upload_limit: Limit | None = None
    download_limit: Limit | None = None
    step_s: _Number | None = None
    steps: Annotated[int, Meta(ge=1, le=1 << 31)] | None = None


class SharedEntry(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A capacity for all links from `senders` to `receivers`, and all links that start or end at one of `peers`."""

    limit: Limit
    peers: _Names = ()
    senders: _Names = msgspec.field(default=(), name="from")
    receivers: _Names = msgspec.field(default=(), name="to")

    def __post_init__(self) -> None:
        if bool(self.senders) != bool(self.receivers) or bool(self.peers) == bool(self.senders):
            raise ValueError('give either peers = ["a", "b"], or both from = ["a"] and to = ["b"]')


class NetworkFile(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The contents of a network file.

    Attributes:
        model_mb: The size of a model in transit, for predictions without a dataset.
        scalable: Whether the peers may stand for any number of numbered peers, in their order and proportions.
        partial: Whether the file was measured on only some links, so that other links may have unknown limits.
    """

    latency_s: _Number | None = None
    model_mb: _Number | None = None
    scalable: bool = False
    partial: bool = False
    peers: dict[str, PeerEntry] = {}
    shared: dict[str, SharedEntry] = {}

    @property
    def names(self) -> list[str]:
        """The peers that the file mentions, in order. A list may spell a name in another letter case."""
        listed = (name for entry in self.shared.values() for name in (*entry.peers, *entry.senders, *entry.receivers))
        spellings = {name.casefold(): name for name in self.peers}
        others = (spellings.setdefault(str(name).casefold(), str(name)) for name in listed)
        return [name for name in dict.fromkeys((*self.peers, *others)) if name != EVERY_PEER]


def read_network_file(path: str) -> NetworkFile:
    """Read a network file, or return an empty one if `path` is empty. Raise `RecipeError` if it is invalid."""
    text = ""
    try:
        text = read_text(input_path(path)) if path else ""
        table = parse_toml(text)
        if path and not table:
            raise RecipeError(f"network_file: {path} is empty. Add the peers' limits, or remove the setting.")
        for section, kind in (("peers", PeerEntry), ("shared", SharedEntry)):  # msgspec's errors omit the names
            for name, entry in table[section].items() if isinstance(table.get(section), dict) else ():
                _convert(entry, kind, f"{path}, [{section}.{name}]")
        return _convert(table, NetworkFile, path)
    except OSError as error:
        raise RecipeError(f"network_file: cannot read {path}: {error.strerror}") from error
    except (TextDecodeError, InvalidTomlError) as error:
        raise RecipeError(f"network_file: {path} is not a valid TOML file: {toml_hint(text) or error}") from error


def _convert[T: Struct](table: object, kind: type[T], location: str) -> T:
    try:
        return msgspec.convert(table, kind)
    except msgspec.ValidationError as error:
        keys, problem = ", ".join(kind.__struct_encode_fields__), str(error).replace("$.", "")
        hint = f"The keys are {keys}. Limits are numbers in MB/s."
        raise RecipeError(f"network_file: {location}: {problem}. {hint}") from error


def format_network_file(file: NetworkFile) -> str:
    """Return the TOML text of a network file."""
    import tomlkit

    return tomlkit.dumps(msgspec.to_builtins(file))
