"""Converts a recipe into the configuration of the protocol core and of a peer's model averaging."""

from collections.abc import Callable
from functools import partial

from p2pfl.averaging.compatibility import topology_incompatibility
from p2pfl.averaging.mixing.slices import slice_bytes
from p2pfl.averaging.peer_averaging import PeerAverager
from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.graphs import slicing
from p2pfl.protocol.prepared import ProtocolRules
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.types import Seat
from p2pfl.vectors.layout import ModelLayout


def build_protocol_rules(recipe: NetworkRecipe) -> ProtocolRules:
    """Build the protocol core's configuration from a recipe."""
    return ProtocolRules(
        topology=recipe.build_topology,
        schedule=recipe.schedule,
        rounds=recipe.rounds,
        min_peers=recipe.min_peers,
        patience=recipe.patience,
        min_deadline_s=recipe.min_deadline_s,
        max_wait_s=recipe.max_wait_s,
        waits_for_all=recipe.wait_for_all,
        healing=recipe.healing,
        secure=recipe.secure,
        recover=recipe.recover,
        exchange=recipe.method.algorithm.exchange,
        differences=recipe.method.algorithm.own_as_sent,
        balanced=recipe.method.algorithm.balanced,
        timetable=recipe.timetable,
        sample_weights=recipe.sample_weight_fn,
        incompatibility=partial(topology_incompatibility, recipe.method),
        has_enough_shares=recipe.method.has_enough_shares,
        unweighted=recipe.unweighted_schedule,
        mixing=recipe.mixing,
        stop_after=recipe.stop_after,
        common_model=recipe.common_model,
        is_robust=recipe.method.rule is not None,
        warns_about_links=True,
    )


def build_slice_sizes(recipe: NetworkRecipe, shared: ModelLayout) -> Callable[[int, int], int] | None:
    """Return `Prepared.slice_bytes` for a recipe and the layout of the shared tensors."""
    if shared.framed_bytes < slicing.MIN_SLICED_BYTES or not recipe.allows_slices:
        return None
    if shared.narrow and not recipe.method.plain:  # the algorithm's update needs the average before it is rounded
        return None
    return partial(slice_bytes, shared)


def build_averaging(
    recipe: NetworkRecipe,
    layout: ModelLayout,
    seat: Seat,
    num_samples: int = 1,
) -> PeerAverager:
    """Create the object that performs one peer's model averaging, as configured by a recipe.

    Args:
        layout: The layout of the model's tensors in its flat vector.
        num_samples: The peer's number of training samples. Used only if peers are weighted by sample count.
    """
    return PeerAverager(
        recipe.method,
        layout,
        seat=seat,
        seed=recipe.seed,
        lr=recipe.lr if recipe.lr_schedule == "constant" else recipe.lr_at,
        prox=recipe.proximal_step_weight,
        examples=num_samples,
        shared=select_shared_tensors(layout, recipe.share, recipe.buffers),
        is_masked=bool(recipe.secure),
    )
