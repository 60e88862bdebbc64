"""Generates the reference of built-in components from their registries, signatures and docstrings."""

import dataclasses
import inspect
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from p2pfl.averaging.catalog_cache import ComponentInfo, load_component_catalog
from p2pfl.data.sources import builtin, quadratic, vision
from p2pfl.graphs import named as topologies
from p2pfl.graphs import weighting
from p2pfl.learning.models import named as models
from p2pfl.learning.models import next_word, resnet, scattering, tabm, text
from p2pfl.recipe.presets import PRESETS
from p2pfl.recipe.topology_files import list_files, load_note, load_topology
from p2pfl.simulation.scalars import schemes
from p2pfl.simulation.setup.data_split import SPLITS
from tests.support.reference.commands import setting_flag
from tests.support.reference.docstrings import Docstring
from tests.support.reference.formatting import (
    anchor,
    bullets,
    code_list,
    escape,
    fence,
    format_value,
    page,
    paragraph,
    table,
)

# The heading of the section that lists the values of each setting.
SECTION_OF_SETTING = {
    "topology": "Topologies",
    "mixing": "Mixing methods",
    "algorithm": "Algorithms",
    "compressor": "Compressors",
    "robust": "Robust aggregation rules",
    "optimizer": "Optimizers",
    "lr_schedule": "Learning rate schedules",
    "loss": "Loss functions",
    "attack": "Attacks",
    "model": "Models",
    "data": "Datasets",
    "split": "Data splits",
}
_TOPOLOGY_FOLDER = Path(__file__).resolve().parents[3] / "topologies"

