"""Defines the hooks through which an optional feature takes part in the protocol of a peer."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, TypeAlias

from p2pfl.protocol.messages import Join, ModelOffer, ModelReady, RunDescriptor
from p2pfl.protocol.participant import Effect, Fetched, FetchFailed, Mixed, SnapshotAllowed
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.rounds.model_history import RoundModel
from p2pfl.types import PeerId

RoundDecision: TypeAlias = Literal["wait", "continue", "end"]
TransferStep: TypeAlias = ModelOffer | Fetched | FetchFailed | SnapshotAllowed
EXTENSION_TOKEN = "extension-"  # the prefix of the download tokens of snapshots that extensions exchange


class ProtocolExtension:
    """The base class of an extension's `protocol.py`. Every hook is optional, and none may perform I/O.

    An extension is built from the peer's `PeerComponents`, through which it posts and reads notices.
    """

    deadline: float | None = None  # the peer calls `poll` and `review_round` at this time at the latest
    delays_start = False  # whether this peer must not start the run yet
    waiting_reason = ""  # whom the extension waits for and what to do; shown during a long wait, and at a timeout
    reviews_rounds = False  # whether each synchronous round ends only with the consent of `review_round`

    def on_model_built(self, prepared: Prepared) -> Prepared | None:
        """Return a new model, for example with further rounds in its `rules`, or None if it is no longer required."""
        return prepared

    def describe_model(self, ready: ModelReady, prepared: Prepared) -> ModelReady:
        """Return the announcement of this peer's model, with the extension's fields filled in."""
        return ready

    def describe_run(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady]) -> RunDescriptor:
        """Return a run that this peer starts with the extension's fields filled in, or raise `UsageError`."""
        return running

    def model_source(self, running: RunDescriptor) -> PeerId:
        """Return the member whose model replaces all others at the start of the run, or an empty string."""
        return ""

    def join_refusal(self, request: Join, running: RunDescriptor) -> str:
        """Return why the run cannot admit a newcomer, or an empty string."""
        return ""

    def before_entering(self, members: Sequence[PeerId] | None) -> tuple[list[Effect], bool]:
        """Return effects, and whether the peer may leave the lobby. `members` is None if it joins the run late."""
        return [], True

    def on_run_entered(self, context: RoundContext) -> None:
        """Called when the peer starts, joins or rejoins a run. A round under review has been discarded."""

    def on_round_mixed(self, event: Mixed, now: float) -> None:
        """Called with the averaged model of each round, if `reviews_rounds` is set."""

    def review_round(self, now: float) -> tuple[list[Effect], RoundDecision]:
        """Decide whether the run continues after the averaged round. Called after each event until it decides."""
        return [], "continue"

    def on_message(self, peer: PeerId, kind: str, body: bytes) -> None:
        """Called with each `Extension` message that the core does not know. The body is untrusted."""

    def on_transfer(self, peer: PeerId, step: TransferStep) -> None:
        """Called with each offer and driver reply whose token starts with `EXTENSION_TOKEN`."""

    def needed_links(self) -> Iterable[PeerId]:
        """Return further members to link to in a large network. Call `Overlay.invalidate` when they change."""
        return ()

    def final_model(self) -> RoundModel | None:
        """Return the model to end with, or None to leave the choice to later extensions and to the last round."""
        return None

    def on_member_finished(self, peer: PeerId, rounds: int) -> None:
        """Called when a member reports that it has finished the run."""

    def on_disconnected(self, peer: PeerId) -> None:
        """Called when the connection to a peer is lost."""

    def on_woken(self, suspended_s: float, now: float) -> None:
        """Called before the first event after the process was suspended."""

    def delays_end(self) -> bool:
        """Return whether the peer's result is still open. Call `Lifecycle.finish` once it no longer is."""
        return False

    def delays_leaving(self) -> bool:
        """Return whether the peer stays in the network after its run, until it receives `Stop`."""
        return False

    def poll(self, effects: list[Effect], now: float) -> list[Effect]:
        """Called after each event with its effects. Return the effects to execute, including the extension's own."""
        return effects
