"""Defines the small models, datasets and losses of the conformance suite, which cover every accepted PyTorch form."""

import random
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn, optim
from torch.nn import functional
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, mse_loss
from torch.nn.utils import parametrizations, parametrize
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from p2pfl.errors import suppress_warnings
from tests.support import sam
from tests.support.plain_loop import BATCH_SIZE, LR, ROUNDS, SEED, STEPS, Case, Stream

# Each pass starts a worker, which takes seconds unless it is forked. Python 3.14 does not fork by default.
ONE_WORKER = {"num_workers": 1, "multiprocessing_context": "fork" if sys.platform == "linux" else None}


def as_given(case: Case, samples: Any, part: Sequence[int] | None = None) -> Any:
    """Return the samples, or a part of them, in the form that the case passes to p2pfl."""
    if case.form == "tensors":
        return samples.tensors if part is None else samples[list(part)]
    samples = samples if part is None else Subset(samples, part)
    if case.form == "stream":
        return Stream(samples)
    return DataLoader(samples, BATCH_SIZE, **case.loader) if case.loader else samples


def arguments(case: Case) -> dict[str, Any]:
    """Return the arguments that `Peer` and `simulate` have in common."""
    functions = {"loss": case.loss, "optimizer": case.optimizer, "schedule": case.schedule, "metrics": case.metrics}
    settings = {"seed": SEED, "rounds": ROUNDS, "steps": STEPS, "batch_size": BATCH_SIZE, "topology": "complete"}
    rate = {"lr": LR} if case.optimizer is None or "optimizer" in case.settings else {}
    given = {name: function for name, function in functions.items() if function}
    return {"test": as_given(case, case.test_set()), **given, **settings, **rate, **case.settings}


# Data


def normal(n: int, *shape: int, seed: int = 0) -> Tensor:
    return torch.randn(n, *shape, dtype=torch.float64, generator=torch.Generator().manual_seed(100 * n + seed))


def table(columns: Callable[[Tensor], tuple[Tensor, ...]], *shape: int) -> Callable[[int], TensorDataset]:
    """Return a function that builds a dataset whose columns are computed from random inputs of the given shape."""
    return lambda n: TensorDataset(*columns(normal(n, *(shape or (6,)))))


def listed(sample: Callable[[int, Tensor], Any], *shape: int) -> Callable[[int], list[Any]]:
    """Return a function that builds a list of samples, each from its index and a random input."""
    return lambda n: [sample(index, x) for index, x in enumerate(normal(n, *(shape or (6,))))]


def class_of(x: Tensor) -> Tensor:
    return x[..., :3].argmax(-1)


def to_tokens(x: Tensor) -> Tensor:
    return 1 + (x.abs() * 7).long() % 7


def padded_tokens(x: Tensor, padding: int) -> Tensor:
    return torch.where(torch.arange(6) < 3 + class_of(x)[..., None], to_tokens(x), padding)


def mask_of(images: Tensor) -> Tensor:
    return torch.where(images[:, 0] > 0.8, 255, images.argmax(1))


classes = table(lambda x: (x, class_of(x)))
values = table(lambda x: (x, x[:, :3] * x[:, 3:]))
scalars = table(lambda x: (x, x[:, 0] - x[:, 1]))
unlabeled = table(lambda x: (x,))
masks = table(lambda x: (x, mask_of(x)), 3, 4, 5)
pairs = table(lambda x: (x[:, :2], x[:, 2:], class_of(x)))
survival = table(lambda x: (x, x[:, 0].exp(), (x[:, 1] > -0.5).double()))
tokens = table(lambda x: (to_tokens(x), to_tokens(x)[:, 0] % 3))
sequences = listed(lambda index, x: (x[: 2 + index % 4], int(class_of(x[0]))), 5, 6)


class Augmented(Dataset):
    """A classification dataset that adds new noise to a sample whenever it is read."""

    def __init__(self, noise: Callable[[], Any], n: int) -> None:
        self.noise, self.clean = noise, classes(n)

    def __len__(self) -> int:
        return len(self.clean)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        x, y = self.clean[index]
        return x + self.noise(), y


NOISES = {"torch": lambda: torch.randn(6), "numpy": lambda: np.random.rand(), "random": lambda: random.random()}


def pad(samples: list[Any]) -> tuple[Tensor, Tensor]:
    inputs, labels = zip(*samples, strict=True)
    return pad_sequence(list(inputs), batch_first=True), torch.tensor(labels)


