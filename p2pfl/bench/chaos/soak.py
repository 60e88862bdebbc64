"""Runs a soak test, which injects a series of faults while peers train and reports which guarantees held."""

import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from safetensors.numpy import load_file

from p2pfl.bench.chaos.guarantees import FaultRecord, GuaranteeChecker
from p2pfl.bench.chaos.hosts import Host, namespace_blocker, virtual_lan
from p2pfl.bench.chaos.inject import FaultSteps, inject_fault
from p2pfl.bench.chaos.model import DATA, PACED_MODEL, UNPACED_MODEL
from p2pfl.bench.chaos.plan import FAULT_KINDS, Injection, plan_faults
from p2pfl.bench.chaos.swarm import Swarm
from p2pfl.errors import P2pflError, UsageError
from p2pfl.live.processes.pool import PeerProcessPool
from p2pfl.printable import without_period
from p2pfl.storage.models.model_files import read_model_metadata
from p2pfl.storage.run_layout import MODEL_SUFFIX, MODELS_DIR
from p2pfl.telemetry.run_folder.writer import RunFolderSink
from p2pfl.trust.network_key import NetworkKey
from p2pfl.types import Setting

_START_TIMEOUT_S = 60.0  # time allowed for all peers to finish their first round
_END_TIMEOUT_S = 30.0  # time allowed for all peers to agree on the common model and exit
_SETTLE_S = (6.0, 25.0)  # minimum and maximum wait after the last fault for membership to converge
_TICK_S = 0.05
_MAX_ACCURACY_DROP = 0.02
_MAX_BASELINE_ROUNDS = 300  # the baseline model has converged after this many rounds
_MAX_WAIT_S = 8.0


@dataclass(frozen=True)
class SoakConfig:
    """The settings of a soak test, in which faults are injected while real peers train.

    Attributes:
        seconds: Time from the moment when all peers are training until the last fault has ended.
        kinds: Kinds of faults to inject. If empty, all kinds that the setup supports are used.
        hosts: Whether each peer runs in a separate network namespace (Linux, root) instead of on loopback.
        reference: Whether to compare the test accuracy with a simulated run without faults.
        slack: Factor by which the time limits are multiplied to allow for a busy machine.
    """

    peers: int = 8
    seconds: float = 1800.0
    seed: int = 0
    kinds: Sequence[str] = ()
    hosts: bool = False
    reference: bool = True
    slack: float = 1.0


def soak_settings(peers: int, seed: int) -> dict[str, Setting]:
    """Return the training settings that all peers of a soak test use."""
    return {
        "model": PACED_MODEL,
        "topology": "ring",
        "rounds": 0,
        "steps": 10,
        "batch_size": 32,
        "lr": 0.05,
        "alpha": 1.0,
        "seed": seed,
        "min_peers": peers,
        "max_wait_s": _MAX_WAIT_S,
    }


def run_soak_test(config: SoakConfig, folder: Path, on_progress: Callable[[str], None]) -> dict[str, Any]:
    """Run a soak test and return its report, which is also written to chaos.json in `folder`.

    Args:
        on_progress: Callback that receives progress messages.

    Raises:
        UsageError: If a kind of fault is unknown, there are too few peers, or hosts cannot be emulated.
        P2pflError: If the peers fail to start training.
    """
    planned = plan_faults(config.seed, config.peers, config.seconds, _select_fault_kinds(config))
    # Only the opener can end the run, so it must keep its identity. It suffers every other kind of fault.
    replaced = [fault.targets[0] for fault in planned if fault.kind == "replace"]
    opener = min(range(config.peers), key=replaced.count)
    planned = tuple(fault for fault in planned if (fault.kind, fault.targets) != ("replace", (opener,)))

    names = [f"peer-{position + 1}" for position in range(config.peers)]
    checker = GuaranteeChecker(
        names, max_stall_s=config.slack * (_MAX_WAIT_S + 1.0), max_recovery_s=config.slack * 10.0
    )
    key = NetworkKey(f"chaos-{os.getpid()}", os.urandom(32))
    start_time = time.monotonic()
    files = RunFolderSink(folder, on_progress)
    files.open()
    with ExitStack() as stack:
        stack.callback(files.close)
        hosts: Sequence[Host] = stack.enter_context(virtual_lan(config.peers)) if config.hosts else ()
        processes = stack.enter_context(PeerProcessPool())
        settings = soak_settings(config.peers, config.seed) | {"common_model": True}
        swarm = Swarm(processes, checker, key, settings, folder, hosts, files, opener)
        for position in range(config.peers):
            swarm.launch(position)
        _wait_for_first_round(swarm, config.slack)

        on_progress(f"all {config.peers} peers are training; injecting {len(planned)} faults over {config.seconds:g} s")
        _inject_faults(swarm, planned, config.seconds, stack, on_progress)
        _wait_for_recovery(swarm, config.slack)
        checker.run_final_checks(swarm.now_s)

        # Ask the peers to end the run, and then stop those that remain.
        rounds = min(swarm.checker.current_process(position).round for position in range(config.peers)) + 1
        swarm.give_order("end")
        _wait_for_exits(swarm, _END_TIMEOUT_S * config.slack)
        processes.stop()
        for position in range(config.peers):
            checker.current_process(position).is_exit_expected = True
        _wait_for_exits(swarm, 15.0)

    weights = read_common_models(folder)
    checker.check_common_model(weights, swarm.now_s)
    reference = _baseline_accuracy(config, min(rounds, _MAX_BASELINE_ROUNDS), on_progress) if config.reference else None
    report = _build_report(config, checker, reference, rounds, time.monotonic() - start_time)
    report["common_model_files"] = len(weights)
    (folder / "chaos.json").write_bytes(msgspec.json.format(msgspec.json.encode(report)))
    return report


