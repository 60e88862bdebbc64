"""Measures what a live network costs each peer: many peers with TLS sockets and default timeouts, started at once.

The peers train a tiny model in a few processes, with a training step that sleeps. After `--rounds` rounds they all stay
in one training step, which gives the idle traffic. Then they continue, and the process of one peer is suspended, so
that its sockets stay open and silent. This script runs on Linux.

    python tests/benchmarks/scale.py 128
    python tests/benchmarks/scale.py 24 --earlier 5a42f74
"""

import argparse
import asyncio
import io
import json
import os
import resource
import secrets
import signal
import subprocess
import sys
import tarfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from queue import Empty, SimpleQueue
from statistics import mean, median
from tempfile import TemporaryDirectory
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
HOST = "127.0.0.1"
SEED_PORT = 17470  # below the ports that the system assigns to the other peers
PROBES = ("Ping", "Ack", "Probe")  # the failure detector's messages, which depend on time and not on rounds
SETTLE_S = 3.0  # pause before the idle period, in which the last round's messages arrive
REPORTED = ("Started", "RoundFinished", "PeerGone", "Refusal", "ShareRejected", "Warned")

Report = dict[str, Any]


# A worker process, which also runs with earlier releases


def report(kind: str, **fields: object) -> None:
    print(json.dumps({"kind": kind, "at": time.monotonic(), **fields}), flush=True)


def process_usage() -> dict[str, float]:
    resident_pages = int(Path("/proc/self/statm").read_text().split()[1])
    return {"cpu_s": time.process_time(), "memory": resident_pages * resource.getpagesize()}


class Traffic:
    """Counts the control messages that each peer of this process sends, by type. Earlier releases are not counted."""

    def __init__(self, is_enabled: bool) -> None:
        self._messages: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._bytes: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._links: dict[str, Any] = {}
        if not is_enabled:
            return
        from p2pfl.live.driver.control_links import ControlLinks
        from p2pfl.protocol.messages import encode

        send = ControlLinks.send

        def counting_send(links: Any, link: int, message: Any) -> None:
            self._links[links._me] = links
            self._messages[links._me][type(message).__name__] += 1
            self._bytes[links._me][type(message).__name__] += len(encode(message))
            send(links, link, message)

        ControlLinks.send = counting_send

    def of(self, peer: str) -> Report | None:
        if peer not in self._links:
            return None
        links = len(self._links[peer]._connections)
        return {"messages": self._messages[peer], "bytes": self._bytes[peer], "links": links}


async def watch_event_loop() -> None:
    """Report how late the event loop runs its timers, which shows how overloaded the process is."""
    while True:
        due_at = time.monotonic() + 0.25
        await asyncio.sleep(0.25)
        report("lag", seconds=time.monotonic() - due_at)


async def run_worker(job: Report) -> None:
    """Run the peers of `job`, and obey the commands "start", "sample" and "resume" on standard input."""
    import msgspec
    import torch

    from p2pfl import TorchLearner
    from p2pfl.live.peer import Peer, no_discovery
    from p2pfl.trust.identity import SECRET_BYTES, Identity

    torch.set_num_threads(1)
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    traffic, resumed = Traffic(not job["is_earlier"]), threading.Event()
    train = TorchLearner.train

    def slow_train(learner: TorchLearner, round: int, *args: Any) -> Any:
        time.sleep(job["step_s"])  # not inside `train`, which only one peer of a process can run at a time
        if round >= job["rounds"]:
            resumed.wait()
        return train(learner, round, *args)

    TorchLearner.train = slow_train

    def create_peer(index: int) -> Peer:
        def sink(event: Any) -> None:
            kind = type(event).__name__
            if kind in REPORTED:
                sent = traffic.of(event.peer) if kind == "RoundFinished" else None
                report(kind, index=index, event=msgspec.to_builtins(event), traffic=sent)

        inputs = torch.randn(64, 4, generator=torch.Generator().manual_seed(index))
        return Peer(
            f"peer-{index:04}",
            torch.nn.Linear(4, 2),
            (inputs, (inputs.sum(dim=1) > 0).long()),
            key=job["key"],
            identity=Identity(secrets.token_bytes(SECRET_BYTES)),
            interface=HOST,
            port=0 if index else SEED_PORT,
            peers=(f"{HOST}:{SEED_PORT}",) if index and not job["mdns"] else (),
            discovery=None if job["mdns"] else no_discovery,
            sinks=(sink,),
            progress=False,
            topology=job["topology"],
            min_peers=job["peers"],
            steps=1,
            common_model=False,
            rollback=False,
        )

    async def run_peer(index: int) -> None:
        try:
            await peers[index].run(0)
        except Exception as error:  # any failure belongs in the results
            report("failed", index=index, error=repr(error))

    torch.optim.SGD(torch.nn.Linear(1, 1).parameters())  # PyTorch imports modules for seconds at the first optimizer
    peers = {index: create_peer(index) for index in job["indices"]}
    tasks = [asyncio.create_task(watch_event_loop())]
    report("sample", **process_usage(), traffic={})
    while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
        if command == "start":
            tasks += [asyncio.create_task(run_peer(index)) for index in peers]
        elif command == "resume":
            resumed.set()
        else:
            report("sample", **process_usage(), traffic={index: traffic.of(peer.id) for index, peer in peers.items()})
    os._exit(0)