def pad_with_lengths(samples: list[Any]) -> tuple[Tensor, Tensor, Tensor]:
    inputs, labels = pad(samples)
    return inputs, torch.tensor([len(x) for x, _ in samples]), labels


def mix_up(samples: list[Any]) -> tuple[Tensor, Tensor]:
    inputs, labels = pad(samples)
    return 0.8 * inputs + 0.2 * inputs.roll(1, 0), labels


def as_lists(samples: list[Any]) -> tuple[Any, ...]:
    return tuple(zip(*samples, strict=True))


def detection_sample(index: int, x: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
    boxes = torch.tensor([[1.0, 2, 9, 10], [6, 5, 14, 15]], dtype=torch.float64)[: 1 + index % 2]
    return x[:, :, : 16 - index % 2].sigmoid(), {"boxes": boxes, "labels": torch.ones(len(boxes), dtype=torch.int64)}


# Models


def mlp(outputs: int = 3, *middle: nn.Module) -> nn.Sequential:
    return nn.Sequential(nn.Linear(6, 5), *middle, nn.Tanh(), nn.Linear(5, outputs))


class Net(nn.Module):
    """Two linear layers and a spare parameter, which the subclasses use in different ways."""

    def __init__(self, outputs: int = 3) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(6, 5), nn.Linear(5, outputs)
        self.spare = nn.Parameter(torch.ones(outputs))

    def logits(self, x: Tensor) -> Tensor:
        return self.head(self.body(x).tanh())

    def forward(self, x: Tensor) -> Any:
        return self.logits(x)


class DictOutput(Net):
    def forward(self, x: Tensor) -> dict[str, Tensor]:
        return {"out": self.logits(x), "aux": self.body(x)}


class TupleOutput(Net):
    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        return self.logits(x), self.body(x)


class TwoInputs(Net):
    def forward(self, a: Tensor, b: Tensor) -> Tensor:
        return self.logits(torch.cat([a, 2 * b], 1))


class OwnLoss(Net):
    def forward(self, x: Tensor, labels: Tensor | None = None) -> Any:
        logits = self.logits(x)
        return logits if labels is None else (cross_entropy(logits, labels, label_smoothing=0.1), logits)


class OwnLosses(Net):
    def forward(self, x: Tensor, targets: Tensor) -> dict[str, Tensor]:
        return {"fit": mse_loss(self.logits(x), targets), "penalty": self.body(x).square().mean()}


class OwnReconstructionLoss(Net):
    def forward(self, x: Tensor) -> Tensor:
        return mse_loss(self.logits(x), x[:, :3])


class MaxNorm(Net):
    """A model that limits the weights of its head in `forward`. They start at zero, so the limit is reached later."""

    def __init__(self, constrain: Callable[[Tensor], Any]) -> None:
        super().__init__()
        self.constrain = constrain
        nn.init.zeros_(self.head.weight)

    def forward(self, x: Tensor) -> Tensor:
        self.constrain(self.head.weight)
        return self.logits(x)


def assign_data(weight: Tensor) -> None:
    weight.data = torch.renorm(weight.data, 2, 0, 0.12)


def assign_data_above_limit(weight: Tensor) -> None:
    if weight.norm(dim=1).max() > 0.12:
        assign_data(weight)


def clamp_data(weight: Tensor) -> None:
    weight.data.clamp_(-0.07, 0.07)


def copy_without_grad(weight: Tensor) -> None:
    with torch.no_grad():
        weight.copy_(torch.renorm(weight, 2, 0, 0.12))


class SometimesUsed(Net):
    """A model whose spare parameter gets a gradient only from some batches."""

    def forward(self, x: Tensor) -> Tensor:
        is_rare = x[:, :1] > 1
        return self.logits(x) + is_rare * self.spare if is_rare.any() else self.logits(x)


class CachedAttribute(Net):
    def forward(self, x: Tensor) -> Tensor:
        self.features = self.body(x).tanh()
        return self.head(self.features)


class CacheBuffer(Net):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("cache", torch.zeros(0), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        if len(self.cache) < len(x):
            self.cache = torch.full((len(x), 1), 0.5, dtype=x.dtype)
        return self.logits(x * self.cache[: len(x)])


class ComplexBuffer(Net):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("rotation", torch.polar(torch.ones(3), torch.arange(3.0)))

    def forward(self, x: Tensor) -> Tensor:
        return self.logits(torch.view_as_real(torch.complex(x[:, :3], x[:, 3:]) * self.rotation).flatten(1))


class StepCounter(Net):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.steps += 1
        return self.logits(x) * (1 + self.steps.double() / 10)


class ReplacedStepCounter(StepCounter):
    def forward(self, x: Tensor) -> Tensor:
        self.steps = self.steps + self.training
        return self.logits(x) * (1 + self.steps.double() / 10)


class FrozenHalfBase(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base, self.head = nn.Linear(6, 5).bfloat16().requires_grad_(False), nn.Linear(5, 3).double()

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.base(x.bfloat16()).to(self.head.weight.dtype))


class SumOverTime(Net):
    def forward(self, x: Tensor) -> Tensor:
        return self.logits(x.sum(1))


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.gru = nn.GRU(6, 3)

    def forward(self, x: Tensor, lengths: Tensor) -> Tensor:
        return self.gru(pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False))[1][0]


def tagger() -> nn.Module:
    return nn.Sequential(nn.Embedding(8, 4), nn.Linear(4, 8))


def bag(**options: Any) -> nn.Module:
    return nn.Sequential(nn.Embedding(8, 2, **options), nn.Flatten(), nn.Linear(12, 3))


def segmenter() -> nn.Module:
    return nn.Conv2d(3, 3, 3, padding=1)


def changed(change: Callable[[nn.Linear], Any]) -> Callable[[], nn.Module]:
    """Return a function that builds an MLP in float64 and applies `change` to its first layer."""

    def build() -> nn.Module:
        model = mlp().double()
        with suppress_warnings():  # the old `weight_norm` is deprecated
            change(model[0])
        return model

    return build


def halve_gradient(parameter: Tensor) -> None:
    parameter.grad.mul_(0.5)


def tied() -> nn.Module:
    model = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 3))
    model[2].weight = model[0].weight
    return model


