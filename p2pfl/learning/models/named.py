"""Builds models from a name such as `cnn` or `mlp:hidden=256-128`, or from a `package.module:function`."""

import difflib
import inspect
import math
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, TypeAlias

import torch
from torch import nn

from p2pfl.data.examples import Data
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing, try_parse_float
from p2pfl.data.text.encoding import NEXT_WORD, decode_text_preprocessing, is_text_preprocessing
from p2pfl.data.text.vocabulary import Vocabulary
from p2pfl.errors import ModelError, UsageError
from p2pfl.learning.devices import fork_default_rng, is_gpu
from p2pfl.learning.models import image_inputs, next_word, pretrained
from p2pfl.learning.modules import module_device
from p2pfl.learning.token_ids import register_token_id_cast
from p2pfl.printable import without_period
from p2pfl.recipe.auto import DataProfile, is_image_shape
from p2pfl.recipe.size_limits import check_model_size, parse_model_width, require_memory
from p2pfl.recipe.user_code.loading import import_user_function
from p2pfl.seeds import derive_seed
from p2pfl.setting_references import PYTHON
from p2pfl.specs import is_function_reference, parse
from p2pfl.specs.calling import describe_unknown_inputs, required_parameters, seeded
from p2pfl.specs.signatures import read_signature

Builder: TypeAlias = Callable[..., nn.Module]  # (input_shape, outputs) or () -> module
_DEFAULT_TEXT_MODEL = "gru"
_TEXT_MODELS = ("gru", "transformer", "bag-of-words")
_IMAGE_MODELS = ("cnn", "resnet20")
_DEFAULT_MODELS = ("mlp", "scattering")  # default models of a recipe, without and with differential privacy
_PRETRAINED_TEXT = re.compile(
    r"bert|gpt|minilm|mpnet|llama|mistral|qwen|gemma|smollm|electra|xlnet|sentence-transformers/|\b(m?t5|e5|bge|bart)\b",
    re.IGNORECASE,
)


@PYTHON.entry_point
def build_model(
    spec: str | Builder, input_shape: Sequence[int], outputs: int, seed: int = 0, *, downloads: bool = True
) -> nn.Module:
    """Build a model with initial weights determined by `seed`, leaving PyTorch's default generator unchanged.

    The built-in models, with their options and defaults, are:

    - `mlp` (hidden=128, dropout=0): A multilayer perceptron.
    - `cnn` (channels=16, hidden=128, kernel=3, dropout=0, augment=none, mean=0, std=1): A network with two
      convolutional layers.
    - `resnet20` (norm=batch, groups=2, augment=none, mean=0, std=1): The residual network of He et al. for small images
      such as CIFAR-10. With norm=group, it has GroupNorm instead of BatchNorm.
    - `scattering`: A linear layer on fixed image features, for small datasets or strong privacy noise. For inputs other
      than images, it is the same as `logistic`. With hidden=N (and dropout=0), it is a multilayer perceptron on these
      features and on the brightness and contrast of each channel.
    - `resnet18` or another pretrained model of timm (unfreeze=0, size, augment=crop): A linear layer on a pretrained
      backbone, for photos. It needs the `timm` extra. See the manual page "Train on images".
    - `tabm` (hidden=80, layers=3, members=4, dropout=0): An ensemble with shared weights, for tables. The option
      codes=N says that the last N inputs are hashed codes, and words=N that the N before them are hashed words. With
      log=M, no output is below -M. For a table file, its encoding decides `words` and `log`. With gates=N, a factor per
      column learns N times as fast as the other weights, and selects columns. With noise=N, training adds noise
      of size N after these factors.
    - `logistic` (bias=true, binary=false): A single linear layer. With binary=true, it has one weight vector for two
      classes, as in scikit-learn, instead of one for each class.
    - `point`: A learned vector that is also the output, for the quadratic datasets.
    - `log-bilinear` (width=32): A next-word model for the `chats` dataset.
    - `gru` (hidden=64) and `transformer` (hidden=64, layers=2, heads=4): Text models. They predict the next word if
      `outputs` equals the vocabulary size. The option words=N sets the size of a declared vocabulary.
    - `bag-of-words` (words): A linear text classifier.

    Args:
        spec: The name of a built-in model with its options, a function, or the name of a function. A function is called
            as `function(input_shape, outputs)` if it accepts two positional arguments, and without arguments otherwise.
        input_shape: The shape of one input, without the batch dimension.
        outputs: The number of classes or of values to predict.
        seed: The seed of the recipe. Peers with the same seed start from identical weights.
        downloads: Whether a pretrained model gets its published weights. Not needed if saved weights are loaded next.

    Raises:
        ModelError: The name or an option is unknown, or the model does not support the shapes.
    """
    shape = tuple(input_shape)
    if not shape or min(shape) < 1 or outputs < 1:
        raise ModelError(
            f"cannot build a model with input shape {shape} and {outputs} outputs. Every size must be at least 1."
        )

    def build(device: torch.device) -> nn.Module:
        is_builtin = isinstance(spec, str) and (spec.partition(":")[0] in _BUILDERS or not is_function_reference(spec))
        with (
            nullcontext() if is_builtin else seeded("model", seed=seed),
            fork_default_rng(device, derive_seed(seed, "model")),
        ):
            if not isinstance(spec, str):
                return _call_builder(spec, getattr(spec, "__name__", "the model function"), shape, outputs, seed)
            if not is_builtin:
                return _call_builder(_import_builder(spec), spec, shape, outputs, seed)
            return _build_builtin(spec, shape, outputs, downloads)

    model = build(torch.device("cpu"))
    if not is_gpu(device := module_device(model)):
        return model
    # The function may have drawn the weights on the GPU. Seeding every GPU in advance would take memory on all of them.
    del model
    return build(device)


