"""Implements `p2pfl evaluate`, which evaluates a saved model on data that it was not trained on."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.cli.models.evaluate_report import MAX_LABEL_LENGTH, print_report, truncate
from p2pfl.cli.models.evaluate_text import evaluate_next_word_model, load_text_dataset
from p2pfl.cli.options import common as options
from p2pfl.cli.options.recipe_flags import Settings, with_settings
from p2pfl.cli.options.run_folders import select_model_file
from p2pfl.cli.output import printing
from p2pfl.errors import ModelError, UsageError
from p2pfl.printable import format_names, pluralize, printable
from p2pfl.recipe.read_options import ReadOptions, read_options
from p2pfl.specs import parse_name
from p2pfl.types import Missing

if TYPE_CHECKING:
    import torch

    from p2pfl.data.sources.load import Data
    from p2pfl.storage.models.model_files import ModelMetadata

EXAMPLES = """Examples:

p2pfl evaluate runs/demo/models/alice.safetensors --data mnist10k

p2pfl evaluate alice.safetensors --data prices.csv --missing drop --json

p2pfl evaluate alice.safetensors --data patients.csv --case died

p2pfl evaluate alice.safetensors --data digits.npz --model my_models:net"""

MODEL_MISSING_DEFAULT = "as in training, or else mean; passing mean also allows entire columns to be missing"

_MAX_LISTED_CLASSES = 5  # maximum number of class names listed in a message
_SCORES = ("loss", "accuracy", "confusion", "two_classes", "trivial", "mse", "mae", "r2")  # None unless they apply

ModelFile = Annotated[
    Path,
    typer.Argument(metavar="MODEL", help="Model file, run folder, or ID of a finished proposal.", show_default=False),
]
CustomModelOption = Annotated[
    str | None,
    typer.Option(
        help="Function that builds a custom model, as package.module:function. Code named inside a model file is "
        "never imported."
    ),
]


@with_settings("evaluate", missing=MODEL_MISSING_DEFAULT)
def command(
    *,
    file: ModelFile,
    source: Annotated[
        str | None,
        typer.Argument(
            metavar="DATA",
            help="Dataset to evaluate on: mnist10k, a torchvision dataset name, a folder of images or texts, a .csv "
            "or .npz file, or module:function.",
            show_default=False,
        ),
    ] = None,
    data: Annotated[str | None, typer.Option(help="The same as the argument DATA.", show_default=False)] = None,
    read_settings: Settings,
    model: CustomModelOption = None,
    case: Annotated[
        str | None,
        typer.Option(
            metavar="CLASS",
            help="Positive class of a binary classifier, such as ill, for computing sensitivity and specificity.",
            show_default="inferred from the class names, or else the second class",
        ),
    ] = None,
    use_all: Annotated[bool, typer.Option("--all", help="Use all rows, even those that were trained on.")] = False,
    json: options.Json = False,
) -> None:
    """Evaluate a saved model on the rows that it was not trained on."""
    import torch

    from p2pfl.cli.models.evaluate_rows import row_noun, select_evaluation_rows
    from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
    from p2pfl.learning.decision import describe_decision
    from p2pfl.learning.inference.predict import compute_outputs
    from p2pfl.learning.inference.unknown_codes import unknown_code_warnings
    from p2pfl.learning.models.load_for_inference import load_for_inference
    from p2pfl.learning.verdict.difference import sample_groups
    from p2pfl.migrations.table_reading import model_keeps_test_set
    from p2pfl.storage.models.model_files import read_model_metadata

    data = _only_dataset(source, data)
    file = select_model_file(file)
    metadata = read_model_metadata(file)
    warn_if_untrained(file, metadata)
    reading = _reading_options(file, metadata, data, read_settings)
    whole = use_all or not model_keeps_test_set(metadata.split)
    dataset = _load_evaluation_data(
        data, file, metadata, reading, all_columns="missing" not in read_settings, whole=whole
    )
    # With `whole`, only a source that has its own test set is still split.
    is_table_file = dataset.preparation.get("kind") == "table" and bool(dataset.test.origin)
    is_whole = whole and (is_table_file or len(dataset.train) == 1)
    select_rows = partial(select_evaluation_rows, file, metadata, data, dataset, is_whole=is_whole, use_all=use_all)

    # Models that predict the next word have their own scores and report.
    is_chat_data = dataset.preparation.get("kind") == "next word"
    if is_chat_data:
        _check_compatibility(file, metadata, dataset)
    if is_chat_data or dataset.preparation.get("predicts") == "next word":
        _check_case(case, ())
        rows = select_rows()
        build = partial(load_for_inference, file, metadata, model)
        evaluate_next_word_model(file, metadata, build, data, rows.data, rows.entries, json)
        return

    # Match the classes. Those of a table that the model lacks are listed after the model's own.
    other_classes = dataset.labels[len(metadata.labels) :] if is_table_file and metadata.labels else ()
    known = replace(dataset, labels=dataset.labels[: len(dataset.labels) - len(other_classes)])
    positions, labels, note = _check_compatibility(file, metadata, known)
    if other_classes:
        note = f"{file} lacks the classes {_format_labels(other_classes)}, so their rows count as errors. "
        note += "If they were too rare to be disclosed, train with --classes. If they are misspelled, add --recode."
    chosen_case = _check_case(case, labels if dataset.task == "classification" else ())
    if note:
        typer.echo(f"p2pfl: {note}", err=True)
    rows = select_rows()
    dataset = rows.data
    module = load_for_inference(file, metadata, model, dataset.input_shape, dataset.outputs)
    if metadata.preparation.get("kind") == "table" and dataset.test.rows is not None:
        table = decode_table_preprocessing(metadata.preparation)
        for warning in unknown_code_warnings(module, dataset.test.rows.frame, table):
            _print_note(data, warning)
    outputs = compute_outputs(str(file), module, dataset.test)

    all_labels = [*labels, *map(printable, other_classes)]

    def score(selected: "slice | torch.Tensor") -> dict[str, Any]:
        """Return the scores on the selected test samples."""
        own_outputs, targets = outputs[selected], dataset.test.targets[selected]
        if dataset.task != "classification":
            return _regression_metrics(file, own_outputs, targets, dataset.preparation)
        model_index_by_class = targets.new_tensor([*positions, *range(len(labels), len(all_labels))])
        true = model_index_by_class[targets]
        scores = _classification_metrics(file, own_outputs, true, metadata, len(labels), len(other_classes))
        if len(labels) == 2 and (is_known := true < 2).any():
            groups = sample_groups(dataset.test, dataset.preparation)[selected][is_known]
            scores["two_classes"] = _binary_metrics(
                own_outputs[is_known], true[is_known], groups, metadata, labels, chosen_case
            )
        return scores

    report: dict[str, Any] = {
        "model": str(file),
        "data": data,
        "task": dataset.task,
        "examples": len(dataset.test),
        **rows.entries,
        **dict.fromkeys(_SCORES),
        "decision": describe_decision(labels, metadata.decision_weights),
        "labels": all_labels,
        "target": None,
        **score(slice(None)),
        "without_copies": None,
    }
    if rows.copies.any() and not rows.copies.all():
        report["without_copies"] = dict.fromkeys(_SCORES) | score(torch.from_numpy(~rows.copies))
    if json:
        printing.print_json(report)
    else:
        print_report(
            report,
            "test sample" if report["selection"] == "test set" else row_noun(dataset),
            printing.console(json=False),
        )


def warn_if_untrained(file: Path, metadata: "ModelMetadata") -> None:
    """Print a warning if a model's run has stopped before its first round."""
    if metadata.is_untrained:
        _print_note(
            printable(str(file)),
            "its run stopped before the first round, so this model has only the initial weights. Start the run again.",
        )