def prompt_tuned() -> nn.Module:
    from peft import PromptTuningConfig, get_peft_model
    from transformers import GPT2Config, GPT2LMHeadModel

    sizes = {"vocab_size": 8, "n_layer": 1, "n_embd": 8, "n_head": 1, "n_positions": 8, "initializer_range": 0.5}
    base = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    return get_peft_model(base, PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))


def detector() -> nn.Module:
    from torchvision.models.detection import faster_rcnn, rpn
    from torchvision.ops import MultiScaleRoIAlign

    backbone = nn.Sequential(nn.Conv2d(3, 4, 8, 8), nn.Tanh())
    backbone.out_channels = 4
    return faster_rcnn.FasterRCNN(
        backbone,
        min_size=16,
        max_size=16,
        size_divisible=8,
        rpn_anchor_generator=rpn.AnchorGenerator(((8,),), ((1.0,),)),
        box_roi_pool=MultiScaleRoIAlign(["0"], 1, 1),
        box_head=faster_rcnn.TwoMLPHead(4, 4),
        box_predictor=faster_rcnn.FastRCNNPredictor(4, 2),
    )


# Losses and metrics


def cox_loss(risks: Tensor, targets: Any) -> Tensor:
    time, event = targets
    order = time.argsort(descending=True)
    risks = risks[order, 0]
    return -((risks - risks.logcumsumexp(0)) * event[order]).sum() / event.sum().clamp(min=1)


def next_token_loss(logits: Tensor, labels: Tensor) -> Tensor:
    return cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten(), ignore_index=0)


def dict_loss(outputs: dict[str, Tensor], labels: Tensor) -> Tensor:
    return cross_entropy(outputs["out"], labels) + 0.1 * outputs["aux"].square().mean()


def matches(predicted: Tensor, labels: Tensor, ignored: int = -100) -> float:
    return float((predicted == labels)[labels != ignored].double().mean())


def accuracy(model: nn.Module, batch: Any) -> float:
    return matches(model(*batch[:-1]).argmax(1), batch[-1], 255)


def mae(model: nn.Module, batch: Any) -> Tensor:
    return (model(batch[0]).view_as(batch[1]) - batch[1]).abs().mean()


def classifier(model: Callable[[], nn.Module], path: str = "learners", reason: str = "", **more: Any) -> Case:
    return Case(model, **{"data": classes, "accuracy": accuracy, **more}, path=path, reason=reason)


def built_in(case: Case, spec: str, optimizer: type[optim.Optimizer], **options: Any) -> Case:
    return replace(case, settings={"optimizer": spec}, optimizer=partial(optimizer, lr=LR, **options))


