"""Turns `model = "auto"` and `rounds = "auto"` into ordinary settings, for peers, simulations and proposals.

Live peers get the choices that suit any model by default.

The choices depend only on what all peers know: the agreed schema, the number of peers and the explicit settings.
`_adapt_to_owners` contains every difference of a proposal, with its reason.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, sqrt
from typing import Any, Literal

from p2pfl.errors import UsageError
from p2pfl.recipe.settings import MAX_COUNT, SETTINGS
from p2pfl.specs import is_function_reference, parse_name
from p2pfl.types import AUTO, RoundScores, Setting

# The settings that `auto` may choose. The first of a group decides: if it is explicit, or if the choice conflicts with
# another setting, the others keep their defaults. A learning rate, for example, only suits its optimizer.
_GROUPS = (
    ("optimizer", "lr"),
    ("batch_size",),
    ("clip",),
    ("drop_last",),
    ("steps",),
    ("epochs",),
    ("topology",),
    ("weighting",),
    ("exact_average",),
    ("stop_after",),
    ("rounds",),
    ("rollback",),
    ("personalize",),
    ("common_model",),
)
AUTOMATIC_SETTINGS = tuple(dict.fromkeys(name for group in _GROUPS for name in group))
# The choices that suit any model. The round length, batch size and weighting belong to the model that `auto` chooses.
_PEER_GROUPS = (("topology",), ("rollback",), ("stop_after", "rounds", "personalize"), ("common_model",))
PEER_DEFAULTS = ("model", "topology", "rounds", "lr", "rollback", "common_model")  # which live peers may choose
MAX_COMPLETE_PEERS = 12  # with more peers, sending every model to every peer costs more than it gains
VALIDATION_FRACTION = 0.15  # the fraction of the training samples that a run with `stop_after` holds out by default
_MIN_PHOTO_SIDE = 64  # pixels; smaller images lack the detail that a pretrained backbone looks for
_MAX_PHOTO_SIZE = 160  # pixels; takes half the time of the backbone's own 224
_NARROW_TABLE, _WIDE_TABLE = 50, 100  # inputs
_GATE_LR, _NOISY_GATE_LR = 0.05, 0.1
_MIN_IMAGE_SIDE = 8  # pixels
_OWNER_STEPS, _MAX_OWNER_EPOCHS = 10, 3  # per round with noise; more epochs would need too much noise
_OWNER_MOMENTUM = "sgd:momentum=.9"  # moves ten times as far as plain SGD at the same learning rate
_KEEP = f"{AUTO}:keep="  # followed by the explicit settings that a recipe could not tell from their defaults
_UNTIL_CONVERGED: Mapping[str, Setting] = {"rounds": 200, "stop_after": 15, "rollback": True}


@dataclass(frozen=True)
class DataProfile:
    """The part of the agreed schema from which `auto` chooses."""

    kind: Literal["table", "image", "text", "chats"]
    input_shape: tuple[int, ...]
    outputs: int
    is_current: bool = True  # false if a member's release, or the encoding of a text, allows only earlier choices
    columns: int = 0  # of a table file, in which a categorical column has several inputs
    has_split_classes: bool = False  # whether every member's table lacks a class that another member has
    has_hashes: bool = False  # whether a table has hashed codes or words


def is_image_shape(shape: Sequence[int]) -> bool:
    """Return whether the built-in models treat samples of this shape as images."""
    return len(shape) == 3 and min(shape[1:]) >= _MIN_IMAGE_SIDE


def unbiased_clip(data: DataProfile) -> float:
    """Return a clipping norm that keeps a table's rare risks and skewed totals right, or 0 for other data."""
    if data.kind != "table":
        return 0.0
    columns = data.columns or data.input_shape[0]
    if data.outputs == 1:  # the gradient of a row whose error is three standard deviations
        return float(round(6 * sqrt(1 + columns)))
    # The gradient of a misclassified row has a norm of about the root of twice its number of columns.
    return float(max(5, round(1.55 * sqrt(1 + columns))))


def _for_private_tables(data: DataProfile) -> dict[str, Setting]:
    """Choose a linear model and its training settings for a table with differential privacy."""
    is_regression = data.outputs == 1
    choices: dict[str, Setting] = {"model": "logistic", "lr": 0.3 if is_regression else 1.0, "batch_size": 128}
    if not data.is_current:
        return choices
    clip = unbiased_clip(data)
    lr = min(0.05, 50 / clip**2) if is_regression else 7.5 / clip**2
    return choices | {"lr": float(f"{lr:.2g}"), "clip": clip}


