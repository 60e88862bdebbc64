"""Resolves a recipe into a simulation problem: dataset, partitions, test set, model and topologies."""

import copy
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import nn

from p2pfl.averaging.compatibility import topology_incompatibility
from p2pfl.averaging.shares.shared_tensors import select_shared_tensors
from p2pfl.data import partition
from p2pfl.data.clients.forms import ClientData
from p2pfl.data.clients.keys import group_by_client, read_client_ids
from p2pfl.data.examples import Data, Examples, is_sequences
from p2pfl.data.from_python import check_independent_rows, loaded_paths, to_zero_based_classes, with_stream_length
from p2pfl.data.lazy_examples import LazyExamples, batch_size_note
from p2pfl.data.sources import quadratic
from p2pfl.data.sources.quadratic_objective import Objective
from p2pfl.errors import DataError, ModelError, RecipeError, TopologyError, UnsharedStatistics, UsageError
from p2pfl.graphs.schedule import Schedule
from p2pfl.graphs.weighting import apply_mixing_method
from p2pfl.learning.devices import (
    choose_device_for_dtype,
    explain_device_errors,
    find_device,
    is_device_mismatch,
    is_gpu,
    widest_float_dtype,
)
from p2pfl.learning.learner import DatasetLike, Loss
from p2pfl.learning.models.named import Builder, adapt_model_spec, build_model, data_profile
from p2pfl.learning.modules import (
    cast_module,
    check_is_model,
    check_own_training,
    copy_module,
    lazy_tensor_names,
    module_device,
    module_on_cpu,
)
from p2pfl.learning.step.dry_run import DryRun, try_first_batch
from p2pfl.learning.step.loss import BatchLoss, FixedDeviceLoss, InputConversion, check_mixed_precision
from p2pfl.learning.step.model_data import initialize_lazy_layers, select_examples, with_input_form
from p2pfl.learning.training.converged import validation_fraction
from p2pfl.learning.training.default_lr import limit_default_lr, table_shape
from p2pfl.migrations.table_reading import (
    CURRENT_READING,
    ReadingVersion,
)
from p2pfl.optimization.losses import NamedLoss, loss_for_model, named_loss
from p2pfl.printable import format_names, pluralize
from p2pfl.recipe.auto import is_auto, private_table_defaults
from p2pfl.recipe.from_settings import DP_SGD_DEFAULTS, build_run_recipe, recipe_to_settings, resolve_auto
from p2pfl.recipe.recipe import Recipe, RecipeWithDefaultClip, RecipeWithDefaultLr, may_average_statistics
from p2pfl.recipe.size_limits import check_simulation_size
from p2pfl.recipe.topology_files import TopologyLike, load_schedule, load_topology
from p2pfl.recipe.user_code.fresh_state import StateMark
from p2pfl.seeds import derive_seed
from p2pfl.simulation.setup.baseline_checks import check_baseline
from p2pfl.simulation.setup.clients import resolve_clients
from p2pfl.simulation.setup.data_split import (
    client_key,
    describe_column_split,
    has_split_classes,
    is_quadratic,
    split_among_peers,
    without_validation,
)
from p2pfl.simulation.setup.dataset import resolve_data
from p2pfl.simulation.setup.pooled import pool_peers
from p2pfl.simulation.setup.problem import OWN, Problem
from p2pfl.simulation.setup.round_topologies import check_rounds_can_differ
from p2pfl.simulation.setup.topology import topology_spec, unweighted_schedule
from p2pfl.specs import is_function_reference
from p2pfl.specs.matching import respell
from p2pfl.torch_fallbacks import is_batch_norm
from p2pfl.vectors.layout import ModelLayout


