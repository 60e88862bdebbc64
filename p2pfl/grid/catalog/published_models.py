"""Stores the models that this machine publishes, independently of a running node.

models/NAME/model.json           the public description of the model
models/NAME/model.safetensors    a copy of the model file, so that the original run can be deleted
"""

import shutil
from collections.abc import Iterable

import msgspec

from p2pfl.budget.source import ReleaseSource
from p2pfl.command_lines import command_line
from p2pfl.errors import UsageError
from p2pfl.grid.catalog.cards import MAX_CATALOG_BYTES, MAX_MODELS, MAX_NAME_LENGTH, MAX_TOTAL_MOCK_BYTES, ModelCard
from p2pfl.grid.catalog.published_datasets import (
    MODEL_RECORD_FILE,
    PublishedDataset,
    catalog_lock,
    models_folder,
    read_published_datasets,
)
from p2pfl.storage.files.home import explain_write_errors
from p2pfl.storage.files.json_file import JsonFile, read_json_files
from p2pfl.types import PeerId

MODEL_FILE = "model.safetensors"
MAX_DESCRIPTIONS_BYTES = (
    MAX_CATALOG_BYTES - MAX_TOTAL_MOCK_BYTES - 1024
)  # the rest of a catalog is reserved for mock rows and framing


class PublishedModel(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The local record of one model that this machine publishes.

    Attributes:
        card: The public description. The node fills in the owner when it publishes the card.
        request: The ID of the request under which this owner trained the model with other owners. The approval of that
            request applies to every download. Empty for a model that belongs to this owner, or that all participating
            owners allowed the proposer to publish.
        origin: The data source of a model that belongs to this owner. None for other models, or if it is unknown.
    """

    card: ModelCard
    request: str = ""
    origin: ReleaseSource | None = None

    @property
    def source(self) -> ReleaseSource:
        """The data source of the model, which the release gate checks before the model is sent."""
        return self.origin or ReleaseSource(f"the data of the published model {self.card.name}")

    @property
    def file_contents(self) -> bytes:
        """The contents of the model file. Raises `UsageError` if the file cannot be read."""
        path = models_folder() / self.card.name / MODEL_FILE
        try:
            return path.read_bytes()
        except OSError as error:
            raise UsageError(f"cannot read the model file {path}: {error.strerror}") from error

    def save(self) -> None:
        """Write the record to disk, which publishes the model. The model file must already be in place.

        Raises:
            UsageError: If the record cannot be written.
        """
        JsonFile(models_folder() / self.card.name / MODEL_RECORD_FILE, PublishedModel, layout="indented").write(self)


def read_published_models() -> dict[str, PublishedModel]:
    """Return all models that this machine publishes, by name. Raises `UsageError` if a file is corrupt."""
    paths = sorted(models_folder().glob(f"[!.]*/{MODEL_RECORD_FILE}"))
    return {model.card.name: model for model in read_json_files(paths, PublishedModel)}


def model_cards(owner: PeerId, owner_name: str = "") -> tuple[ModelCard, ...]:
    """Return the cards of all locally published models. Raises `UsageError` if a record is corrupt."""
    name = owner_name[:MAX_NAME_LENGTH]
    return tuple(
        msgspec.structs.replace(model.card.without_unissued_epsilon(), owner=owner, owner_name=name)
        for model in read_published_models().values()
    )


def check_catalog_size(datasets: Iterable[PublishedDataset], models: Iterable[ModelCard]) -> None:
    """Raise `UsageError` if a catalog of these datasets and models would be larger than other nodes accept."""
    owner = "a" * 52
    name = "a" * MAX_NAME_LENGTH
    model_list = tuple(models)
    if len(model_list) > MAX_MODELS:
        raise UsageError(
            f"{MAX_MODELS} models are already published, which is the limit. Withdraw one with 'p2pfl model remove "
            "NAME'."
        )
    size = sum(len(msgspec.msgpack.encode(dataset.to_card(owner, name, 0))) for dataset in datasets)
    size += sum(
        len(msgspec.msgpack.encode(msgspec.structs.replace(card, owner=owner, owner_name=name))) for card in model_list
    )
    if size > MAX_DESCRIPTIONS_BYTES:
        raise UsageError(
            f"the descriptions of all published datasets and models would take {size} bytes, but the limit is "
            f"{MAX_DESCRIPTIONS_BYTES}. Shorten the descriptions, publish fewer columns, or remove a dataset or model."
        )


def withdraw_model(name: str) -> None:
    """Stop publishing a model, or raise `UsageError` if it is not published. Downloaded copies remain."""
    models = read_published_models()
    if name not in models:
        raise UsageError(
            f"this machine publishes no model named {name!r} (published models: {', '.join(models) or 'none'})"
        )
    with catalog_lock(), explain_write_errors(models_folder()):
        trash = models_folder() / f".{name}.gone"
        shutil.rmtree(trash, ignore_errors=True)
        (models_folder() / name).replace(trash)  # atomic, so that no reader sees a partially deleted folder
        shutil.rmtree(trash)


def check_can_add_model(card: ModelCard) -> None:
    """Raise `UsageError` if a new model's name is already in use or the catalog is full."""
    models = read_published_models()
    if card.name in models:
        raise UsageError(
            f"a model named {card.name!r} is already published. Withdraw it with "
            f"'{command_line('model remove', card.name)}', or choose another name."
        )
    check_catalog_size(read_published_datasets().values(), (card, *(model.card for model in models.values())))
