"""Makes the random draws of private training secret: dropout, augmentation and those of the user's own code.

A draw that follows from a public seed depends on the position of a sample in its batch. Removing one sample then
changes the gradients of all later samples, whereas epsilon assumes that it changes only its own.
"""

import gc
import random
import secrets
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from itertools import islice
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from p2pfl.data.examples import Examples
from p2pfl.data.lazy_examples import LazyExamples
from p2pfl.learning.devices import GeneratorFunctions, default_generators
from p2pfl.runtime.random_state import DEFAULT_RNG_LOCK

_TWISTER_WORDS = 624  # the state of a Mersenne Twister, in 32-bit words
_TORCH_TWISTER_OFFSET = 24  # in bytes; the seed and the position precede the words, which take 8 bytes each
_PHILOX_BYTES = 16  # the state of a CUDA generator: a seed, and an offset that is a multiple of 4
_GENERATOR_TYPES = (torch.Generator, random.Random, np.random.RandomState, np.random.BitGenerator)
_LIBRARIES = sys.stdlib_module_names | {"torch", "numpy", "scipy", "pandas", "opacus", "p2pfl"}  # code is not searched
_PROCESS_STATE = ("asyncio", "_asyncio", "logging", "threading", "p2pfl.live")  # these objects lead to everything else
_SEARCHED_ITEMS = 1000  # per container; larger ones contain samples


class SecretDraws:
    """The global random generators, and those that some objects can reach, such as a model or a dataset."""

    def __init__(self, device: torch.device, owners: Iterable[object]) -> None:
        self._defaults = default_generators(device)
        held = [each for each in _find_generators(owners) if each is not torch.default_generator]
        self._others = [_functions(each) for each in (random, np.random, *held)]
        self._seed = 0

    @contextmanager
    def forked(self) -> Iterator[None]:
        """Give all generators secret states, and restore them on exit, so that nothing can store a secret state."""
        with DEFAULT_RNG_LOCK:
            saved = [(set_state, get_state()) for get_state, set_state, _ in (*self._defaults, *self._others)]
            try:
                self.renew()
                yield
            finally:
                for set_state, state in saved:
                    set_state(state)

    def renew(self) -> None:
        """Replace the whole state of every generator with randomness from the operating system."""
        for functions in self._defaults:
            _randomize_torch(functions)
        for _, _, randomize in self._others:
            randomize()
        self._seed = torch.initial_seed()

    def undo_seeding(self) -> None:
        """Renew the states if the user's code, possibly in another thread, has called `torch.manual_seed`."""
        if torch.initial_seed() != self._seed:
            self.renew()

    def other_states(self) -> list[object]:
        """Return a value that changes when a generator other than PyTorch's default ones is used."""
        return [_comparable(get_state()) for get_state, _, _ in self._others]

    @contextmanager
    def forbidden(self) -> Iterator[None]:
        """Raise `DrawInBatch` if the `with` block uses any of the generators."""
        states = self.other_states()
        with DrawMonitor(self, interrupts=True):
            yield
        if states != self.other_states():
            raise PossibleDrawInBatch


class DrawInBatch(Exception):
    """Interrupts a model that draws random numbers while it runs on a whole batch."""


class PossibleDrawInBatch(DrawInBatch):
    """Reports a draw outside PyTorch, which may also come from another thread, such as that of the network."""


class DrawMonitor(TorchDispatchMode):
    """A context in which PyTorch's random operations draw from secret states.

    With `interrupts`, such an operation raises `DrawInBatch` instead.

    Attributes:
        has_drawn: Whether a random operation has run.
        has_own_generator: Whether such an operation was given a generator.
    """

    def __init__(self, draws: SecretDraws, *, interrupts: bool = False) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # untyped in torch
        self._draws = draws
        self.has_drawn = False
        self.has_own_generator = False
        self._interrupts = interrupts

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if _is_random(func) and not _is_attention_without_dropout(func, args):
            if self._interrupts:
                raise DrawInBatch
            self.has_drawn = True
            self.has_own_generator |= kwargs.get("generator") is not None
            self._draws.undo_seeding()
            # With MKL, PyTorch can derive a whole dropout mask from one 32-bit draw, unless `p` is a tensor.
            if func in (torch.ops.aten.bernoulli_.float, torch.ops.aten.bernoulli.p) and args[0].is_cpu:
                mask = torch.empty_like(args[0]) if func is torch.ops.aten.bernoulli.p else args[0]
                return mask.bernoulli_(torch.tensor(args[1] if args[1:] else 0.5, dtype=torch.float32), **kwargs)
        return func(*args, **kwargs)


@cache
def _is_random(func: Any) -> bool:
    return torch.Tag.nondeterministic_seeded in func.tags


def _is_attention_without_dropout(func: Any, args: Any) -> bool:
    names = [argument.name for argument in func._schema.arguments]
    return "dropout_p" in names and not dict(zip(names, args, strict=False)).get("dropout_p")