# The measuring process


class Workers:
    """The worker processes, and everything that they have reported."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._inbox: SimpleQueue[Report] = SimpleQueue()
        self.processes: list[subprocess.Popen[str]] = []
        self.reports: defaultdict[str, list[Report]] = defaultdict(list)

    def launch(self, job: Report, package: Path, home: Path) -> None:
        process = subprocess.Popen(
            [sys.executable, __file__, "--worker", json.dumps(job, default=str)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": str(package), "P2PFL_HOME": str(home), "OMP_NUM_THREADS": "1"},
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        self.processes.append(process)

        def read() -> None:
            for line in process.stdout:
                if line.endswith("\n"):  # the last line of a killed process may be incomplete
                    self._inbox.put(json.loads(line))

        threading.Thread(target=read, daemon=True).start()

    def command(self, word: str) -> None:
        for process in self.processes:
            print(word, file=process.stdin, flush=True)

    def wait(self, timeout_s: float, is_done: Callable[[], bool] = lambda: False) -> bool:
        """Collect reports until `is_done` or the timeout, and return `is_done()`."""
        deadline = time.monotonic() + timeout_s
        while not is_done() and time.monotonic() < deadline:
            time.sleep(0.05)
            try:
                while message := self._inbox.get_nowait():
                    self.reports[message["kind"]].append(message)
            except Empty:
                pass
        return is_done()

    def samples(self) -> list[Report]:
        """Wait for one sample from every process."""
        while not self.wait(1.0, lambda: len(self.reports["sample"]) == len(self.processes)):
            if any(process.poll() is not None for process in self.processes):
                sys.exit("a worker process has failed")
        return self.reports.pop("sample")

    def sample(self) -> list[Report]:
        self.command("sample")
        return self.samples()

    def rounds(self, number: int) -> dict[int, Report]:
        """Return each peer's first report of round `number`, counted from 1, or of a later one if it has skipped it."""
        reports = reversed(self.reports["RoundFinished"])
        return {each["index"]: each for each in reports if each["event"]["round"] >= number - 1}