def match_labels(model: Sequence[str], data: Sequence[str]) -> list[int] | None:
    """Return the model's output index for each class of the dataset, or None if the classes do not match.

    Classes are matched by name, or by position if the model or the dataset only has numbered classes.
    """
    if set(data) <= set(model):
        return [list(model).index(label) for label in data]
    if len(data) <= len(model) and (_are_numbered(model) or _are_numbered(data)):
        return list(range(len(data)))
    return None


def confusion_matrix(predicted: "torch.Tensor", true: "torch.Tensor", classes: int) -> list[list[int]]:
    """Return the confusion matrix, with true classes as rows and predicted classes as columns."""
    import torch

    counts: list[list[int]] = (
        torch.bincount(true * classes + predicted, minlength=classes**2).view(classes, -1).tolist()
    )
    return counts


def _print_note(name: str, note: str) -> None:
    typer.echo(f"p2pfl: {name}: {printable(note)}", err=True)


def _only_dataset(argument: str | None, option: str | None) -> str:
    """Return the dataset that the user has named, either as an argument or with --data."""
    if argument and option and argument != option:
        raise UsageError(f"two datasets were passed, {argument} and --data {option}. Remove one.")
    if not (name := argument or option):
        raise UsageError("no dataset was passed. Add its path or name to the command.")
    return name


