"""Defines the signed catalog in which a data owner lists its published datasets and models.

Each owner has one catalog record, and a newer record replaces the older one completely. An entry that is missing from
the newest record is therefore withdrawn. A dishonest node can neither restore a withdrawn entry nor suppress individual
entries.
"""

import math
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta

from p2pfl.errors import ProtocolError, UsageError
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.migrations.model_privacy import card_corrections
from p2pfl.storage.models.model_metadata import round_up_epsilon
from p2pfl.trust.identity import PUBLIC_KEY_BYTES, SIGNATURE_BYTES, Identity, is_valid_signature, peer_id
from p2pfl.types import PeerId

MAX_DATASETS = 32  # maximum number of datasets per owner
MAX_MODELS = 32
MAX_CATALOG_BYTES = 256 * 1024  # maximum size of one encoded catalog
MAX_TAGS = 16
MAX_TAG_LENGTH = 32
MAX_NAME_LENGTH = 64
MAX_DESCRIPTION_LENGTH = 1000
MAX_MOCK_BYTES = 24 * 1024  # maximum size of the mock rows included in one dataset card
MAX_MOCK_ROWS = 32
MAX_TOTAL_MOCK_BYTES = 128 * 1024  # total size of one owner's mock rows, divided among its datasets
MAX_MODEL_BYTES = 1 << 29  # maximum size of a transferred model; a higher limit needs more memory at owners
MAX_LABELS = 32  # maximum number of class names in a model card; the model file contains all of them
MAX_SETTING_LENGTH = 256
_DTYPE_BYTES = {"uint8": 1, "float32": 4, "int64": 8}
_SIGNATURE_DOMAIN = b"p2pfl catalog 1\n"

Name: TypeAlias = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_LENGTH, pattern=r"^[a-z0-9][a-z0-9._-]*$")]
Tag: TypeAlias = Annotated[str, Meta(min_length=1, max_length=MAX_TAG_LENGTH, pattern=r"^[^\s#A-Z]+$")]

_ShortString: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]
_Count: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 53)]
_BoundedInt: TypeAlias = Annotated[int, Meta(ge=-(1 << 62), le=1 << 62)]
_Setting: TypeAlias = Annotated[str, Meta(max_length=MAX_SETTING_LENGTH)] | bool | _BoundedInt | float


