"""Implements each kind of fault as a generator that starts the fault, waits, and then ends it.

A generator yields while it waits, so that the caller can process events and run other faults.
"""

import random
import signal
import socket
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, suppress
from typing import TypeAlias

from p2pfl.bench.chaos import hosts as machines
from p2pfl.bench.chaos.guarantees import FaultRecord
from p2pfl.bench.chaos.model import TRIGGER_DIVERGENCE
from p2pfl.bench.chaos.outsiders import EXTERNAL_INJECTORS
from p2pfl.bench.chaos.plan import Injection
from p2pfl.bench.chaos.swarm import Swarm
from p2pfl.bench.harness.children import saturate_cores

FaultSteps: TypeAlias = Generator[None]
_SLOW_PAUSE_S, _SLOW_RUN_S = 0.2, 0.05  # pause and run times of a slow peer, which give 1/5 of its speed
_IDLE_CLOSE_LIMIT_S = 5.0
_FAKE_ADDRESSES = 20


def inject_fault(swarm: Swarm, record: FaultRecord) -> FaultSteps:
    """Inject a planned fault into the running peers. The fault lasts until the generator is exhausted."""
    injection = record.injection
    kind = injection.kind
    yield from (
        _INJECTORS[kind](swarm, injection, record)
        if kind in _INJECTORS
        else EXTERNAL_INJECTORS[kind](swarm, injection, record)
    )
    record.ended_s = swarm.now_s


def _wait(swarm: Swarm, seconds: float) -> FaultSteps:
    until_s = swarm.now_s + seconds
    while swarm.now_s < until_s:
        yield


def _wait_for_exit(swarm: Swarm, position: int) -> FaultSteps:
    """Wait for a peer's process to exit. After 15 s, record a guarantee violation and kill the process."""
    process = swarm.checker.current_process(position)
    until_s = swarm.now_s + 15.0
    while process.ended_s is None and swarm.now_s < until_s:
        yield
    if process.ended_s is None:
        swarm.checker.record_violation("who is asked to leave goes", swarm.checker.names[position], swarm.now_s)
        swarm.kill(position)