def _reading_options(file: Path, metadata: "ModelMetadata", name: str, settings: Settings) -> ReadOptions:
    """Return the user's options for reading the data, completed by the rules of the model's training table."""
    from p2pfl.data.tables.parsing.decoding import is_table

    if metadata.preparation.get("kind") == "table" and is_table(name, target=True):
        from p2pfl.learning.inference.training_rules import with_training_rules

        settings = with_training_rules(settings, Path(name).expanduser(), file, metadata, partial(_print_note, name))
    return read_options({"missing": _default_missing_policy(metadata, name), **settings})


def _default_missing_policy(metadata: "ModelMetadata", name: str) -> Missing:
    """Return the default policy for empty cells, which for a table follows the model's training preprocessing."""
    from p2pfl.data.tables.encoding.preprocessing import MISSING, CategoricalColumn, decode_table_preprocessing
    from p2pfl.data.tables.parsing.decoding import is_table

    if not is_table(name, target=True) or metadata.preparation.get("kind") != "table":
        return "refuse"
    columns = decode_table_preprocessing(metadata.preparation).columns
    return (
        "category"
        if any(
            isinstance(column, CategoricalColumn) and (column.is_hashed or MISSING in column.categories)
            for column in columns
        )
        else "mean"
    )


def _load_evaluation_data(
    name: str,
    file: Path,
    metadata: "ModelMetadata",
    reading: ReadOptions,
    *,
    all_columns: bool,
    whole: bool,
) -> "Data":
    """Load the dataset `name`, preprocessed as the model in `file` expects, and print the notes about it."""
    import torch

    from p2pfl.data.feature_ranges import feature_indices, with_features
    from p2pfl.data.lazy_examples import LazyExamples
    from p2pfl.data.schema.drift_check import drift_warnings
    from p2pfl.data.sources.load import image_source, load_data
    from p2pfl.data.tables.encoding.preprocessing import decode_table_preprocessing
    from p2pfl.data.tables.parsing.decoding import is_table
    from p2pfl.specs.dataset_names import HEART

    kind, target = metadata.preparation.get("kind"), reading.get("target")
    if kind == "text":
        return load_text_dataset(file, metadata, name, target, whole)
    if kind == "array" and (leaf_data := _load_leaf_files(name, reading)) is not None:
        return leaf_data

    # Check that the data is of the kind that the model was trained on.
    is_images = kind == "image" and image_source(name, reading) is not None
    is_tabular = is_table(name, target or kind == "table") and not is_images
    if is_tabular and kind not in (None, "table"):
        raise ModelError(
            f"{file} expects {_describe_inputs(metadata)}, but {name} is a table. Set --data to the kind of data that "
            "the model was trained on."
        )
    if is_tabular and kind is None and target is None:
        raise UsageError(f"{file} does not record which column of {name} it predicts. Add --target COLUMN.")
    if not is_tabular and kind == "table" and parse_name(name) != HEART:
        raise ModelError(f"{file} expects table rows, but {name} is not a table. Pass a .csv file to --data.")

    # Load it with the preprocessing that the model file records.
    table_preprocessing = metadata.preparation if is_tabular and kind == "table" else None
    if is_tabular and table_preprocessing is None:
        typer.echo(
            f"p2pfl: {file} does not record how its input columns were scaled, so the scaling is fitted on {name}",
            err=True,
        )
    image_preprocessing = metadata.preparation if is_images else None
    data = load_data(
        name,
        **reading,
        encoding=table_preprocessing or image_preprocessing,
        all_columns=all_columns,
        reading_version=metadata.reading_version,
        other_classes=True,
        whole=whole,
    )
    data, notes = with_features(data, feature_indices(metadata.preparation, metadata.input_shape))
    data = replace(data, notes=(*data.notes, *notes))
    if (
        not is_tabular
        and kind == "table"
        and decode_table_preprocessing(data.preparation) != decode_table_preprocessing(metadata.preparation)
    ):
        raise ModelError(
            f"{file} was trained on a different table than {name}. Set --data to the table that the model was trained "
            "on."
        )
    if isinstance(data.test, LazyExamples) and not data.test.is_standard:
        raise UsageError(
            f"evaluate needs one input and one class or row of numbers per sample, but in {name}, {data.test.reason}. "
            "Load the model with p2pfl.load_model(), and evaluate it in Python."
        )

    # Print the notes, including warnings about columns that differ from the training data.
    notes = data.notes
    if table_preprocessing is not None:
        import pandas as pd

        parts = [data.test] if whole else [data.train, data.test]
        frames = [part.rows.frame for part in parts if part.rows is not None]
        inputs = torch.cat([part.inputs for part in parts]).numpy()
        table = decode_table_preprocessing(table_preprocessing)
        notes += drift_warnings(inputs, table, pd.concat(frames) if frames else None)
    for note in notes:
        _print_note(name, note)
    return data