_CATALOG_INTRODUCTIONS = {
    "algorithm": "The algorithm determines what peers send and how they update their models. *Traffic* is the amount "
    "of data sent to each neighbor per round. *Memory* is the extra state that a peer stores between rounds. Both are "
    "multiples of the model size. See [Choose an algorithm](../guides/algorithms.md).",
    "compressor": "A compressor reduces the size of the models that peers send. The default, `none`, disables "
    "compression. Traffic and memory are computed for the default options and an MLP with 784, 100 and 10 units. See "
    "[Train over slow links](../guides/slow_links.md).",
    "robust": "A robust aggregation rule limits the influence of malicious neighbors. The default, `mean`, takes the "
    "weighted average and is not robust. The option `attackers` is the number of neighbors that a rule assumes to be "
    "malicious. See [Defend against Byzantine peers](../guides/byzantine.md).",
    "optimizer": "Each peer uses the optimizer for its local training steps. The `lr` setting is the learning rate.",
    "lr_schedule": "A schedule changes the learning rate from round to round.",
    "loss": "The default, `auto`, selects the loss function from the targets of the dataset.",
    "attack": "An attack determines what Byzantine peers send. Use attacks to test a robust aggregation rule, in "
    "a simulation or with `p2pfl start --ATTACK-THE-NETWORK`.",
}
# The requirements of attacks begin with this phrase, which the introduction of their section covers.
_ATTACK_REQUIREMENT = "a simulation, or p2pfl start --ATTACK-THE-NETWORK"
# Components that have no docstring of their own are described here. A new one raises a `KeyError` until it is added.
_MIXING_DESCRIPTIONS = {"auto": "Use the weights that the topology defines."}
# Options whose docstring describes the internal function instead of what a user writes.
_OPTION_OVERRIDES = {"cycle": {"files": "Topology files, separated by `+`."}}
_MODEL_OPTIONS = {
    "hidden": "Width of the hidden layers. For `mlp`, separate the widths of several layers with hyphens, as in "
    "`mlp:hidden=256-128`.",
    "dropout": "Dropout probability after each fully connected hidden layer, at least 0 and less than 1.",
    "channels": "Number of channels of the first convolutional layer. The second layer has twice as many.",
    "kernel": "Height and width of the convolutions, an odd number.",
    "augment": "Random changes to the training images: `none`, `crop` or `crop-flip`. See "
    "[Models for small images](training.md#models-for-small-images).",
    "mean": "Value to subtract from the pixels. Separate the values of several channels with hyphens.",
    "std": "Value to divide the pixels by, in the same form as `mean`.",
    "norm": "Normalization layers: `batch` for BatchNorm, or `group` for GroupNorm.",
    "groups": "Number of groups of GroupNorm, which must divide 16.",
    "bias": "Whether the layer has a bias.",
    "binary": "Whether two classes share one weight vector. See "
    "[Logistic regression](training.md#logistic-regression).",
    "width": "Size of the word embeddings.",
    "words": "Size of the vocabulary. It is set automatically if the dataset has a custom vocabulary. For "
    "`tabm`, the number of inputs that are hashed words, which is always set automatically.",
    "layers": "Number of transformer layers, or of hidden layers for `tabm`.",
    "members": "Number of members of the ensemble, a power of two. More members make evaluation slower.",
    "codes": "Number of inputs, at the end of a row, that are hashed codes. It is set automatically.",
    "log": "The mean of a skewed target in standard deviations. No prediction is then negative, and the default loss "
    "is `poisson`. It is set automatically.",
    "gates": "Adds a factor per column, which selects the useful columns of a wide table. The factors learn this many "
    "times as fast as the other weights.",
    "noise": "Size of the noise that training adds to the inputs after the gates, in standard deviations.",
    "heads": "Number of attention heads. `hidden` must be a multiple of this number.",
}
_MODEL_SOURCES = {
    "resnet20": resnet,
    "scattering": scattering,
    "tabm": tabm.TabM,
    "log-bilinear": next_word.LogBilinear,
    "bag-of-words": text.BagOfWords,
    "gru": text.GRU,
    "transformer": text.Transformer,
}
_FOLD_OPTION = "`fold` (default `0`): Selects the test samples. Each value from 0 to 1000 holds out different samples."
_DATASETS = {
    "mnist10k": (
        "10,000 handwritten digits from MNIST, of which 8,000 are used for training. The dataset is bundled with "
        "p2pfl. See its [source and license](../../p2pfl/data/sources/mnist10k.md).",
        [],
    ),
    "digits": ("1,797 handwritten digits of 8 × 8 pixels from scikit-learn, which the `digits` extra installs.", []),
    "quadratic": (
        "A synthetic optimization problem with a known optimum, for comparing runs with theory. In a simulation, "
        "`groups` defaults to the number of peers and `seed` to the seed of the run. See the "
        "[simulation reference](simulation.md).",
        [],
    ),
    "heart": (
        "Heart disease records of 920 patients, partitioned by their four hospitals. The dataset is bundled with "
        "p2pfl. See its [source and license](../../p2pfl/data/sources/heart.md).",
        [_FOLD_OPTION],
    ),
    "spoken-digits": (
        "3,000 recordings of spoken digits, partitioned by their six speakers. The dataset is bundled with p2pfl. See "
        "its [source and license](../../p2pfl/data/sources/spoken_digits.md).",
        [
            _FOLD_OPTION,
            "`each`: Number of training recordings per speaker, at most 450. By default, about 80% of the recordings "
            "are used for training.",
        ],
    ),
    "chats": (
        "Chat messages for next-word prediction, partitioned by their writers. The dataset requires the package "
        "`chitchat-dataset`, which the `keyboard` extra installs.",
        [_FOLD_OPTION, "`writers` (default `60`): Number of writers, from 2 to 60."],
    ),
}
_SPLITS = {
    "auto": "Use `dirichlet` if the `alpha` setting is greater than 0. Otherwise, use the dataset's own partitions, "
    "such as the hospitals of `heart`, or `iid` if it has none.",
    "iid": "Shuffle the samples and split them into partitions of equal size.",
    "dirichlet": "Split each class among the peers in proportions drawn from a Dirichlet distribution. A smaller "
    "`alpha` gives more label skew. The option defaults to the `alpha` setting. If 1,000 draws all leave a peer "
    "empty, the last draw is used, and random samples fill each peer up to two. With `samples`, the parts are "
    "equal and disjoint, as in Lin et al., 2021.",
    "shards": "Sort the samples by class, cut them into equal shards, and give each peer `each` random shards. The "
    "default is 2, which gives most peers two classes.",
    "quantity": "Draw the sizes of the partitions from a Dirichlet distribution. A smaller `alpha` gives more uneven "
    "sizes. The default is 0.5.",
    "column": "Keep all rows that have the same value in the column `name` on one peer. The data must be a table.",
}


