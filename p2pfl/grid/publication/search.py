"""Searches for the models that members have published, and downloads them as ready-to-use modules."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, overload

from p2pfl.errors import UsageError
from p2pfl.grid.catalog.cards import ModelCard
from p2pfl.grid.catalog.queries import CatalogQuery, explain_no_match
from p2pfl.grid.catalog.titles import display_rows
from p2pfl.grid.node.not_found import check_not_banned, explain_not_found
from p2pfl.grid.node.session import Session
from p2pfl.grid.publication.model_download import download_model
from p2pfl.printable import format_columns, pluralize, printable
from p2pfl.storage.files import atomic_files
from p2pfl.types import PeerId

if TYPE_CHECKING:
    from torch import nn

_CONNECT_TIMEOUT_S = 1.0  # wait for publishers that are only known from other members' catalogs


class _UnknownModel(UsageError):
    """Raised if no model has the requested name."""


class FoundModels(Sequence[ModelCard]):
    """The published models that match a search. Printing this sequence shows a table.

    Attributes:
        advice: The reason why nothing matched, with the name of the network, and "" otherwise.
        away: The IDs of the publishers that are offline.
    """

    def __init__(self, cards: Sequence[ModelCard], advice: str = "", away: frozenset[PeerId] = frozenset()) -> None:
        self._cards = tuple(cards)
        self.advice = advice
        self.away = away

    @overload
    def __getitem__(self, index: int) -> ModelCard: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[ModelCard]: ...
    def __getitem__(self, index: int | slice) -> ModelCard | Sequence[ModelCard]:
        return self._cards[index]

    def __len__(self) -> int:
        return len(self._cards)

    def rows(self) -> Iterator[tuple[str, ...]]:
        """Yield the search results as table rows of strings, starting with the header row."""
        yield ("name", "owner", "data", "trained by", "accuracy", "epsilon", "takes", "tags")
        for card in self._cards:
            accuracy = card.metrics.get("accuracy")
            owner = card.owner_name or card.owner[:8]
            if card.owner in self.away:
                owner += " (offline)"
            if card.epsilon:
                epsilon = f"{card.epsilon:g}"
            elif card.privacy:
                epsilon = "none"
            else:
                epsilon = "no noise"
            cells = (
                card.name,
                owner,
                card.data or "–",
                pluralize(card.owners, "owner"),
                "–" if accuracy is None else f"{100 * accuracy:.0f} %",
                epsilon,
                "×".join(map(str, card.shape)),
                " ".join(f"#{tag}" for tag in card.tags),
            )
            yield tuple(map(printable, cells))

    def __repr__(self) -> str:
        return format_columns(display_rows(self.rows())) if self._cards else self.advice or "no models found"


def find_models(session: Session, query: str, wait_s: float) -> FoundModels:
    """Search the network's catalogs for published models (see `Network.models`)."""
    node = session.node

    async def search() -> FoundModels:
        await node.wait_until(lambda: bool(node.table.search_models(query)), wait_s)
        cards = node.table.search_models(query)
        offline = await node.wait_for_peers({card.owner for card in cards}, _CONNECT_TIMEOUT_S)
        check_not_banned(node)
        if cards:
            return FoundModels(cards, "", offline)
        problem = explain_no_match(CatalogQuery.parse(query), node.table.models, "model")
        return FoundModels((), explain_not_found(node, problem))

    return session.run_coroutine(search)


def fetch_model(session: Session, name: str, out: str | Path | None) -> "nn.Module":
    """Download a published model and load it as a PyTorch module (see `Network.model`)."""
    from p2pfl.learning.inference.predictor import load_model

    card, file = download_by_name(session, name)
    if out is not None:
        atomic_files.write_output(Path(out), file)
        return load_model(out)
    with TemporaryDirectory() as folder:
        path = Path(folder) / f"{card.name}.safetensors"
        path.write_bytes(file)
        return load_model(path)


def download_by_name(session: Session, name: str) -> tuple[ModelCard, bytes]:
    """Return the card and the file of the published model NAME or OWNER/NAME, or raise `UsageError`."""
    cards = find_models(session, "", 0.0)

    async def download() -> tuple[ModelCard, bytes]:
        try:
            card = choose_model(name, cards)
        except _UnknownModel as error:
            raise UsageError(explain_not_found(session.node, str(error))) from None
        return card, await download_model(session.node, card)

    return session.run_coroutine(download)


def choose_model(name: str, cards: Sequence[ModelCard]) -> ModelCard:
    """Return the model card that matches NAME or OWNER/NAME, raising `UsageError` if none or several match."""
    owner, _, model_name = name.rpartition("/")
    same_name = [card for card in cards if card.name == model_name]
    matches = [card for card in same_name if owner and card.owner_name == owner]
    if not matches:  # treat `owner` as a prefix of a peer ID
        matches = [card for card in same_name if card.owner.startswith(owner)]
    if not matches:
        message = f"no connected member publishes a model named {name!r}"
        available = ", ".join(dict.fromkeys(card.name for card in cards))
        if available:
            message += f". Available models: {available}."
        raise _UnknownModel(message)
    if len({card.digest for card in matches}) > 1:
        choices = " or ".join(_qualified_names(matches))
        raise UsageError(f"several members publish a model named {model_name!r}. Specify {choices}.")
    return matches[0]


def _qualified_names(cards: Sequence[ModelCard]) -> list[str]:
    """Return OWNER/NAME for each card. Owners with the same name are written as a prefix of their IDs."""
    owner_names = [card.owner_name or card.owner for card in cards]
    qualified = []
    for card, owner_name in zip(cards, owner_names, strict=True):
        owner = owner_name if owner_names.count(owner_name) == 1 else card.owner[:12]
        qualified.append(f"{owner}/{card.name}")
    return qualified
