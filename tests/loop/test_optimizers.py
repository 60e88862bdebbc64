"""Tests which optimizer steps a loop counts, and what happens to optimizer state when the weights are replaced."""

import gc
import weakref
from contextlib import ExitStack
from copy import deepcopy

import pytest
import torch
from torch.optim import SGD, Adam, Optimizer
from torch.testing import assert_close

import p2pfl
from p2pfl.loop.optimizers.resets import has_vanishing_epsilon
from p2pfl.loop.optimizers.watcher import OptimizerWatcher
from tests.support.loops import Loops, Site, have_same_weights, results, start, train_together
from tests.support.messages import mentions


class ScheduleFree(Optimizer):
    """Keeps 0.9 x + 0.1 z in the model, where z takes the steps and x is the mean of all z (Defazio et al., 2024)."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.steps = 0

    @torch.no_grad()
    def step(self):
        self.steps += 1
        for weights in self.param_groups[0]["params"]:
            fast = self.state[weights].setdefault("fast", weights.clone())
            mean = (weights - 0.1 * fast) / 0.9
            fast -= 0.05 * weights.grad
            weights.copy_(0.9 * mean.lerp(fast, 1 / self.steps) + 0.1 * fast)

    def eval(self):
        for weights, state in self.state.items():
            weights.data.copy_((weights.data - 0.1 * state["fast"]) / 0.9)


class MasterWeights(Optimizer):
    """Is plain SGD, computed on a copy that the constructor makes."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.masters = [weights.detach().clone() for weights in self.param_groups[0]["params"]]

    def step(self):
        for weights, master in zip(self.param_groups[0]["params"], self.masters, strict=True):
            weights.data.copy_(master.sub_(0.05 * weights.grad))