def with_secret_workers(examples: Examples) -> Examples:
    """Return the samples with loader workers, if any, whose generators get secret states."""
    if not isinstance(examples, LazyExamples) or not examples.loader.workers:
        return examples
    return replace(examples, loader=replace(examples.loader, after_seeding=_renew_worker_draws))


def _renew_worker_draws(owner: object) -> None:
    SecretDraws(torch.device("cpu"), [owner]).renew()


def _comparable(state: Any) -> object:
    if isinstance(state, dict):
        return [_comparable(value) for value in state.values()]
    return np.asarray(state).tobytes() if isinstance(state, torch.Tensor | np.ndarray) else state


def _secret_words() -> Any:
    return np.frombuffer(secrets.token_bytes(4 * _TWISTER_WORDS), np.uint32)


def _randomize_torch(functions: GeneratorFunctions) -> None:
    get_state, set_state, manual_seed = functions
    manual_seed(secrets.randbits(64))  # clears cached values, but a CPU generator uses only 32 of these bits
    state = get_state()
    if len(state) > 8 * _TWISTER_WORDS:
        state.numpy()[_TORCH_TWISTER_OFFSET:][: 8 * _TWISTER_WORDS].view(np.uint64)[:] = _secret_words()
    elif len(state) == _PHILOX_BYTES:
        state.numpy().view(np.uint64)[1] = 4 * secrets.randbits(60)
    set_state(state)


def _secret_numpy_state(generator: Any) -> Any:
    if isinstance(generator, np.random.MT19937):
        return {"bit_generator": "MT19937", "state": {"key": _secret_words().tolist(), "pos": _TWISTER_WORDS}}
    return type(generator)(np.random.SeedSequence(secrets.randbits(256), pool_size=8)).state


def _bit_generator_of(generator: Any) -> Any:
    if generator is np.random:
        return generator.get_bit_generator()
    return generator._bit_generator


def _functions(generator: Any) -> tuple[Callable[[], Any], Callable[[Any], object], Callable[[], object]]:
    """Return the functions that read a generator's state, set it, and replace it with a secret one."""
    if isinstance(generator, torch.Generator):
        functions = generator.get_state, generator.set_state, generator.manual_seed
        return generator.get_state, generator.set_state, partial(_randomize_torch, functions)
    if generator is np.random or isinstance(generator, np.random.RandomState):
        bits = _bit_generator_of(generator)
        read = partial(generator.get_state, legacy=False)
        return read, generator.set_state, lambda: generator.set_state(_secret_numpy_state(bits))
    if isinstance(generator, np.random.BitGenerator):
        write = partial(setattr, generator, "state")
        return lambda: generator.state, write, lambda: write(_secret_numpy_state(generator))
    return generator.getstate, generator.setstate, lambda: generator.seed(secrets.randbits(32 * _TWISTER_WORDS))


def _find_generators(owners: Iterable[object]) -> Iterator[Any]:
    """Yield the generators in the objects' attributes, and in the closures and global variables of their code."""
    pending, seen = [*owners], dict[int, object]()
    while pending:
        if id(value := pending.pop()) not in seen:
            seen[id(value)] = value
            if not issubclass(type(value), _GENERATOR_TYPES):  # `isinstance` would run the code of a proxy object
                pending += _references(value)
            elif not isinstance(value, random.SystemRandom):
                yield value


def _references(value: Any) -> Iterable[object]:
    kind = type(value)
    if issubclass(kind, torch.Tensor | ModuleType | FrameType) or str(kind.__module__).startswith(_PROCESS_STATE):
        return ()
    if kind in (list, tuple, set, dict):
        return list(islice(value.values() if kind is dict else value, _SEARCHED_ITEMS))
    if issubclass(kind, type):
        return () if _is_library(value.__module__) else (*vars(value).values(), *value.__bases__)
    if kind is not FunctionType:
        return gc.get_referents(value)
    names = set() if _is_library(value.__globals__.get("__name__")) else _names_in(value.__code__)
    return value.__closure__, value.__defaults__, value.__kwdefaults__, *_resolve(names, value.__globals__)


def _resolve(names: set[str], namespace: dict[str, Any]) -> list[object]:
    """Return all that a function can reach with these names: its globals, its imports, and attributes of modules."""
    parts = str(namespace.get("__package__")).split(".")
    packages = [".".join(parts[: count + 1]) for count in range(len(parts))]  # for relative imports
    imported = (sys.modules.get(name) for name in (*names, *(packages if names else ())))
    found, seen = [*map(namespace.get, names), *imported], set[str]()
    attributes = {part for name in names for part in name.split(".")}
    for each in found:  # the list grows while it is read
        if type(each) is ModuleType and each.__name__ not in seen and not _is_library(each.__name__):
            seen.add(each.__name__)
            found += map(vars(each).get, attributes)
    return found


def _is_library(module: object) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES


def _names_in(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_names_in(each) for each in code.co_consts if isinstance(each, CodeType)))
