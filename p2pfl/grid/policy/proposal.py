"""Defines the immutable training proposal that owners approve. Any change produces a different proposal."""

import base64
import hashlib
from collections.abc import Mapping
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import UsageError
from p2pfl.migrations.settings import recipe_of_requests
from p2pfl.types import PeerId, Setting

MAX_GRAPH_BYTES = 1 << 20  # size of the JSON; the largest models in the literature need a tenth of this
SCHEMA_KEY = "schema"
_ShortText: TypeAlias = Annotated[str, Meta(max_length=128)]
_LongText: TypeAlias = Annotated[str, Meta(max_length=2048)]


class Proposal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to train a model on other members' datasets. It contains no executable code.

    Attributes:
        name: The name of the run.
        data: The search query that selects the datasets, such as "#mnist #train".
        graph: The model, as the JSON encoding of its computation graph (see `SafeGraph`).
        weights: The hex-encoded 32-byte BLAKE2b hash of the safetensors file with the initial weights.
        weights_bytes: The size of the initial weights file.
        owners: The IDs of the invited owners. No other peer can participate.
        nonce: Random bytes that distinguish otherwise identical proposals.
        purpose: The scientist's description of the purpose of the run.
        loss: The name of a loss function, or the JSON encoding of a graph that takes (outputs, targets).
        optimizer: "sgd", "sgd:momentum=.9" or "adam". The learning rate is part of `settings`.
        settings: The recipe settings of the run, such as topology, rounds and epsilon. An omitted one has its frozen
            default. If the owners declared different schemas, the key "schema" has the JSON schema of the inputs.
        moments: The mean and standard deviation of each column that has no declared range, so that all owners scale the
            column identically.
    """

    name: _ShortText
    data: _ShortText
    graph: Annotated[bytes, Meta(max_length=MAX_GRAPH_BYTES)]
    weights: Annotated[str, Meta(min_length=64, max_length=64, pattern="^[0-9a-f]*$")]
    weights_bytes: Annotated[int, Meta(ge=0, le=1 << 40)]
    owners: Annotated[tuple[_ShortText, ...], Meta(min_length=1, max_length=256)]
    nonce: Annotated[bytes, Meta(min_length=16, max_length=16)]
    purpose: _LongText = ""
    loss: Annotated[str, Meta(max_length=1 << 16)] = "cross-entropy"
    optimizer: _ShortText = "sgd"
    settings: dict[_ShortText, Setting] = {}
    moments: Annotated[dict[_ShortText, tuple[float, float]], Meta(max_length=1024)] = {}

    @property
    def recipe(self) -> dict[str, Setting]:
        """The settings to build the run's recipe from: the stated ones, and any whose default has changed since."""
        from p2pfl.recipe.from_settings import restore_settings  # lazy, since it imports PyTorch

        stated = {key: value for key, value in self.settings.items() if key != SCHEMA_KEY}
        try:
            restored = restore_settings(stated, recipe_of_requests(stated))
        except UsageError:  # the checks of the proposal report the invalid setting
            return stated
        if stated.get("steps") and "epochs" not in stated:  # the two cannot be requested together
            restored.pop("epochs", None)
        return restored

    @property
    def schema(self) -> str:
        """The JSON schema of the model's inputs if the owners declared different schemas, or "" otherwise."""
        return str(self.settings.get(SCHEMA_KEY, ""))

    def request_id(self, proposer: PeerId) -> str:
        """Return the request ID, a 26-character hash of this proposal and the proposer's peer ID."""
        content = proposer.encode() + b"\n" + msgspec.msgpack.encode(self, order="sorted")
        digest = hashlib.blake2b(content, digest_size=16, person=b"p2pfl proposal").digest()
        return base64.b32encode(digest).decode().rstrip("=").lower()


def pin_current_defaults(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Return the settings for a new proposal, which must state each default that differs from the frozen one."""
    from p2pfl.recipe.from_settings import effective_settings  # lazy, since it imports PyTorch

    frozen = recipe_of_requests(settings)
    pinned = dict(settings)
    for name, value in effective_settings(settings).items():
        if name != "model" and value != frozen[name]:  # the graph replaces the model
            pinned[name] = value
    return pinned
