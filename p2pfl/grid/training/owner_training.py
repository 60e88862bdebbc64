"""Runs one data owner's part of an approved training, from loading the private data to saving the joint model."""

import asyncio
from collections.abc import Callable
from threading import Event as Flag

import msgspec
import torch
from safetensors.torch import load

from p2pfl.data.examples import Examples
from p2pfl.data.tables.declarations.specification import decode_table_preprocessing
from p2pfl.errors import FolderInUse, P2pflError, RecipeError, TopologyError
from p2pfl.events import Finished, Listening, RoundFinished, RunEvent, Started
from p2pfl.graphs import named
from p2pfl.grid.child.commands import CommandListener, make_command_handler
from p2pfl.grid.child.jobs import TrainJob
from p2pfl.grid.policy.approval import ApprovedRun
from p2pfl.grid.policy.proposal import Proposal
from p2pfl.grid.policy.queue import RequestQueue, TrainingRequest
from p2pfl.grid.training.approved_dataset import get_approved_dataset
from p2pfl.grid.training.contributions import AveragingCounter, uses_pairwise_averaging
from p2pfl.grid.training.owner_loop import CheckedTraining, run_settings
from p2pfl.grid.training.table_preprocessing import check_proposal_units, load_proposal_data
from p2pfl.grid.training.training_records import DIVERGED, TrainingRecord, read_training
from p2pfl.learning.learner import Evaluation
from p2pfl.learning.training.converged import train_alone
from p2pfl.learning.training.torch_learner import TorchLearner
from p2pfl.live.peer import Peer
from p2pfl.recipe.from_settings import RequestedSettings, build_network_recipe
from p2pfl.recipe.recipe import NetworkRecipe
from p2pfl.runtime.processes import nice
from p2pfl.storage.run_layout import CHECKPOINTS_DIR
from p2pfl.trust.identity import Identity

_LOW_PRIORITY = 10
_MAX_OUTPUT_GROWTH = 100.0  # relative to the initial model, whose outputs count as at least 1
_SEED_SETTINGS = ("seed", "data_seed", "topology_seed")  # a secure run builds its learner with a secret seed


async def run_approved_training(job: TrainJob, emit: Callable[[RunEvent], None], listen: CommandListener) -> None:
    """Run an approved training until all rounds finish, the approval ends, or the node sends `stop`.

    A stopped run can be resumed.

    Args:
        emit: Callback that receives the events of the run.
        listen: Function that starts reading the node's commands and passes them to a callback.

    Raises:
        Denied: If the data has changed since it was published.
        UsageError: If the weights or the request have changed since the approval, or the dataset was replaced.
        NetworkError: If this machine or the network failed.
    """
    queue = RequestQueue()
    request = queue.get(job.request)
    published = get_approved_dataset(request)
    data = load_proposal_data(request.proposal, published)
    weights = load(queue.weights_path(request.id).read_bytes())
    identity = Identity(job.secret)
    checked = CheckedTraining(request.proposal, weights, data, seat=identity.peer)
    approved = ApprovedRun(queue, request.id, request.proposal, request.proposer, len(data.train))
    progress = _ProgressRecorder(request, len(data.test))
    stopped = Flag()
    is_resumed = any((progress.training.folder / CHECKPOINTS_DIR).glob("*"))
    if not is_resumed and build_network_recipe(request.proposal.recipe).privacy is None:
        check_proposal_units(request.proposal, data, published.name)

    def sink(event: RunEvent) -> None:
        emit(event)
        progress.handle_event(event)
        if isinstance(event, Listening):  # the peer can now accept commands
            listen(make_command_handler(peer, stopped.set))

    peer = Peer(
        job.name,
        lambda recipe: checked.build_learner(check_recipe_approved(recipe, request), approved.prepare_release),
        key=job.key,
        identity=identity,
        seat=identity.peer,
        interface=job.interface,
        forward=False,  # the node forwards, if its owner allows that
        out=progress.training.folder,
        resume=is_resumed,
        sinks=(sink,),
        facts=lambda: msgspec.structs.replace(data.model_metadata(), data=""),  # keep the owner's data path private
        dataset=request.data,
        gate=approved,
        only=frozenset(request.proposal.owners),
    )
    peer.replace_requests(RequestedSettings.from_recipe(run_settings(request.proposal, request.asked.graph)))
    peer.use_plain_defaults()

    try:
        result = await peer.run()
    except FolderInUse:
        raise  # the process of a killed node is still saving; the run can be resumed afterward
    except P2pflError as error:
        progress.finish("failed", str(error))
        raise

    # After the last round, disclose the test scores and train a local-only baseline for comparison.
    recipe = build_network_recipe(request.proposal.recipe)
    is_complete = result.round >= progress.training.rounds
    if is_complete and result.model is not None and _has_diverged(result.model, checked, recipe.batch_size):
        progress.finish("failed", DIVERGED)
        if result.file is not None:
            result.file.unlink(missing_ok=True)
    elif is_complete:
        if scores := result.outcome.scores:  # there are none if a resumed run had no round left
            progress.update(metrics=progress.training.metrics | {name: each.mean for name, each in scores.items()})
        if result.model is not None and len(data.test):
            outputs = _test_outputs(result.model, data.test, recipe.batch_size)
            is_table = bool(published.schema.columns)
            target_std = decode_table_preprocessing(data.preparation).target_std if is_table else None
            disclosed = approved.disclose_scores(result.round - 1, outputs, data.test.targets, target_std)
            progress.update(told=disclosed)
        progress.finish("done", result.not_saved)
        nice(_LOW_PRIORITY)  # no other owner waits for the local-only baseline
        baseline_metrics = await asyncio.to_thread(_train_local_baseline, checked, recipe, stopped)
        progress.update(alone=baseline_metrics)
    elif not stopped.is_set():
        progress.finish("failed", approved.last_refusal or "the training ended before all rounds were finished")


