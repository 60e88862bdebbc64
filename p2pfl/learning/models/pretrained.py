"""Builds image models from the pretrained backbones of timm, with augmentation and a cache of frozen features."""

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn
from torch.nn import functional

from p2pfl.errors import MissingExtra, ModelError, suppress_warnings
from p2pfl.learning.models.image_inputs import parse_augment
from p2pfl.recipe.size_limits import parse_model_width, require_memory

OPTIONS = ("unfreeze", "size", "augment")
_MIN_DEFAULT_SIZE, _MAX_SIZE = 128, 1024  # pixels per side
_MIN_CROP = 0.75  # fraction of each side
_FROZEN_VIEWS, _UNFROZEN_VIEWS = 4, 1 << 20  # a frozen backbone gets few views of an image, so that they can be cached
_CHUNK = 8  # rounding may depend on the batch size, so cached features are always computed in batches of this size
_MAX_CACHED_VALUES = 1 << 27  # 0.5 GB


class _FeatureCache(dict[tuple[bytes, int], torch.Tensor]):
    """The features of each (image digest, view). Copies are empty, so that a pickled model contains no data."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _FeatureCache, ()


# Models with the same backbone, such as those of simulated peers, share a cache for as long as one of them exists.
_CACHES: WeakValueDictionary[tuple[object, ...], _FeatureCache] = WeakValueDictionary()


class PretrainedModel(nn.Module):
    """A linear layer on a timm backbone, for gray or RGB images [k, channels, height, width] with values from 0 to 1.

    In training mode, each image is replaced with a random view of it, drawn from PyTorch's default generator.
    """

    mean: torch.Tensor
    std: torch.Tensor
    source = ("", 0)  # the hub revision, and the checksum of the frozen weights as they were loaded from it

    def __init__(self, backbone: Any, size: int, outputs: int, augment: str) -> None:
        super().__init__()
        self.backbone = backbone.eval()
        self._size = size
        self._augment = augment
        self.head = nn.Linear(getattr(backbone, "head_hidden_size", backbone.num_features), outputs)
        nn.init.zeros_(self.head.weight)  # a few images give too few steps to outweigh random weights
        self._cache = _FeatureCache()
        for name in ("mean", "std"):
            self.register_buffer(name, torch.tensor(backbone.pretrained_cfg[name]).view(-1, 1, 1), persistent=False)

    def train(self, mode: bool = True) -> "PretrainedModel":
        """Set the mode. The backbone stays in evaluation mode, so that BatchNorm uses its pretrained statistics."""
        self.training = self.head.training = mode
        return self

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if torch.compiler.is_compiling():
            features = self.backbone(self._resize(inputs))  # an exported graph has neither views nor a cache
        else:
            is_frozen = not any(parameter.requires_grad for parameter in self.backbone.parameters())
            views = [0] * len(inputs)
            if self.training and self._augment != "none":
                views = torch.randint(_FROZEN_VIEWS if is_frozen else _UNFROZEN_VIEWS, (len(inputs),)).tolist()
            can_cache = is_frozen and inputs.is_cpu and not inputs.requires_grad
            features = self._cached_features(inputs, views) if can_cache else self._features(inputs, views)
        # Normalized features let one learning rate suit all backbones.
        outputs: torch.Tensor = self.head(functional.layer_norm(features, (self.head.in_features,)))
        return outputs

    def _resize(self, images: torch.Tensor) -> torch.Tensor:
        """Return the normalized inputs of the backbone. Broadcasting turns one gray channel into three."""
        shrinks = max(images.shape[2:]) > self._size
        return (functional.interpolate(images, self._size, mode="bilinear", antialias=shrinks) - self.mean) / self.std

    def _features(self, images: torch.Tensor, views: list[int]) -> torch.Tensor:
        flips = self._augment == "crop-flip"
        resized = [self._resize(_view(image, view, flips)[None]) for image, view in zip(images, views, strict=True)]
        # On Apple GPUs, BatchNorm's gradients are reported to be wrong with `channels_last` (pytorch#175189).
        layout = torch.channels_last if images.is_cpu else torch.contiguous_format
        features: torch.Tensor = self.backbone(torch.cat(resized).contiguous(memory_format=layout))
        return features

    def _cached_features(self, images: torch.Tensor, views: list[int]) -> torch.Tensor:
        """Return the frozen backbone's features for one view of each image, and compute only those not yet cached."""
        # Loading a model overwrites even frozen weights, so their checksums are part of the key.
        weights = (*self.backbone.parameters(), *self.backbone.buffers())
        identity = (self._size, self._augment, images.shape[1:], torch.is_autocast_enabled("cpu"))
        checksums = torch.stack([tensor.sum() for tensor in weights]).tolist()
        cache = self._cache = _CACHES.setdefault((*identity, *checksums), _FeatureCache())

        digests = [hashlib.sha256(image.contiguous().numpy()).digest() for image in images]
        keys = list(zip(digests, views, strict=True))
        found = {key: cache[key] for key in keys if key in cache}
        missing = [row for row, key in enumerate(keys) if key not in found]
        for start in range(0, len(missing), _CHUNK):
            chunk = missing[start : start + _CHUNK]
            rows = (chunk * _CHUNK)[:_CHUNK]  # repeat a short chunk until it has the full size
            features = self._features(images[rows], [views[row] for row in rows])
            found.update(zip([keys[row] for row in rows], features, strict=True))
        if len(cache) * self.head.in_features < _MAX_CACHED_VALUES:
            cache.update(found)
        return torch.stack([found[key] for key in keys])


