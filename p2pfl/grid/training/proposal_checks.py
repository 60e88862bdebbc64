"""Validates the model graph, weights and settings of a received training proposal before the owner is asked."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime

import msgspec
import torch
from safetensors import SafetensorError
from safetensors.torch import load

from p2pfl.budget.row_hashes import store_row_hashes
from p2pfl.data.examples import Data, Examples, Task
from p2pfl.errors import Denied, MissingExtra, ModelError, ProtocolError, UsageError
from p2pfl.grid.catalog.published_datasets import PublishedDataset, get_published_dataset
from p2pfl.grid.catalog.schemas import Schema
from p2pfl.grid.child.jobs import CheckProposalJob
from p2pfl.grid.policy.checks import LoopSettings
from p2pfl.grid.policy.policy import parse_policy
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.policy.review import review_proposal
from p2pfl.grid.policy.terms import GraphSummary
from p2pfl.grid.training.common_schema import effective_schema, schema_digest
from p2pfl.grid.training.initial_weights import are_untrained
from p2pfl.grid.training.losses_and_optimizers import LOSSES, get_loss, parse_optimizer_options
from p2pfl.grid.training.owner_loop import CheckedTraining, run_settings
from p2pfl.grid.training.table_preprocessing import proposal_preprocessing
from p2pfl.live.driver.learner_setup import LearnerSetup
from p2pfl.recipe.from_settings import build_network_recipe, received_settings_error
from p2pfl.safe_graph.cost import check_cost, estimate_cost
from p2pfl.safe_graph.graph import SafeGraph
from p2pfl.safe_graph.memorization import memorization_warnings
from p2pfl.safe_graph.module import validate_and_copy_weights
from p2pfl.safe_graph.shapes.tensor_specs import TensorSpec
from p2pfl.specs import parse
from p2pfl.vectors.layout import Vector

_ADAM_WARNING = (
    "Adam moves each parameter by the full learning rate even if a sample's gradient is tiny, so gradient clipping "
    "gives no protection: a single round can reveal the outlines of samples. Ask the scientist to use differential "
    "privacy (an epsilon), secure aggregation or the sgd optimizer."
)


def check_proposal(job: CheckProposalJob, queue: RequestQueue, now: datetime) -> TrainingRequest:
    """Validate a training proposal, apply the dataset's policy to it, and add it to the request queue.

    Raises:
        ProtocolError: If the proposal is invalid.
        Denied: If the data has changed since it was published.
        UsageError: If the dataset does not exist or the owner's files cannot be read.
    """
    proposal, published = job.proposal, get_published_dataset(job.dataset)
    if changed := published.change_warning():
        raise Denied("data changed", changed)
    if published.schema.columns and not published.schema.target:
        raise Denied("not allowed", "the table has no target, so it allows only statistics and fits")
    model_summary = inspect_proposal(proposal, published)
    if _has_noise(proposal):
        published = published.without_detected_rules()
    graph, schema = SafeGraph.of_json(proposal.graph), effective_schema(proposal, published.schema)
    weights = parse_weights(job.weights, graph)
    _check_learner(proposal, weights, schema, published.samples)
    seed = build_network_recipe(proposal.recipe).seed
    is_fresh = proposal.loss in LOSSES and are_untrained(
        job.weights, graph, schema, seed
    )  # a loss can hold weights too
    model_summary = replace(model_summary, has_fresh_weights=is_fresh)
    store_row_hashes(published.ledger_name, spends=_has_noise(proposal))  # other files may share its budget
    request = review_proposal(
        proposal,
        job.proposer,
        policy=parse_policy(published.policy, str(published.policy_path)),
        facts=model_summary,
        dataset=published.name,
        data=published.ledger_name,
        samples=published.samples,
        now=now,
        proposer_name=job.proposer_name,
        owner_id=job.owner,
    )
    return queue.put(msgspec.structs.replace(request, schema=schema_digest(published.schema)), job.weights)


def inspect_proposal(proposal: Proposal, published: PublishedDataset) -> GraphSummary:
    """Validate a proposal's settings and model against a dataset, and summarize the model for the owner.

    Raises:
        ProtocolError: If the proposal is invalid.
    """
    if problem := received_settings_error(proposal.recipe):
        raise ProtocolError("impossible settings", problem)
    try:
        parse_optimizer_options(proposal.optimizer)
    except UsageError as error:
        raise ProtocolError("impossible settings", str(error)) from error

    # Check that the model fits the dataset.
    graph = SafeGraph.of_json(proposal.graph)
    schema = effective_schema(proposal, published.schema)
    proposal_preprocessing(proposal, published.schema)  # called only for the errors that it raises
    batch = build_network_recipe(proposal.recipe).batch_size
    cost = check_cost(graph, schema.shape, batch)
    if schema.labels and (len(cost.output_shape) != 2 or cost.output_shape[1] < schema.outputs):
        # Some classes would have no output. The run would fail on them, which would reveal that such samples exist.
        message = (
            f"the model's output has shape {list(cost.output_shape[1:])} per sample, but the dataset has "
            f"{schema.outputs} classes"
        )
        raise ProtocolError("shapes do not fit", message)

    # The loss is either a graph in JSON or the name of a built-in loss.
    if proposal.loss.startswith("{"):
        targets = TensorSpec((batch,), "int64") if schema.labels else TensorSpec((batch, schema.outputs), "float32")
        estimate_cost(SafeGraph.of_json(proposal.loss.encode()), (TensorSpec(cost.output_shape, "float32"), targets))
    elif proposal.loss not in LOSSES:
        raise ProtocolError(
            "impossible settings", f"unknown loss {proposal.loss!r} (supported losses: {', '.join(LOSSES)})"
        )
    else:
        _check_named_loss(proposal.loss, cost.output_shape, schema)

    warnings = memorization_warnings(graph, schema.shape)
    if parse(proposal.optimizer).name == "adam":
        warnings.append(_ADAM_WARNING)
    return GraphSummary(
        digest=graph.digest,
        operations=graph.operations,
        shapes={name: weight.shape for name, weight in graph.parameters.items()},
        warnings=tuple(warnings),
    )


def _has_noise(proposal: Proposal) -> bool:
    return build_network_recipe(proposal.recipe).privacy is not None


def _placeholder_examples(schema: Schema, count: int) -> Examples:
    """Return samples that have the shapes of a dataset, and contain nothing private."""
    targets = torch.arange(count) % schema.outputs if schema.labels else torch.zeros(count, schema.outputs)
    return Examples(torch.zeros(count, *schema.shape), targets)


def _check_named_loss(name: str, output_shape: Sequence[int], schema: Schema) -> None:
    """Raise `ProtocolError` if a built-in loss cannot compare a model's outputs with a dataset's targets."""
    targets = _placeholder_examples(schema, output_shape[0]).targets
    try:
        get_loss(name)(torch.zeros(*output_shape), targets)
    except RuntimeError, ValueError, IndexError:  # PyTorch raises these for mismatched shapes
        kind = f"{schema.outputs} classes" if schema.labels else "a numeric target"
        message = f"loss {name} does not fit outputs of shape {list(output_shape[1:])} and a dataset with {kind}"
        raise ProtocolError("shapes do not fit", message) from None


def _check_learner(proposal: Proposal, weights: Mapping[str, torch.Tensor], schema: Schema, samples: int) -> None:
    """Build the learner as the run will, and raise `ProtocolError` if the run would reject the model or a setting.

    The learner gets placeholder samples, so that an error tells the proposer nothing about the data.
    """
    batch = build_network_recipe(proposal.recipe).batch_size
    examples = _placeholder_examples(schema, max(1, min(samples, batch)))
    task: Task = "classification" if schema.labels else "regression"
    data = Data("placeholder", examples, examples, task, schema.shape, schema.outputs, schema.labels, {})
    training = CheckedTraining(proposal, weights, data, seat="0")
    setup = LearnerSetup(
        lambda recipe: training.build_learner(recipe, _release_nothing), has_real_data=True, has_live_defaults=False
    )
    try:
        setup.build(run_settings(proposal, SafeGraph.of_json(proposal.graph).digest))
    except MissingExtra:
        raise  # a local problem, not an error in the proposal
    except UsageError as error:
        raise ProtocolError("impossible settings", str(error)) from error


def _release_nothing(round: int, before: Vector, after: Vector, applied: LoopSettings) -> Vector:
    return before


def parse_weights(file: bytes, graph: SafeGraph) -> Mapping[str, torch.Tensor]:
    """Decode a proposal's initial weights, raising `ProtocolError` if they do not match the model graph."""
    try:
        return validate_and_copy_weights(graph, load(file))
    except (SafetensorError, ModelError, ValueError, KeyError) as error:
        raise ProtocolError("wrong payload", str(error)[:300]) from error
