"""The event engine, which simulates the protocol of live peers in virtual time.

Every peer runs `protocol.rounds.synchronous.round.SynchronousRound`, the same state machine as a live peer, with the
same offers, downloads, retries, deadlines, time budgets and skipped rounds. The engine delays messages, payloads and
training steps according to the recipe's network model, so peers may drift several rounds apart. It differs from a live
network in two ways:

- Membership comes from an oracle. Live peers exchange membership updates over a mesh of control connections, which does
  not scale to a thousand peers. Here, one table records the rounds in which each peer is a member. As with live peers,
  a change takes effect two rounds after the latest round that any peer has started. All peers detect a crash together
  after `CRASH_DETECTION_S`, and they learn of departures and joins immediately. A joining peer is granted a round and
  downloads the model for that round from a member. The views and their digests equal those of live peers.
- Computation is deferred. Training, mixing and evaluation run for all peers together once a round is over (see
  `deferred`), or once the size of a compressed share is needed. Only training steps consume virtual time.

Peers that average in pairs run `protocol.rounds.pairwise.round.PairwiseRounds` and may be any number of rounds apart,
so their computation is not deferred (see `immediate`).

The baselines `fedavg` and `all-reduce` run no protocol. They share the network model (see `exact_average`).

With `batched = false`, every peer trains with its own `TorchLearner`. If no share is lost or late, the models are then
bitwise identical to those of live peers that communicate over HTTP or within one process.
"""

import gc
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import torch

from p2pfl.errors import ModelError, RecipeError, UsageError
from p2pfl.events import Sink
from p2pfl.learning.devices import device_facts, is_gpu
from p2pfl.learning.learner import Evaluation
from p2pfl.migrations.simulations import PacingFeatures
from p2pfl.protocol.rounds.neighborhood import why_sums_are_unsafe
from p2pfl.protocol.rounds.synchronous.round import SynchronousRound
from p2pfl.recipe.protocol_rules import build_protocol_rules
from p2pfl.simulation.event.assembly import make_averagers, make_trainer, make_work
from p2pfl.simulation.event.batched import BatchedTrainer
from p2pfl.simulation.event.churn_driver import ChurnDriver
from p2pfl.simulation.event.deferred import PeerTrainer
from p2pfl.simulation.event.duration import end_time_s, stops_mid_round, with_unreachable_last_round
from p2pfl.simulation.event.exact_average import ExactAverageRun
from p2pfl.simulation.event.peers import SimulatedPeerGroup
from p2pfl.simulation.event.round_reports import RoundReporter
from p2pfl.simulation.event.sequential import SequentialTrainer
from p2pfl.simulation.mixing.attackers import with_poisoned_labels
from p2pfl.simulation.mixing.divergence_counts import DivergenceTracker
from p2pfl.simulation.network.virtual_time import VirtualClock
from p2pfl.simulation.setup.churn import CRASH_DETECTION_S, late_churn_warning
from p2pfl.simulation.setup.engine_interface import FinalState, InitialState, Recorder, StateTensors, with_no_peers_left
from p2pfl.simulation.setup.network_model import NetworkModel
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import is_adaptive, with_round_topologies
from p2pfl.simulation.state.resuming import ReplayPosition, algorithm_state, churn_resume_error, read_replay_position
from p2pfl.vectors.layout import module_to_vector

__all__ = ["CRASH_DETECTION_S", "EventEngine"]

_STOP_CHECK_INTERVAL = 1 << 12  # replayed events between checks for a stop request
# Allocations between garbage collections. Events create no cycles, and collection took a seventh of the run time.
_GC_THRESHOLD = 50_000