def extract_release(commit: str, folder: Path) -> Path:
    archive = subprocess.run(["git", "archive", commit, "p2pfl"], cwd=ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")
    return folder


def launch_peers(workers: Workers, options: argparse.Namespace, folder: Path, victim: int) -> None:
    """Launch the processes. With `--earlier`, peers of both releases alternate. The last process has only `victim`."""
    from p2pfl.trust.network_key import KEY_BYTES, NetworkKey

    job = {**vars(options), "key": NetworkKey("scale", secrets.token_bytes(KEY_BYTES)).token}
    earlier = extract_release(options.earlier, folder / "earlier") if options.earlier else None
    others = [index for index in range(options.peers) if index != victim]
    count = options.processes + (options.processes % 2 if earlier else 0)
    groups = [[index for index in others if index % count == number] for number in range(count)]
    for number, indices in enumerate(filter(None, [*groups, [victim]])):
        package = earlier if earlier and indices[0] % 2 else ROOT
        workers.launch({**job, "indices": indices, "is_earlier": package != ROOT}, package, folder / f"home-{number}")


def show(label: str, value: str) -> None:
    print(f"{label:<44}{value}", flush=True)


def describe_counts(counts: Counter[str], unit: float = 1) -> str:
    return ", ".join(f"{name} {round(count / unit, 1):g}" for name, count in (+counts).most_common(6)) or "none"


def total(traffic: Iterable[Report | None], field: str) -> Counter[str]:
    return sum((Counter(each[field]) for each in traffic if each), Counter())


def sampled_traffic(samples: list[Report]) -> list[Report]:
    return [each for sample in samples for each in sample["traffic"].values() if each]


def growth(before: list[Report], after: list[Report], field: str) -> float:
    return sum(sample[field] for sample in after) - sum(sample[field] for sample in before)


def loopback_bytes() -> int:
    """Return the bytes sent on the loopback interface, which are only ours in a separate network namespace."""
    lines = (line.split() for line in Path("/proc/net/dev").read_text().splitlines())
    return next(int(fields[1]) for fields in lines if fields[0] == "lo:")


def measure_start(workers: Workers, options: argparse.Namespace, unstarted: list[Report]) -> bool:
    started_at, peers = time.monotonic(), options.peers
    workers.command("start")
    has_started = workers.wait(options.timeout, lambda: len(workers.rounds(1)) == peers)
    first, samples = workers.rounds(1).values(), workers.sample()
    traffic = [each["traffic"] for each in first if each["traffic"]] if has_started else sampled_traffic(samples)
    sent = total(traffic, "bytes")
    if has_started:
        show("all have finished round 1 after", f"{max(each['at'] for each in first) - started_at:.1f} s")
    else:
        show("finished round 1", f"ONLY {len(first)} of {peers} within {options.timeout:g} s")
    if traffic:
        most = max(sum(each["bytes"].values()) for each in traffic)
        show("control kB per peer until then", f"mean {sent.total() / len(traffic) / 1e3:.0f}, most {most / 1e3:.0f}")
        show("  by message", describe_counts(sent, 1e3 * len(traffic)))
        show("  number of messages", describe_counts(total(traffic, "messages"), len(traffic)))
    show("CPU per peer until then", f"{growth(unstarted, samples, 'cpu_s') / peers:.2f} s")
    lags = [each["seconds"] for each in workers.reports["lag"] if each["at"] > started_at] or [0.0]
    show("event loop lag until then", f"median {median(lags):.2f} s, most {max(lags):.2f} s")
    return has_started


def measure_rounds(workers: Workers, options: argparse.Namespace) -> bool:
    if not workers.wait(options.timeout, lambda: len(workers.rounds(options.rounds)) == options.peers):
        show(f"finished round {options.rounds}", f"ONLY {len(workers.rounds(options.rounds))} of {options.peers}")
        return False
    first, last = workers.rounds(options.rounds // 2).values(), workers.rounds(options.rounds).values()
    count = options.rounds - options.rounds // 2  # the second half of the rounds is measured
    before, after = ([each["traffic"] for each in reports if each["traffic"]] for reports in (first, last))
    messages, unit = total(after, "messages") - total(before, "messages"), count * len(after)
    probes = sum(messages[name] for name in PROBES)
    show("a round", f"{(mean(r['at'] for r in last) - mean(r['at'] for r in first)) / count:.2f} s")
    show("control messages per peer and round", f"{messages.total() / unit:.1f}, of which {probes / unit:.1f} probes")
    show("  by message", describe_counts(messages, unit))
    events = [each["event"] for each in workers.reports["RoundFinished"]]
    show("lost models", f"{sum(e['missing'] for e in events)} of {sum(e['neighbors'] for e in events)}")
    return True


def measure_idle(workers: Workers, options: argparse.Namespace, unstarted: list[Report]) -> None:
    workers.wait(SETTLE_S)
    before, wire_before, start = workers.sample(), loopback_bytes(), time.monotonic()
    workers.wait(options.idle)
    after, wire, seconds = workers.sample(), loopback_bytes() - wire_before, time.monotonic() - start
    earlier, later = sampled_traffic(before), sampled_traffic(after)
    messages, sent = ((total(later, field) - total(earlier, field)).total() for field in ("messages", "bytes"))
    unit, links = seconds * len(later), [each["links"] for each in later]
    show("links per peer", f"median {median(links):g}, most {max(links)}")
    show("idle traffic per peer", f"{messages / unit:.1f} messages/s, {sent / unit:.0f} B/s")
    show("  with TLS, TCP and heartbeats", f"{wire / seconds / options.peers:.0f} B/s")
    show("idle CPU per peer", f"{1e3 * growth(before, after, 'cpu_s') / seconds / options.peers:.1f} ms/s")
    show(
        "added memory per peer",
        f"{growth(unstarted, after, 'memory') / options.peers / 1e6:.1f} MB",
    )


def measure_death(workers: Workers, options: argparse.Namespace, victim: int) -> float:
    """Suspend one peer during training, and return the time at which that happened."""
    workers.command("resume")
    workers.wait(options.timeout, lambda: len(workers.rounds(options.rounds + 2)) == options.peers)
    workers.processes[-1].send_signal(signal.SIGSTOP)
    stopped_at = time.monotonic()

    def delays() -> list[float]:
        gone = (each for each in workers.reports["PeerGone"] if each["event"]["name"] == f"peer-{victim:04}")
        return list({each["index"]: each["at"] - stopped_at for each in gone if each["at"] > stopped_at}.values())

    if workers.wait(30, lambda: len(delays()) == options.peers - 1):
        show("a silent death is known to all after", f"{max(delays()):.1f} s (the first: {min(delays()):.1f} s)")
    else:
        show("a silent death is known to", f"ONLY {len(delays())} of {options.peers - 1} after 30 s")
    return stopped_at


def show_faults(workers: Workers, victim: int, stopped_at: float) -> int:
    """Print what went wrong apart from the suspended peer, and return the number of false death reports."""

    def events(kind: str) -> list[Report]:
        return [each["event"] for each in workers.reports[kind] if each["at"] < stopped_at]

    gone = workers.reports["PeerGone"]
    deaths = [each for each in gone if each["at"] < stopped_at or each["event"]["name"] != f"peer-{victim:04}"]
    refusals = Counter(f"{event['what']}: {event['reason']}" for event in events("Refusal"))
    show("false deaths", f"{len(deaths)} reports about {len({each['event']['name'] for each in deaths})} peers")
    show("broken handshakes", str(sum(count for reason, count in refusals.items() if "handshake" in reason)))
    show("all refusals", describe_counts(refusals))
    show("rejected models", describe_counts(Counter(event["reason"] for event in events("ShareRejected"))))
    texts = [event["text"] for event in events("Warned")] + [each["error"] for each in workers.reports["failed"]]
    for text, count in Counter(texts).most_common(5):
        print(f"{count} x {text}")
    return len(deaths)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("peers", type=int)
    parser.add_argument("--processes", type=int, default=2, help="processes, besides that of the suspended peer")
    parser.add_argument("--busy", type=int, default=0, help="other processes that keep a core busy")
    parser.add_argument("--mdns", action="store_true", help="find peers by mDNS instead of one address")
    parser.add_argument("--earlier", metavar="COMMIT", help="run every second peer with this release")
    parser.add_argument("--topology", default="ring")
    parser.add_argument("--rounds", type=int, default=10, help="rounds before the idle period, at least 2")
    parser.add_argument("--step-s", type=float, default=2.0, help="duration of a round's training")
    parser.add_argument("--idle", type=float, default=10.0, help="seconds for which idle traffic is measured")
    parser.add_argument("--timeout", type=float, default=90.0, help="seconds allowed for each phase")
    parser.add_argument("--log", type=Path, help="file for the peers' main events, as JSON")
    options = parser.parse_args()
    victim, stopped_at = options.peers // 4 * 2, float("inf")
    with TemporaryDirectory() as folder, ExitStack() as cleanup:
        workers = Workers(cleanup)
        launch_peers(workers, options, Path(folder), victim)
        unstarted = workers.samples()
        for _ in range(options.busy):
            busy = cleanup.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            cleanup.callback(busy.kill)
        has_trained = measure_start(workers, options, unstarted) and measure_rounds(workers, options)
        if has_trained:
            measure_idle(workers, options, unstarted)
            stopped_at = measure_death(workers, options, victim)
        if options.log:
            options.log.write_text(json.dumps(workers.reports))
        return int(show_faults(workers, victim, stopped_at) > 0 or not has_trained)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        asyncio.run(run_worker(json.loads(sys.argv[2])))
    sys.exit(main())