def private_table_defaults(settings: Mapping[str, Any], data: DataProfile) -> dict[str, Setting]:
    """Return the clipping norm of `auto` and the learning rate that suits it, for any model on a private table."""
    is_narrow_array = len(data.input_shape) == 1 and data.input_shape[0] <= _WIDE_TABLE  # and so no flat image
    is_table = data.kind == "table" and (data.columns > 0 or is_narrow_array)
    if not (is_table and _is_private(settings)) or "clip" in settings or settings.get("dp_unit") == "peer":
        return {}
    choices = _for_private_tables(replace(data, is_current=True))
    if "lr" in settings or parse_name(settings.get("optimizer", "sgd")) != "sgd":
        return {"clip": choices["clip"]}
    return {"clip": choices["clip"], "lr": choices["lr"]}


def _for_tables(data: DataProfile, is_private: bool) -> dict[str, Setting]:
    """Choose the model and the training settings for a table."""
    if is_private:
        return _for_private_tables(data)

    is_regression = data.outputs == 1
    lr = 0.004 if is_regression else 0.01
    if data.is_current:  # Adam moves every weight by about the same amount, so the outputs move more in a wide table
        width_factor = min(1, max(0.02, _NARROW_TABLE / data.input_shape[0]))
        lr = float(f"{lr * width_factor:.1g}")
    beta2 = "beta2=0.95," if data.has_hashes and data.is_current else ""  # limits the steps for a rare code or word
    training: dict[str, Setting] = {"optimizer": f"adamw:{beta2}weight_decay=0.2", "lr": lr}
    training |= {"batch_size": 128, "drop_last": True, "steps": 10}

    model = "tabm"
    if data.is_current and data.input_shape[0] > _WIDE_TABLE:
        model = f"tabm:gates={round(_GATE_LR / lr)}"
        # Noise would drown the one-hot inputs of a table with few columns, and would bias a regression.
        if not is_regression and (data.columns or data.input_shape[0]) > _WIDE_TABLE:
            model = f"tabm:gates={round(_NOISY_GATE_LR / lr)},noise=1"
    return {"model": model, **training, "rounds": 200, "stop_after": 20}


def _for_images(data: DataProfile, is_private: bool) -> dict[str, Setting]:
    if is_private:
        return {"model": "scattering", "lr": 1.0, "batch_size": 128}
    channels, *sides = data.input_shape
    model = "scattering:hidden=512,dropout=0.3"
    if channels in (1, 3) and min(sides) >= _MIN_PHOTO_SIDE:
        model = "resnet18" if max(sides) <= _MAX_PHOTO_SIZE else f"resnet18:size={_MAX_PHOTO_SIZE}"
    training: dict[str, Setting] = {"optimizer": "adamw", "lr": 0.001, "batch_size": 64, "epochs": 1}
    return {"model": model, **training, "rounds": 50, "stop_after": 8}


def _for_text(data: DataProfile, is_private: bool) -> dict[str, Setting]:
    if is_private:
        return {"model": "gru", "lr": 1.0, "batch_size": 128}
    if data.kind == "text" and data.is_current:
        return {
            "model": "bag-of-words",
            "optimizer": "adam",
            "lr": 0.03,
            "steps": 10,
            "batch_size": 128,
            "rounds": 200,
            "stop_after": 15,
        }
    return {"model": "gru", "optimizer": "adamw", "lr": 0.003, "steps": 20, "rounds": 200, "stop_after": 15}


def choose_topology(peers: int) -> str:
    """Return the topology that `auto` uses for this number of peers."""
    return "complete" if peers <= MAX_COMPLETE_PEERS else "expander:k=8"


def _for_any_model(settings: Mapping[str, Any], peers: int) -> dict[str, Setting]:
    needs_tree = parse_name(settings.get("algorithm", "gossip")) == "relay"
    return {
        "topology": "tree" if needs_tree else choose_topology(peers),
        "rollback": True,
        "common_model": True,
        "personalize": not settings.get("tune"),
    }


