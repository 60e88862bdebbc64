"""Describes the saved model that a run continues from, and checks that the run encodes its data as that model did."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl.data.examples import Data
from p2pfl.data.schema.saved_schema import encoding_differences, is_other_task, saved_schema, schema_differences
from p2pfl.errors import DataError, ModelError
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.storage.models.model_files import ModelMetadata, read_model_metadata

_MAX_DIFFERENCES = 30


@dataclass(frozen=True)
class EarlierModel:
    """A checkpoint to resume from, or an `--init` file that p2pfl wrote.

    Attributes:
        is_init: Whether the run takes its schema from this model. A checkpoint stores the schema itself.
        may_share: Whether the model and its scales may be sent in a run with secure aggregation or noise.
    """

    file: Path
    metadata: ModelMetadata
    is_init: bool
    may_share: bool

    @classmethod
    def read(cls, checkpoint: Path | None, init: Path | None = None, share_init: bool = False) -> "EarlierModel | None":
        """Describe the checkpoint, or else `init`. The result is None if there is neither, or for plain weights."""
        if (file := checkpoint or init) is not None:
            with suppress(ModelError):  # a damaged file is reported when its weights are read
                metadata = read_model_metadata(file)
                has_schema = metadata.preparation.get("kind") in ("table", "text", "image", "array")
                return cls(file, metadata, has_schema and checkpoint is None, share_init)
        return None

    def may_send(self, recipe: NetworkRecipe) -> bool:
        """Return whether the model's scales, which are statistics of its training data, may leave this machine."""
        return self.may_share or not (recipe.secure or recipe.privacy)

    def adopted_schema(self, data: Data, *, is_declared: bool, may_send: bool) -> bytes:
        """Return the model's schema for the network to adopt, or b"" if the network must agree on one as usual.

        Raises:
            DataError: The data cannot be converted to the schema, or the user has declared another one.
        """
        if is_other_task(self.metadata, data):
            return b""
        if data.train.rows is not None:
            from p2pfl.data.tables.encoding.samples import with_task

            data = with_task(data, "regression" if self.metadata.task == "regression" else "classification")
        is_exact = is_declared and data.preparation.get("kind") in ("table", "image")
        differences = schema_differences(self.metadata, data, exact=is_exact) if is_exact or may_send else []
        differences += encoding_differences(self.metadata, data)[1] if is_exact else []
        if differences:
            fix = (
                "Declare the model's values, or remove the declaration (with differential privacy, add --share-init)."
                if is_exact
                else "Match the data to the model with --rename, --recode, --ignore or --classes, or remove --init."
            )
            raise DataError(f"{self._describe(differences)} {fix}")
        return saved_schema(self.metadata) if may_send or is_exact else b""

    def check_fit(self, data: Data, *, may_send: bool) -> tuple[bool, str]:
        """Return whether the weights suit data in the agreed schema, and a warning that names any differences."""
        order, scales = encoding_differences(self.metadata, data)
        differences = schema_differences(self.metadata, data, exact=True) + order
        if not differences + scales:
            return True, ""
        if is_other_task(self.metadata, data):
            return True, f"{self._describe(differences)} The classes are matched by position."
        reason = (
            "Another peer or --classes has fixed the network's schema. Start all peers without such settings."
            if may_send
            else "In a private run, the model's schema and scales are only sent to other peers with --share-init."
        )
        result = "Its weights are not used." if differences else "The model must adapt to the new scales."
        return not differences, f"{self._describe(differences + scales)} {result} {reason}"

    def _describe(self, differences: list[str]) -> str:
        listing = "; ".join(differences[:_MAX_DIFFERENCES])
        if len(differences) > _MAX_DIFFERENCES:
            listing += f"; and {len(differences) - _MAX_DIFFERENCES} more"
        return f"{self.file} (--init) was trained on other data: {listing}."