def _kill_and_restart(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    (target,) = injection.targets
    swarm.kill(target)
    yield from _wait_for_exit(swarm, target)
    record.evidence["killed"] += 1
    yield from _wait(swarm, injection.seconds)
    swarm.launch(target, newcomer=injection.kind == "replace")


def _leave_and_rejoin(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    (target,) = injection.targets
    swarm.leave(target)
    yield from _wait_for_exit(swarm, target)
    yield from _wait(swarm, injection.seconds)
    swarm.launch(target)


def _pause_peers(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    try:
        for target in injection.targets:
            swarm.signal(target, signal.SIGSTOP)
        yield from _wait(swarm, injection.seconds)
        record.evidence["held"] += sum(map(swarm.is_paused, injection.targets))
    finally:
        for target in injection.targets:
            swarm.signal(target, signal.SIGCONT)


def _slow_down_peer(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    (target,) = injection.targets
    until_s = swarm.now_s + injection.seconds
    try:
        while swarm.now_s < until_s:
            swarm.signal(target, signal.SIGSTOP)
            yield from _wait(swarm, _SLOW_PAUSE_S)
            record.evidence["held"] += swarm.is_paused(target)
            swarm.signal(target, signal.SIGCONT)
            yield from _wait(swarm, _SLOW_RUN_S)
    finally:
        swarm.signal(target, signal.SIGCONT)


def _block_checkpoints(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Make a peer's checkpoint folder temporarily unwritable, even for root, by replacing it with a file."""
    (target,) = injection.targets
    folder = swarm.checkpoint_folder(target)
    moved_folder = folder.with_name("checkpoints-away")
    try:
        folder.rename(moved_folder)
        folder.write_text("")
        yield from _wait(swarm, injection.seconds)
    finally:
        folder.unlink(missing_ok=True)
        moved_folder.rename(folder)


def _simulate_full_disk(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Simulate a full disk by temporarily preventing a peer's files from growing."""
    (target,) = injection.targets
    try:
        swarm.limit_file_size(target, 0)
        yield from _wait(swarm, injection.seconds)
    finally:
        swarm.limit_file_size(target, None)


def _force_divergence(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Make an honest peer's model diverge by multiplying its weights by 100 in one training step."""
    (target,) = injection.targets
    swarm.call(target, TRIGGER_DIVERGENCE)
    yield from _wait(swarm, injection.seconds)


def _saturate_cpu(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    with saturate_cores(injection.seconds) as hogs:
        yield from _wait(swarm, injection.seconds)
        record.evidence["hogs"] += hogs


def _send_garbage(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Send random bytes to a peer over many new connections, at most 200 per second."""
    (target,) = injection.targets
    rng = random.Random(f"garbage {injection.at_s}")
    address, until_s = swarm.address(target), swarm.now_s + injection.seconds
    while swarm.now_s < until_s and address is not None:
        with ExitStack() as stack:
            for _ in range(10):
                connection = stack.enter_context(swarm.socket(_source_position(swarm, target)))
                connection.settimeout(1.0)
                with suppress(OSError):
                    connection.connect(address)
                    connection.sendall(
                        _GARBAGE_PREFIXES[rng.randrange(len(_GARBAGE_PREFIXES))] + rng.randbytes(rng.randrange(600))
                    )
                    record.evidence["connections"] += 1
            yield from _wait(swarm, 0.1)


_GARBAGE_PREFIXES = (b"", b"\x16\x03\x01", b"GET / HTTP/1.1\r\n", b"GET /v1/control HTTP/1.1\r\nUpgrade: websocket\r\n")


def _open_idle_connections(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Open connections that send nothing or an incomplete request, and check that the peer closes them."""
    (target,) = injection.targets
    address, start_s = swarm.address(target), swarm.now_s
    source, had_network_fault = _source_position(swarm, target), False
    with ExitStack() as stack:
        open_connections: list[socket.socket] = []
        for number in range(12):
            if address is None:
                break
            connection = stack.enter_context(swarm.socket(source))
            connection.settimeout(1.0)
            with suppress(OSError):
                connection.connect(address)
                connection.sendall((b"", b"\x16\x03\x01\x02\x00\x01", b"GET /v1/st")[number % 3])
                connection.setblocking(False)
                open_connections.append(connection)
                record.evidence["connections"] += 1
        while open_connections and swarm.now_s < start_s + injection.seconds:
            open_connections = [connection for connection in open_connections if _is_open(connection)]
            had_network_fault = had_network_fault or swarm.checker.has_network_fault(
                target, source
            )  # a network fault can hide the close
            yield
        if open_connections and not had_network_fault and injection.seconds > _IDLE_CLOSE_LIMIT_S:
            text = f"{len(open_connections)} of 12 idle connections are still open after {swarm.now_s - start_s:.1f} s"
            swarm.checker.record_violation("who says nothing is closed within 5 s", text, swarm.now_s)


def _is_open(connection: socket.socket) -> bool:
    try:
        return bool(connection.recv(4096))
    except BlockingIOError:
        return True
    except OSError:
        return False


def _advertise_fake_peers(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Give a peer the addresses of nonexistent peers, and check that its connection attempts are bounded.

    Some of the addresses are closed ports. The others accept connections but never respond.
    """
    (target,) = injection.targets
    source = _source_position(swarm, target)
    with ExitStack() as stack:
        listeners = [stack.enter_context(swarm.socket(source)) for _ in range(_FAKE_ADDRESSES // 4)]
        for listener in listeners:
            listener.bind((swarm.hosts[source].address if swarm.hosts else "127.0.0.1", 0))
            listener.listen(64)
            listener.setblocking(False)
        for listener in listeners:
            host, port = listener.getsockname()[:2]
            swarm.add_address(target, f"{host}:{port}")
        for number in range(_FAKE_ADDRESSES - len(listeners)):
            swarm.add_address(target, f"{listeners[0].getsockname()[0]}:{number + 1}")
        until_s = swarm.now_s + injection.seconds
        while swarm.now_s < until_s:
            for listener in listeners:
                with suppress(BlockingIOError):
                    connection, _ = listener.accept()
                    stack.enter_context(connection)
                    record.evidence["dials"] += 1
            yield
    max_dials = len(listeners) * (2 + int(injection.seconds / 2))
    if record.evidence["dials"] > max_dials:
        text = (
            f"{record.evidence['dials']} connection attempts to {len(listeners)} unresponsive addresses in "
            f"{injection.seconds:.0f} s"
        )
        swarm.checker.record_violation("dials of who never answers are bounded", text, swarm.now_s)


def _source_position(swarm: Swarm, target: int) -> int:
    """Return the position of the peer whose host is used to send faulty traffic to the target peer."""
    return (target + 1) % len(swarm.checker.names)


# Faults that require separate hosts


def _disconnect_cable(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    host = swarm.hosts[injection.targets[0]]
    try:
        host.set_cable("down")
        record.evidence["cable pulled"] += 1
        yield from _wait(swarm, injection.seconds)
    finally:
        host.set_cable("up")


def _change_ip_address(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Permanently change the IP address of a peer's host, as a DHCP server might."""
    host = swarm.hosts[injection.targets[0]]
    host.change_address(host.unused_address())
    record.evidence["renumbered"] += 1
    yield from _wait(swarm, injection.seconds)


def _run_duplicate_peer(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    """Simulate a cloned machine by running a copy of a peer on another host while the original is running."""
    (target,) = injection.targets
    yield from swarm.run_duplicate(target, _source_position(swarm, target), injection.seconds, record.evidence)


def _partition_lan(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    first_group = [swarm.hosts[target] for target in injection.targets]
    second_group = [host for host in swarm.hosts if host not in first_group]
    try:
        machines.partition_hosts(first_group, second_group)
        record.evidence["split"] += 1
        yield from _wait(swarm, injection.seconds)
    finally:
        machines.heal_partition(swarm.hosts)


def _block_host_pair(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    first, second = (swarm.hosts[target] for target in injection.targets)
    try:
        first.block_traffic_to(second, "on")
        second.block_traffic_to(first, "on")
        yield from _wait(swarm, injection.seconds)
        record.evidence["packets dropped"] += first.blocked_packets(second) + second.blocked_packets(first)
    finally:
        first.block_traffic_to(second, "off")
        second.block_traffic_to(first, "off")


def _limit_bandwidth(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    host = swarm.hosts[injection.targets[0]]
    try:
        host.limit_bandwidth(1.0)
        record.evidence["throttled"] += 1
        yield from _wait(swarm, injection.seconds)
    finally:
        host.limit_bandwidth(None)


def _drop_packets(swarm: Swarm, injection: Injection, record: FaultRecord) -> FaultSteps:
    host = swarm.hosts[injection.targets[0]]
    try:
        host.set_packet_loss(20)
        yield from _wait(swarm, injection.seconds)
        record.evidence["packets lost"] += host.lost_packets()
    finally:
        host.set_packet_loss(0)


_INJECTORS: Mapping[str, Callable[[Swarm, Injection, FaultRecord], FaultSteps]] = {
    "kill": _kill_and_restart,
    "replace": _kill_and_restart,
    "leave": _leave_and_rejoin,
    "pause": _pause_peers,
    "pause-pair": _pause_peers,
    "slow": _slow_down_peer,
    "disk": _block_checkpoints,
    "full": _simulate_full_disk,
    "explode": _force_divergence,
    "hog": _saturate_cpu,
    "garbage": _send_garbage,
    "half-open": _open_idle_connections,
    "ghosts": _advertise_fake_peers,
    "link": _disconnect_cable,
    "renumber": _change_ip_address,
    "copy": _run_duplicate_peer,
    "split": _partition_lan,
    "pair": _block_host_pair,
    "bandwidth": _limit_bandwidth,
    "loss": _drop_packets,
}
