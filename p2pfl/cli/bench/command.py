"""`p2pfl bench`: runs benchmarks on this machine, each with a baseline that is measured in the same run."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any

import typer
from rich.text import Text

from p2pfl.cli.options import common as options
from p2pfl.cli.output import printing
from p2pfl.cli.output.help import CommandApp
from p2pfl.cli.output.printing import print_json
from p2pfl.cli.output.tables import number_column, print_table, text_column

app = CommandApp(
    help="Benchmark speed, memory use and fault recovery on this machine, each against a baseline.",
    epilog="Examples:\n\np2pfl bench round\n\np2pfl bench transfer --model-mb 50 --json",
    no_args_is_help=True,
)

_MAX_MB = 100_000
_MAX_PARAMETERS = 10**10
_MAX_PROCESSES = 1000
_MAX_COUNT = 1_000_000
_TurnsOption = Annotated[int, typer.Option(min=1, help="Number of repetitions, alternating with the baseline.")]
BesideOption = Annotated[
    list[str] | None,
    typer.Option(
        "--beside",
        metavar="PACKAGE",
        help="Instead of the default benchmark, compare p2pfl with another package on the same workload: flower, "
        "gossipy, or the path of your own program. Can be repeated.",
        show_default=False,
    ),
]
BesidePythonOption = Annotated[
    str,
    typer.Option(
        "--beside-python",
        metavar="PATH",
        envvar="P2PFL_BESIDE_PYTHON",
        help="Python interpreter or virtual environment in which the --beside packages are installed. Defaults to "
        "the one that runs p2pfl.",
        show_default=False,
    ),
]


@app.command("round", epilog="Example:\n\np2pfl bench round --peers 4")
def round_(
    peers: Annotated[
        int, typer.Option(min=2, max=_MAX_PROCESSES, help="Number of peers, each in its own process.")
    ] = 4,
    rounds: Annotated[int, typer.Option(min=4, max=_MAX_COUNT, help="Number of rounds per repetition.")] = 12,
    turns: _TurnsOption = 3,
    json: options.Json = False,
) -> None:
    """Measure the round time of peers on an encrypted ring, compared with the same training without a network."""
    from p2pfl.bench.live.round import TITLES, measure

    status = f"timing {turns} repetitions of {rounds} rounds with {peers} peers, with and without a network …"
    _run_benchmark(lambda: measure(peers, rounds, turns), TITLES, status, json)


@app.command(epilog="Example:\n\np2pfl bench transfer --model-mb 200")
def transfer(
    model_mb: Annotated[int, typer.Option(min=1, max=_MAX_MB, help="Size of the model in MB.")] = 200,
    repeats: Annotated[int, typer.Option(min=1, help="Number of times to send the model.")] = 5,
    json: options.Json = False,
) -> None:
    """Measure the speed and memory use of a model exchange between two peers, compared with plain sockets."""
    from p2pfl.bench.live.transfer import TITLES, measure

    status = f"sending {model_mb} MB in both directions {repeats} times, with p2pfl and with plain sockets …"
    _run_benchmark(lambda: measure(model_mb, repeats), TITLES, status, json)


@app.command(epilog="Examples:\n\np2pfl bench tls\n\np2pfl bench tls --model-mb 50 --json")
def tls(
    model_mb: Annotated[int, typer.Option(min=1, max=_MAX_MB, help="Size of the model in MB.")] = 200,
    repeats: Annotated[int, typer.Option(min=1, help="Number of times to send the model with each method.")] = 5,
    json: options.Json = False,
) -> None:
    """Measure the overhead of TLS for large models, small models and new connections."""
    from p2pfl.bench.live.tls import TITLES, measure

    status = f"sending {model_mb} MB {repeats} times over TLS, over a raw TLS socket and unencrypted …"
    _run_benchmark(lambda: measure(model_mb, repeats), TITLES, status, json)


@app.command(epilog="Examples:\n\np2pfl bench trust\n\np2pfl bench trust --turns 2 --json")
def trust(
    peers: Annotated[int, typer.Option(min=2, max=16, help="Number of peers, each in its own process.")] = 4,
    rounds: Annotated[int, typer.Option(min=4, max=_MAX_COUNT, help="Number of rounds per repetition.")] = 12,
    turns: Annotated[
        int, typer.Option(min=1, max=16, help="Number of repetitions, alternating with the baseline.")
    ] = 6,
    hellos: Annotated[
        int, typer.Option(min=1, max=_MAX_COUNT, help="Number of connection handshakes to time in each mode.")
    ] = 40,
    json: options.Json = False,
) -> None:
    """Measure the overhead of encryption and signatures per round and per connection, compared with --insecure."""
    from p2pfl.bench.live.trust import TITLES, measure

    status = f"timing {turns} repetitions of {rounds} rounds with {peers} peers, with and without encryption …"
    _run_benchmark(lambda: measure(peers, rounds, turns, hellos), TITLES, status, json)


@app.command(epilog="Examples:\n\np2pfl bench secure\n\np2pfl bench secure --parameters 10000000 --json")
def secure(
    parameters: Annotated[
        int, typer.Option(min=1, max=_MAX_PARAMETERS, help="Number of model parameters to mask.")
    ] = 1_000_000,
    turns: Annotated[int, typer.Option(min=1, help="Number of repetitions for each number of senders.")] = 15,
    json: options.Json = False,
) -> None:
    """Measure the time, rounding error and traffic of secure aggregation, compared with plain averaging."""
    from p2pfl.bench.live.secure import TITLES, measure

    status = "timing model masking, then rounds of 5 peers with and without secure aggregation …"
    _run_benchmark(lambda: measure(parameters, turns), TITLES, status, json)


@app.command(epilog="Examples:\n\np2pfl bench privacy\n\np2pfl bench privacy --model mlp --batch-size 64 --json")
def privacy(
    model: Annotated[str, typer.Option(help="Model to train on MNIST images, such as cnn or mlp:hidden=256.")] = "cnn",
    batch_size: Annotated[int, typer.Option(min=1, max=_MAX_COUNT, help="Number of samples per training step.")] = 256,
    turns: _TurnsOption = 7,
    json: options.Json = False,
) -> None:
    """Measure the time of a DP-SGD training step, compared with an ordinary step of the same model."""
    from p2pfl.bench.privacy import TITLES, measure

    status = f"timing {turns} repetitions of ordinary and DP-SGD steps …"
    _run_benchmark(lambda: measure(model, batch_size, turns=turns), TITLES, status, json)


@app.command(epilog="Examples:\n\np2pfl bench graphs\n\np2pfl bench graphs --model mlp:hidden=256 --json")
def graphs(
    model: Annotated[
        str, typer.Option(help="Model to train on MNIST-sized images, such as cnn or mlp:hidden=256.")
    ] = "cnn",
    batch_size: Annotated[int, typer.Option(min=1, max=_MAX_COUNT, help="Number of samples per training step.")] = 64,
    turns: _TurnsOption = 15,
    json: options.Json = False,
) -> None:
    """Measure the training speed of a model rebuilt from its computation graph, compared with the original model.

    Data owners run models in this rebuilt form.
    """
    from p2pfl.bench.safe_graphs import TITLES, measure

    status = f"timing {turns} repetitions of training steps with the original and the rebuilt model …"
    _run_benchmark(lambda: measure(model, batch_size, turns=turns), TITLES, status, json)


@app.command(epilog="Examples:\n\np2pfl bench remote\n\np2pfl bench remote --latency-ms 10 --json")
def remote(
    steps: Annotated[int, typer.Option(min=1, max=_MAX_COUNT, help="Number of training steps per repetition.")] = 20,
    turns: _TurnsOption = 5,
    latency_ms: Annotated[
        float, typer.Option(min=0, help="Simulated one-way latency of the four distant workers, in ms.")
    ] = 50.0,
    json: options.Json = False,
) -> None:
    """Measure training steps on remote tensors compared with local ones, and on four distant workers at once."""
    from p2pfl.bench.remote import TITLES, measure

    status = f"timing {turns} repetitions of {steps} steps locally and on one worker, then on four workers …"
    _run_benchmark(lambda: measure(steps, turns, latency_ms / 1e3), TITLES, status, json)


@app.command(epilog="Examples:\n\np2pfl bench memory\n\np2pfl bench memory --model-mb 200 --json")
def memory(
    model_mb: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=_MAX_MB,
            help="Measure a peer while it trains a model of this size (MB) with a second peer.",
            show_default="measure an idle peer",
        ),
    ] = None,
    json: options.Json = False,
) -> None:
    """Measure the memory use of an idle or training peer, compared with a process that only imports torch."""
    from p2pfl.bench.live.memory import TITLES, TRAINING_TITLES, measure, measure_training

    if model_mb is not None:
        status = f"training and exchanging a {model_mb} MB model between two peers …"
        _run_benchmark(lambda: measure_training(model_mb), TRAINING_TITLES, status, json)
        return
    status = "starting a peer and a baseline process that only imports torch …"
    _run_benchmark(lambda: measure(), TITLES, status, json)


@app.command(epilog="Example:\n\np2pfl bench start --peers 5")
def start(
    peers: Annotated[int, typer.Option(min=2, max=_MAX_PROCESSES, help="Number of peers to start.")] = 2,
    json: options.Json = False,
) -> None:
    """Measure the time from running p2pfl start to the first round, compared with the time to import torch."""
    from p2pfl.bench.live.start import TITLES, measure

    status = f"importing torch in {peers} processes, then starting {peers} peers …"
    _run_benchmark(lambda: measure(peers), TITLES, status, json)


@app.command(
    epilog="Examples:\n\np2pfl bench simulate\n\np2pfl bench simulate --quick --json\n\n"
    "p2pfl bench simulate --beside flower --beside-python others/bin/python"
)
def simulate(
    turns: Annotated[int, typer.Option(min=1, help="Number of repetitions of each measurement.")] = 5,
    quick: Annotated[
        bool, typer.Option("--quick", help="Run a quick smoke test with few peers and one repetition.")
    ] = False,
    beside: BesideOption = None,
    beside_python: BesidePythonOption = "",
    json: options.Json = False,
) -> None:
    """Measure simulation speed compared with plain training loops, and how it scales with the number of peers."""
    if beside:
        compare_packages(beside, beside_python, turns, quick, json)
        return
    from dataclasses import replace

    from p2pfl.bench.simulate import QUICK, BenchmarkSizes, measure, result_rows

    sizes = QUICK if quick else replace(BenchmarkSizes(), turns=turns)
    with printing.console(json).status(
        f"timing {sizes.turns} repetitions with {sizes.peers} and {sizes.many_peers} simulated peers …"
    ):
        results = measure(sizes)
    if json:
        print_json(results)
    else:
        _print_result_table(result_rows(results, sizes))


@app.command(epilog="Examples:\n\np2pfl bench faults --minutes 1\n\nsudo $(which p2pfl) bench faults --hosts --json")
def faults(
    minutes: Annotated[
        float, typer.Option(min=0.05, help="Duration of the test with all CPU cores busy, in minutes.")
    ] = 10.0,
    hosts: Annotated[
        bool,
        typer.Option(
            "--hosts",
            help="Also test disconnected links and network partitions, using network namespaces. Requires Linux "
            "and root.",
        ),
    ] = False,
    json: options.Json = False,
) -> None:
    """Measure how fast peers detect and recover from a crash, a paused process or CPU overload."""
    from p2pfl.bench.live.faults import TITLES, measure

    results = measure(minutes, hosts, printing.console(json).print)
    _print_results(results, {key: title for key, title in TITLES.items() if key in results}, json)


@app.command(epilog="Examples:\n\np2pfl bench churn\n\np2pfl bench churn --peers 12 --rounds 20 --json")
def churn(
    peers: Annotated[int, typer.Option(min=5, max=64, help="Number of peers, each in its own process.")] = 24,
    rounds: Annotated[int, typer.Option(min=8, max=_MAX_COUNT, help="Number of rounds.")] = 40,
    json: options.Json = False,
) -> None:
    """Compare a run in which a fifth of the peers are killed and replaced by new ones with a run without failures."""
    from p2pfl.bench.live.faults import CHURN_TITLES
    from p2pfl.bench.live.faults import measure_churn as measure

    results = measure(peers, rounds, printing.console(json).print)
    _print_results(results, CHURN_TITLES, json)


@app.command(epilog="Examples:\n\np2pfl bench averaging\n\np2pfl bench averaging --robust krum --compressor top-k")
def averaging(
    parameters: Annotated[
        int, typer.Option(min=1000, max=_MAX_PARAMETERS, help="Number of model parameters.")
    ] = 10_000_000,
    neighbors: Annotated[int, typer.Option(min=1, max=64, help="Number of neighbor models to average.")] = 4,
    robust: Annotated[str, typer.Option(help="Robust aggregation rule to measure in addition to the mean.")] = "median",
    compressor: Annotated[str, typer.Option(help="Compressor to measure.")] = "quantize:bits=8",
    turns: Annotated[int, typer.Option(min=1, help="Number of repetitions of each measurement.")] = 9,
    json: options.Json = False,
) -> None:
    """Measure the speed of averaging and compressing a large model, compared with the memory bandwidth."""
    from p2pfl.bench.averaging import measure, result_titles

    with printing.console(json).status(f"averaging and compressing {parameters:,} parameters {turns} times …"):
        results = measure(parameters, neighbors, robust, compressor, turns)
    _print_results(results, result_titles(results), json)


@app.command(epilog="Examples:\n\np2pfl bench pace\n\np2pfl bench pace --peers 4 --slower 20 --json")
def pace(
    peers: Annotated[int, typer.Option(min=3, max=16, help="Number of peers, each in its own process.")] = 8,
    rounds: Annotated[
        int, typer.Option(min=4, max=_MAX_COUNT, help="Number of rounds per peer, each with ten local steps.")
    ] = 40,
    slower: Annotated[float, typer.Option(min=1, help="Slowdown factor of the last peer.")] = 10.0,
    step_s: Annotated[
        float, typer.Option(min=0.001, help="Minimum duration of a training step of the other peers, in seconds.")
    ] = 0.02,
    json: options.Json = False,
) -> None:
    """Measure how much one slow peer slows down the other peers under asynchronous pairwise averaging."""
    from p2pfl.bench.live.pace import TITLES, measure

    status = f"running {peers} peers at equal speed, with one slow peer, and in synchronous rounds …"
    _run_benchmark(lambda: measure(peers, rounds, 10, slower, step_s), TITLES, status, json)


@app.command(
    epilog="Examples:\n\np2pfl bench overlap\n\nsudo $(which p2pfl) bench overlap\n\n"
    "sudo $(which p2pfl) bench overlap --model-mb 100 --mbit-per-s 1000 --json"
)
def overlap(
    peers: Annotated[int, typer.Option(min=2, max=16, help="Number of peers, each on its own emulated host.")] = 4,
    model_mb: Annotated[float, typer.Option(min=0.1, max=_MAX_MB, help="Size of the model in MB.")] = 25.0,
    mbit_per_s: Annotated[
        float, typer.Option(min=1, help="Bandwidth of each host's link in each direction, in Mbit/s.")
    ] = 200.0,
    rounds: Annotated[
        int, typer.Option(min=4, max=_MAX_COUNT, help="Number of rounds. The first two and the last are not measured.")
    ] = 8,
    json: options.Json = False,
) -> None:
    """Measure the round time over slow links with and without --overlap.

    The baselines are the time for training only and the time for sending only. The hosts are emulated with network
    namespaces, which requires Linux and root.
    """
    from p2pfl.bench.live.overlap import TITLES, measure

    results = measure(peers, model_mb, mbit_per_s, rounds, printing.console(json).print)
    _print_results(results, TITLES, json)


@app.command(epilog="Examples:\n\np2pfl bench page\n\np2pfl bench page --turns 2 --json")
def page(
    peers: Annotated[int, typer.Option(min=2, max=16, help="Number of peers, each in its own process.")] = 4,
    rounds: Annotated[
        int, typer.Option(min=1, max=_MAX_COUNT, help="Number of rounds per mode in each repetition.")
    ] = 8,
    turns: Annotated[
        int, typer.Option(min=1, max=64, help="Number of repetitions, alternating between the modes.")
    ] = 8,
    json: options.Json = False,
) -> None:
    """Measure the CPU overhead of a peer's web page, both when it is open in a browser and when it is not."""
    from p2pfl.bench.live.page import TITLES, measure

    status = f"running {peers} peers without a web page, with an unopened page, and with an open page …"
    _run_benchmark(lambda: measure(peers, rounds, turns), TITLES, status, json)


