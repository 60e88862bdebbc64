"""Generates the fault schedule of a soak test from a seed: the kind, time and target of each fault."""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pfl.errors import UsageError

_GAP_S = (1.0, 10.0)  # minimum and maximum time between the starts of two faults
_RECOVERY_S = 12.0  # a peer gets no new fault for this long after a disruptive one


@dataclass(frozen=True)
class FaultKind:
    """A kind of injected fault, with the guarantee that must hold when it occurs."""

    numbers: str  # numbers in the fault table of tests/README.md
    guarantee: str
    duration_range_s: tuple[float, float]  # minimum and maximum duration
    is_disruptive: bool  # whether the target may fall behind or be declared dead during the fault
    needs_hosts: bool = False  # whether the fault requires emulated hosts
    affects_all: bool = False  # whether the fault affects all peers
    target_count: int = 1  # number of peers that the fault targets


FAULT_KINDS: Mapping[str, FaultKind] = {
    "kill": FaultKind("1, 47", "the peer is removed immediately and resumes from its checkpoint", (1.0, 8.0), True),
    "replace": FaultKind("1, 46", "the peer is removed immediately and a new peer replaces it", (1.0, 8.0), True),
    "leave": FaultKind("19, 20", "the peer is reported as having left, not as dead, and rejoins", (1.0, 8.0), True),
    "pause": FaultKind("16", "the paused peer declares no other peer dead and rejoins", (2.0, 20.0), True),
    "pause-pair": FaultKind(
        "16, 49", "two paused neighbors declare no other peer dead and rejoin", (2.0, 20.0), True, target_count=2
    ),
    "slow": FaultKind("45", "training continues, and the slow peer remains a member", (5.0, 15.0), True),
    "disk": FaultKind("32", "the peer logs a warning and continues training", (4.0, 12.0), False),
    "full": FaultKind("32", "the peer resumes writing files when disk space is available", (4.0, 12.0), False),
    "explode": FaultKind(
        "50", "neighbors reject the diverged model, and the peer recovers from their models", (1.0, 2.0), False
    ),
    "garbage": FaultKind("26, 40", "invalid data is rejected and training continues", (2.0, 5.0), False),
    "half-open": FaultKind(
        "21, 22", "idle connections are closed within 5 s and training continues", (6.0, 8.0), False
    ),
    "stranger": FaultKind("34", "unauthorized clients are rejected and receive no information", (2.0, 5.0), False),
    "liar": FaultKind(
        "18, 35, 36, 37", "false claims by a member do not get any peer declared dead", (3.0, 8.0), False
    ),
    "ghosts": FaultKind(
        "13", "connection attempts to fake addresses are bounded and add no members", (5.0, 10.0), False
    ),
    "hog": FaultKind("17", "no peer is declared dead under CPU overload", (3.0, 10.0), False),
    "link": FaultKind(
        "2, 3", "the peer is removed within 6 s and rejoins with the same ID", (3.0, 20.0), True, needs_hosts=True
    ),
    "renumber": FaultKind(
        "8, 51", "the other peers reconnect to the peer's new address", (1.0, 5.0), True, needs_hosts=True
    ),
    "copy": FaultKind(
        "54",
        "the copy is notified of the duplicate identity and the original continues",
        (8.0, 12.0),
        False,
        needs_hosts=True,
    ),
    "pair": FaultKind(
        "4", "both peers remain members of the network", (5.0, 15.0), False, needs_hosts=True, target_count=2
    ),
    "split": FaultKind(
        "5",
        "a half without a majority pauses, and both halves merge again",
        (8.0, 20.0),
        True,
        needs_hosts=True,
        affects_all=True,
    ),
    "bandwidth": FaultKind(
        "29", "heartbeats still arrive over the throttled link", (5.0, 15.0), True, needs_hosts=True
    ),
    "loss": FaultKind(
        "30", "transfers finish or time out, and training continues", (5.0, 15.0), True, needs_hosts=True
    ),
}


@dataclass(frozen=True)
class Injection:
    """A scheduled fault. Its start time `at_s` is measured from the moment when all peers are training."""

    at_s: float
    kind: str
    targets: tuple[int, ...]  # positions of the target peers
    seconds: float

    @property
    def end_s(self) -> float:
        """The time at which the fault is scheduled to end, in seconds."""
        return self.at_s + self.seconds