def _view(image: torch.Tensor, view: int, flips: bool) -> torch.Tensor:
    """Return the crop of an image that a number selects. View 0 is the whole image, and odd views may be mirrored."""
    if not view:
        return image
    draws = torch.rand(2, 2, generator=torch.Generator().manual_seed(view)).tolist()
    for dim, (length, position) in enumerate(draws, start=1):
        kept = round(image.shape[dim] * (_MIN_CROP + (1 - _MIN_CROP) * length))
        image = image.narrow(dim, round((image.shape[dim] - kept) * position), kept)
    return image.flip(2) if flips and view % 2 else image


def is_pretrained_name(name: str) -> bool:
    """Return whether a name is in timm's own list of pretrained models, which contains no paths or addresses.

    Raises:
        MissingExtra: The name is that of a ResNet, and timm is not installed.
    """
    try:
        import timm
    except ImportError as error:
        if name.startswith("resnet"):
            raise MissingExtra("timm", f"the packages for model {name}") from error
        return False
    return bool(timm.is_model_pretrained(name))


def build_pretrained(
    name: str, downloads: bool, shape: tuple[int, ...], outputs: int, options: Mapping[str, str]
) -> nn.Module:
    """Build a model for which `is_pretrained_name` is true. Its weights are random unless `downloads` is set."""
    import timm

    if len(shape) != 3 or shape[0] not in (1, 3):
        raise ModelError(
            f"model {name} needs images of shape [1 or 3 channels, height, width], but got {list(shape)}. Use auto."
        )
    augment = parse_augment(options, "crop")
    unfreeze = options.get("unfreeze", "0")
    if unfreeze != "all" and not (unfreeze.isdecimal() and len(unfreeze) < 4):
        raise ModelError(f"invalid model option unfreeze={unfreeze!r}. Use a number of stages, such as 1, or all.")
    config: Any = timm.get_pretrained_cfg(name)
    native = config.input_size[-1]
    default = native if config.fixed_input_size else min(native, max(_MIN_DEFAULT_SIZE, *shape[1:]))
    size = parse_model_width("size", options.get("size", str(default)))
    if size != default and (config.fixed_input_size or not 32 <= size <= _MAX_SIZE):
        sizes = native if config.fixed_input_size else f"32 to {_MAX_SIZE}"
        raise ModelError(f"model {name} does not support size={size}. Use a size of {sizes}.")
    file = _fetch_weights(name, config.hf_hub_id or "") if downloads else ""
    supported = size if size == native else _next_supported_size(name, size)
    if supported != size and "size" in options:
        raise ModelError(
            f"model {name} does not support size={size}, which is too small or does not divide into its patches. Use "
            f"size={supported}."
        )

    source = {"file": file, "custom_load": False} if downloads else {}
    backbone: Any = timm.create_model(name, downloads, pretrained_cfg_overlay=source, num_classes=0)
    _freeze(backbone, unfreeze)
    model = PretrainedModel(backbone, supported, outputs, augment)
    if file:  # the cache keeps each revision in a folder that is named after its commit
        model.source = f"{config.hf_hub_id}@{Path(file).parent.name}", _frozen_checksum(backbone)
    return model