def render() -> str:
    bodies = {
        "topology": _topologies(),
        "mixing": _mixing_methods(),
        **{kind: _catalog_section(kind) for kind in _CATALOG_INTRODUCTIONS},
        "model": _models(),
        "data": _datasets(),
        "split": _splits(),
    }
    sections = [
        *((SECTION_OF_SETTING[setting], setting_flag(setting), body) for setting, body in bodies.items()),
        ("Presets", "--preset", _presets()),
        ("Averaging schemes", "--scheme", _schemes()),
    ]
    return page(
        "Components",
        paragraph(
            "This page lists the built-in components that you select by name in a [setting](settings.md) or flag. In "
            "a terminal, `p2pfl topology list` and `p2pfl algorithm list` print shorter lists."
        ),
        table(("Components", "Flag"), [(f"[{title}](#{anchor(title)})", f"`{flag}`") for title, flag, _ in sections]),
        *_notation(),
        *(block for title, _, body in sections for block in (f"## {title}", *body)),
    )


def _notation() -> list[str]:
    return [
        "## Names and options",
        paragraph(
            "Write `NAME` to select a component with its default options. To set options, add a colon and "
            "comma-separated `key=value` pairs. The same notation works in flags, TOML files and Python strings."
        ),
        fence("console", "p2pfl simulate --topology small-world:k=6,p=.2 --optimizer sgd:momentum=.9,nesterov=true"),
        paragraph(
            "Write booleans as `true` or `false`. You can omit the zero before a decimal point. A value cannot contain "
            "a comma. An unknown name, an unknown option or a repeated option is an error."
        ),
        paragraph(
            "To use your own code, write `file.py:function` or `package.module:function` instead of a name. A custom "
            "topology, algorithm, compressor, robust rule, optimizer, schedule or loss function can take options after "
            "a second colon, as in `mine.py:function:key=value`. See "
            "[Write a custom algorithm](../guides/custom_algorithm.md) and "
            "[Train a custom model](../guides/custom_model.md)."
        ),
    ]


def _topologies() -> Iterator[str]:
    yield paragraph(
        "A [topology](../concepts/topologies.md) determines which peers exchange models in each round. Each peer is "
        "a node of the graph, and n or `nodes` stands for the number of peers. You can also pass a "
        "[topology file](simulation.md). The option `seed` of a random topology defaults to the "
        "[`topology_seed`](settings.md#topology_seed) setting. The same seed gives the same graph."
    )
    for name, builder in {**topologies._BUILDERS, **topologies._DESIGNS}.items():
        yield from _describe_function(name, builder)
    yield "### Bundled topology files"
    yield "Select one of these topologies by its name. Each has a fixed number of peers."
    yield bullets(map(_describe_topology_file, list_files()))


def _describe_topology_file(name: str) -> str:
    path = next(_TOPOLOGY_FOLDER.glob(f"{name}.*"))
    source = tomllib.loads(path.read_text(encoding="utf-8")).get("source") if path.suffix == ".toml" else None
    description = load_note(name) + (f" Source: {source}" if source else "")
    return f"[`{name}`](../../topologies/{path.name}) ({load_topology(name, None).nodes} peers): {escape(description)}"


def _mixing_methods() -> Iterator[str]:
    yield "The mixing method determines the weight that a peer gives to each neighbor's model."
    for name, method in weighting._MIXING_METHODS.items():
        if method.__doc__:
            yield from _describe_function(name, method)
        else:
            yield from (f"### `{name}`", _MIXING_DESCRIPTIONS[name])


def _schemes() -> Iterator[str]:
    yield paragraph(
        "The command [`p2pfl average`](commands/average.md) uses these schemes to average one number per peer, "
        "without training a model."
    )
    functions = {**schemes._TOPOLOGY_SCHEMES, **schemes._TOPOLOGY_FREE_SCHEMES, "all-reduce": schemes.all_reduce}
    for name in schemes.NAMES:
        yield from _describe_function(name, functions[name])


def _describe_function(name: str, function: Callable[..., object]) -> list[str]:
    """Describe a component whose options are the parameters of `function` after the first."""
    docstring = Docstring.parse(function.__doc__)
    options = list(inspect.signature(function).parameters.values())[1:]
    defaults = {option.name: None if option.name == "seed" else option.default for option in options}
    meanings = docstring.entries("Args") | _OPTION_OVERRIDES.get(name, {})
    if meanings.get("seed") == "Random seed. The same seed gives the same graph.":
        meanings["seed"] = "Random seed."  # the introduction of the topologies has the rest
    facts = _describe_options(defaults, meanings)
    return [f"### `{name}`", *docstring.description(), bullets([*facts, _source(docstring.source)])]


