"""Warns about settings and user code that make the result of a simulation misleading."""

from p2pfl.averaging.attacks.selection import excess_attackers_warning, select_byzantine_peers
from p2pfl.graphs.connectivity import disconnection_warning
from p2pfl.graphs.named import NAMES
from p2pfl.optimization.named import long_warmup_warning
from p2pfl.recipe.checks import ALL_REDUCE
from p2pfl.recipe.user_code.fresh_state import watched_iterators
from p2pfl.simulation.results.drift_correction import drift_correction_warnings
from p2pfl.simulation.results.record import SimulationRecorder
from p2pfl.simulation.results.running_statistics import running_statistics_warning
from p2pfl.simulation.setup.engine_interface import FinalState
from p2pfl.simulation.setup.problem import Problem
from p2pfl.simulation.setup.round_topologies import is_adaptive
from p2pfl.simulation.training.state_trial import HiddenState
from p2pfl.specs import parse_name
from p2pfl.vectors.layout import ModelLayout


def warn_before_training(problem: Problem, record: SimulationRecorder) -> None:
    """Warn about settings that are valid, but probably do not train as the user intends."""
    recipe = problem.recipe
    if recipe.attack:
        attackers = select_byzantine_peers(problem.peers, recipe.attackers, recipe.seed)
        if attack_warning := excess_attackers_warning(recipe.method.rule, attackers, problem.schedule):
            record.warn(attack_warning)
    if recipe.proximal_warning:
        record.warn(recipe.proximal_warning)
    if warmup_warning := long_warmup_warning(recipe.lr_schedule, recipe.rounds):
        record.warn(warmup_warning)
    if recipe.algorithm == ALL_REDUCE and recipe.optimizer_config.optimizer.gradient_gain is None:
        record.warn(
            f"{ALL_REDUCE} averages models, which equals averaging gradients only with SGD. With optimizer "
            f"{recipe.optimizer}, each peer adapts to its own gradients. For data-parallel training, use "
            "sgd:momentum=0.9."
        )
    if problem.schedule.period:
        _warn_if_disconnected(problem, record, problem.schedule.period)


def warn_after_training(problem: Problem, record: SimulationRecorder, ending: FinalState, layout: ModelLayout) -> None:
    recipe = problem.recipe
    if not problem.schedule.period and parse_name(recipe.topology) not in NAMES:
        _warn_if_disconnected(problem, record, ending.round)  # drawing graphs earlier could change a user's state
    if warning := running_statistics_warning(recipe, layout, ending.vectors):
        record.warn(warning)
    for warning in drift_correction_warnings(problem, ending.failures):
        record.warn(warning)


def state_warnings(problem: Problem, hidden: HiddenState, unsaved: str) -> list[str]:
    """Return a warning for each way in which the state of the user's code makes the results differ from a plain run."""
    warnings = []
    if hidden.in_model:
        warnings.append(
            f"training changes {hidden.in_model}, which is not in the model's state_dict, so evaluation and the saved "
            "models can have its initial value. Store it in a persistent buffer, with register_buffer."
        )
    is_on_ray = problem.recipe.engine == "ray"
    if hidden.shared and (problem.recipe.workers > 1 or is_on_ray):
        effect = "the results depend on the number of workers" if is_on_ray else "one worker trains them"
        warnings.append(
            f"training changes {hidden.shared}, which all peers share, so {effect}. Keep such state in the model's "
            "buffers or the algorithm's memory, and draw from the global generators."
        )
    if iterators := watched_iterators():
        warnings.append(
            f"{iterators[0]} is an iterator, whose state carries over from one run to the next. Use the parameters "
            "round or memory, or create the iterator inside the function."
        )
    if unsaved:
        warnings.append(
            f"{unsaved}, so this run can differ from an uninterrupted one. Keep state in the parameter memory, or in "
            "the model's buffers."
        )
    return warnings


def _warn_if_disconnected(problem: Problem, record: SimulationRecorder, rounds: int) -> None:
    """Warn if the first `rounds` graphs do not connect all peers. The engine checks an adaptive topology."""
    uses_schedule = problem.recipe.averages_models and not is_adaptive(problem.recipe)
    if uses_schedule and (warning := disconnection_warning(problem.schedule, rounds)):
        record.warn(warning)