class DualAveraging(Optimizer):
    """Is plain SGD, computed from the initial weights and the sum of all steps."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    def step(self):
        for weights in self.param_groups[0]["params"]:
            state = self.state[weights]
            state["s"] = state.get("s", 0) + 0.05 * weights.grad
            weights.data.copy_(state.setdefault("x0", weights.data.clone()) - state["s"])


class DualAveragingWithIterate(DualAveraging):
    def step(self):
        super().step()
        for weights, state in self.state.items():
            state["z"] = weights.data.clone()


class WrapperWithoutHooks(Optimizer):
    """Is plain SGD, which starts each step from its own copy. Like Lookahead, it skips `Optimizer.__init__`."""

    def __init__(self, parameters):
        self.optimizer = SGD(parameters, lr=0.05)
        self.param_groups = self.optimizer.param_groups
        self.zero_grad = self.optimizer.zero_grad
        self.state = {weights: {"slow": weights.data.clone()} for weights in self.param_groups[0]["params"]}

    def step(self):
        self.optimizer.step()
        for weights, state in self.state.items():
            weights.data.copy_(state["slow"].sub_(0.05 * weights.grad))


class Wrapper(Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.base_optimizer = SGD(self.param_groups)

    def step(self):
        self.base_optimizer.step()


class Subclass(SGD):
    def step(self, closure=None):
        return super().step(closure)


class WatchedSite(Site):
    def __init__(self, create, number=0, is_given=True):
        super().__init__(number)
        self.optimizer = create(list(self.model.parameters()))
        self.counted = 0
        self.warnings = []
        given = self.optimizer if is_given else None
        self.watcher = OptimizerWatcher(self.model, given, self._count, self.warnings.append)

    def _count(self, steps):
        self.counted += steps

    def train(self, steps):
        for _ in range(steps):
            self.step()

    def replace(self, kind, vector):
        parameters = list(self.model.parameters())
        with self.watcher.replacing_weights(kind):
            for weights, values in zip(parameters, vector.split([p.numel() for p in parameters]), strict=True):
                weights.data.copy_(values.view_as(weights))

    def state(self, name):
        return torch.cat([state[name].flatten() for state in self.optimizer.state.values()])


@pytest.fixture
def watch():
    with ExitStack() as stack:

        def start(*arguments, **keywords):
            site = WatchedSite(*arguments, **keywords)
            site.watcher.start()
            stack.callback(site.watcher.stop)
            return site

        yield start


@pytest.mark.parametrize(
    ("order", "expected"),
    [("aabbbccc", 8), ("aabbaa", 6), ("bbb", 3), ("ababab", 3), ("adddaddd", 2), ("abbdbdbd", 5), ("abbabbabb", 5)],
)
def test_replacement_is_counted_but_second_optimizer_is_not(watch, order, expected):
    site = watch(lambda parameters: SGD(parameters[:2]))
    generator, _, critic = site.model
    others = {"b": generator, "c": site.model, "d": critic}
    optimizers = {"a": site.optimizer} | {name: SGD(module.parameters()) for name, module in others.items()}
    for name in order:
        optimizers[name].step()
    assert (site.counted, site.warnings) == (expected, [])


def test_long_phase_on_other_parameters_warns(watch):
    site = watch(lambda parameters: SGD(parameters[:2]))
    other = Adam(site.model[2].parameters())
    for _ in range(600):
        other.step()
    (warning,) = site.warnings
    assert mentions(warning, "Adam", "average()")


@pytest.mark.parametrize("create", [Wrapper, WrapperWithoutHooks, Subclass])
def test_nested_steps_count_once(watch, create):
    site = watch(create)
    site.train(3)
    assert site.counted == 3
    site.optimizer = create(site.model.parameters())
    site.train(3)
    assert site.counted == 6


def test_counting_continues_after_a_step_raises(watch):
    site = watch(Subclass)
    with pytest.raises(ZeroDivisionError):
        site.optimizer.step(lambda: 1 / 0)
    site.train(2)
    assert site.counted == 2


def test_only_a_running_watcher_with_an_optimizer_counts_its_own_model(watch):
    sites = [watch(SGD), watch(SGD), watch(SGD, is_given=False)]
    sites[1].watcher.stop()
    for site in sites:
        site.train(3)
    assert [site.counted for site in sites] == [3, 0, 0]


@pytest.mark.exhaustive
@pytest.mark.parametrize("create", [Adam, Subclass])
def test_compiled_step_counts_once(watch, create):
    site = watch(create)
    site.optimizer.step = torch.compile(site.optimizer.step, backend="eager")
    site.train(3)
    assert site.counted == 3


@pytest.mark.exhaustive
def test_discarded_optimizer_is_freed(watch):
    site = watch(MasterWeights, is_given=False)
    site.train(2)
    reference = weakref.ref(site.optimizer)
    del site.optimizer
    gc.collect()
    assert reference() is None


@pytest.mark.parametrize("create", [Adam, lambda parameters: Subclass(parameters, momentum=0.01, weight_decay=1)])
def test_finite_state_of_sgd_and_adam_is_unchanged(watch, create):
    site = watch(create)
    for number, kind in enumerate(["start", "average", "result"], 1):
        site.train(2)
        before = deepcopy(site.optimizer.state_dict()["state"])
        site.replace(kind, Site(number).weights)
        assert_close(site.optimizer.state_dict()["state"], before, rtol=0, atol=0)


@pytest.mark.parametrize("is_given", [True, False])
@pytest.mark.parametrize("create", [MasterWeights, DualAveraging, DualAveragingWithIterate, WrapperWithoutHooks])
def test_sgd_on_a_copy_matches_plain_sgd(watch, create, is_given):
    sites = [watch(create, is_given=is_given), watch(lambda parameters: SGD(parameters, lr=0.05))]
    for number, kind in enumerate(["start", "average", "average", "result"], 1):
        for site in sites:
            site.replace(kind, Site(number).weights)
            site.train(3)
        assert_close(sites[0].weights, sites[1].weights)
    assert not sites[0].warnings


def test_initial_weights_follow_the_start_but_no_average(watch):
    site = watch(Subclass)
    for weights in site.model.parameters():
        site.optimizer.state[weights]["initial"] = weights.data.flatten().clone()
    for number, kind in enumerate(["start", "average", "result"], 1):
        site.replace(kind, Site(number).weights)
        site.train(2)
    assert torch.equal(site.state("initial"), Site(1).weights)


def test_start_with_own_weights_keeps_the_copy(watch):
    site = watch(ScheduleFree)
    site.train(5)
    before = site.state("fast")
    site.replace("start", site.weights)
    assert torch.equal(site.state("fast"), before)


def test_schedule_free_copies_are_averaged_without_being_sent(watch):
    sites = [watch(ScheduleFree, number) for number in range(2)]
    sites[1].replace("start", sites[0].weights)
    for _ in range(10):
        for site in sites:
            site.step()
        expected = (sites[0].state("fast") + sites[1].state("fast")) / 2
        average = (sites[0].weights + sites[1].weights) / 2
        for site in sites:
            site.replace("average", average)
    assert_close(sites[0].state("fast"), expected, rtol=0, atol=1e-3)


@pytest.mark.slow
def test_schedule_free_eval_after_the_block_keeps_the_common_model():
    sites = [Site(number) for number in range(2)]
    for site in sites:
        site.optimizer = ScheduleFree(site.model.parameters())
    train_together(sites, 6)
    common = sites[0].weights
    for site in sites:
        site.optimizer.eval()
    assert have_same_weights(sites)
    assert_close(sites[0].weights, common)


@pytest.mark.parametrize(("iterations", "kept"), [(3, 2 + 2), (20, 19)])
def test_lbfgs_history_has_the_true_curvature(watch, iterations, kept):
    site = watch(lambda parameters: torch.optim.LBFGS(parameters, lr=0.1, max_iter=iterations, max_eval=99))

    def closure():
        site.optimizer.zero_grad()
        loss = sum(weights.square().sum() for weights in site.model.parameters())
        loss.backward()
        return loss.detach()

    site.optimizer.step(closure)
    site.replace("average", site.weights / 2)
    site.optimizer.step(closure)
    (state,) = site.optimizer.state.values()
    assert len(state["old_stps"]) == kept
    assert_close(torch.stack(state["old_dirs"]), 2 * torch.stack(state["old_stps"]))


@pytest.mark.parametrize("create", [Adam, torch.optim.Adagrad, torch.optim.ASGD, ScheduleFree, DualAveraging])
def test_diverged_optimizer_learns_again_after_an_average(watch, create):
    site = watch(create)
    site.train(2)
    site.targets[0] = torch.nan
    site.train(2)
    site.targets[0] = 0
    site.replace("average", Site(1).weights)
    before = site.loss()
    site.train(3)
    assert site.loss() < before


@pytest.mark.parametrize(("setting", "word"), [({"d": torch.nan}, "NaN"), ({"numerator_weighted": 0.0}, "diverge")])
def test_state_that_cannot_be_corrected_warns_once(watch, setting, word):
    site = watch(Subclass)
    site.optimizer.param_groups[0].update(setting)
    site.optimizer.state[site.model[0].bias]["s"] = torch.zeros(5)
    for _ in range(2):
        site.replace("average", site.weights)
    (warning,) = site.warnings
    assert mentions(warning, "Subclass", word)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("eps", [1e-8, 1e-7])
def test_vanishing_epsilon_is_detected_if_adam_produces_nan(dtype, eps):
    weight = torch.ones(2, dtype=dtype, requires_grad=True)
    weight.grad = torch.zeros_like(weight)
    optimizer = Adam([weight], eps=eps)
    optimizer.step()
    assert has_vanishing_epsilon(optimizer) == bool(weight.isnan().any())


def train_gan(site, generator_period, after_iteration):
    """Train in the order of DCGAN, where the generator's graph is pending during the critic's step."""
    generator, critic = site.model
    generator_optimizer = SGD(generator.parameters(), lr=0.05)
    for step in range(1, 3 * generator_period + 1):
        fake = generator(site.inputs)
        site.optimizer.zero_grad()
        (critic(fake.detach()) - critic(site.targets)).mean().backward()
        site.optimizer.step()
        if step % generator_period == 0:
            generator_optimizer.zero_grad()
            (-critic(fake)).mean().backward()
            generator_optimizer.step()
            after_iteration()


@pytest.mark.slow
@pytest.mark.parametrize(("every", "generator_period"), [(1, 1), pytest.param(2, 5, marks=pytest.mark.exhaustive)])
def test_average_waits_for_the_generators_step(every, generator_period):
    def train(loops, number, is_given):
        site = Site(number, torch.nn.ModuleList([Site(0).model, torch.nn.Linear(2, 1)]))
        site.optimizer = SGD(site.model[1].parameters(), lr=0.05)
        counting = {"optimizer": site.optimizer, "every": every} if is_given else {}
        with p2pfl.gossip(site.model, **counting, **loops.options(site.name)) as peer:
            train_gan(site, generator_period, (lambda: None) if is_given else peer.average)
        return site.weights

    def common_weights(is_given):
        loops = Loops()
        return results(*(start(train, loops, number, is_given) for number in range(2)))

    assert_close(common_weights(is_given=True), common_weights(is_given=False), rtol=0, atol=1e-12)


@pytest.mark.parametrize("has_stepped", [False, True])
def test_average_waits_at_most_ten_steps_for_another_optimizer(watch, has_stepped):
    site = watch(lambda parameters: SGD(parameters[:2]))
    if has_stepped:
        site.optimizer.step()
        SGD(site.model[2].parameters()).step()
    waits = []
    for _ in range(12):
        site.optimizer.step()
        waits.append(site.watcher.is_within_iteration)
    assert waits == [True] * 10 + [False] * 2


def test_average_waits_neither_for_an_untrained_layer_nor_for_an_optimizer_after_a_warm_up(watch):
    site = watch(lambda parameters: SGD(parameters[:2]))
    critic_optimizer = SGD(site.model[2].parameters())
    for step in range(15):
        if step > 12:
            critic_optimizer.step()
        site.step()
        assert not site.watcher.is_within_iteration


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_opposed", [False, True])
def test_lbfgs_warns_only_if_the_sites_oppose_each_other(is_opposed, caplog):
    def train(name, sign):
        site = Site(0, torch.nn.Linear(4, 2))
        site.targets = sign * 10 * site.inputs[:, :2]
        optimizer = torch.optim.LBFGS(site.model.parameters(), max_iter=5)

        def closure():
            optimizer.zero_grad()
            site.loss().backward()
            return site.loss().item()

        with p2pfl.gossip(site.model, optimizer, every=1, **loops.options(name)):
            for _ in range(6):
                optimizer.step(closure)

    loops = Loops()
    results(start(train, "a", 1), start(train, "b", -1 if is_opposed else 1))
    assert ("LBFGS" in caplog.text) == is_opposed


@pytest.mark.parametrize("is_fused", [False, True])
def test_step_with_an_overflow_is_not_counted(watch, is_fused):
    site = watch(lambda parameters: SGD(parameters, fused=is_fused))
    scaler = torch.amp.GradScaler("cpu")
    for factor in (1, torch.inf, 1):
        site.optimizer.zero_grad()
        scaler.scale(factor * site.loss()).backward()
        scaler.step(site.optimizer)
        scaler.update()
    assert site.counted == 2