def custom(optimizer: Callable[..., optim.Optimizer], **more: Any) -> Case:
    return classifier(mlp, reason="optimizer", optimizer=optimizer, **more)


def with_settings(case: Case, **settings: Any) -> Case:
    return replace(case, settings={**case.settings, **settings})


def resetting(case: Case) -> Case:
    return with_settings(case, reset_optimizer=True)


def mixed(precision: str) -> Case:
    data, settings = table(lambda x: (x.float(), class_of(x))), {"mixed_precision": precision}
    return classifier(mlp, reason="mixed precision", data=data, settings=settings, keeps_dtype=True)


def flat_loss(model: nn.Module, batch: Any) -> Tensor:
    return cross_entropy(model(*batch[:-1]), batch[-1])


BUILT_IN_OPTIMIZERS = {
    "adam": ("adam:weight_decay=0.1", optim.Adam, {"weight_decay": 0.1}),
    "adamw": ("adamw:weight_decay=0.1", optim.AdamW, {"weight_decay": 0.1}),
    "momentum": ("sgd:momentum=0.9,weight_decay=0.1", optim.SGD, {"momentum": 0.9, "weight_decay": 0.1}),
    "decay": ("sgd:weight_decay=0.1", optim.SGD, {"weight_decay": 0.1}),
}
OPTIMIZED_MODELS = {
    "dense": classifier(mlp, "stacked"),
    "unused": classifier(Net, reason="spare"),
    "sometimes_used": classifier(SometimesUsed),
}
ON_DEMAND = "on demand"
HALVING = partial(optim.lr_scheduler.StepLR, step_size=1, gamma=0.5)
MOMENTUM = ("sgd:momentum=0.9", optim.SGD)
LBFGS = partial(optim.LBFGS, lr=0.01, max_iter=3, history_size=4)

