"""Parses a data owner's policy for a dataset from TOML. Anything that the policy does not allow is denied."""

import re
from collections.abc import Mapping
from datetime import date
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, Literal, TypeAlias, get_args

import msgspec
from msgspec import Meta

from p2pfl.errors import UsageError
from p2pfl.grid.policy.presets import PRESETS
from p2pfl.text_files import InvalidTomlError, TextDecodeError, parse_toml, read_text, toml_hint
from p2pfl.types import PeerId

RequestKind: TypeAlias = Literal["train", "statistics", "fits"]
Audience: TypeAlias = Literal["owners", "proposer", "members"]

REQUEST_KINDS: tuple[RequestKind, ...] = get_args(RequestKind)
MEMBERS = "members"
_PEER_ID_PATTERN = re.compile(r"[a-z2-7]{52}")
_GRAPH_DIGEST_PATTERN = re.compile(r"[0-9a-f]{32,128}")
_PositiveInt: TypeAlias = Annotated[int, Meta(ge=1, le=1 << 31)]
_NonNegativeInt: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 31)]


class DatasetPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A data owner's rules for what may be released from a dataset, and to whom.

    The limits are strict. Even the owner cannot approve a request that exceeds them.

    Attributes:
        recipes: The allowed request kinds ("train", "statistics", "fits"), or the digests of the only model graphs that
            may be trained.
        who: The IDs of the peers whose requests within the limits are approved automatically, or "members" for all
            members of the network.
        others: Whether all other requests within the limits wait for the owner ("ask") or are denied ("deny").
        min_samples: The minimum number of training samples. A larger dataset protects each sample better.
        min_batch: The minimum average batch size. A batch with a single sample would reveal that sample.
        rounds: The maximum number of rounds per run.
        epochs: The maximum number of epochs per round, or the equivalent number of steps.
        releases: The maximum number of model updates over all runs of one proposer, and of statistics queries and
            fits answered for one scientist. Without noise, the updates of all proposers count together, and this is
            the only limit on what is revealed.
        noise: Whether differential privacy is required. Without it, gradients are only clipped, which gives no privacy
            guarantee.
        epsilon: The total privacy budget per recipient, if `noise` is enabled.
        delta: The delta at which `epsilon` applies.
        clip: The maximum clipping norm for per-sample gradients. A request may use a smaller norm.
        secure: The minimum number of peers in a secure sum that includes the owner's model, or 0 to allow unmasked
            models. Statistics always use secure sums over at least 3 owners.
        model: The recipients of the trained model: the participating owners ("owners"), also the proposer ("proposer"),
            or all members ("members").
        metrics: The minimum number of test samples required to disclose scores, or 0 to never disclose them.
        days: The number of days for which an approval is valid.
        expires: The first day on which nothing is released anymore, or None for no expiry.
    """

    recipes: tuple[str, ...] = ()
    who: tuple[str, ...] = ()
    others: Literal["ask", "deny"] = "ask"
    min_samples: _PositiveInt = 100
    min_batch: Annotated[int, Meta(ge=2, le=1 << 31)] = 16
    rounds: _PositiveInt = 100
    epochs: _PositiveInt = 10
    releases: _PositiveInt = 500
    noise: bool = True
    epsilon: Annotated[float, Meta(gt=0, le=1000)] = 8.0
    delta: Annotated[float, Meta(gt=0, lt=0.01)] = 1e-5
    clip: Annotated[float, Meta(gt=0, le=1000)] = 1.0
    secure: _NonNegativeInt = 0
    model: Audience = "proposer"
    metrics: _NonNegativeInt = 100
    days: _PositiveInt = 30
    expires: date | None = None

    @property
    def kinds(self) -> tuple[RequestKind, ...]:
        """The request kinds that are allowed regardless of the model graph."""
        return tuple(kind for kind in REQUEST_KINDS if kind in self.recipes)

    @property
    def graphs(self) -> tuple[str, ...]:
        """The digests of the model graphs that are explicitly allowed for training."""
        return tuple(entry for entry in self.recipes if entry not in REQUEST_KINDS)

    @property
    def allows_all_members(self) -> bool:
        """Whether the policy grants automatic approval to all members of the network."""
        return MEMBERS in self.who

    def auto_approves(self, peer: PeerId) -> bool:
        """Return whether a peer's requests within the limits are approved automatically."""
        return MEMBERS in self.who or peer in self.who