def _has_diverged(model: torch.nn.Module, checked: CheckedTraining, batch_size: int) -> bool:
    """Return whether a model's outputs have exploded. The proposer learns this, so the inputs are made up."""
    data = checked.data
    if data.task == "regression" and data.preparation.get("kind") != "table":  # its targets may have any size
        return False
    inputs = torch.rand(batch_size, *data.input_shape, generator=torch.Generator().manual_seed(0))
    samples = Examples(inputs, torch.zeros(batch_size, 1))
    trained = float(_test_outputs(model, samples, batch_size).abs().mean())
    untrained = float(_test_outputs(checked.build_initial_model(), samples, batch_size).abs().mean())
    return trained > _MAX_OUTPUT_GROWTH * max(untrained, 1.0)


def _test_outputs(model: torch.nn.Module, samples: Examples, batch_size: int) -> torch.Tensor:
    """Return a model's outputs. The memory use of its graph was checked for this batch size."""
    parameter = next(model.eval().parameters())
    with torch.no_grad():
        batches = torch.split(torch.arange(len(samples)), batch_size)
        return torch.cat([model(samples.batch(batch)[0].to(parameter)).cpu() for batch in batches])


def check_recipe_approved(recipe: NetworkRecipe, request: TrainingRequest) -> NetworkRecipe:
    """Return the network's recipe after checking that no other peer changed a setting from its approved value.

    Raises:
        RecipeError: If a setting differs from the approved value.
    """
    for name, approved in run_settings(request.proposal, request.asked.graph).items():
        is_drawn_locally = recipe.secure and name in _SEED_SETTINGS
        if not is_drawn_locally and getattr(recipe, name) != approved:
            raise RecipeError(
                f"the network uses {name} = {getattr(recipe, name)}, which differs from the value that the owner "
                "approved",
                setting=name,
            )
    return recipe


class _ProgressRecorder:
    """A recorder that saves the progress of an owner's training run to disk as events arrive."""

    def __init__(self, request: TrainingRequest, test_samples: int) -> None:
        rounds = request.asked.rounds
        previous = read_training(request.id)
        self.training = previous or TrainingRecord(
            request=request.id, state="running", rounds=rounds, tested=test_samples
        )
        averaged = self.training.averaged if self.training.round else {}
        self._counter = AveragingCounter(averaged, is_static=_has_static_neighbors(request.proposal))
        self.update(state="running", why="", averaged=self._counter.averaged)

    def update(self, **fields: object) -> None:
        self.training = msgspec.structs.replace(self.training, **fields)
        self.training.save()

    def finish(self, state: str, why: str = "") -> None:
        self.update(state=state, why=why)

    def handle_event(self, event: RunEvent) -> None:
        self._counter.handle_event(event)
        match event:
            case Finished():
                self.update(averaged=self._counter.averaged)
            case Started(members=members):
                self.update(members=members)
            case RoundFinished(round=round, test_loss=loss, test_accuracy=accuracy, metrics=metrics):
                test_metrics = _metrics_dict(Evaluation(loss, accuracy, metrics))
                self.update(round=round + 1, metrics=test_metrics, averaged=self._counter.averaged)


def _has_static_neighbors(proposal: Proposal) -> bool:
    """Return whether a proposal's topology gives each owner the same neighbors in every round.

    This assumes that the set of members does not change.
    """
    topology = str(proposal.settings.get("topology", "ring"))
    # A proposal must not trigger the owner's custom code.
    if uses_pairwise_averaging(proposal.settings) or named.is_custom(topology):
        return False
    try:
        return named.schedule(topology, len(proposal.owners)).static
    except TopologyError:  # the topology does not exist for this number of owners
        return False


def _train_local_baseline(checked: CheckedTraining, recipe: NetworkRecipe, stopped: Flag) -> dict[str, float]:
    """Train a baseline on this owner's data only, and return its test metrics, or {} if training was stopped."""
    learner: TorchLearner = checked.build_local_learner(recipe)
    train_alone(learner, recipe, recipe.rounds, stopped.is_set)
    return {} if stopped.is_set() else _metrics_dict(learner.evaluate())


def _metrics_dict(evaluation: Evaluation) -> dict[str, float]:
    """Return the test loss, accuracy and other metrics of an evaluation as a dict, excluding epsilon."""
    values = {**evaluation.metrics, "loss": evaluation.loss, "accuracy": evaluation.accuracy}
    return {name: value for name, value in values.items() if value is not None and name != "epsilon"}