@app.command(epilog="Examples:\n\np2pfl bench playback\n\np2pfl bench playback --peers 200 --rounds 1000 --json")
def playback(
    peers: Annotated[int, typer.Option(min=5, max=_MAX_COUNT, help="Number of peers in the replayed run.")] = 1000,
    rounds: Annotated[int, typer.Option(min=2, max=_MAX_COUNT, help="Number of rounds in the replayed run.")] = 100,
    json: options.Json = False,
) -> None:
    """Measure how smoothly the web page replays a large run in Chromium, compared with an empty page."""
    from p2pfl.bench.playback import TITLES, measure

    status = f"replaying {rounds} rounds of {peers} peers in a headless browser …"
    _run_benchmark(lambda: measure(peers, rounds), TITLES, status, json)


def _run_benchmark(
    measure: Callable[[], Mapping[str, Any]], titles: Mapping[str, str], status: str, json: bool
) -> None:
    """Show a status line while a benchmark runs, then print its results."""
    with printing.console(json).status(status):
        results = measure()
    _print_results(results, titles, json)


def _print_results(results: Mapping[str, Any], titles: Mapping[str, str], json: bool) -> None:
    """Print all benchmark results as JSON, or print the results listed in `titles` as a table."""
    if json:
        print_json(results)
    else:
        _print_result_table((key, title, results[key]) for key, title in titles.items())