def _adapt_to_owners(
    choices: Mapping[str, Setting], settings: Mapping[str, Any], data: DataProfile, samples: Sequence[int]
) -> dict[str, Setting]:
    """Return the choices for a proposal to data owners who have about these numbers of samples."""
    # Owners release no validation loss, final model or exact sample count. That rules out early stopping, a common
    # model and weighting.
    adapted: dict[str, Setting] = {"topology": choices["topology"], "optimizer": "sgd"}
    # Momentum needs the plain algorithm and a constant rate. An explicit learning rate is one for plain SGD.
    has_momentum = data.kind == "table" and not settings.keys() & {"lr", "lr_schedule", "algorithm"}
    if not _is_private(settings):
        # Owners run only allowed operations, for a fixed number of rounds, so the model is plain and small. They
        # always clip, and Adam would undo that protection. Without noise, their policies limit the norm to 1.
        if data.kind == "image":
            return adapted | {"model": "scattering", "lr": 0.5, "batch_size": 64}
        adapted |= {"model": "mlp:hidden=64", "batch_size": 64, "steps": 15}
        return adapted | {"optimizer": _OWNER_MOMENTUM, "lr": 0.2} if has_momentum else adapted
    adapted |= {name: choices[name] for name in ("model", "lr", "batch_size", "clip") if name in choices}
    if has_momentum:
        # Owners declare ranges instead of means. Plain SGD oscillates if the values lie near one end of their ranges.
        adapted |= {"optimizer": _OWNER_MOMENTUM, "lr": float(f"{float(choices['lr']) / 10:.2g}")}
    if data.kind == "table":
        # Only owners publish their sizes. One epoch of a small table has too few steps to learn a rare class's risk.
        steps = sum(ceil(count / int(choices["batch_size"])) for count in samples)
        if steps < _OWNER_STEPS * len(samples) and "batch_size" not in settings:
            adapted["epochs"] = min(_MAX_OWNER_EPOCHS, ceil(_OWNER_STEPS * len(samples) / max(1, steps)))
    return adapted


def _choices(
    settings: Mapping[str, Any], data: DataProfile, peers: int, owner_samples: Sequence[int] | None
) -> dict[str, Setting]:
    """Return the settings that `auto` proposes for this data and network, given the user's explicit `settings`."""
    choose = {"table": _for_tables, "image": _for_images, "text": _for_text, "chats": _for_text}[data.kind]
    choices = choose(data, _is_private(settings))
    if data.kind == "chats":  # this dataset is encoded for one model
        choices["model"] = "log-bilinear"
    choices = {"optimizer": SETTINGS["optimizer"].default, **choices, **_for_any_model(settings, peers)}

    has_explicit_round_length = "epochs" in settings or "steps" in settings
    steps = settings.get("steps") if has_explicit_round_length else choices.get("steps")
    # With epochs, large peers already count more. With a robust rule, a dishonest peer could claim any sample count.
    if steps and settings.get("robust", "mean") == "mean":
        # If the largest peer dominates the average, the model never predicts the classes that this peer lacks.
        choices |= {"weighting": "peers" if data.has_split_classes else "examples", "exact_average": True}

    if "rounds" in settings and "stop_after" in choices:
        choices["stop_after"] = MAX_COUNT  # run all requested rounds, but still keep the best
    if owner_samples is not None:
        choices = _adapt_to_owners(choices, settings, data, owner_samples)
    if has_explicit_round_length:
        choices = {name: value for name, value in choices.items() if name not in ("epochs", "steps")}
    return choices


def choose_settings(
    settings: Mapping[str, Any],
    data: DataProfile,
    peers: int,
    check: Callable[[Mapping[str, Any]], object],
    owner_samples: Sequence[int] | None = None,
) -> dict[str, Any]:
    """Return explicit settings, which include `model = "auto"`, together with the settings that `auto` chooses.

    Args:
        check: A function that raises `UsageError` if settings conflict. A choice that causes a conflict is left out.
        owner_samples: For a proposal, the rounded number of samples that each data owner publishes.
    """
    resolved = without_auto(settings)
    choices = _choices(resolved, data, peers, owner_samples)
    return _add_choices(resolved | {"model": choices["model"]}, choices, _GROUPS, check)


@dataclass(frozen=True)
class LearnerAbilities:
    """What p2pfl may do with a live peer's learner, apart from training it."""

    measures_loss: bool = False  # on training and validation samples
    may_lower_lr: bool = False  # false if the user's own optimizer has the rate
    may_change_rounds: bool = False  # false if the user's own schedule may expect their number
    may_personalize: bool = False


def choose_peer_defaults(
    settings: Mapping[str, Any], peers: int, learner: LearnerAbilities, check: Callable[[Mapping[str, Any]], object]
) -> dict[str, Any]:
    """Return the settings of live peers without `auto`, together with those of its choices that suit any model.

    Args:
        check: See `choose_settings`.
    """
    from p2pfl.optimization.named import needs_fixed_rounds  # lazy, since --help needs no PyTorch

    choices = {**_for_any_model(settings, peers), **_UNTIL_CONVERGED}
    if not (learner.measures_loss and learner.may_lower_lr) or "lr" in settings:  # a stated rate is never changed
        del choices["rollback"]
    has_fixed_rounds = "rounds" in settings or needs_fixed_rounds(str(settings.get("lr_schedule", "constant")))
    if not (learner.measures_loss and learner.may_change_rounds) or has_fixed_rounds:
        del choices["stop_after"]
    if not learner.may_personalize:
        del choices["personalize"]
    return _add_choices(dict(settings), choices, _PEER_GROUPS, check)