@explain_device_errors()
def resolve(
    recipe: Recipe,
    *,
    model: nn.Module | Builder | None = None,
    train: DatasetLike | None = None,
    test: DatasetLike | None = None,
    loss: Loss | None = None,
    topology: TopologyLike | None = None,
    clients: Any = None,
    reading_version: int = CURRENT_READING.value,
) -> Problem:
    """Load and partition the recipe's dataset, and build the `Problem` that a simulation engine runs.

    With a random or label-based split, peer i gets the same samples as a live peer started with `--part i+1/peers`.

    Args:
        recipe: The training settings.
        model: A replacement for the recipe's model. It is either a module, whose weights all peers start from, or a
            function that builds one, called as function(input_shape, outputs) or without arguments.
        train: Training samples that replace the recipe's dataset, in any form that `Peer` accepts.
        test: The test samples that go with `train`. Without them, models are not evaluated.
        loss: A function that maps (outputs, targets) to a mean loss. It replaces the default loss for the targets.
        topology: A custom topology that replaces the recipe's topology.
        clients: The clients as a Python object other than a function. See `simulate`.
        reading_version: The rules for reading and splitting a table, which a resumed run keeps.

    Raises:
        RecipeError: Settings conflict, or the algorithm does not support the topology.
        DataError, ModelError, TopologyError: The dataset, model or topology is invalid.
    """
    reading_version = ReadingVersion(min(reading_version, recipe.reading_version))
    has_clients = clients is not None or bool(recipe.clients)
    _check_arguments(recipe, model, train, test, has_clients=has_clients)
    if recipe.privacy is not None and recipe.privacy.unit != "peer":
        check_independent_rows(train, *_client_samples(clients))
    loss = _resolve_loss(recipe, loss)
    custom_schedule = None if topology is None else load_schedule(topology)

    # Load the data, and divide it among the peers.
    if has_clients:
        recipe, divided = resolve_clients(recipe, clients, train, test, reading_version=reading_version)
        recipe, data = _complete_from_data(recipe, divided.data, divided.parts, has_model=model is not None)
    else:
        recipe, data = resolve_data(
            recipe, train, test, has_module=isinstance(model, nn.Module), reading_version=reading_version
        )
        recipe, data = _complete_from_data(recipe, data, has_model=model is not None)
        recipe, divided = split_dataset(recipe, data, custom_schedule or recipe.topology, reading_version)
        data = divided.data
    names = divided.names
    parts, validation_indices = without_validation(recipe, replace(divided, data=data))
    validation_parts = tuple(map(np.setdiff1d, divided.parts, parts, strict=False)) if recipe.validation else ()

    # Build the topology and its mixing weights.
    graph = unweighted_schedule(recipe, data, parts, names, custom_schedule)
    schedule = apply_mixing_method(graph, recipe.mixing)
    recipe = msgspec.structs.replace(recipe, topology=topology_spec(recipe, graph, is_given=topology is not None))
    check_baseline(recipe)
    check_rounds_can_differ(recipe)
    _check_topology(recipe, schedule)

    # Build the model, and check it on the samples that each peer trains on.
    is_pooled = recipe.algorithm == "pooled"
    trained_parts = (partition.union_of_partitions(parts),) if is_pooled else parts
    parts_by_name = dict(zip(names, trained_parts, strict=False))
    recipe, data, fitted = _fit_model_to_data(recipe, data, model, loss, parts_by_name, reading_version)
    loss = fitted.loss
    data, own_tests = _separate_own_tests(replace(divided, data=data))
    objective = _exact_objective(recipe, data, trained_parts) if loss is None else None

    problem = Problem(
        recipe=recipe,
        data=data,
        parts=parts,
        test=_select_test_set(recipe, data),
        schedule=schedule,
        build=fitted.build,
        loss=loss or quadratic.loss_for_dataset(recipe.data) or loss_for_model(recipe.model),
        names=names,
        optimum=None if objective is None else objective.lowest,
        of_object=fitted.of_object,
        objective=objective if model is None else None,
        validation=None if validation_indices is None else data.train.subset(torch.from_numpy(validation_indices)),
        validation_parts=validation_parts,
        reading_version=reading_version,
        own_tests=own_tests,
        files=divided.files,
        source_paths=loaded_paths(train) | divided.source_paths,
        model_device=fitted.device,
    )
    return pool_peers(problem) if is_pooled else problem