def _select_fault_kinds(config: SoakConfig) -> list[str]:
    """Return the kinds of fault to inject, or raise `UsageError` if they need emulated hosts that are unavailable."""
    if config.hosts:
        blocker = namespace_blocker()
        if blocker is not None:
            raise UsageError(
                f"{without_period(blocker)}. To run the peers on the loopback interface instead, omit --hosts."
            )
        return list(config.kinds or FAULT_KINDS)
    if not config.kinds:
        return [name for name, kind in FAULT_KINDS.items() if not kind.needs_hosts]
    host_faults = [name for name in config.kinds if name in FAULT_KINDS and FAULT_KINDS[name].needs_hosts]
    if host_faults:
        raise UsageError(
            f"injecting {', '.join(host_faults)} requires a separate emulated host for each peer. Add --hosts."
        )
    return list(config.kinds)


def _inject_faults(
    swarm: Swarm,
    planned: Sequence[Injection],
    duration_s: float,
    cleanup: ExitStack,
    on_progress: Callable[[str], None],
) -> None:
    """Start each fault when it is due, and poll the peers until all faults and the duration are over.

    Args:
        cleanup: The stack that ends unfinished faults after an error.
    """
    origin_s = swarm.now_s
    due = list(planned)
    running: list[FaultSteps] = []
    while due or running or swarm.now_s < origin_s + duration_s:
        while due and origin_s + due[0].at_s <= swarm.now_s:
            injection = due.pop(0)
            fault = FaultRecord(injection, swarm.now_s)
            swarm.checker.faults.append(fault)
            target_names = ", ".join(swarm.checker.names[target] for target in injection.targets)
            on_progress(f"{swarm.now_s - origin_s:7.1f} s  {injection.kind} {target_names}, {injection.seconds:.1f} s")
            running.append(cleanup.enter_context(closing(inject_fault(swarm, fault))))
        for steps in list(running):
            try:
                next(steps)
            except StopIteration:
                running.remove(steps)
        _poll_peers(swarm)


def read_common_models(folder: Path) -> dict[str, dict[str, bytes]]:
    """Return the tensors of each model file that claims to be the common model, by the name of its peer's folder."""
    return {
        path.parents[1].name: {name: tensor.tobytes() for name, tensor in load_file(path).items()}
        for path in sorted(folder.glob(f"*/{MODELS_DIR}/*{MODEL_SUFFIX}"))
        if read_model_metadata(path).common_model
    }


def _wait_for_exits(swarm: Swarm, seconds: float) -> None:
    deadline_s = swarm.now_s + seconds
    while swarm.running_positions and swarm.now_s < deadline_s:
        swarm.poll_events(_TICK_S)


