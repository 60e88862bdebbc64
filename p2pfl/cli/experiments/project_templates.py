"""Templates for the files of a starter project: model.py, data.py, recipe.toml and README.md."""

import textwrap
from collections.abc import Mapping, Sequence

from p2pfl.command_lines import command_line
from p2pfl.recipe.settings import SETTINGS

MODEL = '''"""The model that the peers train together. You can replace it with any PyTorch module."""

import math

from torch import Tensor, nn


class Model(nn.Module):
    def __init__(self, input_shape: tuple[int, ...], outputs: int) -> None:
        """Build the model. p2pfl passes the shape of one sample and the number of outputs."""
        super().__init__()
        self.layers = nn.Sequential(
            nn.Flatten(),
            nn.Linear(math.prod(input_shape), 64),
            nn.ReLU(),
            nn.Linear(64, outputs),
        )

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layers(inputs)
'''

IMAGE_MODEL = '''"""The model that the peers train together. You can replace it with any PyTorch module."""

from torch import Tensor, nn


class Model(nn.Module):
    def __init__(self, input_shape: tuple[int, ...], outputs: int) -> None:
        """Build the model. p2pfl passes the image shape, such as (3, 64, 64), and the number of classes."""
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(input_shape[0], 16, kernel_size=3, padding=1),
            nn.GroupNorm(4, 16),
            nn.ReLU(),
            nn.AdaptiveMaxPool2d(16),
            nn.Conv2d(16, 32, kernel_size=3, padding=1),
            nn.GroupNorm(4, 32),
            nn.ReLU(),
            nn.AdaptiveMaxPool2d(4),
            nn.Flatten(),
            nn.Linear(32 * 4 * 4, outputs),
        )

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layers(inputs)
'''

DATA = '''"""An example dataset: points on the three arms of a spiral. Replace it with your own data."""

import numpy as np


def examples():
    """Return the training set and the test set, each as a pair of inputs and class labels.

    You can use NumPy arrays, tensors or PyTorch datasets. To locate a file in this
    folder, use Path(__file__).with_name("measurements.npy").
    """
    random = np.random.default_rng(seed=0)
    classes = random.integers(3, size=3000)
    distance = random.uniform(0.3, 3, size=3000)
    noise = random.normal(scale=0.2, size=3000)
    angle = distance + classes * 2 * np.pi / 3 + noise
    inputs = np.stack([distance * np.cos(angle), distance * np.sin(angle)], axis=1)
    return (inputs[:2400], classes[:2400]), (inputs[2400:], classes[2400:])
'''

_RECIPE_HEADER = """# Settings of this project. A flag such as --rounds 50 overrides the value in this file.
# To see all settings with explanations, run:  p2pfl recipe new all.toml
"""
_SETTING_COMMENTS: Mapping[str, str] = {
    "model": 'a class in model.py, or "auto" to let p2pfl choose the model and how to train it',
    "data": "a function in data.py, or a file or folder such as 'patients.csv'",
    "target": "the column to predict",
    "task": "whether to predict classes or numeric values",
    "missing": "how to handle empty cells: refuse, drop (the row), mean, or category",
    "ignore": "columns to ignore",
    "group": "rows with the same value stay together in the training or the test set",
    "peers": "number of peers that split the data in a simulation or demo",
    "topology": "communication graph: ring, torus, complete, … (see p2pfl topology list)",
    "alpha": "class balance across peers: 0.1 is very uneven, 100 is nearly even",
    "rounds": 'number of rounds of training and averaging, or "auto" to stop when converged',
    "epochs": "passes over each peer's local data per round",
    "optimizer": "uncomment to choose the optimizer (see p2pfl algorithm list)",
    "lr": "uncomment to override the optimizer's default learning rate",
}
SUGGESTED_SETTINGS: Mapping[str, str | float] = {
    "optimizer": "adam",
    "lr": 0.001,
}  # written to the recipe commented out
_USER_DATA_COMMENT = "path to your data, which is not copied into the project"
_BUILT_IN_DATA_COMMENT = "a built-in dataset, or your own file or folder such as 'patients.csv'"


