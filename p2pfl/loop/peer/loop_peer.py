"""Defines `gossip`, which runs a peer beside a user's own training loop."""

import socket
import weakref
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Self, SupportsFloat, cast

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from p2pfl.budget.ledger import name_of
from p2pfl.data.sources.frames import frame_as_file
from p2pfl.errors import NetworkError, UsageError
from p2pfl.events import Sink
from p2pfl.limits import OPTIONAL_QUORUM_WAIT_S
from p2pfl.live.peer import Peer
from p2pfl.live.result import Result
from p2pfl.loop.blocks import check_not_worker, completed_runs, describe_experiment, exclusive_block
from p2pfl.loop.epochs.guards import is_private
from p2pfl.loop.epochs.late_steps import LateSteps
from p2pfl.loop.epochs.preparation import EpochPreparation
from p2pfl.loop.epochs.rounds import LoopActions
from p2pfl.loop.final_scores import held_out_names, with_logged_values
from p2pfl.loop.instances import has_variable_of
from p2pfl.loop.learner import LoopLearner
from p2pfl.loop.logged_values import LoggedValues
from p2pfl.loop.optimizers import hooks
from p2pfl.loop.optimizers.watcher import OptimizerWatcher
from p2pfl.loop.output import LoopOutput
from p2pfl.loop.pace import Pace
from p2pfl.loop.peer.mean_places import MeanPlaces
from p2pfl.loop.peer.mean_values import WeightedValue
from p2pfl.loop.peer.meaning import describe_data, describe_model
from p2pfl.loop.peer.network import MemberSetup
from p2pfl.loop.peer.rank_channel import find_process_group
from p2pfl.loop.peer.ranks import create_member
from p2pfl.loop.report import report_other_weights, report_own_data, report_saved_files
from p2pfl.loop.saved_files import SavedFiles
from p2pfl.loop.settings import check_options, default_settings
from p2pfl.loop.weights import as_module, find_uncounted_statistics
from p2pfl.setting_references import LOOP
from p2pfl.specs.arguments import FLAG

DEFAULT_EVERY = 50
_UNUSED_WARNING = "the peer was never started. Put the loop into a block: `with p2pfl.gossip(…):`."
_UNRECORDED_WARNING = (
    "values that are logged after the block describe the run's final model, but the model has other weights, so they "
    "are not recorded. Log them before you train the model further or load other weights."
)


def gossip(
    model: nn.Module | Sequence[nn.Module],
    optimizer: Optimizer | None = None,
    *,
    every: int | None = None,
    name: str | None = None,
    out: Path | str | None = None,
    page: int | str | None = None,
    result_wait_s: float = 3600.0,
    **options: Any,
) -> "LoopPeer":
    """Return a context manager in which your own training loop learns together with other peers.

        with p2pfl.gossip(model, optimizer) as peer:
            loader = peer.prepare(loader)
            train(loader)

    The block waits for the other peers, and gives all of them the same weights. It averages the model in place with
    the neighbors' models, and ends with the agreed common model in `model`. Without an agreement, `model` keeps its
    own weights, and a warning is logged. The same applies after Ctrl-C during the final wait. An exception inside the
    block leaves the network at once, and does not change the model.

    Args:
        model: The module that the loop trains, or a list of modules, such as a generator and a discriminator. With
            `DistributedDataParallel`, every rank enters the block, and rank 0 is the peer.
        optimizer: The optimizer whose steps are counted. Without one, the loop calls `LoopPeer.average`.
        every: The number of optimizer steps between two averages. Defaults to 50. With `LoopPeer.prepare`, it
            defaults to a fifth of an epoch, but to at least 10 and at most 50.
        name: The name that other peers see. Defaults to the host name.
        out: The run folder, for `p2pfl analyze`. If it already holds a run, "-2", "-3" and so on is appended.
        page: The port, or "HOST:PORT", at which to serve the web page. With 0, any free port is used.
        result_wait_s: How long to wait at the end of the block for peers that are still training.
        options: Arguments of `Peer` for the network and for averaging, such as `min_peers`, `topology`, `compressor`,
            `secure`, `dataset` or `run_name`. With `share_init=True`, the run starts from this peer's weights. With
            `progress=False`, only warnings are shown. `weighting` also accepts "adaptive", which is the default of
            prepared loops.

    Raises:
        UsageError: If an argument does not apply to a loop, or the model cannot be averaged. On entering the block, if
            this machine has no key for the network, or if the network's settings do not suit a loop.
        NetworkError: On entering the block, if no run starts within `wait_s` seconds.
    """
    if optimizer is None and every is not None:
        raise UsageError("every counts the steps of an optimizer. Pass the optimizer, or call average() in the loop.")
    return LoopPeer(model, optimizer, every, name=name, out=out, page=page, result_wait_s=result_wait_s, **options)


