"""Compares simulated times with live peers in shaped network namespaces. It needs Linux and root.

    python -m tests.benchmarks.network_time validate DIR    # 4 topologies on 3 networks, and a plot
    python -m tests.benchmarks.network_time slow-link DIR   # one slow link on a ring of 16
    python -m tests.benchmarks.network_time slices DIR      # a model of 8.6 MB on the complete graph

The training step sleeps. The simulation gets the nominal step time and the rates of the shapers, without the share
that packet headers take. Nothing is fitted to the live times. `slices` also simulates the measured step time.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from itertools import combinations
from pathlib import Path
from statistics import fmean

import p2pfl
from p2pfl.bench.chaos.hosts import partition_hosts, virtual_lan
from p2pfl.bench.harness.children import run_children
from p2pfl.bench.harness.peers import RoundLog, build_peer, slow_loss
from p2pfl.events import ShareReceived
from p2pfl.telemetry.run_folder.writer import RunFolderSink

PEERS, PORT, STEPS, STEP_S = 8, 7470, 3, 0.1
WARM_UP, MEASURED = 3, 6  # rounds; both are multiples of the period of one-peer-exponential
TOPOLOGIES = ("one-peer-exponential", "ring", "star", "complete")
PAYLOAD_SHARE = 1448 / 1514  # of an Ethernet frame with IP and TCP headers
NETWORKS = {  # each peer's uplink, and the line between peers 0 to 3 and 4 to 7, in MB/s of payload
    "equal uplinks": ([4.0] * PEERS, 0.0),
    "one slow uplink": ([1.5] + [4.0] * (PEERS - 1), 0.0),
    "two sites": ([12.0] * PEERS, 3.0),
}
TOLERANCE, PREDICTION_TOLERANCE = 0.15, 0.25


def make_task(width):
    """Return a linear model with about 2 kB per input, and data for it."""
    import torch

    torch.manual_seed(0)
    return torch.nn.Linear(width, 500), (torch.randn(512, width), torch.arange(512) % 500)


def run_peer(index, barrier, pipe, hosts, secret, width, settings, folder):
    from p2pfl.live.driver.driver import use_single_thread
    from p2pfl.live.processes.child import enter_namespace

    enter_namespace(hosts[index][0])
    use_single_thread()
    model, (inputs, targets) = make_task(width)
    log, files, senders = RoundLog(), RunFolderSink(folder / f"peer-{index}", print), Counter()
    ids = {}

    def count(event):
        ids.update(zip(getattr(event, "ids", ()), range(len(hosts)), strict=False))
        if isinstance(event, ShareReceived):
            senders[ids[event.other]] += 1

    addresses = tuple(f"{address}:{PORT}" for _, address in hosts[:index])
    options = {"interface": None, "port": PORT, "peers": addresses, "sinks": (log, files, count)}
    data = (inputs, targets), (inputs[:8], targets[:8])
    peer = build_peer(
        index, len(hosts), 0, model, *data, secret=secret, loss=slow_loss(STEP_S), progress=False, **options
    )
    peer.request_settings(min_peers=len(hosts), **settings)
    files.open()
    barrier.wait()
    asyncio.run(peer.run())
    files.close()
    compute_s = [report.train_s + report.mix_s for report in log.rounds]
    pipe.send({"ends": log.wall_s, "cpu_s": log.cpu_s, "compute_s": compute_s, "senders": senders})


def run_live(hosts, width, settings, folder):
    addresses = [(host.namespace, host.address) for host in hosts]
    return run_children(run_peer, len(hosts), addresses, os.urandom(32), width, settings, folder)


def run_simulated(peers, width, settings, step_s=STEP_S, **network):
    model, data = make_task(width)
    return p2pfl.simulate(
        model=model, train=data, test=data, peers=peers, step_s=step_s, latency=0, progress=False, **settings, **network
    )


def shape(namespace, device, mb_per_s, queue_ms=100, parent="root"):
    rate = f"{round(8e6 * mb_per_s / PAYLOAD_SHARE)}bit"
    run(f"tc -n {namespace} qdisc replace dev {device} {parent} tbf rate {rate} burst 16kb latency {queue_ms}ms")


def shape_large_packets(namespace, device, mb_per_s):
    """Shape packets of 1,024 bytes or more, so that requests and acknowledgements do not queue behind a model."""
    run(f"tc -n {namespace} qdisc add dev {device} root handle 1: htb default 2")
    for number in (1, 2):
        run(f"tc -n {namespace} class add dev {device} parent 1: classid 1:{number} htb rate 1gbit quantum 1514")
    run(f"tc -n {namespace} filter add dev {device} parent 1: protocol ip u32 match u16 0 0xfc00 at 2 flowid 1:1")
    shape(namespace, device, mb_per_s, parent="parent 1:2")


def run(command):
    subprocess.run(command.split(), check=True)


def shape_network(hosts, uplinks, line, tcp, queue_ms):
    for host, mb_per_s in zip(hosts, uplinks, strict=True):
        shape(host.namespace, "eth0", mb_per_s, queue_ms)
        run(f"ip -n {host.namespace} route replace 10.77.0.0/16 dev eth0 congctl {tcp}")
    if line:
        partition_hosts(hosts[: PEERS // 2], hosts[PEERS // 2 :])
        bridge = hosts[0].bridge
        run(f"ip -n {bridge} link add line0 type veth peer name line1")
        for site in (0, 1):
            run(f"ip -n {bridge} link set line{site} master part{site}x0 up")
            shape(bridge, f"line{site}", line, queue_ms)


def network_file(uplinks, line):
    text = "".join(f"[peers.{peer}]\nupload_limit = {limit}\n" for peer, limit in enumerate(uplinks))
    west, east = list(range(PEERS // 2)), list(range(PEERS // 2, PEERS))
    for name, senders, receivers in (("eastward", west, east), ("westward", east, west)):
        text += f"[shared.{name}]\nlimit = {line}\nfrom = {senders}\nto = {receivers}\n"
    return text


def per_round(ends):
    """Return the time per round from the times at which the last peer has finished each round."""
    return (ends[WARM_UP + MEASURED - 1] - ends[WARM_UP - 1]) / MEASURED


def p2pfl_json(*words):
    command = [sys.executable, "-m", "p2pfl.cli.app", *map(str, words), "--json"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


def measure_network(name, folder, tcp, queue_ms):
    """Return one row per topology with its live, simulated and predicted time per round."""
    folder.mkdir(parents=True)
    (folder / "nominal.toml").write_text(network_file(*NETWORKS[name]))
    rows = {}
    with virtual_lan(PEERS) as hosts:
        shape_network(hosts, *NETWORKS[name], tcp, queue_ms)
        for topology in TOPOLOGIES:
            settings = {"topology": topology, "rounds": WARM_UP + MEASURED, "steps": STEPS, "wait_for_all": True}
            live = run_live(hosts, 500, settings, folder / topology)
            simulated = run_simulated(PEERS, 500, settings, network_file=str(folder / "nominal.toml"))
            rows[topology] = {
                "network": name,
                "topology": topology,
                "live": per_round([max(ends) for ends in zip(*(peer["ends"] for peer in live), strict=True)]),
                "simulated": per_round(simulated.metrics.groupby("round")["simulated_time_s"].max().tolist()),
            }
    p2pfl_json("topology", "measure", folder / "complete", "--out", folder / "measured.toml")
    for row in p2pfl_json("topology", "compare", *TOPOLOGIES, "--network-file", folder / "measured.toml")["topologies"]:
        rows[row["name"]] |= {"predicted": row["round_s"], "is_bound": row["times_are_upper_bounds"]}
    return list(rows.values())


def plot(rows, file):
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 2.8), layout="constrained")
    panels = figure.subplots(1, len(NETWORKS), sharey=True)
    for panel, network in zip(panels, NETWORKS, strict=True):
        for offset, key, color in ((-0.2, "live", "#0072B2"), (0.2, "simulated", "#E69F00")):
            seconds = [row[key] for row in rows if row["network"] == network]
            bars = panel.barh([place + offset for place in range(4)], seconds, 0.4, color=color, label=key)
            panel.bar_label(bars, fmt="%.2f", padding=2, fontsize=8)
        panel.set(title=network, xlabel="seconds per round", yticks=range(4), yticklabels=TOPOLOGIES, ylim=(3.6, -0.6))
        panel.margins(x=0.2)
        panel.spines[["top", "right"]].set_visible(False)
    panels[-1].legend(frameon=False, loc="upper right")
    figure.savefig(file, dpi=130)


def validate(folder, tcp, queue_ms):
    rows = []
    for name in NETWORKS:
        for row in measure_network(name, folder / name.replace(" ", "-"), tcp, queue_ms):
            rows.append(row)
            print(
                f"{name:<16}{row['topology']:<22}live {row['live']:.2f} s, simulated {row['simulated']:.2f} s "
                f"({row['simulated'] / row['live'] - 1:+.0%}), from the measured file {'≤ ' * row['is_bound']}"
                f"{row['predicted']:.2f} s ({row['predicted'] / row['live'] - 1:+.0%})",
                flush=True,
            )
    plot(rows, folder / "network_time.png")
    close = sum(abs(row["simulated"] / row["live"] - 1) <= TOLERANCE for row in rows)
    pairs = (sorted(pair, key=lambda row: row["live"]) for pair in combinations(rows, 2))
    apart = [(a, b) for a, b in pairs if a["network"] == b["network"] and b["live"] > (1 + TOLERANCE) * a["live"]]
    ranked = sum(fast["simulated"] < slow["simulated"] for fast, slow in apart)
    others = [row for row in rows if row["topology"] != "complete"]
    predicted = sum(abs(row["predicted"] / row["live"] - 1) <= PREDICTION_TOLERANCE for row in others)
    print(f"within 15 %: {close} of {len(rows)}; ranked as live: {ranked} of {len(apart)} pairs")
    print(f"predicted within 25 %: {predicted} of {len(others)}; bounds: {sum(row['is_bound'] for row in others)}")


def slow_link(folder, shaper, peers=16, rounds=24, width=100, mb_per_s=0.02):
    """Give the link from peer 0 to peer 1 a cable of its own, on which a model takes 10 s."""
    folder.mkdir(parents=True)
    settings = {"topology": "ring", "rounds": rounds, "steps": STEPS}
    with virtual_lan(peers) as hosts:
        first, second = hosts[:2]
        run(f"ip -n {first.namespace} link add slow type veth peer name slow netns {second.namespace}")
        for host, other in ((first, second), (second, first)):
            run(f"ip -n {host.namespace} link set slow addrgenmode none up")
            run(f"ip -n {host.namespace} route add {other.address}/32 dev slow src {host.address}")
        shaper(first.namespace, "slow", mb_per_s)
        results = run_live(hosts, width, settings, folder)
    live = {(sender, peer): count for peer, each in enumerate(results) for sender, count in each["senders"].items()}
    (folder / "links.csv").write_text(f"from,to,mb_per_s\n0,1,{mb_per_s}\n*,*,100\n")
    edges = run_simulated(peers, width, settings, bandwidth=str(folder / "links.csv")).edges
    for label, counts in (
        ("live", live),
        ("simulated", Counter(zip(*(edges[end].astype(int) for end in ("from", "to")), strict=True))),
    ):
        slow, back = counts.get((0, 1), 0), counts.get((1, 0), 0)  # requests for the latter queue in the slow direction
        arrived, due = sum(counts.values()) - slow - back, rounds * (2 * peers - 2)
        print(
            f"{label}: {arrived} of {due} models on other links; of {rounds}, {slow} from 0 to 1 and {back} from 1 to 0"
        )


def sent_bytes(host):
    """Return the bytes that have passed a host's shaper, including headers, acknowledgements and retransmissions."""
    return json.loads(host.run("tc", "-s", "-j", "qdisc", "show", "dev", "eth0"))[0]["bytes"]