def _client_samples(clients: Any) -> list[object]:
    """Return what each client was given for training, if the clients are listed."""
    listed = [*clients.values()] if isinstance(clients, Mapping) else clients
    if not isinstance(listed, list | tuple):
        return []
    return [client[0] if isinstance(client, tuple) and client else client for client in listed]


class _FittedModel(NamedTuple):
    """A model and a loss that have been tried on the data. See `Problem` for the fields."""

    build: Callable[[], nn.Module]
    loss: Loss | None
    of_object: bool
    device: str


def _fit_model_to_data(
    recipe: Recipe,
    data: Data,
    model: nn.Module | Builder | None,
    loss: Loss | None,
    trained_parts: Mapping[str, partition.Indices],
    reading_version: ReadingVersion,
) -> tuple[Recipe, Data, _FittedModel]:
    """Build the model, check it on a trial batch, and return the recipe and the data in the form that it needs.

    Args:
        trained_parts: The indices of each peer's training samples, by the peer's name.
    """
    recipe = _with_resolved_model(recipe, data, model)
    is_custom = model is not None or loss is not None or is_function_reference(recipe.model)
    build, model_device = _make_model_builder(recipe, data, model)
    # The code of a model that is on a GPU may only run there.
    device = choose_device_for_dtype(recipe.device, recipe.dtype) if is_gpu(model_device) else model_device
    loss = _loss_for_any_device(loss, build, data.train, model_device)
    data = _select_data(data, build().to(device) if is_custom else None, loss, recipe.batch_size)

    module = build()
    if lazy_tensor_names(module):  # lazy layers get their shapes from a first batch
        build = partial(_build_initialized, build, data.train, recipe.seed)
        module = build()
    recipe, layout = _with_layout(recipe, module)  # fail early if the model cannot be built or averaged
    check_mixed_precision(recipe.mixed_precision, layout.torch_dtype)
    of_object = isinstance(data.train, LazyExamples) or is_sequences(data.train.targets)

    if is_custom:  # only a dry run shows what the user's model and loss need
        if reading_version.applies_corrections:
            check_own_training(module, loss)
        step = BatchLoss(module.to(device), loss, recipe.mixed_precision)
        data, dry_run = _adapt_data_to_model(recipe, data, step)
        _check_single_samples(recipe, data, step, trained_parts)
        _check_loss_parameters(model, dry_run.loss_parameters)
        if step.conversion is not None:
            build = partial(_build_with_conversion, build, step.conversion)
        of_object = of_object or not dry_run.maps_tensor_to_tensor
        if layout.frozen and dry_run.modifies_frozen:
            recipe = msgspec.structs.replace(recipe, share="*")
            layout = layout.whole or layout

    select_shared_tensors(layout, recipe.share, recipe.buffers)  # fail early if these settings do not fit the model
    return recipe, data, _FittedModel(build, loss, of_object, str(model_device))


def _check_topology(recipe: Recipe, schedule: Schedule) -> None:
    if recipe.averages_models and (incompatibility := topology_incompatibility(recipe.method, schedule)):
        raise RecipeError(incompatibility)


def _with_layout(recipe: Recipe, module: nn.Module) -> tuple[Recipe, ModelLayout]:
    """Return the recipe, which now averages the module's running statistics if it may, and the module's layout."""
    try:
        return recipe, recipe.model_layout(module)
    except UnsharedStatistics:
        if not may_average_statistics(recipe):
            raise
    recipe = msgspec.structs.replace(recipe, buffers="mix")
    return recipe, recipe.model_layout(module)


def _check_loss_parameters(model: nn.Module | Builder | None, used: Collection[int]) -> None:
    """Refuse a loss that uses parameters of the user's module. `used` has the `id` of each one that the loss uses."""
    if isinstance(model, nn.Module) and any(id(parameter) in used for parameter in model.parameters()):
        raise ModelError(
            "the loss function uses the parameters of the module that was passed, but simulated peers train copies "
            "of it. Compute that term in forward(), and return it with the outputs."
        )