def _load_leaf_files(name: str, reading: ReadOptions) -> "Data | None":
    """Return the samples in the files of the LEAF benchmark, or None if `name` is another kind of data."""
    from p2pfl.data.clients.leaf import load_leaf_test_set
    from p2pfl.data.sources.builtin import NAMES
    from p2pfl.runtime.input_paths import input_path

    data = None if name in NAMES else load_leaf_test_set(input_path(name))
    if data is not None and reading:
        raise UsageError(f"{name} is in LEAF's format, which takes no options. Omit {format_names([*reading])}.")
    return data


def _check_compatibility(file: Path, metadata: "ModelMetadata", data: "Data") -> tuple[list[int], list[str], str]:
    """Check that a saved model is compatible with a dataset, and match their classes.

    Returns:
        The model's output index for each class of the dataset, the model's class names, and a warning (or an empty
        string).

    Raises:
        ModelError: The task, shapes or classes of the model and the dataset do not match.
    """
    regression = data.task == "regression"
    task_differs = metadata.task and metadata.task != data.task
    shape_differs = metadata.input_shape and metadata.input_shape != data.input_shape
    outputs_differ = metadata.outputs and regression and metadata.outputs != data.outputs
    if task_differs or shape_differs or outputs_differ:
        raise ModelError(
            f"{file} and {data.name} are incompatible. The model expects inputs of shape "
            f"{_format_shape(metadata.input_shape or ('any',))} for {_describe_task(metadata)}, but the dataset has "
            f"shape {_format_shape(data.input_shape)} for {_describe_task(data)}. Set --data to the kind of data that "
            "the model was trained on."
        )
    if regression:
        return [], [], ""

    names = list(metadata.labels or data.labels)
    if metadata.outputs and len(names) != metadata.outputs:
        raise ModelError(
            f"{file} has {pluralize(len(names), 'class name')} but {pluralize(metadata.outputs, 'output')}. The two "
            "numbers must be equal."
        )
    positions = match_labels(names, data.labels)
    if positions is None:
        raise ModelError(
            f"{file} and {data.name} have different classes. The model predicts {_format_labels(names)}, but the "
            f"dataset has {_format_labels(data.labels)}. Set --data to a dataset with the model's classes."
        )
    display_names = [printable(label) for label in names]
    if [names[position] for position in positions] == list(data.labels):
        return positions, display_names, ""
    mapping = ", ".join(
        f"{label} is {display_names[position]}" for label, position in zip(data.labels, positions, strict=True)
    )
    return (
        positions,
        display_names,
        (f"the classes of {data.name} are matched to the model's classes by position: {truncate(mapping, 60)}"),
    )


def _classification_metrics(
    file: Path,
    outputs: "torch.Tensor",
    true: "torch.Tensor",
    metadata: "ModelMetadata",
    classes: int,
    other_classes: int,
) -> dict[str, Any]:
    import torch

    from p2pfl.learning.decision import decide

    if outputs.ndim != 2 or outputs.shape[1] != classes:
        raise ModelError(
            f"{file} produces outputs of shape {_format_shape(outputs.shape[1:])} per sample, but there are {classes} "
            "classes"
        )
    predicted = decide(outputs.double().softmax(1), metadata.decision_weights)
    return {
        "loss": float(torch.nn.functional.cross_entropy(outputs[true < classes], true[true < classes])),
        "accuracy": float((predicted == true).double().mean()),
        "trivial": int(true.bincount().max()) / len(true),
        "confusion": confusion_matrix(predicted, true, classes + other_classes),
    }