def _add_choices(
    resolved: dict[str, Any],
    choices: Mapping[str, Setting],
    groups: Sequence[Sequence[str]],
    check: Callable[[Mapping[str, Any]], object],
) -> dict[str, Any]:
    """Return the settings with each group of choices that they leave open, unless it causes a conflict."""
    for group in groups:
        if group[0] in choices and group[0] not in resolved:
            extended = {**{name: choices[name] for name in group if name in choices}, **resolved}
            try:
                check(extended)
            except UsageError:
                continue
            resolved = extended
    return resolved


def is_auto(model: object) -> bool:
    """Return whether a value of the `model` setting leaves the choice to p2pfl."""
    return isinstance(model, str) and (model == AUTO or model.startswith(_KEEP))


def rules_out_default_auto(settings: Mapping[str, Any]) -> bool:
    """Return whether a learning rate is stated alone. It is meant for plain SGD and the plain default model."""
    return "lr" in settings and not settings.keys() & {"model", "optimizer"}


def without_auto(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings without a `model` or `rounds` that is "auto"."""
    return {name: value for name, value in settings.items() if name not in ("model", "rounds") or value != AUTO}


def as_recipe_fields(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings in the form that a recipe can store, in which `rounds` is a number.

    A recipe lists all settings, so `model` records the explicit ones that have their default value.
    """
    fields = {name: value for name, value in settings.items() if name != "rounds" or value != AUTO}
    if fields.get("model") == AUTO:
        kept = [name for name in AUTOMATIC_SETTINGS if name in fields and fields[name] == SETTINGS[name].default]
        return {**fields, "model": _KEEP + "+".join(kept) if kept else AUTO}
    if settings.get("rounds") == AUTO and not is_auto(fields.get("model")) and not _is_private(settings):
        return {**_UNTIL_CONVERGED, **fields}
    return fields


def explicit_settings(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a recipe whose model is `auto`, without those that `auto` may choose."""
    kept = str(fields["model"]).removeprefix(_KEEP).split("+")
    free = {name for name in AUTOMATIC_SETTINGS if name not in kept and fields[name] == SETTINGS[name].default}
    return {**{name: value for name, value in fields.items() if name not in free}, "model": AUTO}


def describe_choices(resolved: Mapping[str, Any]) -> str:
    """Return a sentence that lists the value of every setting that `auto` is responsible for."""
    return f"auto: the run uses {format_choices(resolved)}"


def format_choices(resolved: Mapping[str, Any]) -> str:
    """Return the settings that `auto` is responsible for as a phrase, such as "model mlp, lr 0.01"."""
    unused = ("epochs" if resolved.get("steps") else "steps", "" if _is_private(resolved) else "clip")
    names = [name for name in ("model", *AUTOMATIC_SETTINGS, "algorithm") if name not in unused]
    values = {name: resolved.get(name, SETTINGS[name].default) for name in names}
    listed = (
        name if value is True else f"{name} {str(value).partition(':edges')[0]}"
        for name, value in values.items()
        if value and value != MAX_COUNT
    )
    return ", ".join(listed)


def suggest_auto(settings: Mapping[str, Any], rounds: Sequence[RoundScores], *, keeps_model: bool = False) -> str:
    """Return a hint if a finished run without `auto` has passed its best round or was still improving, or else ""."""
    from p2pfl.optimization.trend import LearningCurves, find_state  # lazy, since --help needs no NumPy

    if settings.get("stop_after") or settings.get("attack") or _is_private(settings):
        return ""
    model = str(settings.get("model", ""))
    advice = (
        "Try --rounds auto" if keeps_model or is_function_reference(model) or model == "own" else "Try --model auto"
    )
    state, _ = find_state(LearningCurves.from_rounds(rounds))
    if state == "still improving":
        return f"The model was still improving. {advice}, which trains until it has converged."
    if state in ("overfitting", "diverged"):
        return f"The model was better in an earlier round. {advice}, which keeps the best round."
    return ""


def implies_encoding(settings: Mapping[str, Any]) -> bool:
    """Return whether settings imply `auto_encoding`. The models for differential privacy cannot use it."""
    return is_auto(settings.get("model")) and not _is_private(settings)


def needs_classes(settings: Mapping[str, Any]) -> bool:
    """Return whether settings only make sense for classes, so that `auto` must not read the target as a count."""
    has_label_skew = settings.get("alpha") or parse_name(settings.get("split") or "iid") in ("dirichlet", "shards")
    has_class_loss = parse_name(settings.get("loss", AUTO)) == "cross-entropy"
    return bool(settings.get("classes") or settings.get("class_weight") or has_label_skew or has_class_loss)


def _is_private(settings: Mapping[str, Any]) -> bool:
    return bool(settings.get("epsilon") or settings.get("noise"))