def starts_untrained(spec: str) -> bool:
    """Return whether a model name denotes a built-in model whose initial weights follow from the seed alone."""
    return spec.partition(":")[0] in _BUILDERS


def check_training_memory(module: nn.Module) -> None:
    """Raise `ModelError` if the weights and gradients of a module, which may be the user's, do not fit in memory."""
    parameters = [each for each in module.parameters() if not nn.parameter.is_lazy(each)]
    needed_bytes = sum(each.nbytes * (2 if each.requires_grad else 1) for each in parameters)
    count = sum(each.numel() for each in parameters)
    require_memory(f"training a model with {count:,} parameters", needed_bytes, "Use a smaller model.", ModelError)


def default_model_for(data: str, spec: str, target: str | None = None) -> str:
    """Return the name of the model to train, replacing a default model with `gru` for text datasets.

    The dataset is not loaded.

    Args:
        data: The name of the dataset.
        spec: The model name in the recipe.
        target: The column to predict, with which a .txt file is a table.
    """
    from p2pfl.data.text.reading import parse_text_source

    return _DEFAULT_TEXT_MODEL if spec in _DEFAULT_MODELS and parse_text_source(data, target) is not None else spec


def data_profile(data: Data) -> DataProfile:
    """Return the kind and shape of a dataset, from which `auto` chooses. Any other array counts as a table."""
    if is_text_preprocessing(data.preparation):
        return DataProfile("text", data.input_shape, data.outputs, bool(data.preparation.get("buckets")))
    if data.preparation.get("kind") == NEXT_WORD:
        return DataProfile("chats", data.input_shape, data.outputs)
    if data.preparation.get("kind") == "table":
        table = decode_table_preprocessing(data.preparation)
        shape = (max(1, data.input_shape[0] - table.word_width),) if table.word_width else data.input_shape
        return DataProfile("table", shape, data.outputs, columns=len(table.columns), has_hashes=table.hashed_width > 0)
    return DataProfile("image" if is_image_shape(data.input_shape) else "table", data.input_shape, data.outputs)