def plan_faults(seed: int, peers: int, seconds: float, kinds: Sequence[str]) -> tuple[Injection, ...]:
    """Return a reproducible random schedule of faults for a soak test, ordered by start time.

    Every kind of fault occurs once before any kind is repeated. At most a third of the peers are disrupted at a time,
    and a disrupted peer gets a recovery period without new faults.

    Args:
        seconds: Time by which the last fault must have ended.

    Raises:
        UsageError: If a kind of fault is unknown or there are too few peers.
    """
    unknown = [kind for kind in kinds if kind not in FAULT_KINDS]
    if unknown or not kinds:
        raise UsageError(
            f"unknown fault: {', '.join(unknown) or 'none specified'}. Choose from {', '.join(FAULT_KINDS)}."
        )
    if peers < 4:
        raise UsageError(
            f"a chaos test cannot run with only {peers} peers. Use 4 or more, so that training can continue when one "
            "peer fails."
        )
    rng = random.Random(f"p2pfl chaos {seed}")
    feasible_kinds = [
        kind
        for kind in kinds
        if not FAULT_KINDS[kind].is_disruptive or FAULT_KINDS[kind].target_count <= _max_disrupted(peers)
    ]
    if not feasible_kinds:
        min_peers = 3 * min(FAULT_KINDS[kind].target_count for kind in kinds)
        raise UsageError(f"{peers} peers are too few to inject {', '.join(kinds)}. Use --peers {min_peers} or more.")

    # In a short soak test, faults are shorter and more frequent.
    shortest_gap_s, longest_gap_s = _GAP_S
    max_duration_s = seconds / 4
    max_gap_s = min(longest_gap_s, max(2 * shortest_gap_s, seconds / 30))
    recovery_s = min(_RECOVERY_S, max_duration_s)

    # At each start time, plan the first pending kind that fits. Every kind is used once before any is repeated.
    free_at = [0.0] * peers  # when each peer has recovered from its last disruptive fault
    pending_kinds: list[str] = []
    planned: list[Injection] = []
    at_s = rng.uniform(shortest_gap_s, longest_gap_s) / 4
    while at_s < seconds:
        if not pending_kinds:
            pending_kinds = rng.sample(feasible_kinds, len(feasible_kinds))
        free_peers = [peer for peer in range(peers) if free_at[peer] <= at_s]
        disrupted = peers - len(free_peers)
        for name in pending_kinds:
            kind = FAULT_KINDS[name]
            low, high = (min(bound, max_duration_s) for bound in kind.duration_range_s)
            duration_s = rng.uniform(low, high)
            if kind.affects_all:
                has_capacity = not disrupted
            else:
                has_capacity = disrupted + kind.target_count <= _max_disrupted(peers) and len(free_peers) > 1
            if (kind.is_disruptive and not has_capacity) or len(free_peers) < 2 or at_s + duration_s > seconds:
                continue
            targets = _choose_targets(rng, name, free_peers, peers)
            planned.append(Injection(round(at_s, 3), name, targets, round(duration_s, 3)))
            if kind.is_disruptive:
                for peer in range(peers) if kind.affects_all else targets:
                    free_at[peer] = at_s + duration_s + recovery_s
            pending_kinds.remove(name)
            break
        at_s += rng.uniform(shortest_gap_s, max_gap_s)
    return tuple(planned)


def _max_disrupted(peers: int) -> int:
    """Return the maximum number of peers that may be disrupted by faults at the same time."""
    return max(1, peers // 3)


def _choose_targets(rng: random.Random, kind: str, free_peers: list[int], peers: int) -> tuple[int, ...]:
    """Randomly choose the peers that a fault targets.

    A "split" fault targets the half of the peers that is cut off. A "pause-pair" fault targets two neighbors on the
    ring if possible.
    """
    if kind == "split":
        return tuple(sorted(rng.sample(range(peers), peers // 2)))
    if kind == "pause-pair":
        pairs = [(peer, (peer + 1) % peers) for peer in free_peers if (peer + 1) % peers in free_peers]
        return rng.choice(pairs) if pairs else tuple(rng.sample(free_peers, 2))
    if kind == "pair":
        return tuple(sorted(rng.sample(free_peers, 2)))
    return (rng.choice(free_peers),)
