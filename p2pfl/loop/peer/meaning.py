"""Reads what a script exposes about the meaning of its weights, as fields that the sites compare.

A field that only one site states is not compared. Classes therefore have one field each, so that a site may lack the
last ones.
"""

import hashlib
import inspect
import json
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn
from torch.utils.data import Subset

from p2pfl.averaging.shares.frozen_weights import frozen_parameters_digest
from p2pfl.loop.optimizers.structure import is_dense_float
from p2pfl.loop.weighting.classes import TARGET_KEYS
from p2pfl.loop.weights import is_replaced_head
from p2pfl.vectors.layout import dtype_name

_MAX_CHARS = 60  # of a value
_MAX_LISTED = 200  # classes or tensors with a field of their own; the rest share one
# A setting with one of these in its name changes only the training, the speed, the generation of text or the reports.
_HARMLESS_WORDS = (
    *("drop", "init", "loss", "noise", "mask_", "augment"),
    *("cache", "dtype", "checkpointing", "deterministic"),
    *("bos_", "eos_", "suppress"),
    *("output_", "label"),
)
_ADAPTER_SETTINGS = ("peft_type", "lora_alpha", "alpha", "alpha_pattern", "use_rslora", "scaling")


def describe_model(model: nn.Module) -> dict[str, str]:
    """Return the fields of the first Hugging Face model and the first peft model in a module."""
    fields: dict[str, str] = {}
    if pretrained := _find_module(model, "transformers", "PreTrainedModel"):
        fields |= _describe_config(pretrained.config)
    adapted = next((layer for layer in model.modules() if isinstance(vars(layer).get("peft_config"), dict)), None)
    if adapted is not None:
        fields |= _describe_adapters(vars(adapted)["peft_config"])
        if pretrained and pretrained.name_or_path:  # a saved adapter is loaded on this base again
            fields |= _describe_base(pretrained)
    return fields


def describe_data(loader: Any, tokenizer: Any = None, *, is_private: bool = False) -> dict[str, str]:
    """Return the fields of a training loader's classes, and of the given tokenizer or the loader's."""
    dataset = getattr(loader, "dataset", None)
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    classes = {} if is_private else _find_classes(dataset)  # their names may come from the rows
    fields = _describe_classes("the data's class", classes) if len(classes) > 1 else {}  # one folder is no label
    for owner in (getattr(loader, "collate_fn", None), dataset):
        tokenizer = tokenizer or getattr(owner, "tokenizer", None)
    if hasattr(tokenizer, "get_vocab"):
        vocabulary = sorted(tokenizer.get_vocab().items())
        fields["the tokenizer's vocabulary"] = f"{len(vocabulary):,} tokens with the hash {_hash(vocabulary)}"
    return fields


def _find_module(model: nn.Module, package: str, class_name: str) -> Any:
    for layer in model.modules():
        if any(kind.__name__ == class_name and kind.__module__.startswith(package) for kind in type(layer).__mro__):
            return layer
    return None


def _describe_config(config: Any) -> dict[str, str]:
    names = getattr(config, "id2label", None) or {}
    stated = {number: name for number, name in names.items() if name != f"LABEL_{number}"}
    fields = _describe_classes("the model's label", stated)
    for name in _declared_settings(type(config)):
        value = getattr(config, name, None)
        if hasattr(value, "to_dict"):  # the configuration of a part, such as a text encoder
            fields |= {f"{field} of {name}": text for field, text in _describe_config(value).items()}
        elif value is not None and not any(word in name for word in _HARMLESS_WORDS):
            fields[f"the setting {name}"] = _as_text(value)
    return fields


def _declared_settings(kind: type) -> list[str]:
    """Return the settings that an architecture adds to those of all models, without a script's own attributes."""
    base = next(base for base in reversed(kind.__mro__) if base.__name__.lower() == "pretrainedconfig")
    return sorted(inspect.signature(kind).parameters.keys() - inspect.signature(base).parameters.keys())


def _describe_adapters(configs: Mapping[str, Any]) -> dict[str, str]:
    fields = {}
    for adapter, config in configs.items():
        for name in _ADAPTER_SETTINGS:
            if hasattr(config, name):
                fields[f"{name} of the adapter {adapter}"] = _as_text(getattr(config, name))
    return fields


def _describe_base(base: nn.Module) -> dict[str, str]:
    tokens = getattr(base.config, "vocab_size", None)
    hashes = {}
    for name, parameter in base.named_parameters():
        is_embedding = parameter.shape[:1] == (tokens,)  # peft saves one that was resized, so it may be replaced
        if not (parameter.requires_grad or is_embedding or is_replaced_head(base, name)) and is_dense_float(parameter):
            digest = frozen_parameters_digest({"": parameter.detach()})
            hashes[name] = f"{dtype_name(parameter)} with the hash {digest[:8]}"
    return _list_fields("the frozen base's tensor", hashes)


def _find_classes(dataset: Any) -> Mapping[int, object]:
    """Return the names of a dataset's classes by their index, if it is known that its targets are those indices."""
    if getattr(dataset, "target_transform", None):
        return {}
    if isinstance(indices := getattr(dataset, "class_to_idx", None), Mapping):
        return {number: name for name, number in indices.items()}
    names = getattr(dataset, "classes", None)
    if isinstance(features := getattr(dataset, "features", None), Mapping):  # of a Hugging Face dataset
        target = next((features[key] for key in TARGET_KEYS if key in features), None)
        names = getattr(target, "names", None)
    if isinstance(names, Sequence) and all(isinstance(name, str) for name in names):
        return dict(enumerate(names))
    return {}


def _describe_classes(title: str, names: Mapping[int, object]) -> dict[str, str]:
    texts = {}
    for number in sorted(names):
        name = unicodedata.normalize("NFC", str(names[number]))
        texts[str(number)] = _as_text(name.strip().casefold())
    return _list_fields(title, texts)


def _list_fields(title: str, values: Mapping[str, str]) -> dict[str, str]:
    entries = list(values.items())
    fields = {f"{title} {key}": value for key, value in entries[:_MAX_LISTED]}
    if rest := entries[_MAX_LISTED:]:
        fields[f"{title} {rest[0][0]} and those after it"] = f"{len(rest):,} with the hash {_hash(rest)}"
    return fields


def _as_text(value: object) -> str:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    text = json.dumps(value, sort_keys=True, ensure_ascii=False, default=lambda other: type(other).__name__)
    if len(text) <= _MAX_CHARS:
        return text
    return f"{text[: _MAX_CHARS // 2]}… with the hash {_hash(text)}"


def _hash(value: object) -> str:
    return hashlib.blake2b(json.dumps(value).encode(), digest_size=4).hexdigest()
