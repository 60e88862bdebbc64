"""`p2pfl topology save`: saves a graph as a topology file, in particular one that is designed for given clients."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.cli.experiments.topology import MixingOption, PeersOption, SeedOption, TopologyArgument, format_number
from p2pfl.cli.options import common as options
from p2pfl.cli.options.checks import check_size_limits
from p2pfl.cli.options.recipe_flags import Settings, setting_option, with_settings
from p2pfl.cli.output import printing
from p2pfl.errors import TopologyError, UsageError
from p2pfl.printable import pluralize
from p2pfl.storage.files.permissions import SHARED_FILE_MODE
from p2pfl.types import Setting

if TYPE_CHECKING:
    from p2pfl.graphs.schedule import Schedule

EXAMPLES = """Examples:

p2pfl topology save stl-fw:k=4 graph.toml --clients sites/ --target outcome

p2pfl topology save mine.py:cliques graph.toml --data digits --peers 20 --split shards"""


@with_settings("topology compare")
def command(
    *,
    name: TopologyArgument,
    file: Annotated[Path, typer.Argument(help="Output file, ending in .toml.")],
    peers: PeersOption = None,
    mixing: MixingOption = "auto",
    seed: SeedOption = 0,
    data: Annotated[str | None, setting_option("data")] = None,
    alpha: Annotated[float | None, setting_option("alpha")] = None,
    split: Annotated[str | None, setting_option("split")] = None,
    settings: Settings,
    json: options.Json = False,
) -> None:
    """Save a topology as a file with the clients' names, which simulations and live peers can use."""
    if file.suffix != ".toml":
        raise UsageError(f"cannot save a topology as {file.name!r}. Use a file name that ends in .toml.")
    flags = {"peers": peers, "mixing": mixing, "seed": seed, "data": data, "alpha": alpha, "split": split}
    given = settings | {key: value for key, value in flags.items() if value is not None}
    with printing.console(True).status(f"computing {name} …"):
        from p2pfl.recipe.topology_writing import topology_to_toml
        from p2pfl.storage.files import atomic_files

        names, [(schedule, skew)] = schedules_for_clients(given, [name])
    if not schedule.static:
        raise TopologyError(f"topology {name} changes every round, but a file has one graph. Use it by its name.")
    graph = schedule.at(0)
    try:
        atomic_files.write(
            file, topology_to_toml(graph.with_labels(names, file.stem), names).encode(), mode=SHARED_FILE_MODE
        )
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror}. Choose another file.") from error
    degree, skew = int(graph.degrees.max()), skew if given.keys() & {"data", "clients"} else None
    if json:
        printing.print_json({"file": str(file), "peers": graph.nodes, "degree": degree, "neighborhood_skew": skew})
        return
    skew_text = "" if skew is None else f", neighborhood skew {format_number(skew, 3)}"
    text = f"Saved {graph.name} to {file}: {pluralize(graph.nodes, 'peer')}, degree at most {degree}{skew_text}."
    printing.print_prose(printing.console(False), text)


def schedules_for_clients(
    settings: Mapping[str, Setting], topologies: Sequence[str]
) -> "tuple[Sequence[str], list[tuple[Schedule, float | None]]]":
    """Return the clients' names, if they have any, and each topology with its neighborhood skew on their data."""
    check_size_limits(None, settings)
    from msgspec.structs import replace

    from p2pfl.graphs.designed import neighborhood_skew
    from p2pfl.recipe.topology_files import with_peer_count
    from p2pfl.simulation.setup.data_split import labels_of, partition_class_counts
    from p2pfl.simulation.setup.resolve import resolve
    from p2pfl.simulation.setup.topology import schedule_of
    from p2pfl.simulation.simulate import merge_recipe

    sized = with_peer_count({**settings, "topology": topologies[0]})
    problem = resolve(merge_recipe(None, {**sized, "topology": "ring", "mixing": "auto"}))
    counts = None if labels_of(problem.data) is None else partition_class_counts(problem)[1]
    recipes = (replace(problem.recipe, topology=name, mixing=settings.get("mixing", "auto")) for name in topologies)
    schedules = [schedule_of(recipe, problem.data, problem.parts, problem.names) for recipe in recipes]
    names = problem.names if problem.recipe.clients else ()
    return names, [(each, None if counts is None else neighborhood_skew(each, counts)) for each in schedules]