def _check_case(name: str | None, labels: Sequence[str]) -> int | None:
    """Return the index of the class that --case names, matched case-insensitively, or None without --case.

    Raises:
        UsageError: `name` is set, but the model does not have exactly two classes or has no such class.
    """
    if name is None:
        return None
    if len(labels) != 2:
        raise UsageError(
            f"--case {name!r} requires a model with two classes, but this model has {len(labels) or 'none'}. Remove "
            "--case."
        )
    if name in labels:
        return labels.index(name)
    matches = [index for index, label in enumerate(labels) if label.casefold() == name.casefold()]
    if len(matches) != 1:
        raise UsageError(
            f"--case {name!r} does not identify one of the model's classes. Choose {labels[0]} or {labels[1]}."
        )
    return matches[0]


def _binary_metrics(
    outputs: "torch.Tensor",
    true: "torch.Tensor",
    groups: "torch.Tensor",
    metadata: "ModelMetadata",
    labels: Sequence[str],
    case: int | None,
) -> dict[str, Any]:
    """Return a binary classifier's metrics. The positive class is inferred unless `case` is its index.

    Sensitivity and specificity come with 95 % confidence intervals, in which each of the `groups` is one unit.
    """
    import msgspec

    from p2pfl.learning.decision import positive_class
    from p2pfl.learning.inference import binary_metrics as binary
    from p2pfl.learning.verdict.difference import effective_size

    index, reason = positive_class(labels) if case is None else (case, "")
    target = metadata.preparation.get("target")
    label = labels[index]
    metrics = binary.compute_binary_metrics(outputs, true, index, metadata.decision_weights)
    sample_counts = {
        "sensitivity": effective_size(groups[true == index]),
        "specificity": effective_size(groups[true != index]),
    }
    intervals = {}
    for name, count in sample_counts.items():
        rate = getattr(metrics, name) or 0
        successes = min(count, round(rate * count, 6))
        intervals[f"{name}_range"] = binary.wilson_interval(successes, count)
    case_label = f"{printable(str(target))} = {label}" if target else label
    brier_score, ratio = binary.calibration(outputs, true, index)
    others = {"case_reason": reason, "brier_score": brier_score, "observed_to_expected": ratio}
    return {"case": case_label, **msgspec.to_builtins(metrics), **intervals, **others}


def _regression_metrics(
    file: Path, outputs: "torch.Tensor", targets: "torch.Tensor", preprocessing: Mapping[str, Any]
) -> dict[str, Any]:
    if outputs.numel() != targets.numel():
        shapes = (
            f"outputs of shape {_format_shape(outputs.shape[1:])} per sample, but the dataset's targets have shape "
            f"{_format_shape(targets.shape[1:])}"
        )
        raise ModelError(f"{file} produces {shapes}. Set --data to a dataset with the same number of targets.")
    error = outputs.view_as(targets).double() - targets.double()
    # A table's target is standardized for training, so convert the errors back to the column's original unit.
    target_std = float(preprocessing.get("target_std", 1.0))
    mse = float(error.square().mean())
    variance = float(targets.double().var(0, correction=0).mean())
    return {
        "loss": mse,
        "target": preprocessing.get("target"),
        "mse": mse * target_std**2,
        "mae": float(error.abs().mean()) * target_std,
        "trivial": float((targets - targets.median(0).values).abs().mean()) * target_std,
        "r2": 1 - mse / variance if variance else None,
    }


def _describe_inputs(metadata: "ModelMetadata") -> str:
    kind = "images" if metadata.preparation.get("kind") == "image" else "arrays"
    return f"{kind} of shape {_format_shape(metadata.input_shape)}"


def _describe_task(source: "ModelMetadata | Data") -> str:
    output_noun = "classes" if source.task == "classification" else "outputs"
    return f"{printable(source.task)[:32]} ({source.outputs} {output_noun})"


def _format_shape(shape: Sequence[object]) -> str:
    return "×".join(map(str, shape)) or "() (a scalar)"  # the shape excludes the batch dimension


def _are_numbered(labels: Sequence[str]) -> bool:
    return list(labels) == [str(index) for index in range(len(labels))]


def _format_labels(labels: Sequence[str]) -> str:
    suffix = f" … ({len(labels)})" if len(labels) > _MAX_LISTED_CLASSES else ""
    return ", ".join(truncate(printable(label), MAX_LABEL_LENGTH) for label in labels[:_MAX_LISTED_CLASSES]) + suffix