def adapt_model_spec(data: Data, spec: str) -> str:
    """Return the model name adapted to a dataset.

    For text, a default model is replaced with `gru`, and the size of a non-default vocabulary is added as an option.

    Args:
        data: The loaded dataset.
        spec: The model name with its options.

    Raises:
        ModelError: The model does not support this kind of data.
    """
    if is_function_reference(spec) and spec.partition(":")[0] not in _BUILDERS:
        return spec
    _refuse_pretrained_text_model(spec)
    name, _, options = spec.partition(":")
    if isinstance(data.train, LazyExamples) and not data.train.is_standard:
        raise ModelError(
            f"model {name} takes a single input tensor and predicts one class or one row of numbers, but "
            f"{data.train.reason}. Pass a module that accepts these samples with model= or --model."
        )
    if not is_text_preprocessing(data.preparation):
        if name in _TEXT_MODELS and data.preparation.get("kind") in ("image", "table"):
            raise ModelError(
                f"{name} is a text model, but dataset {data.name} does not contain text. Use mlp or another model for "
                "numeric inputs."
            )
        return _with_table_options(name, options, data) if data.preparation.get("kind") == "table" else spec
    if spec in _DEFAULT_MODELS:
        name = _DEFAULT_TEXT_MODEL
    elif name not in _TEXT_MODELS:
        raise ModelError(
            f"model {name} needs numeric inputs, but dataset {data.name} contains text. Use "
            f"{' or '.join(_TEXT_MODELS)}."
        )
    form = decode_text_preprocessing(data.preparation)
    if name == "bag-of-words" and form.predicts == NEXT_WORD:
        raise ModelError("model bag-of-words predicts the class of a text, not its next word. Use gru or transformer.")
    vocabulary_size = len(form.load_vocabulary().words) + form.buckets
    if vocabulary_size != _builtin_vocabulary_size() and "words=" not in options:
        options = f"{options},words={vocabulary_size}".lstrip(",")
    return f"{name}:{options}" if options else name


def _refuse_pretrained_text_model(spec: str) -> None:
    name = spec.partition(":")[0]
    if _PRETRAINED_TEXT.search(name):
        raise ModelError(
            f"{name} is a pretrained text model, which p2pfl cannot load by name. Fine-tune it in a script with "
            'p2pfl.huggingface.GossipCallback, as on the manual page "Use Lightning or a Hugging Face Trainer" '
            f"(docs/guides/trainers.md). The built-in text models are {', '.join(_TEXT_MODELS)}."
        )


def _with_table_options(name: str, options: str, data: Data) -> str:
    """Return a model's name with the options that follow from the encoding of a table."""
    table = decode_table_preprocessing(data.preparation)
    if name in _IMAGE_MODELS:  # the number of inputs may be a square by coincidence
        raise ModelError(f"model {name} needs images, but dataset {data.name} is a table. Use mlp instead.")
    if name != "tabm":
        if table.hashed_width:
            raise ModelError(
                f"model {name} cannot use hashed codes or words. Use --model tabm, or remove --auto-encoding and "
                "--encoding-version."
            )
        return f"{name}:{options}" if options else name
    # A resolved recipe may be used with other data, so its `words` and `log` do not count.
    entries = [entry for entry in options.split(",") if entry and entry.partition("=")[0] not in ("words", "log")]
    # The mean is rounded down, so that rounding errors cannot make a prediction negative.
    mean = math.floor(999.9 * table.target_mean / table.target_std) / 1000 if table.is_skewed else 0
    derived = {"codes": 0 if "codes=" in options else table.code_width, "words": table.word_width, "log": mean}
    entries += (f"{option}={value}" for option, value in derived.items() if value > 0)
    return f"{name}:{','.join(entries)}" if entries else name