class EventEngine:
    """A simulation engine that runs a problem in virtual time. See `simulation.setup.engine_interface.Engine`."""

    def __init__(self, sink: Sink | None = None) -> None:
        """Create the engine. `sink` receives the same events that live peers log, with virtual `time_s` values."""
        self._sink = sink

    def objection(self, problem: Problem) -> str:
        recipe = problem.recipe
        if recipe.algorithm == "fedavg" and not recipe.has_server:
            return (
                "it runs fedavg only with a server, which supports neither privacy nor secure aggregation. Use "
                "--algorithm gossip with --topology complete."
            )
        if is_adaptive(recipe):
            return (
                f"topology {recipe.topology} needs the models of all peers at once, but peers may be in different "
                "rounds here. Use --engine matrix, without delays, failures or privacy."
            )
        if recipe.secure and recipe.averages_models:
            if recipe.dtype != "float32":
                return f"secure aggregation requires float32 models, but dtype is {recipe.dtype}. Use --dtype float32."
            reason = why_sums_are_unsafe(problem.schedule.at(0), static=problem.schedule.static)
            if reason:
                return f"secure aggregation is enabled, but {reason}"
        try:
            NetworkModel(recipe, problem.names)
            problem.choose_device()
        except UsageError as error:
            return str(error)
        return ""

    def run(self, problem: Problem, recorder: Recorder, begin: InitialState) -> FinalState:
        """Simulate the recipe's rounds in virtual time, starting at `begin.round`.

        A run that this engine checkpointed resumes at the exact virtual time of the checkpoint (see `resuming`). For
        other checkpoints, or if the number of rounds was increased, all peers start `begin.round` together.

        Raises:
            TrainingError: A loss or a model is not finite.
            RecipeError: A network setting is invalid, or a run with churn cannot be resumed exactly.
            ModelError, DataError: A live peer would reject the model or the data, or the checkpoint comes from a
                version that produces different events.
        """
        ending = self._run(problem, recorder, begin)
        device = problem.choose_device()
        return replace(ending, facts={**ending.facts, **device_facts(device)}) if is_gpu(device) else ending

    def _run(self, problem: Problem, recorder: Recorder, begin: InitialState) -> FinalState:
        if problem.recipe.has_server_or_ring:
            trainer = make_trainer(problem, recorder, begin.round)
            with _tuned_runtime(trainer):
                return ExactAverageRun(problem, recorder, trainer, begin).run()
        saved_time = read_replay_position(begin.memory, problem.recipe.rounds)
        if begin.round and saved_time is None:
            if problem.recipe.churn:
                raise RecipeError(churn_resume_error(begin.memory, begin.round))
            if problem.recipe.method.algorithm.exchange == "pairs":
                recorder.warn(
                    f"all peers resume together after round {begin.round}, so they will pair with different partners "
                    "than in an uninterrupted run"
                )
        problem = with_round_topologies(with_poisoned_labels(problem))[0]
        pacing = PacingFeatures() if saved_time is None else saved_time.pacing
        run = _EventRun(problem, recorder, begin if saved_time is None else InitialState(0), self._sink, pacing)
        with _tuned_runtime(run.trainer):
            if saved_time is None:
                run.start()
            else:
                assert begin.vectors is not None  # the models are always saved with the virtual time
                run.replay_to_checkpoint(saved_time, begin.round, begin.vectors, begin.memory)
                if recorder.stopped:
                    return FinalState(begin.vectors, begin.round, memory=begin.memory)
            return run.run_to_end()


@contextmanager
def _tuned_runtime(trainer: PeerTrainer) -> Iterator[None]:
    """Tune PyTorch's thread count and the garbage collector inside the `with` block, and restore both on exit."""
    threads, thresholds = torch.get_num_threads(), gc.get_threshold()
    # Without batching, one thread gives results bitwise identical to live peers. In small blocks, threads mostly wait
    # for each other, which takes long on a busy machine.
    if not (isinstance(trainer, BatchedTrainer) and trainer.benefits_from_threads):
        torch.set_num_threads(1)
    gc.set_threshold(_GC_THRESHOLD, *thresholds[1:])
    try:
        yield
    finally:
        torch.set_num_threads(threads)
        gc.set_threshold(*thresholds)