def parse_policy(text: str, name: str) -> DatasetPolicy:
    """Parse and validate a dataset policy from TOML text.

    Args:
        name: The name of the policy to use in error messages.

    Raises:
        UsageError: If the text is not valid TOML, or contains an unknown key or an invalid value.
    """
    try:
        settings = parse_toml(text)
    except InvalidTomlError as error:
        hint = toml_hint(text) or 'write one setting per line, such as epsilon = 4.0 or who = ["members"]'
        raise UsageError(f"{name} is not valid TOML: {error}. Hint: {hint.rstrip('.')}.") from error
    for key in settings:
        if key not in DatasetPolicy.__struct_fields__:
            suggestion = _did_you_mean(key, DatasetPolicy.__struct_fields__) or (
                f". Valid settings: {', '.join(DatasetPolicy.__struct_fields__)}."
            )
            raise UsageError(f"{_error_location(name, text, key)}unknown policy setting {key!r}{suggestion}")
    try:
        policy = msgspec.convert(settings, DatasetPolicy)
    except msgspec.ValidationError as error:
        problem, _, path = str(error).partition(" - at `$.")
        key = re.split(r"[\[.`]", path)[0]
        raise UsageError(
            f"{_error_location(name, text, key)}{key}: {_lowercase_first(problem)}, got "
            f"{_truncated_repr(settings, key)}"
        ) from error
    for value in policy.recipes:
        if value not in REQUEST_KINDS and not _GRAPH_DIGEST_PATTERN.fullmatch(value):
            hint = (
                _did_you_mean(value, REQUEST_KINDS)
                or f". Use {', '.join(map(repr, REQUEST_KINDS))}, or the full digest of a model graph."
            )
            raise UsageError(f"{_error_location(name, text, 'recipes')}recipes: unknown request kind {value!r}{hint}")
    for value in policy.who:
        if value != MEMBERS and not _PEER_ID_PATTERN.fullmatch(value):
            hint = (
                _did_you_mean(value, (MEMBERS,)) or ". Use 'members', or full peer IDs as listed by p2pfl peers --json."
            )
            raise UsageError(f"{_error_location(name, text, 'who')}who: {value!r} is not a valid peer ID{hint}")
    return policy


def policy_text(name: str) -> str:
    """Return the TOML text of a policy preset or policy file.

    Raises:
        UsageError: If no such preset or file exists, or the file cannot be read.
    """
    if name in PRESETS:
        return PRESETS[name]
    path = Path(name).expanduser()
    try:
        return read_text(path)
    except (OSError, TextDecodeError) as error:
        if isinstance(error, FileNotFoundError) and path.name == name and not path.suffix:
            hint = _did_you_mean(name, PRESETS) or f". Use a preset ({', '.join(PRESETS)}) or the path of a TOML file."
            raise UsageError(f"unknown policy {name!r}{hint}") from error
        reason = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"cannot read the policy file {name}: {reason}") from error


def read_policy(name: str) -> DatasetPolicy:
    """Load a policy from a preset name or a file path, raising `UsageError` if it is missing or invalid."""
    return parse_policy(policy_text(name), name)


def _did_you_mean(word: str, choices: Mapping[str, Any] | tuple[str, ...]) -> str:
    matches = get_close_matches(word.lower().replace("-", "_"), list(choices), n=1) or get_close_matches(
        word, choices, n=1
    )
    return f"; did you mean {matches[0]!r}?" if matches else ""


def _error_location(name: str, text: str, key: str) -> str:
    for number, line in enumerate(text.splitlines(), start=1):
        if re.match(rf"\s*[\[\"']*{re.escape(key)}[\"']?\s*[=\].]", line):
            return f"{name}, line {number}: "
    return f"{name}: "


def _lowercase_first(text: str) -> str:
    return text[:1].lower() + text[1:]


def _truncated_repr(settings: Mapping[str, Any], key: str) -> str:
    text = repr(settings.get(key))
    return text if len(text) <= 80 else f"{text[:80]}…"