def _wait_for_first_round(swarm: Swarm, slack: float) -> None:
    """Start the run and wait until every peer has finished a round. Raise `P2pflError` on a violation or timeout."""
    while not all(swarm.checker.current_process(position).rounds for position in range(len(swarm.checker.names))):
        swarm.give_order("start")
        _poll_peers(swarm)
        if swarm.checker.violation_messages:
            raise P2pflError(
                f"the peers failed to start training because of a violation at {swarm.checker.violation_messages[0]}"
            )
        if swarm.now_s > _START_TIMEOUT_S * slack:
            waiting = [
                name for i, name in enumerate(swarm.checker.names) if not swarm.checker.current_process(i).rounds
            ]
            raise P2pflError(
                f"{', '.join(waiting)} did not start training within {_START_TIMEOUT_S * slack:g} s. If this machine "
                "is busy, increase --slack."
            )


def _wait_for_recovery(swarm: Swarm, slack: float) -> None:
    """Wait after the last fault until all peers have recovered and list all members, within the `_SETTLE_S` limits."""
    start_s = swarm.now_s
    names = set(swarm.checker.names)
    while swarm.now_s < start_s + _SETTLE_S[1] * slack:
        _poll_peers(swarm)
        views_complete = all(
            set(swarm.checker.current_process(position).members) == names for position in range(len(names))
        )
        all_recovered = all(
            fault.recovery_s is not None or not FAULT_KINDS[fault.injection.kind].is_disruptive
            for fault in swarm.checker.faults
        )
        if views_complete and all_recovered and swarm.now_s > start_s + _SETTLE_S[0]:
            return


def _poll_peers(swarm: Swarm) -> None:
    """Process the pending events of the peers and sample their resource usage."""
    swarm.poll_events(_TICK_S)
    swarm.sample_resources()


def _baseline_accuracy(config: SoakConfig, rounds: int, on_progress: Callable[[str], None]) -> float:
    """Return the mean test accuracy of a simulated run with the soak test's settings but no faults or sleeps."""
    from p2pfl.simulation.simulate import simulate

    on_progress(f"simulating {rounds} rounds without faults as an accuracy baseline")
    settings: dict[str, Setting] = {
        **soak_settings(config.peers, config.seed),
        "model": UNPACED_MODEL,
        "rounds": rounds,
        "evaluate_every": rounds,
    }
    accuracy: float = simulate(settings, data=DATA, peers=config.peers, engine="matrix").summary["accuracy"]["mean"]
    return accuracy


def _build_report(
    config: SoakConfig, checker: GuaranteeChecker, reference: float | None, rounds: int, wall_s: float
) -> dict[str, Any]:
    """Check that every fault was observed and that accuracy did not suffer, and return the report of the soak test.

    Args:
        reference: The test accuracy of the same training without faults, if it was measured.
    """
    table = []
    for name, kind in FAULT_KINDS.items():
        records = [fault for fault in checker.faults if fault.injection.kind == name]
        if not records:
            continue
        evidence = sum((fault.evidence for fault in records), Counter[str]())
        recovery_times = [fault.recovery_s for fault in records if fault.recovery_s is not None]
        observed = sum(fault.was_observed for fault in records)
        if observed < len(records):
            checker.record_violation(
                "each fault is counted",
                f"the fault {name} was injected {len(records)} times but observed {observed} times",
                wall_s,
            )
        table.append(
            {
                "fault": name,
                "numbers": kind.numbers,
                "times": len(records),
                "seen": observed,
                "proofs": dict(evidence),
                "promise": kind.guarantee,
                "held": sum(not fault.violations for fault in records),
                "back_s": max(recovery_times) if recovery_times and kind.is_disruptive else None,
            }
        )

    accuracy = checker.accuracy
    if accuracy is not None and reference is not None and accuracy < reference - _MAX_ACCURACY_DROP:
        checker.record_violation(
            "the model is as good as without faults",
            f"the test accuracy is {accuracy:.4f}, compared with {reference:.4f} without faults",
            wall_s,
        )
    return {
        "peers": config.peers,
        "seconds": config.seconds,
        "seed": config.seed,
        "hosts": config.hosts,
        "wall_s": round(wall_s, 1),
        "rounds": rounds,
        "rounds_of_all": checker.rounds,
        "rows_summed": checker.rows_checked,
        "lives": sum(len(history) for history in checker.process_history),
        "faults": table,
        "longest_gap_s": round(checker.longest_gap_s, 3),
        "longest_wait_s": checker.max_stall_s,
        "accuracy": accuracy,
        "reference_accuracy": reference,
        "refusals": dict(checker.refusals),
        "failures": dict(checker.rejected_shares),
        "broken": dict(checker.violations),
        "told": checker.violation_messages,
        "held": not checker.violations,
    }