class _EventRun:
    """The state of one event simulation: its peers, their queued work and the completed rounds."""

    def __init__(
        self, problem: Problem, recorder: Recorder, begin: InitialState, sink: Sink | None, pacing: PacingFeatures
    ) -> None:
        """Set up a simulation in which all peers start `begin.round` together."""
        self._problem = problem
        self._recorder = recorder
        self._pacing = pacing
        self._recipe = problem.recipe
        self._tree = problem.schedule.at(0)
        self._timetable = problem.recipe.timetable
        self._network_model = NetworkModel(self._recipe, problem.names)
        self.trainer = make_trainer(problem, recorder, begin.round)
        self.trainer.load_state_dict(begin.memory)
        self._is_batched = isinstance(self.trainer, BatchedTrainer)
        initial_model = module_to_vector(problem.build(), self.trainer.layout)
        averagers = self._averagers = make_averagers(problem, self.trainer, initial_model)
        self._work = make_work(problem, self.trainer, averagers)
        self._divergence = DivergenceTracker(problem.names, recorder.warn)
        vectors = (
            initial_model.repeat(problem.peers, 1) if begin.vectors is None else begin.vectors.to(initial_model.dtype)
        )
        vectors = vectors.to(self._work.device)
        if averagers is not None:
            averagers.load_state_dict(algorithm_state(begin.memory), vectors.unbind(0), self._tree)
        self._clock = VirtualClock(begin.simulated_s)
        self._stops_mid_round = stops_mid_round(self._recipe)
        self._problem_of_peers = with_unreachable_last_round(problem) if self._stops_mid_round else problem
        self._peers = SimulatedPeerGroup(
            self._problem_of_peers,
            self._network_model,
            self._clock,
            self._work,
            vectors.unbind(0),
            begin.round,
            emit_all_events=sink is not None,
            pacing=pacing,
        )
        reporter = self._reporter = RoundReporter(
            self._work, self.trainer, self._peers.index, vectors, sink, self._work.shared
        )
        self._peers.on_slice = reporter.record_slice
        self._peers.on_event = reporter.record_event
        self._peers.on_mixed = reporter.record_mixed
        self._peers.on_sent = reporter.record_sent
        self._completed_rounds = begin.round
        self._is_replayable = begin.round == 0  # whether virtual time can be replayed from the start of the run

    def start(self, warn: bool = True) -> None:
        """Start the initial peers and schedule the churn. If `warn` is true, the peers' warnings are reported."""
        if warn:
            self._peers.warn = self._recorder.warn
        self._peers.start_all()
        recipe = self._problem_of_peers.recipe
        exchanges = build_protocol_rules(recipe.network).exchange_rounds
        ChurnDriver(self._peers, self._clock, exchanges, recipe.secure).schedule_changes(self._network_model.churn)

    def replay_to_checkpoint(
        self, saved_time: ReplayPosition, round: int, vectors: torch.Tensor, memory: StateTensors
    ) -> None:
        """Replay virtual time up to a checkpoint and restore the saved state, unless the user stops the run first.

        `round`, `vectors` and `memory` are the values that were passed to the `Recorder` for that checkpoint.

        Raises:
            ModelError: The replay does not arrive at the checkpoint's round, event count and time.
        """
        recorder = self._recorder
        clock = self._clock
        reporter = self._reporter

        def should_stop_replay() -> bool:
            while self._peers.completed_rounds > self._completed_rounds < round:
                reporter.skip_round(self._completed_rounds)
                self._completed_rounds += 1
            return clock.event_count == saved_time.event_count or (
                clock.event_count % _STOP_CHECK_INTERVAL == 0 and recorder.stopped
            )

        self._work.is_replaying = True
        reporter.prepare_replay(memory)
        if self._peers.share_sizes is not None:
            self._peers.share_sizes.load_state_dict(memory)
        self.start(warn=False)
        clock.run(should_stop_replay)
        if recorder.stopped:
            return
        # Sampling delays uses logarithms, whose last bits vary between processors. Only the event order must match
        # exactly.
        if (self._completed_rounds, clock.event_count) != (round, saved_time.event_count) or not math.isclose(
            clock.now, saved_time.time_s
        ):
            raise ModelError(
                f"the checkpoint after round {round} was saved by a different version of p2pfl or on a different kind "
                "of machine. Resume with the original version and machine, or start a new run."
            )
        self.trainer.load_state_dict(memory)
        self._work.load_state_dict(memory)
        if self._averagers is not None:
            self._averagers.disable_mass_check()
            self._averagers.load_state_dict(algorithm_state(memory), self._work.start_models(vectors), self._tree)
        reporter.restore(round, vectors.to(self._work.device), memory)
        self._peers.warn = recorder.warn

    def run_to_end(self) -> FinalState:
        """Process simulated events until the run ends, and return its result."""
        recorder = self._recorder
        clock = self._clock
        peers = self._peers
        reporter = self._reporter
        clock.run(self._close_finished_rounds, until=end_time_s(self._recipe) if self._stops_mid_round else math.inf)
        is_over = self._close_finished_rounds()
        if self._stops_mid_round and peers.contributors and not recorder.stopped:
            self._close_remaining_rounds()
        ended_early = not is_over and self._completed_rounds < self._recipe.rounds and not recorder.stopped
        memory = self._checkpoint_state()
        peers.finish()
        is_complete = self._completed_rounds == self._recipe.rounds
        end_s = max(clock.now, self._recipe.duration_s)
        if is_complete and (warning := late_churn_warning(self._network_model.churn, end_s)):
            recorder.warn(warning)
        reporter.flush_events(end=True)
        if __debug__ and self._averagers is not None and is_complete and not self._network_model.churn:
            rounds = {peer.index: peer.rounds for peer in peers.by_id.values()}
            self._averagers.check_mass_conserved(
                {
                    index: state_machine.outstanding_weight
                    for index, state_machine in rounds.items()
                    if isinstance(state_machine, SynchronousRound)
                }
            )
        facts = {
            "simulated_s": clock.now,
            "things_that_happened": clock.event_count,
            "trained": "together" if self._is_batched else "one by one",
        }
        failures = dict(reporter.failures + self._divergence.failures)
        epsilon = self.trainer.largest_epsilon if isinstance(self.trainer, SequentialTrainer) else None
        ending = FinalState(reporter.vectors.cpu(), self._completed_rounds, failures, facts, memory, epsilon)
        return with_no_peers_left(ending, clock.now, recorder.warn) if ended_early else ending

    def _close_finished_rounds(self) -> bool:
        """Report and checkpoint the rounds that all peers have left, and return whether the run is over."""
        recipe = self._recipe
        recorder = self._recorder
        reporter = self._reporter
        while self._peers.completed_rounds > self._completed_rounds < recipe.rounds:
            stopped = recorder.stopped
            exchanges = self._timetable.exchanges_of(self._completed_rounds)
            if self._peers.completed_rounds <= exchanges[-1]:
                return False
            is_last = stopped or self._completed_rounds + 1 == recipe.rounds
            if is_last and not stopped and not self._peers.is_quiescent:
                return False
            is_evaluation_due = is_last or (self._completed_rounds + 1) % recipe.evaluate_every == 0
            recorder.report(
                reporter.close_round(exchanges, is_evaluation_due and self._problem.test is not None, self._evaluate)
            )
            self._divergence.record_round(self._completed_rounds, *reporter.diverged, masked=recipe.secure)
            self._completed_rounds += 1
            recorder.keep(self._completed_rounds, reporter.vectors.cpu, self._checkpoint_state)
            if is_last:
                return True
        return False

    def _close_remaining_rounds(self) -> None:
        """Report the rounds that only the faster peers have finished, and then all peers' models at the end."""
        recipe = self._recipe
        reporter = self._reporter
        self._clock.now = recipe.duration_s
        last_round = recipe.rounds - 1
        reporter.add_evaluation_round(last_round, [peer.index for peer in self._peers.contributors], self._clock.now)
        for round in reporter.open_rounds(recipe.rounds):
            is_due = round == last_round or (round + 1) % recipe.evaluate_every == 0
            report = reporter.close_round([round], is_due and self._problem.test is not None, self._evaluate)
            if round < last_round:  # the distance among the faster peers would be mistaken for that of the network
                report = replace(report, consensus_distance=math.nan)
            self._recorder.report(report)
            self._divergence.record_round(round, *reporter.diverged)
        self._completed_rounds = recipe.rounds

    def _evaluate(self, vector: torch.Tensor) -> Evaluation:
        return self.trainer.evaluate((0,), vector[None])[0]

    def _checkpoint_state(self) -> StateTensors:
        """Return the algorithm and learner state for a checkpoint, plus the in-flight state if it can be saved."""
        state = dict(self.trainer.state_dict())
        if self._averagers is not None:
            state |= self._averagers.state_dict(self._tree)
        if not self._is_replayable or self._completed_rounds == self._recipe.rounds:
            return state
        in_flight = self._work.state_dict()
        if in_flight is None:
            consequence = "all peers will start the next round together"
            if self._recipe.churn:  # see `checkpoints.write`
                consequence = "it will restart from the last checkpoint that stored them, or from the beginning"
            self._recorder.warn(
                "peers are too many rounds apart for checkpoints to store all models in transit. If this run is "
                f"stopped and resumed, {consequence}."
            )
            return state
        if self._peers.share_sizes is not None:
            state |= self._peers.share_sizes.state_dict()
        now = ReplayPosition(self._clock.event_count, self._clock.now, self._recipe.rounds, *self._pacing)
        return {**state, **in_flight, **self._reporter.state_dict(), **now.checkpoint_state()}