def split_dataset(
    recipe: Recipe, data: Data, topology: Schedule | str, reading_version: ReadingVersion
) -> tuple[Recipe, ClientData]:
    """Divide a dataset by the recipe's split.

    If the split is by a column whose values are the names of the topology's nodes, each value becomes a named client.
    """
    fill_notes: list[str] = []
    parts = split_among_peers(recipe, data, reading_version, fill_notes)
    data = replace(data, notes=(*data.notes, *fill_notes))
    key = client_key(recipe)
    if key and reading_version.excludes_client_column and not recipe.samples:
        with suppress(TopologyError, DataError):  # reported later if it matters
            labels = load_topology(topology, recipe.peers).labels
            sites = group_by_client(data, read_client_ids(data, recipe.data, key))
            if {*respell(labels, sites.names)} == {*sites.names}:
                return msgspec.structs.replace(recipe, clients=key, split="auto"), sites
    if note := describe_column_split(recipe, data, parts):
        data = replace(data, notes=(note, *data.notes))
    return recipe, ClientData(data, tuple(map(str, range(len(parts)))), parts, is_filled=bool(fill_notes))


def _separate_own_tests(clients: ClientData) -> tuple[Data, dict[str, Examples]]:
    """Return the dataset with only the common test set, and the test samples of each client that has its own."""
    data, parts = clients.data, zip(clients.names, clients.test_parts, strict=False)
    own_tests = {name: data.test.subset(torch.from_numpy(part)) for name, part in parts if len(part)}
    if clients.common_test is not None:
        data = replace(data, test=data.test.subset(torch.from_numpy(clients.common_test)))
    return data, own_tests


def _check_arguments(
    recipe: Recipe, model: object, train: DatasetLike | None, test: DatasetLike | None, *, has_clients: bool
) -> None:
    """Reject the mistakes that can be found without loading the data."""
    if recipe.rounds < 1 and not recipe.duration_s:
        raise RecipeError(
            "rounds = 0 means training until stopped, which simulations do not support. Set rounds to at least 1."
        )
    if test is not None and train is None and not has_clients:
        raise RecipeError("test= was passed without train=. Pass both, or select a dataset by name with data=.")
    if model is not None:
        check_is_model(model)
    elif recipe.model == OWN and (train is not None or has_clients):
        raise RecipeError(
            "the recipe's model was passed as a Python object, which a recipe cannot store. Pass it again with model=."
        )
    replaced = {"model": model is not None, "data": train is not None}
    check_simulation_size(
        {key: value for key, value in msgspec.structs.asdict(recipe).items() if not replaced.get(key)}
    )


def _complete_from_data(
    recipe: Recipe, data: Data, clients: Sequence[partition.Indices] = (), *, has_model: bool
) -> tuple[Recipe, Data]:
    """Choose the settings that depend on the data, and fit a stream or DataLoader to the resulting batch size."""
    has_default_lr = isinstance(recipe, RecipeWithDefaultLr)
    if is_auto(recipe.model):
        profile = None if has_model else data_profile(data)
        if profile is not None and profile.kind == "table" and clients:
            profile = replace(profile, has_split_classes=has_split_classes(data, clients))
        settings = resolve_auto(recipe_to_settings(recipe), profile, recipe.peers)
        is_encoded = bool(data.train.origin) and data.preparation.get("kind") in ("table", "text")
        settings |= {"exact_average": recipe.exact_average} if recipe.participation < 1 else {}  # it needs all peers
        is_encoded &= not recipe.privacy
        settings |= {"auto_encoding": is_encoded, "encoding_version": data.encoding_version if is_encoded else 0}
        recipe = build_run_recipe(settings)
        has_default_lr = "lr" not in settings
    elif isinstance(recipe, RecipeWithDefaultClip) and data.train.origin and data.preparation.get("kind") == "table":
        stated = {name: value for name, value in msgspec.structs.asdict(recipe).items() if name not in ("clip", "lr")}
        recipe = msgspec.structs.replace(recipe, **private_table_defaults(stated, data_profile(data)))
    if has_default_lr:
        lr = limit_default_lr(recipe, table_shape(data))
        recipe = msgspec.structs.replace(Recipe(**msgspec.structs.asdict(recipe)), lr=lr)
    recipe = msgspec.structs.replace(recipe, validation=validation_fraction(data.train, recipe.validation, recipe))
    data = replace(data, train=with_stream_length(data.train, recipe.peers * recipe.steps * recipe.batch_size))
    if loader_note := batch_size_note(data.train, recipe.batch_size):
        data = replace(data, notes=(*data.notes, loader_note))
    return recipe, data


