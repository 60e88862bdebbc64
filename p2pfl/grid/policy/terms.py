"""Computes a proposal's batch size, steps and noise for an owner's dataset."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pfl.errors import MissingExtra, ProtocolError, UsageError
from p2pfl.grid.policy.decision import RequestTerms
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.privacy.aggregation.masks import MIN_SENDERS
from p2pfl.privacy.aggregation.recovery import recovery_threshold
from p2pfl.privacy.release_chain import Release, releases_visible_to
from p2pfl.types import AUTO, PeerId

if TYPE_CHECKING:
    from p2pfl.recipe.recipe import NetworkRecipe  # imports PyTorch, which listing requests does not need

_MAX_PEERS = 1000  # largest topology that is built to check a proposal


@dataclass(frozen=True)
class GraphSummary:
    """A static summary of a model graph, used to decide on a request without running the model."""

    digest: str
    operations: Mapping[str, int] = field(default_factory=dict)  # number of calls to each operation
    shapes: Mapping[str, tuple[int, ...]] = field(default_factory=dict)  # parameter shapes
    warnings: tuple[str, ...] = ()
    has_fresh_weights: bool = False  # see `RequestTerms`


def compute_terms(
    proposal: Proposal, proposer: PeerId, samples: int, facts: GraphSummary, owner_id: PeerId = ""
) -> RequestTerms:
    """Compute the batch size, step count and noise of a proposal for a dataset with `samples` samples.

    Raises:
        ProtocolError: If the proposal has invalid settings.
        MissingExtra: If the differential privacy library is not installed.
    """
    from p2pfl.privacy.differential import plan_privacy
    from p2pfl.recipe.auto import is_auto
    from p2pfl.recipe.from_settings import build_network_recipe, received_settings_error

    if problem := received_settings_error(proposal.recipe):
        raise ProtocolError("impossible settings", problem)
    recipe = build_network_recipe(proposal.recipe)
    if recipe.min_peers > _MAX_PEERS:
        raise ProtocolError(
            "impossible settings", f"min_peers is {recipe.min_peers}, but at most {_MAX_PEERS} peers are supported"
        )
    if recipe.privacy is not None and recipe.dp_unit != "sample":
        raise ProtocolError(
            "impossible settings",
            "data owners support only sample-level differential privacy. Remove the dp_unit setting.",
        )
    if is_auto(recipe.model) or proposal.recipe.get("rounds") == AUTO:
        raise ProtocolError("impossible settings", "owners approve only concrete settings. Replace auto with a value.")
    if unsupported := [
        name for name in ("stop_after", "rollback", "personalize", "common_model") if getattr(recipe, name)
    ]:
        # Exact losses and final models are releases that the terms do not cover, and could encode samples.
        raise ProtocolError("impossible settings", f"data owners do not support {unsupported[0]}. Remove that setting.")

    batch = min(recipe.batch_size, max(1, samples))
    batches_per_epoch = (samples + batch - 1) // batch
    steps = recipe.steps or recipe.epochs * batches_per_epoch  # per round
    noise = 0.0
    if recipe.privacy is not None and samples:
        try:
            plan = plan_privacy(recipe.privacy, samples=samples, batch_size=batch, steps=steps, rounds=recipe.rounds)
        except MissingExtra:
            raise  # a local problem, not an error in the proposal
        except UsageError as error:
            raise ProtocolError("impossible settings", str(error)) from error
        noise = plan.noise
    return RequestTerms(
        proposer=proposer,
        graph=facts.digest,
        samples=samples,
        batch=batch,
        rounds=recipe.rounds,
        steps=steps * recipe.rounds,
        noise=noise,
        clip=recipe.clip,
        summed=min_secure_sum_size(recipe),
        warnings=facts.warnings,
        others=tuple(peer for peer in proposal.owners if peer != owner_id),
        delta=recipe.delta,
        has_fresh_weights=facts.has_fresh_weights,
    )


def min_secure_sum_size(recipe: "NetworkRecipe") -> int:
    """Return the minimum number of models in a secure sum among `min_peers` peers, or 0 without secure sums."""
    if not recipe.secure:
        return 0
    topology = recipe.build_topology(recipe.min_peers)
    min_senders = min(len(topology.sources(node)) for node in range(topology.nodes))
    if min_senders < MIN_SENDERS:
        return 0
    return recovery_threshold(min_senders) if recipe.recover else min_senders


def releases_known_to(releases: Iterable[Release], peers: Iterable[PeerId]) -> list[Release]:
    """Return the releases that a group of colluding peers can learn from, without duplicates."""
    all_releases = list(releases)
    known_ids = {id(release) for peer in peers for release in releases_visible_to(all_releases, peer)}
    return [release for release in all_releases if id(release) in known_ids]
