"""Transfers published models between the members of a network."""

import asyncio
import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, ClassVar

from msgspec import Meta

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.model_files import with_current_budget
from p2pfl.errors import BudgetError, Denied, P2pflError, UsageError
from p2pfl.grid.catalog.cards import MAX_MODEL_BYTES, ModelCard, Name
from p2pfl.grid.catalog.published_models import PublishedModel, read_published_models
from p2pfl.grid.child.jobs import ReleaseModelJob
from p2pfl.grid.child.process import run_job
from p2pfl.grid.node.node import GridNode
from p2pfl.grid.node.requests import Request
from p2pfl.types import PeerId

_RELEASE_CHECK_TIMEOUT_S = 120.0  # allows a slow machine to import PyTorch and read its release log
_DOWNLOAD_TIMEOUT_S = 300.0


class HandPublished(Request[bytes], frozen=True):
    """A request to download the file of a published model.

    Attributes:
        name: The name under which the model is published.
        digest: The expected hash of the model file.
    """

    max_response_bytes: ClassVar[int] = MAX_MODEL_BYTES

    name: Name
    digest: Annotated[str, Meta(max_length=64)]


@asynccontextmanager
async def model_service(node: GridNode) -> AsyncIterator[None]:
    """Serve this machine's published models to other members for the duration of the context."""
    check_lock = asyncio.Lock()  # each check of the release log starts a process

    async def authorize_release(model: PublishedModel, peer: PeerId) -> None:
        recipient = {peer: node.peer_name(peer)}
        try:
            gate = await asyncio.to_thread(lambda: ReleaseGate(with_current_budget(model.source)))
            await asyncio.to_thread(gate.release_model, "model", recipient, round=model.card.rounds)
        except (BudgetError, UsageError) as error:  # the message names private files, so only the owner sees it
            node.warn(f"refused to send model {model.card.name} to {recipient[peer]}: {error}")
            raise Denied(
                "not allowed",
                "the owner's privacy checks blocked the download. The owner can see the reason in the output of "
                "p2pfl serve.",
            ) from error

    async def handle_download(peer: PeerId, request: HandPublished) -> bytes:
        published = (await asyncio.to_thread(read_published_models)).get(request.name)
        if published is None or published.card.digest != request.digest:
            raise Denied("no model", "the model is no longer published or has changed. Search for it again.")
        if published.request:  # jointly trained with other owners, so that request's approval applies
            async with check_lock:
                await run_job(ReleaseModelJob(request=published.request, recipient=peer), _RELEASE_CHECK_TIMEOUT_S)
        else:
            await authorize_release(published, peer)
        file = await asyncio.to_thread(lambda: published.file_contents)
        node.info(f"sending model {request.name} to {node.peer_name(peer)}")
        return file

    node.register_handler(HandPublished, handle_download)
    yield


async def download_model(node: GridNode, card: ModelCard) -> bytes:
    """Download a model file from its publisher, falling back to other members that publish the same file.

    Raises:
        UsageError: If no member sends the file. The message lists the reason for each member.
    """
    mirrors = (
        candidate
        for candidate in node.table.models
        if candidate.digest == card.digest and candidate.owner != card.owner
    )
    reasons = []
    for source in (card, *mirrors):
        try:
            file = await node.ask(source.owner, HandPublished(source.name, card.digest), timeout_s=_DOWNLOAD_TIMEOUT_S)
        except P2pflError as error:
            reasons.append(f"{source.owner_name or source.owner[:8]}: {error}")
            continue
        if hashlib.blake2b(file, digest_size=32).hexdigest() == card.digest:
            return file
        reasons.append(f"{source.owner_name or source.owner[:8]}: the received file does not match the published hash")
    raise UsageError(f"cannot download model {card.name} from any of its publishers:\n" + "\n".join(reasons))
