"""Combines a network file and the settings into each peer's speed and the capacities that each link uses."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Protocol

import numpy as np

from p2pfl.errors import RecipeError
from p2pfl.recipe.settings import SETTINGS
from p2pfl.seeds import derive_seed
from p2pfl.simulation.network.distributions import parse_distribution
from p2pfl.simulation.network.file import (
    EVERY_PEER,
    AtLeast,
    Limit,
    NetworkFile,
    PeerEntry,
    SharedEntry,
    read_network_file,
)
from p2pfl.types import AUTO

BYTES_PER_MB = 1e6
_MIN_MB_PER_S = 1e-9
_MAX_SHOWN = 16  # names in an error message
LIMIT_SETTINGS = ("upload_limit", "download_limit", "network_file")
LOWER_BOUND_WARNING = (
    "this run reached limits for which the network file gives only lower bounds, so the real network may be faster "
    "than the simulated times"
)


class LimitSettings(Protocol):
    """The settings that describe the peers of a simulated network, as in a recipe.

    They also have a distribution in `step_s`, `upload_limit` and `download_limit`.
    """

    @property
    def network_file(self) -> str: ...
    @property
    def seed(self) -> int: ...


@dataclass(frozen=True, eq=False)
class Capacity:
    """A rate that concurrent transfers share. If `is_lower_bound`, the true rate may be higher."""

    bytes_per_s: float
    is_lower_bound: bool = False


class NetworkLimits:
    """The speeds and limits of the peers of one run.

    Attributes:
        step_s: The seconds per gradient step of each peer.
        steps: The steps per round that the network file gives for each peer, or None.
        server: The index that stands for FedAvg's server in a link. It follows those of the peers.
    """

    def __init__(self, settings: LimitSettings, names: Sequence[str], server_limit: str = AUTO) -> None:
        """Resolve the settings for the peers with these names, or raise `RecipeError` if they are invalid."""
        self._settings = settings
        self.file = read_network_file(settings.network_file)
        self._file_names = _match_names(self.file, names, settings.network_file)
        self._entries = [self.file.peers.get(name, PeerEntry()) for name in self._file_names]
        self.step_s = tuple(self._values("step_s"))
        self.steps = [entry.steps or self._default.steps for entry in self._entries]
        self._uploads, self._downloads = (
            [_to_capacity(limit) for limit in self._values(key)] for key in ("upload_limit", "download_limit")
        )
        self.server = len(names)
        for capacities in (self._uploads, self._downloads):
            capacities.append(_server_capacity(server_limit, capacities))
        self._shared = [
            (
                self._shared_capacity(entry),
                self._members(entry.peers),
                self._members(entry.senders),
                self._members(entry.receivers),
            )
            for entry in self.file.shared.values()
        ]

    @cached_property
    def _default(self) -> PeerEntry:
        return self.file.peers.get(EVERY_PEER, PeerEntry())

    def capacities(self, sender: int, receiver: int) -> list[Capacity]:
        """Return the capacities that a transfer uses. For the lines between sites, a server is at the first peer's."""
        source, target = (0 if end == self.server else end for end in (sender, receiver))
        shared = (
            capacity
            for capacity, peers, senders, receivers in self._shared
            if sender in peers or receiver in peers or (source in senders and target in receivers)
        )
        return [capacity for capacity in (self._uploads[sender], self._downloads[receiver], *shared) if capacity]

    def _members(self, names: Sequence[str | int]) -> set[int]:
        """Return the indices of the peers that a list in the file names.

        A name matches exactly if the file has a table for it, and otherwise in any letter case.
        """
        listed = {name if name in self.file.peers else name.casefold() for name in map(str, names)}
        members: set[int] = set()
        for peer, name in enumerate(self._file_names):
            if name in listed or name.casefold() in listed or EVERY_PEER in listed:
                members.add(peer)
        return members

    def _shared_capacity(self, entry: SharedEntry) -> Capacity | None:
        """Return a shared capacity. If a single link was copied with its peers, the copies may have more than that."""
        capacity, links = (
            _to_capacity(entry.limit),
            len(self._members(entry.senders)) * len(self._members(entry.receivers)),
        )
        is_copied = len(entry.senders) == len(entry.receivers) == 1 < links and EVERY_PEER not in (
            *entry.senders,
            *entry.receivers,
        )
        return replace(capacity, is_lower_bound=True) if capacity and is_copied else capacity

    @property
    def notes(self) -> list[str]:
        """Warnings about what the network file cannot say about this run."""
        path, notes = self._settings.network_file, []
        if omitted := [name for name in self.file.names if name not in self._file_names]:
            notes.append(f"this run has fewer peers than {path}, and omits {', '.join(omitted)} with their limits")
        if self.file.scalable and len(self._file_names) > len(self.file.names) > 0:
            notes.append(
                f"this run has {len(self._file_names)} peers, which are copies of the {len(self.file.names)} in {path}"
            )
        has_sites = any(min(len(each.senders), len(each.receivers)) > 1 for each in self.file.shared.values())
        if has_sites and (unlisted := self._file_names.count("")):
            notes.append(
                f"{path} does not mention {unlisted} of the peers, so their links bypass its shared lines. Add them, "
                "or put scalable = true at the top of the file."
            )
        if self.file.partial:
            notes.append(
                f"{path} was measured on only some links, so times on other links may be too short. For reliable "
                "times, measure a run on the complete graph."
            )
        return notes

    def _values(self, key: str) -> list[Any]:
        """Return each peer's own value in the file, or else a changed setting, the file's default or the default."""
        text, own = getattr(self._settings, key), [getattr(entry, key) for entry in self._entries]
        distribution, default = parse_distribution(text, key), getattr(self._default, key)
        is_changed = distribution.constant != float(str(SETTINGS[key].neutral))
        if is_changed and None not in own:
            raise RecipeError(
                f"{key} is {text}, but {self._settings.network_file} gives every peer its own value. Remove the "
                "setting, or remove the values from the file."
            )
        if is_changed or default is None:
            default = distribution.constant

        def sample(peer: int) -> float:
            return float(distribution.sample(np.random.default_rng(derive_seed(self._settings.seed, key, peer)), 1)[0])

        return [
            value if value is not None else sample(i) if default is None else default for i, value in enumerate(own)
        ]


