"""Runs the Ray engine without a cluster, with all of its actors in this process."""

from collections.abc import Callable

from p2pfl.simulation.matrix.engine import MatrixEngine
from p2pfl.simulation.ray.engine import run_on_cluster
from p2pfl.simulation.setup.engine_interface import FinalState, InitialState, Recorder
from p2pfl.simulation.setup.problem import Problem


class FakeRay:
    """A synchronous, in-process fake of the Ray API, which makes it cheap to test many variants."""

    def __init__(self, cores: int) -> None:
        self._cores = cores

    def remote(self, **_: object) -> "Callable[[type], FakeRay.ActorClass]":
        return FakeRay.ActorClass

    def cluster_resources(self) -> dict[str, float]:
        return {"CPU": float(self._cores)}

    def nodes(self) -> list[dict[str, object]]:
        return [{"NodeID": "here", "Alive": True}]

    def put(self, value: object) -> object:
        return value

    def get(self, value: object) -> object:
        return value

    def wait(self, promises: list[object], **_: object) -> tuple[list[object], list[object]]:
        return promises, []

    class ActorClass:
        def __init__(self, kind: type) -> None:
            self._kind = kind

        def remote(self, *arguments: object) -> "FakeRay.Actor":
            return FakeRay.Actor(self._kind(*arguments))

    class Actor:
        def __init__(self, actor: object) -> None:
            self._actor = actor

        def __getattr__(self, method: str) -> "FakeRay.Method":
            return FakeRay.Method(getattr(self._actor, method))

    class Method:
        def __init__(self, method: Callable[..., object]) -> None:
            self.remote = method


class SerializingRay(FakeRay):
    """A fake that passes an actor's arguments through Ray's serialization, as a cluster does. It needs Ray."""

    def remote(self, **_: object) -> "Callable[[type], FakeRay.ActorClass]":
        from ray.cloudpickle import dumps, loads

        return lambda kind: FakeRay.ActorClass(lambda *arguments: kind(*loads(dumps(arguments))))

    def kill(self, actor: object) -> None:
        pass


class InProcessRayEngine:
    """The Ray engine with all shards in this process."""

    def __init__(self, cores: int) -> None:
        self._cores = cores

    def objection(self, problem: Problem) -> str:
        return MatrixEngine().objection(problem)

    def run(self, problem: Problem, recorder: Recorder, begin: InitialState) -> FinalState:
        return run_on_cluster(FakeRay(self._cores), [], problem, recorder, begin)