def compare_slices(folder, tcp, queue_ms):
    """Print the mean time of four rounds by slices, after two rounds of warm-up, and what it consists of.

    With a model of this size, a step computes for a noticeable time besides sleeping, and all peers share the cores. A
    second simulation therefore gets the time that the peers report for training and mixing, as `topology measure` does.
    """
    width, mb_per_s, rounds = 4300, 4.0, 6
    settings = {"topology": "complete", "rounds": rounds, "steps": STEPS, "wait_for_all": True}

    def round_s(ends):
        return (ends[-1] - ends[1]) / (rounds - 2)

    with virtual_lan(PEERS) as hosts:
        shape_network(hosts, [mb_per_s] * PEERS, 0.0, tcp, queue_ms)
        results = run_live(hosts, width, settings, folder)
        busy_s = fmean(map(sent_bytes, hosts)) * PAYLOAD_SHARE / (1e6 * mb_per_s) / rounds
    live_s = round_s([max(ends) for ends in zip(*(each["ends"] for each in results), strict=True)])
    compute_s = fmean(seconds for each in results for seconds in each["compute_s"][2:])
    cpu_s = sum(round_s(each["cpu_s"]) for each in results)
    print(f"live: {live_s:.2f} s per round; an uplink is busy for {busy_s:.2f} s; all peers use {cpu_s:.2f} s of CPU")
    for label, seconds in (("nominal", STEPS * STEP_S), ("measured", compute_s)):
        metrics = run_simulated(PEERS, width, settings, seconds / STEPS, upload_limit=str(mb_per_s)).metrics
        simulated_s = round_s(metrics.groupby("round")["simulated_time_s"].max().tolist())
        error = simulated_s / live_s - 1
        print(f"simulated with the {label} computing time of {seconds:.2f} s: {simulated_s:.2f} s ({error:+.0%})")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("check", choices=("validate", "slow-link", "slices"))
    parser.add_argument("folder", type=Path, help="new folder for the runs")
    parser.add_argument("--tcp", default="cubic", help="congestion control for validate and slices")
    parser.add_argument("--queue-ms", type=int, default=20, help="queue length of the shapers, except for slow-link")
    parser.add_argument("--small-first", action="store_true", help="small packets skip the queue of the slow link")
    options = parser.parse_args()
    if options.check == "validate":
        validate(options.folder.resolve(), options.tcp, options.queue_ms)
    elif options.check == "slices":
        compare_slices(options.folder.resolve(), options.tcp, options.queue_ms)
    else:
        slow_link(options.folder.resolve(), shape_large_packets if options.small_first else shape)