def _server_capacity(limit: str, of_peers: Sequence[Capacity | None]) -> Capacity | None:
    """Return the server's capacity in one direction. By default, it equals the highest capacity of a peer."""
    if limit != AUTO:
        mb_per_s = parse_distribution(limit, "server_limit").constant
        if mb_per_s is None:
            raise RecipeError(f"server_limit is {limit}, but there is only one server. Give a number in MB/s.")
        return _to_capacity(mb_per_s)
    limited = [capacity for capacity in of_peers if capacity is not None]
    if not limited or len(limited) < len(of_peers):
        return None
    return replace(max(limited, key=lambda capacity: capacity.bytes_per_s))  # a copy, which that peer does not share


def _to_capacity(limit: Limit) -> Capacity | None:
    mb_per_s = limit.at_least if isinstance(limit, AtLeast) else limit
    if 0 < mb_per_s < _MIN_MB_PER_S:
        raise RecipeError(f"a limit of {mb_per_s:g} MB/s is too low to simulate. Use at least {_MIN_MB_PER_S:g}.")
    return Capacity(mb_per_s * BYTES_PER_MB, isinstance(limit, AtLeast)) if mb_per_s else None


def _match_names(file: NetworkFile, names: Sequence[str], path: str) -> list[str]:
    """Return each peer's name in the file, or "" if the file does not mention it.

    Peers are matched by name, ignoring letter case. Numbered peers can instead take the file's peers in order.
    """
    listed = file.names
    spellings = {name.casefold(): name for name in listed} | {name: name for name in listed}
    matched = [spellings.get(name) or spellings.get(name.casefold(), "") for name in names]
    unknown = sorted(set(listed).difference(matched), key=listed.index)

    # A scalable file must list every peer. Any other file may omit peers, but must not list unknown ones.
    is_numbered = list(names) == [str(peer) for peer in range(len(names))]
    is_scaled = is_numbered and len(names) != len(listed)
    matches_by_name = (all(matched) and not is_scaled) if file.scalable else not unknown
    if not listed or matches_by_name:
        return matched

    # Spread the numbered peers evenly over the file's peers, in order.
    if is_numbered and (file.scalable or len(unknown) == len(listed) == len(names)):
        return [listed[peer * len(listed) // len(names)] for peer in range(len(names))]

    if file.scalable:
        unmatched = names[matched.index("")]
        raise RecipeError(f"network_file: {path} has no peer {unmatched!r}. Add a table for that peer.")
    shown = ", ".join(listed[:_MAX_SHOWN])
    if len(listed) > _MAX_SHOWN:
        shown += ", …"
    message = (
        f"network_file: {path} names the peer {unknown[0]!r}, but the {len(names)} peers are named {names[0]} to "
        f"{names[-1]}. Check the file's {len(listed)} names: {shown}."
    )
    if is_numbered:
        message += " If the file describes a network of another size, put scalable = true at its top."
    raise RecipeError(message)