def _print_result_table(results: Iterable[tuple[str, str, float]]) -> None:
    """Print a row for each (JSON key, title, value), with the ratios in bold."""
    rows = []
    for key, title, value in results:
        style = "bold" if key.endswith("ratio") else ""
        rows.append((Text(title, style=style), Text(f"{value:.4g}", style=style)))
    print_table(printing.console(json=False), (text_column(), number_column("")), rows)


def compare_packages(packages: Sequence[str], python: str, turns: int, quick: bool, json: bool) -> None:
    """Benchmark p2pfl against other packages on the same workload, and print one row per package."""
    from p2pfl.bench.beside.comparison import QUICK, Workload, measure

    console = printing.console(json)
    with console.status("starting …") as status:
        results = measure(
            packages,
            python,
            QUICK if quick else Workload(),
            1 if quick else turns,
            lambda line: status.update(f"{line} …"),
        )
    if json:
        print_json(results)
        return
    console.print(
        f"Workload: {results['peers']} peers train an MLP for {results['rounds']} rounds, each on "
        f"{results['samples']} digit images\n",
        highlight=False,
    )
    columns = (
        "package",
        "version",
        number_column("SGD steps/s"),
        number_column("p2pfl speedup"),
        number_column("accuracy"),
        "averaging",
    )
    rows = [
        (
            row["package"],
            row["version"],
            f"{row['steps_per_s']:,.0f}",
            Text(f"{row['ratio']:.3g} ×", style="bold") if index else "",
            f"{row['accuracy']:.1%}",
            row["averaging"],
        )
        for index, row in enumerate(results["packages"])
    ]
    print_table(console, columns, rows)