class MockSample(msgspec.Struct, frozen=True, kw_only=True):
    """A few rows of the mock data provided by an owner, encoded for inclusion in a dataset card.

    The arrays are little-endian and have the shapes and dtypes of the dataset's schema.

    Attributes:
        rows: The number of rows.
        inputs: The raw bytes of the input array.
        targets: The raw bytes of the target array, which is int64 for classification and float32 for regression.
    """

    rows: Annotated[int, Meta(ge=1, le=MAX_MOCK_ROWS)]
    inputs: Annotated[bytes, Meta(max_length=MAX_MOCK_BYTES)]
    targets: Annotated[bytes, Meta(max_length=MAX_MOCK_BYTES)]

    def truncate(self, max_bytes: int) -> "MockSample | None":
        """Return the leading rows that fit into `max_bytes`, or None if not even one row fits."""
        input_row_bytes, target_row_bytes = len(self.inputs) // self.rows, len(self.targets) // self.rows
        rows = min(self.rows, max_bytes // (input_row_bytes + target_row_bytes))
        return (
            MockSample(
                rows=rows, inputs=self.inputs[: rows * input_row_bytes], targets=self.targets[: rows * target_row_bytes]
            )
            if rows
            else None
        )


class DatasetCard(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The public description of one published dataset.

    Attributes:
        owner: The peer ID of the data owner, who signs the catalog.
        owner_name: The display name that the owner chose. It is not verified.
        name: The dataset name, unique among the owner's datasets.
        schema: The shapes, columns and classes of the dataset.
        samples: The number of training samples, rounded to one significant digit.
        tags: The lowercase search tags, without the leading "#".
        description: A free-text description written by the owner.
        policy: The name of the owner's access policy preset, or "custom".
        mock: Mock rows provided by the owner. If None, every node generates the same rows from the schema.
        amendments: How often the owner has changed the rows of a table since its first answer.
    """

    owner: PeerId
    name: Name
    schema: Schema
    samples: Annotated[int, Meta(ge=0, le=1 << 53)]
    owner_name: Annotated[str, Meta(max_length=MAX_NAME_LENGTH)] = ""
    tags: Annotated[tuple[Tag, ...], Meta(max_length=MAX_TAGS)] = ()
    description: Annotated[str, Meta(max_length=MAX_DESCRIPTION_LENGTH)] = ""
    policy: Annotated[str, Meta(max_length=32)] = "locked"
    mock: MockSample | None = None
    amendments: _Count = 0

    def __post_init__(self) -> None:
        if self.mock is None:
            return
        input_row_bytes = math.prod(self.schema.shape) * _DTYPE_BYTES[self.schema.dtype]
        target_row_bytes = (
            _DTYPE_BYTES["int64"]
            if self.schema.task == "classification"
            else _DTYPE_BYTES["float32"] * self.schema.outputs
        )
        if (len(self.mock.inputs), len(self.mock.targets)) != (
            self.mock.rows * input_row_bytes,
            self.mock.rows * target_row_bytes,
        ):
            raise ValueError(
                f"the mock data of {self.name!r} has the wrong size for {self.mock.rows} rows of its schema"
            )


class ModelCard(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The public description of one published model.

    Attributes:
        owner: The peer ID of the member who publishes the model and signs the catalog.
        owner_name: The display name that the publisher chose. It is not verified.
        name: The model name, unique among the publisher's models.
        digest: The 32-byte BLAKE2b hash of the model file, in hexadecimal.
        file_bytes: The size of the model file.
        graph: The digest of the computation graph stored in the model file.
        shape: The shape of one input sample.
        task: Whether the model is a classifier or a regressor.
        outputs: The number of classes or regression targets.
        tags: The lowercase search tags, without the leading "#".
        description: A free-text description written by the publisher.
        labels: The class names in output order. Empty if the model has more classes than this field can hold.
        data: The training data, as a search query such as "#mnist" or the name of a public dataset.
        owners: The number of data owners who trained the model together.
        rounds: The number of training rounds.
        recipe: The training settings that differ from the defaults, excluding timing settings.
        epsilon: The epsilon per sample that a privacy ledger issued for the model, rounded up, or 0 if there is none.
        metrics: The rounded metrics on held-out test samples.
        privacy: What `epsilon` covers, or why a model with noise has none.
    """

    owner: PeerId
    name: Name
    digest: Annotated[str, Meta(min_length=64, max_length=64, pattern="^[0-9a-f]*$")]
    file_bytes: Annotated[int, Meta(ge=1, le=MAX_MODEL_BYTES)]
    graph: Annotated[str, Meta(min_length=32, max_length=32, pattern="^[0-9a-f]*$")]
    shape: Annotated[tuple[_Count, ...], Meta(min_length=1, max_length=6)]
    task: Literal["classification", "regression"]
    outputs: _Count
    owner_name: Annotated[str, Meta(max_length=MAX_NAME_LENGTH)] = ""
    tags: Annotated[tuple[Tag, ...], Meta(max_length=MAX_TAGS)] = ()
    description: Annotated[str, Meta(max_length=MAX_DESCRIPTION_LENGTH)] = ""
    labels: Annotated[tuple[_ShortString, ...], Meta(max_length=MAX_LABELS)] = ()
    data: Annotated[str, Meta(max_length=128)] = ""
    owners: Annotated[int, Meta(ge=1, le=1024)] = 1
    rounds: _Count = 0
    recipe: Annotated[dict[_ShortString, _Setting], Meta(max_length=64)] = {}
    epsilon: Annotated[float, Meta(ge=0)] = 0.0
    metrics: Annotated[dict[_ShortString, float], Meta(max_length=64)] = {}
    privacy: Annotated[str, Meta(max_length=256)] = ""

    def without_unissued_epsilon(self) -> "ModelCard":
        """Return the card without privacy settings that promise more than a ledger has issued."""
        card = msgspec.structs.replace(self, **card_corrections(self.epsilon, self.privacy))
        requested = card.recipe.get("epsilon")
        is_met = isinstance(requested, int | float) and card.epsilon <= round_up_epsilon(requested)
        if card.epsilon and is_met:
            return card
        omitted = ("epsilon",) if card.epsilon else ("epsilon", "delta", "noise")
        recipe = {name: value for name, value in card.recipe.items() if name not in omitted}
        return msgspec.structs.replace(card, recipe=recipe)


class Catalog(msgspec.Struct, frozen=True, kw_only=True):
    """The list of all datasets and models that one owner publishes in one network.

    The catalog is empty once the owner has withdrawn everything.

    Attributes:
        owner: The peer ID of the owner.
        network: The name of the network.
        version: The version number. A catalog replaces any catalog of the same owner with a lower version.
        entries: The published datasets.
        models: The published models.
    """

    owner: PeerId
    network: Annotated[str, Meta(max_length=128)]
    version: Annotated[int, Meta(ge=0, lt=1 << 53)]
    entries: Annotated[tuple[DatasetCard, ...], Meta(max_length=MAX_DATASETS)] = ()
    models: Annotated[tuple[ModelCard, ...], Meta(max_length=MAX_MODELS)] = ()

    @property
    def items(self) -> "tuple[DatasetCard | ModelCard, ...]":
        """The dataset cards, followed by the model cards."""
        return (*self.entries, *self.models)


class SignedCatalog(msgspec.Struct, frozen=True, kw_only=True):
    """An encoded catalog with its owner's public key and signature, which nodes forward unchanged.

    Attributes:
        key: The owner's Ed25519 public key.
        signature: The owner's signature of `body`.
        body: The MessagePack encoding of a `Catalog`.
    """

    key: Annotated[bytes, Meta(min_length=PUBLIC_KEY_BYTES, max_length=PUBLIC_KEY_BYTES)]
    signature: Annotated[bytes, Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]
    body: Annotated[bytes, Meta(max_length=MAX_CATALOG_BYTES)]


def sign_catalog(catalog: Catalog, identity: Identity) -> SignedCatalog:
    """Encode and sign a catalog, raising `UsageError` if it is larger than other nodes accept."""
    if len(catalog.entries) > MAX_DATASETS:
        raise UsageError(
            f"{len(catalog.entries)} datasets are published, but the limit is {MAX_DATASETS} per owner. Withdraw some "
            "with 'p2pfl dataset remove NAME'."
        )
    if len(catalog.models) > MAX_MODELS:
        raise UsageError(
            f"{len(catalog.models)} models are published, but the limit is {MAX_MODELS} per owner. Withdraw some with "
            "'p2pfl model remove NAME'."
        )
    body = msgspec.msgpack.encode(catalog)
    if len(body) > MAX_CATALOG_BYTES:
        largest = max(catalog.items, key=lambda entry: len(msgspec.msgpack.encode(entry)))
        raise UsageError(
            f"the descriptions of the published datasets and models take {len(body)} bytes, but the limit is "
            f"{MAX_CATALOG_BYTES}. Shorten the description of {largest.name!r}, which is the largest, or remove a "
            "dataset or model."
        )
    return SignedCatalog(key=identity.public, signature=identity.sign(_SIGNATURE_DOMAIN + body), body=body)


def verify_catalog(signed: SignedCatalog, network: str) -> Catalog:
    """Verify the signature of a catalog and return the decoded catalog.

    Raises:
        ProtocolError: If the catalog is too large, has an invalid signature, names another owner or network, or is
            malformed.
    """
    if len(signed.body) > MAX_CATALOG_BYTES:
        raise ProtocolError(
            "message too long", f"the catalog has {len(signed.body)} bytes, which exceeds the size limit"
        )
    if not is_valid_signature(signed.key, _SIGNATURE_DOMAIN + signed.body, signed.signature):
        raise ProtocolError("bad signature", "the signature of the catalog does not match its public key")
    owner = peer_id(signed.key)
    try:
        catalog = msgspec.msgpack.decode(signed.body, type=Catalog)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ProtocolError("malformed message", f"cannot decode the catalog of owner {owner[:16]}: {error}") from error
    if catalog.network != network:
        raise ProtocolError(
            "foreign record", f"the catalog of owner {owner[:16]} belongs to another network, {catalog.network[:64]!r}"
        )
    if {catalog.owner, *(item.owner for item in catalog.items)} != {owner}:
        raise ProtocolError("foreign record", f"the catalog signed by {owner[:16]} names a different owner")
    if len({entry.name for entry in catalog.entries}) < len(catalog.entries):
        raise ProtocolError("malformed message", f"the catalog of owner {owner[:16]} contains duplicate dataset names")
    if len({card.name for card in catalog.models}) < len(catalog.models):
        raise ProtocolError("malformed message", f"the catalog of owner {owner[:16]} contains duplicate model names")
    return catalog