def _describe_options(defaults: Mapping[str, object], meanings: Mapping[str, str]) -> list[str]:
    """Return one list item per option, or a single item for all options if they have no descriptions."""
    labels = {
        name: f"`{name}`" if default in (None, "") else f"`{name}` (default `{format_value(default)}`)"
        for name, default in defaults.items()
    }
    if meanings:
        return [f"**Option** {label}: {meanings.get(name, '')}".rstrip(": ") for name, label in labels.items()]
    return [f"**Options:** {', '.join(labels.values())}"] if labels else []


def _source(citation: str) -> str:
    return f"**Source:** {escape(citation)}" if citation else ""


def _catalog_section(kind: str) -> Iterator[str]:
    yield paragraph(_CATALOG_INTRODUCTIONS[kind])
    for entry in load_component_catalog():
        if entry.kind == kind:
            yield f"### `{entry.name}`"
            yield from (paragraph(escape(line)) for line in (entry.what, *entry.more.splitlines()))
            options = _describe_options(entry.options, {})
            yield bullets([*options, _describe_requirements(entry), _describe_costs(entry), _source(entry.source)])


def _describe_requirements(entry: ComponentInfo) -> str:
    needs = entry.needs.removeprefix(_ATTACK_REQUIREMENT).removeprefix(", and ")
    if needs.startswith(" ("):
        return f"**Note:** {needs.strip(' ()')}"
    return f"**Requires:** {escape(needs)}" if needs else ""


def _describe_costs(entry: ComponentInfo) -> str:
    if entry.kind not in ("algorithm", "compressor"):
        return ""
    memory = f"{entry.memory:.2g}×{' per neighbor' if entry.each else ''}" if entry.memory else "none"
    return f"**Traffic:** {entry.shares:.2g}×. **Memory:** {memory}."


def _models() -> Iterator[str]:
    yield "The size of each model adapts to the inputs and outputs of the dataset. Defaults are shown in parentheses."
    yield next(block for block in Docstring.parse(models.build_model.__doc__).description() if block.startswith("- "))
    models_of_options: dict[str, list[str]] = {}
    for name, (_, options) in models._BUILDERS.items():
        for option in options:
            models_of_options.setdefault(option, []).append(name)
    yield "### Model options"
    yield bullets(f"`{key}` ({', '.join(names)}): {_MODEL_OPTIONS[key]}" for key, names in models_of_options.items())
    sources = {name: Docstring.parse(definition.__doc__).source for name, definition in _MODEL_SOURCES.items()}
    yield "### Sources of the models"
    yield bullets(f"`{name}`: {escape(source)}" for name, source in sources.items() if source)


def _datasets() -> Iterator[str]:
    yield "Instead of the name of a built-in dataset, you can pass your own [files or function](data_formats.md)."
    for name in builtin.NAMES:
        if name not in vision.SOURCES:
            description, options = _DATASETS[name]
            items = _quadratic_options() if name == quadratic.NAME else [f"**Option** {option}" for option in options]
            yield from (f"### `{name}`", paragraph(description), bullets(items))
    yield "### Datasets from torchvision"
    yield paragraph(
        "These datasets are downloaded to the folder `data` on first use. All of them accept the option `pixels`, "
        "which resizes the images to a square of that size, from 1 to 4096."
    )
    rows = [
        (f"`{name}`", f"`{source.type_name}`", "; ".join(_vision_options(source.options, source.required)))
        for name, source in vision.SOURCES.items()
    ]
    yield table(("Name", "Class in torchvision", "Other options"), rows)


def _quadratic_options() -> list[str]:
    meanings = Docstring.parse(quadratic.QuadraticOptions.__doc__).entries("Attributes")
    return _describe_options(dataclasses.asdict(quadratic.QuadraticOptions()), meanings)


def _vision_options(options: Mapping[str, Iterable[str]], required: str) -> Iterator[str]:
    for key, choices in options.items():
        yield f"`{key}`{' (required)' if key == required else ''}: {code_list(choices)}"


def _splits() -> Iterator[str]:
    yield "The split determines how a simulation partitions the training samples among the peers."
    labels = {name: f"{name}:{option}=…" if option else name for name, option in SPLITS.items()}
    yield bullets(f"`{label}`: {_SPLITS[name]}" for name, label in labels.items())


def _presets() -> Iterator[str]:
    yield "A preset is a named group of settings. Your other flags override the settings of the preset."
    for name, preset in PRESETS.items():
        yield f"### `{name}`"
        yield paragraph(f"Settings for {escape(preset.what)}.")
        rows = [(f"[`{key}`](settings.md#{key})", f"`{format_value(value)}`") for key, value in preset.settings.items()]
        yield table(("Setting", "Value"), rows)