@lru_cache
def _next_supported_size(name: str, size: int) -> int:
    """Return `size` if a backbone accepts it, or else the next size that suits its minimum size and its patches.

    Most models declare neither, so sizes are tried on a copy without weights.
    """
    import timm

    def accepts(side: int) -> bool:
        with suppress(Exception):  # each architecture fails in its own way
            backbone(torch.empty(1, 3, side, side))
            return True
        return False

    config: Any = timm.get_pretrained_cfg(name)
    native, smallest = int(config.input_size[-1]), max(size, *(config.min_input_size or (0,)))
    # Only the first call gets here, so it must not use up random numbers of the model that is being built.
    with torch.random.fork_rng(devices=[]), torch.no_grad(), suppress_warnings():
        for device in ("meta", "cpu"):  # a few models need real values
            with torch.device(device), suppress(RuntimeError):
                backbone = timm.create_model(name, num_classes=0).eval()
                if accepts(size):
                    return size
                if accepts(native):
                    sides = range(smallest, _MAX_SIZE + 1)
                    return next((s for s in sides if (s % 14 == 0 or s % 16 == 0) and accepts(s)), native)
    return native


def hub_revision(model: nn.Module) -> str:
    """Return the `repository@commit` from which `build_pretrained` loaded the backbone of a model, or ""."""
    for module in model.modules():
        if isinstance(module, PretrainedModel):
            revision, checksum = module.source  # a checkpoint, an --init file or a peer may have replaced the weights
            return revision if checksum == _frozen_checksum(module.backbone) else ""
    return ""


def _frozen_checksum(backbone: nn.Module) -> int:
    frozen = (parameter for parameter in backbone.parameters() if not parameter.requires_grad)
    return sum(int(parameter.float().view(torch.int32).sum(dtype=torch.int32)) for parameter in frozen)


def _freeze(backbone: Any, unfreeze: str) -> None:
    """Freeze all but the last `unfreeze` stages, and all BatchNorm layers, whose statistics then need no averaging."""
    from timm.models import group_parameters

    backbone.requires_grad_(unfreeze == "all")
    if remaining := 0 if unfreeze == "all" else int(unfreeze):
        stages: Any = group_parameters(backbone, backbone.group_matcher(coarse=True), return_values=True)
        for _, parameters in sorted(stages.items(), reverse=True):
            for parameter in parameters:
                parameter.requires_grad_(remaining > 0)
            remaining -= any(parameter.ndim > 1 for parameter in parameters)  # a final normalization is not a stage
    for layer in backbone.modules():
        if getattr(layer, "track_running_stats", False):
            layer.requires_grad_(False).track_running_stats = False


def _fetch_weights(name: str, repository: str) -> str:
    """Return the path of a model's weights in the Hugging Face cache, downloading them if they are not there.

    The name may come from another peer, so only safetensors files that timm's authors publish are accepted.
    """
    import timm
    from huggingface_hub import hf_hub_download

    if not repository.startswith("timm/"):
        raise ModelError(f"the weights of {name} are not published at huggingface.co/timm. Choose another model.")
    with suppress(FileNotFoundError):
        return hf_hub_download(repository, "model.safetensors", local_files_only=True)
    with torch.device("meta"):
        needed_bytes = sum(parameter.nbytes for parameter in timm.create_model(name).parameters())
    require_memory(f"model {name}", 2 * needed_bytes, "Use a smaller model.", ModelError)
    try:
        return hf_hub_download(repository, "model.safetensors")
    except Exception as error:  # the types depend on the HTTP library that this version of huggingface_hub uses
        raise ModelError(
            f"cannot download the weights of {name} from huggingface.co ({type(error).__name__}). Connect to the "
            f"internet, or run `hf download {repository} model.safetensors` on another machine and copy "
            "~/.cache/huggingface/hub from there. To train without a download, start all peers with --model scattering."
        ) from error