CASES = {
    # Ordinary models, which take the fast paths
    "mlp": classifier(mlp, "stacked"),
    "regression": Case(mlp, values, "stacked", plain_loss=lambda m, b: mse_loss(m(b[0]), b[1]), reported={"mae": mae}),
    "layer_norm": classifier(lambda: mlp(3, nn.LayerNorm(5)), "vectorized"),
    "convolution": classifier(
        lambda: nn.Sequential(nn.Conv2d(1, 2, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(8, 3)),
        "vectorized",
        data=table(lambda x: (x, class_of(x[:, 0, 0])), 1, 6, 6),
    ),
    "embedding": classifier(bag, "vectorized", data=tokens),
    "tied_weights": classifier(tied, "vectorized"),
    "frozen_layer": classifier(changed(lambda layer: layer.requires_grad_(False)), "vectorized"),
    "eval_mode": classifier(lambda: mlp(3, nn.Dropout(0.3)).eval(), reason="dropout"),
    "batch_norm": classifier(lambda: mlp(3, nn.BatchNorm1d(5)), settings={"buffers": "mix"}, path="vectorized"),
    # Models
    "dict_output": classifier(
        DictOutput, loss=dict_loss, accuracy=lambda m, b: matches(m(b[0])["out"].argmax(1), b[1])
    ),
    "tuple_output": classifier(
        TupleOutput,
        loss=lambda outputs, labels: cross_entropy(outputs[0], labels) + outputs[1].abs().mean(),
        accuracy=lambda m, b: matches(m(b[0])[0].argmax(1), b[1]),
    ),
    "flat_inputs": classifier(TwoInputs, reason=ON_DEMAND, data=pairs, form="dataset", plain_loss=flat_loss),
    "flat_input_tensors": classifier(TwoInputs, reason=ON_DEMAND, data=pairs, plain_loss=flat_loss),
    "nested_inputs": Case(
        TwoInputs,
        listed(lambda _, x: ((x[:2], x[2:]), class_of(x))),
        form="dataset",
        plain_loss=lambda m, b: cross_entropy(m(*b[0]), b[1]),
        accuracy=lambda m, b: matches(m(*b[0]).argmax(1), b[1]),
    ),
    "keyword_inputs": Case(
        TwoInputs,
        listed(lambda _, x: {"b": x[2:], "a": x[:2], "label": class_of(x)}),
        form="dataset",
        plain_loss=lambda m, b: cross_entropy(m(b["a"], b["b"]), b["label"]),
        accuracy=lambda m, b: matches(m(b["a"], b["b"]).argmax(1), b["label"]),
    ),
    "own_loss": classifier(OwnLoss, reason="targets", plain_loss=lambda m, b: m(*b)[0]),
    "own_losses": Case(OwnLosses, values, reason="targets", plain_loss=lambda m, b: sum(m(*b).values())),
    "detection": Case(
        detector,
        listed(detection_sample, 3, 16, 16),
        form="dataset",
        loader={"collate_fn": as_lists},
        plain_loss=lambda m, b: sum(m.train()(*b).values()),
        test_samples=4,
    ),
    "lazy_layers": classifier(lambda: nn.Sequential(nn.LazyLinear(5), nn.Tanh(), nn.LazyLinear(3)), "stacked"),
    "unused_parameter": built_in(classifier(Net, "vectorized"), "adam", optim.Adam),
    "parametrization": classifier(
        changed(lambda layer: parametrize.register_parametrization(layer, "weight", nn.Softplus())), "vectorized"
    ),
    "weight_norm": classifier(changed(parametrizations.weight_norm), "vectorized"),
    "spectral_norm": classifier(changed(parametrizations.spectral_norm), settings={"buffers": "mix"}),
    "old_weight_norm": classifier(changed(nn.utils.weight_norm), reason="modifies"),
    "max_norm_assigned": classifier(partial(MaxNorm, assign_data), reason="modifies"),
    "max_norm_assigned_late": classifier(partial(MaxNorm, assign_data_above_limit)),
    "max_norm_clamped": classifier(partial(MaxNorm, clamp_data)),
    "max_norm_copied": classifier(partial(MaxNorm, copy_without_grad), reason="modifies"),
    "max_norm_embedding": classifier(partial(bag, max_norm=1.0), data=tokens),
    "cached_attribute": classifier(CachedAttribute, reason="features"),
    "cache_buffer": classifier(CacheBuffer, reason="cache"),
    "complex_buffer": classifier(ComplexBuffer, "vectorized"),
    "step_counter": classifier(StepCounter, reason="steps"),
    "replaced_step_counter": classifier(ReplacedStepCounter, reason="steps"),
    "gradient_hook": classifier(changed(lambda layer: layer.weight.register_hook(lambda g: g.clamp(-0.02, 0.02)))),
    "rare_gradient_hook": classifier(changed(lambda layer: layer.weight.register_hook(lambda g: g.clamp(-0.3, 0.3)))),
    "accumulation_hook": classifier(
        changed(lambda layer: layer.weight.register_post_accumulate_grad_hook(halve_gradient))
    ),
    "prompt_tuning": Case(
        prompt_tuned,
        listed(lambda _, x: {"input_ids": to_tokens(x), "labels": padded_tokens(x, -100)}),
        form="dataset",
        plain_loss=lambda m, b: m(**b).loss,
        accuracy=lambda m, b: matches(m(**b).logits[:, 1:-1].argmax(2), b["labels"]),
        reported={"perplexity": lambda m, b: m(**b).loss.exp()},
    ),
    "frozen_bfloat16": classifier(FrozenHalfBase, keeps_dtype=True),
    # Targets and metrics
    "masks": classifier(segmenter, data=masks, loss=nn.CrossEntropyLoss(ignore_index=255)),
    "multi_label": Case(
        mlp, table(lambda x: (x, (x[:, :3] > 0).double())), "vectorized", loss=binary_cross_entropy_with_logits
    ),
    "multi_step": Case(
        lambda: nn.Sequential(mlp(6), nn.Unflatten(1, (3, 2))),
        table(lambda x: (x, x.view(-1, 3, 2).cumsum(1))),
        loss=nn.HuberLoss(),
    ),
    "time_and_event": Case(
        partial(mlp, 1), survival, form="dataset", loss=cox_loss, plain_loss=lambda m, b: cox_loss(m(b[0]), b[1:])
    ),
    "squeezed_outputs": Case(
        partial(mlp, 1), scalars, loss=lambda out, y: (out.squeeze(1) - y).square().mean(), reported={"mae": mae}
    ),
    "squeezed_binary": Case(
        partial(mlp, 1),
        table(lambda x: (x, (x[:, 0] > 0).double())),
        loss=lambda out, y: binary_cross_entropy_with_logits(out.squeeze(-1), y),
    ),
    "autoencoder": Case(partial(mlp, 6), unlabeled, loss=nn.MSELoss(), plain_loss=lambda m, b: mse_loss(m(*b), *b)),
    "loss_of_outputs": Case(
        mlp, unlabeled, loss=lambda out: out.exp().mean(), plain_loss=lambda m, b: m(*b).exp().mean()
    ),
    "own_loss_without_targets": Case(OwnReconstructionLoss, unlabeled, plain_loss=lambda m, b: m(*b)),
    "class_weights": classifier(mlp, "vectorized", loss=nn.CrossEntropyLoss(torch.tensor([1.0, 2, 4]).double())),
    "next_token": Case(
        tagger,
        table(lambda x: (padded_tokens(x, 0), padded_tokens(x, 0))),
        loss=next_token_loss,
        accuracy=lambda m, b: matches(m(b[0])[:, :-1].argmax(2), b[1][:, 1:], 0),
        reported={"perplexity": lambda m, b: next_token_loss(m(b[0]), b[1]).exp()},
    ),
    "custom_metric": classifier(
        mlp,
        "stacked",
        metrics={"margin": lambda out, y: functional.multi_margin_loss(out, y)},
        reported={"margin": lambda m, b: functional.multi_margin_loss(m(b[0]), b[1])},
    ),
    # Data
    "dataset": classifier(mlp, "stacked", data=listed(lambda _, x: (x, int(class_of(x)))), form="dataset"),
    **{
        f"augmented_{name}": classifier(
            mlp, reason="each epoch", data=partial(Augmented, noise), test_data=classes, form="random"
        )
        for name, noise in NOISES.items()
    },
    "stream": classifier(mlp, reason="IterableDataset", form="stream"),
    "padded": classifier(SumOverTime, data=sequences, form="dataset", loader={"collate_fn": pad}),
    "packed": classifier(
        Recurrent, data=sequences, form="dataset", loader={"collate_fn": pad_with_lengths}, plain_loss=flat_loss
    ),
    "mixing_collate": classifier(mlp, form="dataset", loader={"collate_fn": mix_up}, test_samples=4),
    "drop_last": classifier(mlp, reason="last batch", form="dataset", loader={"drop_last": True}),
    "workers": classifier(SumOverTime, data=sequences, form="dataset", loader={"collate_fn": pad, **ONE_WORKER}),
    # Optimizers
    **{
        f"{model}_{name}": built_in(case, spec, optimizer, **options)
        for model, case in OPTIMIZED_MODELS.items()
        for name, (spec, optimizer, options) in BUILT_IN_OPTIMIZERS.items()
        if model == "sometimes_used" or name in ("adamw", "momentum")
    },
    "lbfgs": custom(partial(optim.LBFGS, lr=0.01, max_iter=3, history_size=1)),
    "lbfgs_prox": with_settings(
        custom(partial(LBFGS, max_iter=2, max_eval=4, line_search_fn="strong_wolfe")), prox=0.5
    ),
    "lbfgs_reset": resetting(custom(LBFGS)),
    "sam": custom(sam.Sam, schedule=HALVING),
    "sam_self_contained": custom(sam.SelfContainedSam),
    "sam_two_halves": custom(sam.TwoHalvesSam),
    "sam_prox": with_settings(custom(sam.Sam), prox=0.5),
    "sam_reset_clipped": with_settings(custom(sam.Sam, schedule=HALVING), reset_optimizer=True, max_grad_norm=0.3),
    "momentum_reset": resetting(built_in(classifier(mlp, "stacked"), *MOMENTUM, momentum=0.9)),
    "adam_reset": resetting(built_in(classifier(mlp, "stacked"), "adam", optim.Adam)),
    "adam_reset_vectorized": resetting(
        built_in(classifier(lambda: nn.Sequential(mlp(), nn.GELU()), "vectorized"), "adam", optim.Adam)
    ),
    "adagrad_reset": resetting(custom(partial(optim.Adagrad, lr=LR, initial_accumulator_value=0.1))),
    "clipped": with_settings(classifier(mlp, reason="clipped"), max_grad_norm=0.3),
    "clipped_float16": with_settings(mixed("float16"), max_grad_norm=0.3),
    "plateau": custom(
        partial(optim.SGD, lr=LR),
        schedule=partial(optim.lr_scheduler.ReduceLROnPlateau, patience=0, threshold=0.5, factor=0.3),
    ),
    "step_schedule": custom(partial(optim.RMSprop, lr=0.01), schedule=partial(optim.lr_scheduler.StepLR, step_size=1)),
    "sparse_adam": classifier(
        lambda: nn.EmbeddingBag(8, 3, sparse=True), data=tokens, optimizer=lambda p: optim.SparseAdam(list(p), 0.1)
    ),
    "bfloat16": mixed("bfloat16"),
    "float16": mixed("float16"),
}
