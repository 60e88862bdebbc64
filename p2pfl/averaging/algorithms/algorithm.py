"""Defines a decentralized learning algorithm as pure functions that run around local training and averaging.

In each round, `step_correction` may add a correction to the peer's local steps. `send` then computes the model share,
which is the payload for the neighbors. The caller mixes (averages) the shares, and `update` computes the next model
from the result.

The functions are stateless and never modify their arguments. They are elementwise, so the same function handles one
peer [size], all peers of a simulation [peers, size], or a cache-sized chunk of a model.

Algorithms use the change of the model during a round instead of gradients, which works with any optimizer: `before -
after` plays the role of the learning rate times the sum of the gradients. Quantities that papers multiply by the
learning rate are stored premultiplied, so no function needs the learning rate. When the learning rate changes between
rounds, `rescale` adjusts the state (`memory`) first.
"""

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from p2pfl.lazy_torch import Tensor

Memory: TypeAlias = Mapping[str, Tensor]  # algorithm state by name, each of shape [..., size] or [..., 1]
Shares: TypeAlias = tuple[Tensor, ...]  # parts of a model share, each of shape [..., size] or [..., 1]
Exchange: TypeAlias = Literal["average", "push", "relay", "pairs"]


@dataclass(frozen=True)
class StepCorrection:
    """A correction that an algorithm applies to every local optimizer step of a round.

    An optimizer step x ← x + s is replaced by x ← keep · (x + u) + pull, where u = momentum · velocity + s becomes the
    next velocity. Without momentum, u = s.

    Attributes:
        pull: Offset added after each step, of shape [..., size].
        keep: Factor that multiplies the parameters after each step.
        momentum: Momentum coefficient.
        velocity: Momentum buffer of shape [..., size]. This is the only field that local steps update in place.
        only: Boolean mask of shape [size] that restricts the correction to the shared parameters. Requires `pull`.
    """

    pull: Tensor | None = None
    keep: float = 1.0
    momentum: float = 0.0
    velocity: Tensor | None = None
    only: Tensor | None = None


@dataclass(frozen=True)
class LocalResult:
    """The result of a peer's local training in one round.

    Attributes:
        before: Model at the start of the round, of shape [..., size].
        after: Model after local training, of shape [..., size]. The same tensor as `before` if no steps were taken.
        steps: Number of local steps, clamped to at least 1 so that it can be a divisor. Has shape [..., 1] if it
            differs between peers.
        phase: Number of averaging rounds since the peer last trained.
        radius: Second-largest eigenvalue modulus of the mixing matrix. Set only if `Algorithm.spectral` is true.
        round: The zero-based round.
        seats: The seat of the peer in each row.
    """

    before: Tensor
    after: Tensor
    steps: Tensor | int
    phase: int = 0
    radius: float = 0.0
    round: int = 0
    seats: tuple[str, ...] = ()