def _build_builtin(spec: str, shape: tuple[int, ...], outputs: int, downloads: bool) -> nn.Module:
    _refuse_pretrained_text_model(spec)
    try:
        parsed = parse(spec)
    except UsageError as error:
        raise ModelError(f"{without_period(error)}. An example of a valid model is mlp:hidden=256-128.") from error
    if parsed.name not in _BUILDERS and not pretrained.is_pretrained_name(parsed.name):
        close_matches = difflib.get_close_matches(parsed.name, _BUILDERS, n=1)
        hint = f"Did you mean {close_matches[0]}? " if close_matches else ""
        names = ", ".join(name for name in _BUILDERS if name != "point")  # `point` is only for quadratic datasets
        raise ModelError(
            f"unknown model {parsed.name!r}. {hint}Choose one of auto, {names}, a pretrained model such as resnet18 "
            "(with the timm extra installed), or specify package.module:function."
        )
    build_pretrained = partial(pretrained.build_pretrained, parsed.name, downloads)
    builder, valid_options = _BUILDERS.get(parsed.name, (build_pretrained, pretrained.OPTIONS))
    for option in parsed.options:
        if option not in valid_options:
            options_hint = f"Valid options: {', '.join(valid_options)}" if valid_options else "It takes no options"
            raise ModelError(f"model {parsed.name} has no option {option!r}. {options_hint}.")
    if not torch.empty(0).is_meta:  # saved models are sized on the meta device, which allocates no memory
        check_model_size(spec)
    return builder(shape, outputs, parsed.options)


def _import_builder(spec: str) -> Builder:
    try:
        return import_user_function(spec)
    except UsageError as error:
        raise ModelError(str(error)) from error


def _call_builder(function: Builder, spec: str, shape: tuple[int, ...], outputs: int, seed: int) -> nn.Module:
    """Call the function that builds a model, with the arguments that its signature asks for.

    The usual call is `function(shape, outputs)`. A function may instead name the inputs that it needs, or take none.
    `spec` names the function in error messages.
    """
    signature = read_signature(function)
    inputs: dict[str, Any] = {"input_shape": shape, "outputs": outputs, "seed": seed, "memory": {}}
    required = required_parameters(function)
    named = {name: inputs[name] for name in required if name in inputs}
    unnamed = [name for name in required if name not in inputs]
    has_other_order = bool(named.keys() & {"seed", "memory"}) or required == ["outputs", "input_shape"]
    asks_by_name = has_other_order or not _accepts_arguments(signature, shape, outputs)

    if asks_by_name and required and not unnamed:
        model = function(**named)
    elif asks_by_name and len(required) > 2 and {*required[2:]} <= {"seed", "memory"}:
        model = function(shape, outputs, **{name: inputs[name] for name in required[2:]})
    elif not asks_by_name:
        try:
            model = function(shape, outputs)
        except Exception:  # the parameters may be other options with defaults, such as (classes=3, hidden=16)
            first_name = next(iter(signature.parameters))
            if not _accepts_arguments(signature) or "shape" in first_name:
                raise
            model = function()
    elif _accepts_arguments(signature):
        model = function()
    else:
        raise ModelError(
            f"{spec} has the unsupported signature {signature}: {describe_unknown_inputs(required, inputs)}"
        )
    if not isinstance(model, nn.Module):
        raise ModelError(f"{spec} returned a {type(model).__name__}, but it must return a torch.nn.Module")
    return register_token_id_cast(model, shape)


def _accepts_arguments(signature: inspect.Signature, *arguments: object) -> bool:
    try:
        signature.bind(*arguments)
    except TypeError:
        return False
    return True