class LoopPeer:
    """The peer that runs beside a training loop inside the `with` block of `p2pfl.gossip`.

    Attributes:
        averages: The number of averages so far.
        means: The number of completed calls of `mean`.
    """

    _ended_mean_error = "the run has ended. Call mean() inside the block `with p2pfl.gossip(…):`."

    @LOOP.rendering_errors()
    def __init__(
        self,
        model: nn.Module | Sequence[nn.Module],
        optimizer: Optimizer | None,
        every: int | None,
        *,
        name: str | None = None,
        out: Path | str | None = None,
        page: int | str | None = None,
        result_wait_s: float = 3600.0,
        **options: Any,
    ) -> None:
        """Configure the peer without starting it. Call `p2pfl.gossip`, which describes the arguments."""
        check_not_worker()
        is_default = every is None
        if every is None:
            every = 1 if optimizer is None else DEFAULT_EVERY
        if every != int(every) or every < 1 or not result_wait_s >= 0:
            raise UsageError("every must be a whole number of at least 1, and result_wait_s must not be negative.")
        every = int(every)  # a NumPy integer cannot be sent as a setting
        self._every = None if is_default else every

        options = {key: value for key, value in options.items() if value is not None}
        if "dataset" in options:
            options["dataset"] = name_of(str(frame_as_file(options["dataset"])))
        weighting = options.get("weighting", "")
        if weighting == "adaptive":  # no value of the recipe's setting; the loops agree on it through their notices
            del options["weighting"]
        check_options(options)
        FLAG.check(share_init=options.get("share_init"))

        self._model = as_module(model)
        self._group = self._find_process_group()
        name = name or socket.gethostname().partition(".")[0] or "peer"
        is_follower = self._group is not None and self._group.rank() > 0
        self._output = LoopOutput(name, is_quiet=options.get("progress") is False, is_silent=is_follower)
        self.warn = self._output.warn
        self.tell = self._output.tell
        this = weakref.proxy(self)  # a reference cycle would delay the warning about an unused peer
        self.optimizers = OptimizerWatcher(self._model, optimizer, lambda steps: this._after_step(steps), self.warn)

        # The learner presents the user's training loop to an ordinary `Peer`.
        defaults = default_settings(self._model, every)
        self._learner = LoopLearner(self._model, defaults, self.optimizers)
        self._roster = self._learner.roster
        self._roster.shares_init = bool(options.get("share_init"))
        self._roster.chosen_weighting = weighting
        self._roster.publish(may_prepare=True, allows_complete="topology" not in options)
        self.pace = Pace(every, self._roster)
        sinks: tuple[Sink, ...] = (self._output, *options.pop("sinks", ()))
        options = {"quorum_wait": OPTIONAL_QUORUM_WAIT_S, "common_model": True, **options}
        self._peer = Peer(name, self._learner, sinks=sinks, **options)
        is_encrypted = not options.get("insecure")
        setup = MemberSetup(
            self._model, self._peer, self._learner, self._output, out, page, result_wait_s, is_encrypted
        )
        self._member = create_member(setup, self._group)

        self._epochs = EpochPreparation(self._model, self.optimizers, self._member, self.pace, self.tell)
        self._late_steps = LateSteps(self._learner, self.pace)
        self._saved_files = SavedFiles(self._model, self._epochs.averaged_epoch)
        self._run_name = options.get("run_name", "")
        if not self._run_name:
            innermost = None if optimizer is None else self.optimizers.known[-1]
            self._roster.publish(experiment=describe_experiment(innermost))
        self._completed_runs = completed_runs(self._peer.network, self._run_name, name)
        self._has_started = False
        self._final_values: LoggedValues | None = None  # those logged after the block
        self._has_dropped_values = False
        self.averages = 0
        self.means = 0
        self._mean_places = MeanPlaces()
        self._unused = weakref.finalize(self, self._output.warn, _UNUSED_WARNING)

    def _find_process_group(self) -> Any:
        return find_process_group(self._model)

    def __enter__(self) -> Self:
        if self._has_started:
            raise UsageError("this peer has already run. Call p2pfl.gossip again for another block.")
        self._unused.detach()
        with ExitStack() as block:
            block.enter_context(exclusive_block(self._peer.network, self._run_name))
            self._join()
            self._member.resources.push(block.pop_all())
        return self

    def _join(self) -> None:
        """Join a run, and wait for its weights."""
        self._has_started = True
        self._unused.detach()
        self._roster.publish(block=len(self._completed_runs))
        self._roster.completed_runs = tuple(filter(None, self._completed_runs))
        self._roster.meaning = describe_model(self._model) | self._roster.meaning
        with self._leaving_on_error():
            self._member.join()
            self._roster.publish(first_round=self._member.state.round)
            self._start_round()
            hooks.add_listener(self._epochs.rates)  # first, so that an average sees the script's learning rate
            self.optimizers.start()
            self._member.resources.callback(self._stop_watching)
            self._member.resources.enter_context(self._saved_files.observing())
        if layer := find_uncounted_statistics(self._model):
            self.warn(
                f"the layer {layer!r} has momentum=None and has counted no batch here, so its next batch discards the "
                "run's statistics. Load the same checkpoint at every site, or set a momentum."
            )

    def _stop_watching(self) -> None:
        self.optimizers.stop()
        hooks.remove_listener(self._epochs.rates)
        self._epochs.rates.restore()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._stop_watching()
        self._final_values = self._final_values or LoggedValues()
        if kind is not None:
            self.leave(kind.__name__)
        elif self.is_open:
            self._finish()
        if kind is None and len(self._completed_runs) == self._roster.own.block:  # a trainer may end a block twice
            self._completed_runs.append(self._run_id)

    def _finish(self) -> None:
        with self._leaving_on_error():
            self._end_round()
            if self._epochs.averaged_epoch() and self._learner.has_changed_weights():
                self.warn(
                    "the script has changed the weights after its last epoch, and the end of the block averages them "
                    "once more. To keep this site's best epoch as it is, load it after the block."
                )
            if self._epochs.rounds is not None:
                self._roster.publish(step_limit=self._epochs.rounds.step_limit)
            self._member.finish(self.pace)
        if self.result is not None and self._member.is_agreed:
            rounds = self._epochs.rounds
            state = self._member.state
            report_saved_files(self._saved_files, self.result, self._output, state, is_prepared=rounds is not None)
            if rounds is not None:
                report_own_data(self.result, self._output, state, rounds.agreement.batches / rounds.agreement.length)

    @property
    def is_open(self) -> bool:
        """Whether the peer is in the network."""
        return self._member.is_open

    @property
    def result(self) -> Result | None:
        """The result of the run once the block has ended, or None if the peer failed.

        `common_model["agreed"]` tells whether the model is the common one. `metrics` has the values that were
        logged after the last average. `outcome`, `accuracy` and `loss` have those that are scores of the final model.
        """
        return self._member.result

    @result.setter
    def result(self, result: Result | None) -> None:
        self._member.result = result

    def prepare[Loader](self, loader: Loader) -> Loader:
        """Return the training loader with as many batches in an epoch as the largest site has.

        A smaller site repeats its data. A site counts by its share of each class's rows, or else by its rows. By
        default, up to 12 sites end every epoch with the same weights. The result has a `len`, and the attributes of
        `loader`. Call this at the start of the block, at every site. The members learn each other's numbers of
        batches and rows, and the rows of each class that has at least 10.

        Raises:
            UsageError: If the loader has no length, or if a longer epoch would exceed the epsilon of Opacus or the
                steps of an existing `OneCycleLR`.
            ModelError: If another site's dataset has other classes, or its tokenizer another vocabulary.
        """
        self._check_started("prepare")
        if self._epochs.rounds is None:
            self._describe_data(loader)
        actions = LoopActions(self.average, self._late_steps.postpone, cache(self.warn))
        return cast(Loader, self._epochs.prepare_loop(loader, self._every, actions))

    def _describe_data(self, loader: Any, tokenizer: object = None, *, may_disclose: bool = True) -> None:
        is_hidden = not may_disclose or is_private(self._model, self.optimizers.known, loader)
        self._roster.meaning = self._roster.meaning | describe_data(loader, tokenizer, is_private=is_hidden)

    def average(self) -> None:
        """Average the model with the neighbors' models now, and wait until that is done.

        Call this between two steps, in the thread that trains. The call counts as one step if none were counted.
        """
        self._check_started("average")
        if not self.is_open:
            return
        rounds = self._epochs.rounds
        with self._leaving_on_error():
            self._end_round()
            steps = self.pace.steps + self._late_steps.pop_count()
            self._member.average(max(1, steps), self.pace.gain if rounds is None else rounds.gain)
        self.averages += 1
        self._start_round()

    @LOOP.rendering_errors()
    def mean(self, value: Any, weight: SupportsFloat = 1) -> Any:
        """Return the weighted mean of a value over all sites, with identical bits at each of them.

        Every site and every rank must call this at the same point of its loop, with the same keys, shapes and dtypes.
        A skipped call is recognized by the keys, or else by the line of the call.
        A site that has failed, or has not called within `max_wait_s`, is left out with a warning. The other members
        learn the value and the weight, or with `secure` only their sums. If the sites find no mean, the peer leaves the
        run and raises.

        Args:
            value: A number, a tensor, a NumPy array, or a dictionary of them, with at most 7,500 numbers. The result
                has the same structure, dtypes and devices, but integers give floats.
            weight: How much this site counts, such as its number of rows. With 0, its value is ignored, even if it
                is NaN. A site with several ranks has the mean of their weights.

        Raises:
            UsageError: If an argument is invalid, the sites' calls do not match, all weights are 0, a member is not a
                loop, this site has joined late, or the block has ended.
            NetworkError: If no majority of the run's first members takes part, or the peer has left the run.
            BudgetError: If the release gate refuses the value.
        """
        self._check_started("mean")
        weighted = WeightedValue(value, weight)
        if self._final_values is not None:
            raise UsageError(self._ended_mean_error)
        if not self.is_open:
            raise NetworkError("mean() needs the other sites, but this peer has left the run. See the earlier output.")
        self._roster.mean_place = None if isinstance(value, Mapping) else self._mean_places.find(self.means + 1)
        with self._leaving_on_error():
            mean = weighted.mean_from(self._member.add_up(weighted.layout, weighted.sums))
        self.means += 1
        return mean

    def _check_started(self, method: str) -> None:
        if not self._has_started:
            raise UsageError(f"the peer has not started. Call {method}() inside the block `with p2pfl.gossip(…):`.")

    def _start_round(self) -> None:
        state = self._member.state
        self.pace.start_round(state.round, state.others, is_distinct=state.is_distinct)
        self._epochs.rates.start_round()
        if state.is_distinct:
            self.optimizers.warn_about_distinct_data()

    def _end_round(self) -> None:
        if not self.averages and self._group is None and self._find_process_group() is not None:
            raise UsageError(
                "the model was wrapped in DistributedDataParallel inside the block, so its ranks would drift apart. "
                "Wrap it before you call p2pfl.gossip."
            )
        rounds = self._epochs.rounds
        if not self.averages and rounds is not None and rounds.has_trained and not rounds.is_used:
            self.warn("the loop does not use the prepared loader. Write `loader = peer.prepare(loader)`.")
        self._epochs.end_round()

    def count_steps(self, steps: int) -> None:
        """Count optimizer steps, and average once there are `every` of them. A given optimizer calls this itself."""
        self.pace.steps += steps
        if self.pace.steps >= self.pace.due:
            self.average()

    def _after_step(self, steps: int) -> None:
        if steps and not self.pace.steps and self._roster.own.may_prepare:
            self._roster.publish(has_loader=has_variable_of(DataLoader))
        self.pace.steps += steps
        due: float = self.pace.due
        if (rounds := self._epochs.rounds) is not None:
            self._late_steps.apply()
            rounds.record_step()
            due *= rounds.patience
        if self.pace.steps >= due and not self.optimizers.is_within_iteration:
            self.average()

    @contextmanager
    def shared_weights(self) -> Iterator[None]:
        """Return a context manager inside which the model holds the latest average, to validate or save it.

        It sends nothing, and restores this peer's own weights afterwards. Do not train inside it. It has no effect
        once the peer has left the network.
        """
        average = self._roster.latest_average
        if average is None or not self.is_open:
            yield
            return
        with self._learner.weights.replaced_by(average), self.optimizers.keeping_modes(), self._saved_files.paused():
            yield

    def shared_state_dict(self) -> dict[str, Any]:
        """Return a copy of the model's `state_dict` with the last weights that were shared with another peer.

        They stay available if the block ends without a common model. Otherwise, they are those of the common model.
        """
        if self._roster.last_shared is None:
            raise UsageError("there is no shared model, because the peer has not entered a run.")
        return self._learner.weights.state_dict_with(self._roster.last_shared)

    def check_result(self, cause: str) -> None:
        """Warn and correct `result` if the model no longer holds the common model. `cause` says what may change it."""
        result = self.result
        if result is None or result.vector is None or not self._member.is_agreed:
            return
        if self._learner.weights.differs_from(result.vector):
            self.result = report_other_weights(
                result, self._output, "the model no longer holds the common model", cause
            )
            self._member.show_result()

    def log(self, **values: Any) -> None:
        """Record numbers or one-element tensors for the page and the run folder.

        They stay on this machine, unless `share_scores=True` sends the members a score from inside the block.

        Each round reports the means of the values that were logged since the previous average. `loss` is the training
        loss. `test_loss` and `test_accuracy`, a fraction from 0 to 1, are scores on held-out data. Other names become
        columns of metrics.csv.

        After the block, the values are the scores of the final model, and are added to `result` and summary.json.
        Repeated values are averaged. If the model has been changed since the block, a warning is logged instead.

        Raises:
            UsageError: If a value is not one number, or if its name is that of a built-in column.
        """
        if self._final_values is None:
            self._learner.logged.add(values)
        elif self._holds_final_model():
            self._final_values.add(values)
            means = self._final_values.means()
            self._add_to_result(means, means)
        elif not self._has_dropped_values:
            self._has_dropped_values = True
            self.warn(_UNRECORDED_WARNING)

    def add_final_scores(self, scores: Mapping[str, float]) -> None:
        """Add a trainer's values to `result` and to the run's summary, if the model holds the run's final weights."""
        if self._holds_final_model():
            self._add_to_result(scores, held_out_names(scores))

    def _holds_final_model(self) -> bool:
        result = self.result
        return (
            result is not None and result.vector is not None and not self._learner.weights.differs_from(result.vector)
        )

    def _add_to_result(self, values: Mapping[str, float], scores: Collection[str]) -> None:
        assert self.result is not None
        self.result = with_logged_values(self.result, values, scores)
        self._member.show_result()

    def leave(self, cause: str = "") -> None:
        """Leave the network at once, from any thread. The loop can continue alone, and the model is not changed.

        Args:
            cause: What stopped the run, for summary.json.
        """
        self._member.leave(cause)

    @contextmanager
    def _leaving_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:  # includes Ctrl-C
            self.leave(type(error).__name__)
            raise

    @property
    def _run_id(self) -> str:
        return "" if self.result is None else str(self.result.extras.get("run_id") or "")