def _exact_objective(recipe: Recipe, data: Data, parts: Sequence[partition.Indices]) -> Objective | None:
    """Return the training objective of quadratic data in closed form, or None if the run does not minimize one."""
    # The test loss is a mean over samples. If peers with different partition sizes are weighted equally, the training
    # objective has a different minimum than the test loss.
    weights_match_samples = recipe.weighting == "examples" or len({len(part) for part in parts}) == 1
    if not (is_quadratic(recipe) and weights_match_samples):
        return None
    return quadratic.exact_objective(data, partition.union_of_partitions(parts))


def _resolve_loss(recipe: Recipe, loss: Loss | None) -> Loss | None:
    """Return the loss that the user selected by name or passed as a function, or None to use the default."""
    named = named_loss(recipe.loss)
    if named is not None and loss is not None:
        raise RecipeError(
            f"the recipe sets loss = {recipe.loss}, but a loss function was also passed. Specify only one of them."
        )
    if named is not None and quadratic.loss_for_dataset(recipe.data) is not None:
        raise RecipeError(
            f"the recipe sets loss = {recipe.loss}, but the dataset {recipe.data} defines its own loss. Remove the "
            "loss setting."
        )
    return named or loss


def _loss_for_any_device(
    loss: Loss | None, build: Callable[[], nn.Module], examples: Examples, model_device: torch.device
) -> Loss | None:
    """Return a loss that accepts outputs on the CPU, even if it refers to GPU tensors such as class weights."""
    gpu = model_device if is_gpu(model_device) else torch.device(find_device("auto"))
    if isinstance(loss, nn.Module) and not any(parameter.requires_grad for parameter in loss.parameters()):
        loss = module_on_cpu(loss)
    if loss is None or isinstance(loss, NamedLoss) or not is_gpu(gpu):
        return loss
    for form in filter(None, (examples, examples.given)):
        try:
            try_first_batch(BatchLoss(build(), loss), form, None, batch_size=2, buffers="mix")
        except UsageError as error:  # the full trial reports any other error
            if is_device_mismatch(error):
                return FixedDeviceLoss(loss, gpu)
    return loss


def _select_data(data: Data, module: nn.Module | None, loss: Loss | None, batch_size: int) -> Data:
    """Decide once for all peers whether a custom module gets the converted samples or those that the user gave."""
    selected: Any = [data.train, data.test]
    if module is not None:
        selected = select_examples(module, loss, selected, batch_size)
        data = with_input_form(data, selected[0])
    parts = [copy.copy(part) for part in selected]
    for part in parts:
        part.given = None
    if isinstance(parts[0], LazyExamples) and not isinstance(data.train, LazyExamples):
        parts[0].is_fixed = True
    return replace(data, train=parts[0], test=parts[1])


def _adapt_data_to_model(recipe: Recipe, data: Data, step: BatchLoss) -> tuple[Data, DryRun]:
    """Check that a custom model or loss works on one batch, and adapt the data if necessary.

    Returns:
        The dataset, with 1-based class labels shifted to start at 0 if the model requires it, and the findings.

    Raises:
        ModelError, DataError: The model or loss is incompatible with the data. The message states the expected shape.
    """

    def attempt(data: Data) -> tuple[Data, DryRun]:
        test = data.test if len(data.test) else None
        return data, try_first_batch(step, data.train, test, recipe.batch_size, buffers=recipe.buffers)

    try:
        return attempt(data)
    except DataError as error:
        zero_based = to_zero_based_classes(data)
        if zero_based is None:
            raise
        try:
            return attempt(zero_based)
        except DataError:
            raise error from None