@dataclass(frozen=True)
class Algorithm:
    """A decentralized learning algorithm, defined by its functions and its requirements.

    A share is the payload that a peer sends to its neighbors in a round. The memory is a dict of tensors that holds the
    algorithm's state between rounds.

    Attributes:
        name: Spec string that creates this algorithm, including its options.
        begin: Function that returns a peer's initial memory, given its initial model.
        send: Function that returns the parts of a peer's share, given its training result and memory.
        update: Function that returns the next model and memory, given the training result, the local share, the
            averaged shares and the memory.
        steer: Function that returns the correction for the next local steps, given the memory. None applies no
            correction. The standard name `step_correction` works both as a keyword and as an attribute.
        rescale: Function that returns the memory adjusted to a new learning rate. It receives the model at the start of
            the round, the memory, and the ratio of the new rate to the previous one. None if the memory does not depend
            on the learning rate.
        parts: Number of model-sized vectors in a share.
        counts: Whether a share ends with an extra scalar, which is its weight in sums.
        mixes: Number of averaging rounds per training round.
        exchange: How shares are combined. `average` uses the rows of the mixing matrix. `push` splits each share among
            its receivers (as in the push-sum algorithm). `relay` forwards sums along a tree (as in RelaySGD). `pairs`
            averages two peers at a time, asynchronously.
        own_as_sent: Whether a peer averages the copy of its share that neighbors reconstruct from compressed
            differences, instead of the exact share (see `choco`).
        of_models: Whether shares are models that can be compared with each other. Robust rules and sparse compressors
            require this.
        resumes: Whether the memory stays valid when a peer continues from another peer's model. If false, the memory is
            reset.
        balanced: Whether the memories of all members must sum to zero. A departing peer breaks the sum, so all members
            reset their memory in the round in which the membership changes.
        spectral: Whether the algorithm needs `LocalResult.radius`.
        overlaps: Whether communication can overlap with training. The model from the start of the round is then sent,
            and `update` receives the average plus the local training update. Running statistics (for example of
            BatchNorm) are not additive, so they stay local until the final exchange of the run averages them.
        accelerated: Whether the algorithm adds momentum to local steps.
        elementwise: Whether `send` and `update` are elementwise. If false (for example, if they compute a norm), they
            receive one full model at a time. Detected automatically for custom algorithms.
        topology: Topology that the algorithm requires, such as `complete`. If empty, the recipe's topology is used.
        updates_buffers: Whether `update` also applies to buffers such as BatchNorm statistics. If false, buffers take
            the values of the first averaged share. Extrapolating a running variance could make it negative.
    """

    name: str
    begin: Callable[[Tensor], Memory]
    send: Callable[[LocalResult, Memory], Shares]
    update: Callable[[LocalResult, Shares, Shares, Memory], tuple[Tensor, Memory]]
    steer: Callable[[Memory], StepCorrection] | None = None
    rescale: Callable[[Tensor, Memory, Tensor | float], Memory] | None = None
    parts: int = 1
    counts: bool = False
    mixes: int = 1
    exchange: Exchange = "average"
    own_as_sent: bool = False
    of_models: bool = True
    resumes: bool = True
    balanced: bool = False
    spectral: bool = False
    overlaps: bool = False
    accelerated: bool = False
    elementwise: bool = True
    topology: str = ""
    updates_buffers: bool = True

    @property
    def is_plain_averaging(self) -> bool:
        """Whether the algorithm just sends the trained model and uses the weighted average as the next model."""
        return self.send is send_trained_model and self.update is use_mixed_model

    def trains(self, round: int) -> bool:
        """Return whether peers run local training in the given round."""
        return round % self.mixes == 0

    @property
    def step_correction(self) -> Callable[[Memory], StepCorrection] | None:
        """The function that returns the correction for the next local steps. It is stored in the field `steer`."""
        return self.steer


_dataclass_init = Algorithm.__init__


@functools.wraps(_dataclass_init)
def _init_accepting_step_correction(self: Algorithm, *args: Any, **kwargs: Any) -> None:
    # `step_correction` takes precedence, because `dataclasses.replace` always passes the old value of `steer` as well.
    if "step_correction" in kwargs:
        kwargs["steer"] = kwargs.pop("step_correction")
    _dataclass_init(self, *args, **kwargs)


Algorithm.__init__ = _init_accepting_step_correction  # type: ignore[method-assign]  # generated by dataclass


def empty_memory(x: Tensor) -> Memory:
    """Return an empty initial state, for algorithms that are stateless."""
    return {}


def scale_memory(x: Tensor, memory: Memory, factor: Tensor | float) -> Memory:
    """Multiply every tensor of the algorithm state by `factor` after a learning rate change."""
    return {name: factor * value for name, value in memory.items()}


def send_trained_model(local: LocalResult, memory: Memory) -> Shares:
    """Return the locally trained model as the payload to send to neighbors."""
    return (local.after,)


def use_mixed_model(local: LocalResult, local_share: Shares, mixed: Shares, memory: Memory) -> tuple[Tensor, Memory]:
    """Return the weighted average as the next model, leaving the algorithm state unchanged."""
    return mixed[0], memory