def render_recipe(settings: Mapping[str, str | int | float], *, has_user_data: bool) -> str:
    """Return the contents of recipe.toml, with an explanatory comment for each setting.

    Args:
        settings: Settings to include, in order.
        has_user_data: Whether the data setting refers to the user's own file or folder.
    """
    import tomlkit

    is_built_in = not has_user_data and ".py:" not in str(settings["data"])
    lines = []
    for name, value in settings.items():
        assignment = tomlkit.dumps({name: value}).strip()
        lines.append(f"# {assignment}" if name in SUGGESTED_SETTINGS else assignment)
    width = max(len(line) for line in lines if len(line) <= 40)

    comments = {name: SETTINGS[name].about.text for name in settings}
    comments.update(_SETTING_COMMENTS)
    if has_user_data:
        comments["data"] = _USER_DATA_COMMENT
    elif is_built_in:
        comments["data"] = _BUILT_IN_DATA_COMMENT
    if ".py:" not in str(settings.get("model", ".py:")):
        comments["model"] = "auto also chooses how to train; to use your own model, write 'model.py:Model'"

    # Comments are aligned beside their settings. A line that is too long for that has its comment above it.
    commented = []
    for name, line in zip(settings, lines, strict=True):
        separator = "\n" if name in ("peers", "rounds") else ""
        if len(line) > width:
            commented.append(f"{separator}# {comments[name]}\n{line}")
        else:
            commented.append(f"{separator}{line:<{width}}  # {comments[name]}")
    return _RECIPE_HEADER + "\n" + "\n".join(commented) + "\n"


def render_readme(
    name: str,
    *,
    data_kind: str,
    has_model_file: bool,
    is_classification: bool = False,
    vocabulary: str = "",
    is_built_in: bool = False,
) -> str:
    """Return the project's README, which shows the commands for training on one machine and on two.

    Args:
        data_kind: Kind of the user's data, such as "table" or "images". Empty for the example dataset in data.py.
        has_model_file: Whether the project contains a model.py.
        is_classification: Whether the task is text classification rather than next-word prediction.
        vocabulary: Name of the project's vocabulary file, if any.
        is_built_in: Whether the data is a built-in dataset, which every machine has and which is split with --part.
    """
    is_built_in = is_built_in or not data_kind
    uses_model_file = not data_kind
    role = "the model" if uses_model_file else "an alternative to `auto` that you can name in `recipe.toml`"

    files: list[tuple[str, str]] = []
    if has_model_file:
        files.append(("`model.py`", f"a PyTorch module: {role}"))
    if data_kind:
        files.append(("`recipe.toml`", "the training settings and the location of the data"))
    else:
        files.append(("`data.py`", "a function that returns the training and test data"))
        files.append(("`recipe.toml`", "the training settings"))
    if vocabulary:
        files.append((f"`{vocabulary}`", "the model's vocabulary, which must be the same on all machines"))

    if is_built_in:
        first_machine_flags, second_machine_flags = " --part 1/2", " --part 2/2"
        data_note = (
            "In this example, each machine trains on half of the same dataset. If each machine has its own data, "
            "omit `--part`."
        )
    else:
        first_machine_flags, second_machine_flags = "", " --data ITS-OWN-DATA"
        data_note = f"Each machine trains on its own {data_kind}. The data never leaves that machine."
    if uses_model_file:
        data_note += " Both machines need the same `model.py`, because a peer never runs code sent by another peer."
    return f"""# {name}

{_markdown_table(files)}

Edit these files, then run the commands below in this folder. Results are written to `runs/` in the current folder.

## On one machine

The first command simulates all peers, which is fastest. The second also trains each peer alone, as a baseline. The
third runs one process per peer and shows their progress.

```sh
p2pfl simulate .
p2pfl simulate . --references alone
p2pfl demo .
```

## On two machines

```sh
p2pfl network create home
p2pfl start .{first_machine_flags}
```

In another terminal, run `p2pfl network invite` to get a code. Copy this folder to the second machine and run there:

```sh
p2pfl start .{second_machine_flags} --join CODE
```

{textwrap.fill(data_note, 120)}

## Use the model

```sh
{_usage_command(data_kind, uses_model_file, is_classification)}
```
"""


def _usage_command(data_kind: str, uses_model_file: bool, is_classification: bool) -> str:
    """Return an example command that makes a prediction with the trained model, or evaluates it."""
    model = ["--model", "model.py:Model"] if uses_model_file else []
    example_inputs = {"table": "NEW.csv", "images": "NEW.png", "texts": "A TEXT" if is_classification else "how are"}
    if data_kind in example_inputs:
        return command_line("predict", "runs/RUN-FOLDER", example_inputs[data_kind], *model)
    return command_line("evaluate", "runs/RUN-FOLDER", "--data", "DATA" if data_kind else "data.py:examples", *model)


def _markdown_table(rows: Sequence[tuple[str, str]]) -> str:
    return "\n".join(
        ["| file | contents |", "|---|---|", *(f"| {file} | {description} |" for file, description in rows)]
    )