def _check_single_samples(recipe: Recipe, data: Data, step: BatchLoss, parts: Mapping[str, partition.Indices]) -> None:
    """Raise `DataError` if a peer has only one sample, and the model's BatchNorm layers cannot train on it."""
    names = [name for name, part in parts.items() if len(part) == 1]
    has_batch_norm = any(is_batch_norm(layer) for layer in step.model.modules())
    if not names or not has_batch_norm:
        return
    sample = data.train.subset(torch.from_numpy(parts[names[0]]))
    try:  # one image is enough if it has several pixels
        try_first_batch(step, sample, None, recipe.batch_size, buffers=recipe.buffers)
    except ModelError as error:
        raise DataError(
            f"the model's BatchNorm layers cannot train on one sample, which is all that these peers have: "
            f"{format_names(names)}. Give every peer at least 2 training samples, or use GroupNorm or LayerNorm."
        ) from error


def _build_initialized(build: Callable[[], nn.Module], examples: Examples, seed: int) -> nn.Module:
    return initialize_lazy_layers(build(), examples, seed)


def _build_with_conversion(build: Callable[[], nn.Module], conversion: InputConversion) -> nn.Module:
    """Build a module with a forward pre-hook that applies `conversion` to its first input."""
    module = build()
    module.register_forward_pre_hook(lambda _, inputs: (conversion(inputs[0]), *inputs[1:]) if inputs else None)
    return module


def _with_resolved_model(recipe: Recipe, data: Data, model: nn.Module | Builder | None) -> Recipe:
    if model is not None:
        return msgspec.structs.replace(recipe, model=OWN)
    if not is_quadratic(recipe):
        return msgspec.structs.replace(recipe, model=adapt_model_spec(data, recipe.model))
    if recipe.model not in ("mlp", DP_SGD_DEFAULTS["model"], "point"):  # the default models
        raise RecipeError(
            f"quadratic data has no input features, so it cannot be used with model {recipe.model!r}. Remove the "
            "model setting."
        )
    return msgspec.structs.replace(recipe, model="point")


def _make_model_builder(
    recipe: Recipe, data: Data, model: nn.Module | Builder | None
) -> tuple[Callable[[], nn.Module], torch.device]:
    """Return a function that builds the model on the CPU, and the device on which the user has put the model."""
    dtype = torch.float64 if recipe.dtype == "float64" else torch.float32
    device = torch.device("cpu")
    build: Callable[[], nn.Module]
    if isinstance(model, nn.Module):
        device = module_device(model)
        build = partial(copy_module, module_on_cpu(model))
    else:
        build = partial(build_model, model or recipe.model, data.input_shape, data.outputs, recipe.seed_for("init"))
        if model is not None or is_function_reference(recipe.model):
            first = build()
            device = module_device(first)
            after_first = StateMark()
            is_reused = is_gpu(device) or not {*first.parameters()}.isdisjoint(build().parameters())  # `lambda: module`
            if is_reused or after_first.first_change():  # a function with state may build another model each time
                build = partial(copy_module, module_on_cpu(first))
    if dtype == torch.float64 != widest_float_dtype(device):
        device = torch.device("cpu")
    return partial(_build_as, build, dtype), device


def _build_as(build: Callable[[], nn.Module], dtype: torch.dtype) -> nn.Module:
    return cast_module(build(), dtype)


def _select_test_set(recipe: Recipe, data: Data) -> Examples | None:
    if not len(data.test):
        return None
    if not recipe.test_samples or is_quadratic(recipe):
        return data.test
    if recipe.test_samples > len(data.test):
        raise DataError(
            f"test_samples is {recipe.test_samples}, but {data.name} has only "
            f"{pluralize(len(data.test), 'test sample')}. Use a smaller value, or 0 for all test samples."
        )
    rng = np.random.default_rng(derive_seed(recipe.seed_for("data"), "test samples"))
    indices = np.sort(rng.choice(len(data.test), recipe.test_samples, replace=False))
    return data.test.subset(torch.from_numpy(indices))
