"""Derives the rules that the round state machines of simulated peers follow."""

from collections.abc import Callable
from dataclasses import replace

from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.topology import Topology
from p2pfl.migrations.simulations import PacingFeatures
from p2pfl.protocol.prepared import Prepared, ProtocolRules
from p2pfl.recipe.protocol_rules import build_protocol_rules, build_slice_sizes
from p2pfl.simulation.event.deferred import DeferredWork
from p2pfl.simulation.event.immediate import ImmediateWork
from p2pfl.simulation.setup.problem import Problem


def waits_for_slow_peers(rules: ProtocolRules, peers: int) -> bool:
    """Return whether a simulation waits for all peers because it has a common model."""
    # Simulated peers never hang, so only an explicit limit could end the wait for them.
    return rules.common_model and rules.may_wait_for_progress(peers) and rules.max_wait_s >= ProtocolRules.max_wait_s


def make_prepared(
    problem: Problem,
    work: DeferredWork | ImmediateWork,
    topology: Callable[[int, int], Topology],
    schedule: Callable[[int], Schedule],
    pacing: PacingFeatures,
) -> Prepared:
    """Build the model description and round rules that all simulated peers have in common."""
    recipe, layout = problem.recipe, work.shared.layout
    rules = replace(build_protocol_rules(recipe.network), topology=topology, schedule=schedule, min_peers=1)
    rules = replace(rules, warns_about_links=False, announces_delays=pacing.announces_delays)
    rules = replace(rules, ends_with_extra_pairs=not pacing.has_ordinary_last_round)
    if pacing.waits_for_progress and waits_for_slow_peers(rules, problem.peers):
        rules = replace(rules, waits_for_all=True)
    if not recipe.averages_models:
        rules = replace(rules, incompatibility=lambda schedule: "")
    return Prepared(
        settings={},
        fingerprint=recipe.network.fingerprint,
        rules=rules,
        layout=layout.digest,
        tensors=layout.describe(),
        bytes=layout.framed_bytes,
        share_bytes=work.max_share_bytes,
        full_share_bytes=work.full_model_bytes,
        slice_bytes=None if recipe.attack else build_slice_sizes(recipe.network, layout),
        data="",
        vector=None,
        init="",
    )