class Point(nn.Module):
    """A model that returns the same learned vector for every input.

    Args:
        outputs: The length of the vector.
    """

    def __init__(self, outputs: int) -> None:
        super().__init__()
        self.point = nn.Parameter(torch.zeros(outputs))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the learned vector once per input, mapping shape [k, …] to [k, outputs]."""
        return self.point.expand(inputs.shape[0], -1)


def _build_point(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    return Point(outputs)


def _build_logistic(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    has_bias = _parse_flag("bias", options.get("bias", "true"))
    if not _parse_flag("binary", options.get("binary", "false")):
        return nn.Sequential(nn.Flatten(), nn.Linear(math.prod(shape), outputs, has_bias))
    if outputs != 2:
        raise ModelError(f"binary=true needs two classes, but the data needs {outputs} outputs. Remove the option.")
    # With a logit of 0 for the first class, the cross-entropy is the logistic loss.
    return nn.Sequential(nn.Flatten(), nn.Linear(math.prod(shape), 1, has_bias), nn.ZeroPad1d((1, 0)))


def _build_scattering(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    from p2pfl.learning.models.scattering import Scattering

    if not is_image_shape(shape):
        return (_build_mlp if "hidden" in options else _build_logistic)(shape, outputs, options)
    widths = [parse_model_width("hidden", text) for text in options["hidden"].split("-")] if "hidden" in options else []
    features = Scattering(shape, with_moments=bool(widths))
    return nn.Sequential(features, *_dense_layers(features.features, widths, outputs, _parse_dropout(options)))


def _build_mlp(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    widths = [parse_model_width("hidden", text) for text in options.get("hidden", "128").split("-")]
    return nn.Sequential(nn.Flatten(), *_dense_layers(math.prod(shape), widths, outputs, _parse_dropout(options)))


def _build_cnn(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    """Build a network with two convolutional layers.

    It has no BatchNorm layers, because their running statistics would have to be averaged between peers.
    """
    input_layers, shape = image_inputs.build_input_layers("cnn", shape, options)
    channels = parse_model_width("channels", options.get("channels", "16"))
    kernel = parse_model_width("kernel", options.get("kernel", "3"))
    if kernel % 2 == 0 or kernel > min(shape[1:]):
        raise ModelError(f"kernel={kernel} is even, or larger than the images. Use a value such as kernel=5.")
    halves = [size // 2 for size in shape[1:]]
    # The second pooling layer outputs at most 8×8, so that large images do not result in a large model.
    pools = [max(2, math.ceil(half / 8)) for half in halves]
    features = 2 * channels * math.prod(half // pool for half, pool in zip(halves, pools, strict=True))
    return nn.Sequential(
        *input_layers,
        nn.Conv2d(shape[0], channels, kernel, padding=kernel // 2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(channels, 2 * channels, kernel, padding=kernel // 2),
        nn.ReLU(),
        nn.MaxPool2d((pools[0], pools[1])),
        nn.Flatten(),
        *_dense_layers(
            features, [parse_model_width("hidden", options.get("hidden", "128"))], outputs, _parse_dropout(options)
        ),
    )


def _build_resnet20(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    from p2pfl.learning.models.resnet import build_resnet20

    return build_resnet20(shape, outputs, options)


def _build_tabm(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    """Build a TabM model for table rows, wrapped in the layers for gates, words, codes and log link in `options`."""
    from p2pfl.learning.models.tabm import LOG_CODE_GAIN, TabM, WithCodes, WithGates, WithLogLink, WithWords

    if len(shape) != 1:
        raise ModelError(f"model tabm needs the rows of a table, but the input shape is {list(shape)}. Use cnn or mlp.")
    hidden = parse_model_width("hidden", options.get("hidden", "80"))
    layers = parse_model_width("layers", options.get("layers", "3"))
    members = parse_model_width("members", options.get("members", "4"))
    if members.bit_count() != 1:
        raise ModelError(f"members={members} is not a power of two. Use a value such as members=8.")
    codes = parse_model_width("codes", options["codes"]) if "codes" in options else 0
    words = parse_model_width("words", options["words"]) if "words" in options else 0
    if codes + words > shape[0]:
        given = " with ".join(f"{name}={options[name]}" for name in ("codes", "words") if name in options)
        raise ModelError(f"{given} exceeds the {shape[0]} inputs of a row. Remove the option.")

    columns = max(1, shape[0] - codes - words)
    has_log_link = "log" in options
    model: nn.Module = TabM(columns, outputs, hidden, layers, members, _parse_dropout(options), has_log_link)
    if "gates" in options:
        noise = parse_model_width("noise", options["noise"]) if "noise" in options else 0
        model = WithGates(model, columns, outputs, parse_model_width("gates", options["gates"]), noise, has_log_link)
    elif "noise" in options:
        raise ModelError("the option noise only applies together with gates. Add gates=100, or remove noise.")
    model = WithWords(model, words, outputs) if words else model
    if not has_log_link:
        return WithCodes(model, codes, outputs) if codes else model
    mean = try_parse_float(options["log"]) or 0
    if not 0 < mean < math.inf:
        raise ModelError(f"log={options['log']} is not a positive number. Remove the option.")
    return WithLogLink(WithCodes(model, codes, outputs, LOG_CODE_GAIN) if codes else model, mean)


def _build_bag_of_words(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    from p2pfl.learning.models.text import BagOfWords

    return BagOfWords(_vocabulary_size(shape, options), outputs)


def _build_gru(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    from p2pfl.learning.models.text import GRU

    vocabulary_size = _vocabulary_size(shape, options)
    return GRU(
        vocabulary_size,
        parse_model_width("hidden", options.get("hidden", "64")),
        0 if outputs == vocabulary_size else outputs,
    )


def _build_transformer(shape: tuple[int, ...], outputs: int, options: Mapping[str, str]) -> nn.Module:
    from p2pfl.learning.models.text import Transformer

    vocabulary_size = _vocabulary_size(shape, options)
    hidden, layers, heads = (
        parse_model_width(option, options.get(option, default))
        for option, default in (("hidden", "64"), ("layers", "2"), ("heads", "4"))
    )
    if hidden % heads:
        raise ModelError(f"hidden={hidden} is not a multiple of heads={heads}. Use values such as hidden=64,heads=4.")
    return Transformer(vocabulary_size, hidden, 0 if outputs == vocabulary_size else outputs, layers, heads, shape[0])


def _vocabulary_size(shape: tuple[int, ...], options: Mapping[str, str]) -> int:
    if len(shape) != 1:
        raise ModelError(
            f"a text model needs one-dimensional inputs, but the input shape is {list(shape)}. Use cnn or mlp."
        )
    return parse_model_width("words", options["words"]) if "words" in options else _builtin_vocabulary_size()


def _builtin_vocabulary_size() -> int:
    return len(Vocabulary.builtin().words)


def _dense_layers(inputs: int, widths: Sequence[int], outputs: int, dropout: float) -> list[nn.Module]:
    layers: list[nn.Module] = []
    for width in widths:
        layers += [nn.Linear(inputs, width), nn.ReLU()]
        if dropout:
            layers.append(nn.Dropout(dropout))
        inputs = width
    return [*layers, nn.Linear(inputs, outputs)]


def _parse_flag(option: str, text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise ModelError(f"invalid model option {option}={text!r}. Use true or false.")
    return text.lower() == "true"


def _parse_dropout(options: Mapping[str, str]) -> float:
    text = options.get("dropout", "0")
    try:
        rate = float(text)
    except ValueError:
        rate = math.nan
    if not 0 <= rate < 1:
        raise ModelError(
            f"invalid dropout {text!r}. Use a probability of at least 0 and less than 1, such as dropout=0.2."
        )
    return rate


_BUILDERS: Mapping[str, tuple[Callable[[tuple[int, ...], int, Mapping[str, str]], nn.Module], tuple[str, ...]]] = {
    "mlp": (_build_mlp, ("hidden", "dropout")),
    "cnn": (_build_cnn, ("channels", "hidden", "kernel", "dropout", *image_inputs.OPTIONS)),
    "resnet20": (_build_resnet20, ("norm", "groups", *image_inputs.OPTIONS)),
    "scattering": (_build_scattering, ("hidden", "dropout")),
    "logistic": (_build_logistic, ("bias", "binary")),
    "log-bilinear": (next_word.build_log_bilinear, ("width",)),
    "tabm": (_build_tabm, ("hidden", "layers", "members", "dropout", "codes", "words", "log", "gates", "noise")),
    "point": (_build_point, ()),
    "bag-of-words": (_build_bag_of_words, ("words",)),
    "gru": (_build_gru, ("hidden", "words")),
    "transformer": (_build_transformer, ("hidden", "layers", "heads", "words")),
}
