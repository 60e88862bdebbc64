"""Decides whose initial weights (`--init`) a run starts from, and reports the decision to the user.

A peer only announces its weights in the lobby. It loads them after the run has selected them, so weights that may not
be sent never reach a share or a snapshot. The other members download the selected weights as a snapshot of round 0.

With noise or secure aggregation, the same holds for the weights of the user's module, which may have been trained. The
peer then waits in the lobby with newly drawn weights.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from msgspec import structs

from p2pfl.errors import UsageError
from p2pfl.events import Told, Warned
from p2pfl.printable import format_names, printable
from p2pfl.protocol.extension.hooks import ProtocolExtension
from p2pfl.protocol.initial_weights import InitialWeights, Substitute
from p2pfl.protocol.messages import Join, ModelReady, RunDescriptor
from p2pfl.protocol.participant import Effect, Emit, LoadInitialWeights
from p2pfl.protocol.peer.components import PeerComponents
from p2pfl.protocol.prepared import Prepared
from p2pfl.protocol.starting.ready_peers import with_resumed_frozen_weights
from p2pfl.types import PeerId

PERMISSION = "--share-init"
NEEDS_SAME_FILE_ERROR = (
    "the run started from initial weights that its members have not allowed to be sent. Start this peer from the same "
    f"weights, in its model or with --init, or restart the run with {PERMISSION} on a peer that has them."
)
_MODULE_ADVICE = (
    f"To start from the model's own weights, give every peer the same ones, or add {PERMISSION} to send them without "
    "masking or noise."
)
ALREADY_LOADED_ERROR = (
    "this peer's model already contains the weights of its --init file, which the run may not send without your "
    f"permission. Add {PERMISSION}, or pass a newly initialized model."
)


class WeightSelection(ProtocolExtension):
    """An extension that offers this peer's initial weights, selects those of the run, and has them loaded."""

    def __init__(self, components: PeerComponents) -> None:
        self._components = components
        self._lobby = components.lobby
        self._me = components.table.me.peer

    def describe_model(self, ready: ModelReady, prepared: Prepared) -> ModelReady:
        if (initial := prepared.initial) is None:
            return ready
        offer = {"init": initial.digest, "frozen": initial.frozen, "buffers": initial.buffers}
        if initial.substitute is not None:
            ready = structs.replace(ready, kept_proof=initial.substitute.proof(self._me))
        return structs.replace(ready, init_proof=initial.proof(self._me), **(offer if initial.may_send else {}))

    def describe_run(self, running: RunDescriptor, members: Mapping[PeerId, ModelReady]) -> RunDescriptor:
        initial = self._lobby.prepared.initial if self._lobby.prepared is not None else None
        running = select_initial_weights(running, initial, members)
        is_permitted = running.start or running.init_from or running.init_private
        if initial is None or is_permitted:
            return running
        if initial.substitute is not None:
            _check_substitute(initial.substitute, members)
            return structs.replace(running, init_drawn=True, init_kept=initial.substitute.kept)
        if initial.is_module:
            raise UsageError(
                "a run with noise or secure aggregation does not send the weights that this peer's learner starts "
                f"with, and the other peers have different ones. {_MODULE_ADVICE}"
            )
        if initial.digest == running.init:
            raise UsageError(ALREADY_LOADED_ERROR)
        return running

    def model_source(self, running: RunDescriptor) -> PeerId:
        return running.init_from

    def join_refusal(self, request: Join, running: RunDescriptor) -> str:
        # A newcomer without the weights stops by itself. This check keeps them private if it does not.
        return NEEDS_SAME_FILE_ERROR if running.init_private and not (request.has_init or request.round) else ""

    def before_entering(self, members: Sequence[PeerId] | None) -> tuple[list[Effect], bool]:
        prepared, running = self._lobby.prepared, self._lobby.running
        assert prepared is not None
        assert running is not None
        if load := self._load(prepared, running, members or ()):
            self._lobby.discard_model()  # the driver returns it with the loaded weights
            return [load], False
        if _lacks_private_weights(prepared, running):
            return self._components.lifecycle.fail(NEEDS_SAME_FILE_ERROR, "run differs"), False
        owner = self._components.disseminator.display_name(running.init_from) if running.init_from else ""
        messages = [*self._lobby.ready_messages.values(), self._lobby.ready_message(prepared)]
        is_contested = len({(ready.init, ready.frozen) for ready in messages if ready.init}) > 1
        report = report_initial_weights(self._me, prepared.initial, running, owner, members is None, is_contested)
        return [*map(Emit, report)], True

    def _load(self, prepared: Prepared, running: RunDescriptor, members: Sequence[PeerId]) -> LoadInitialWeights | None:
        """Return the effect that loads this peer's weights for the run, or None if there is nothing to load."""
        if (initial := prepared.initial) is None or initial.load is None:
            return None
        prepared = replace(prepared, initial=replace(initial, load=None))
        if not initial.matches_run(running):
            return LoadInitialWeights(prepared, initial.load, False, ())
        frozen = replace(prepared.frozen, digest=initial.frozen, buffers=initial.buffers, revision="")
        prepared = replace(prepared, init=initial.digest, frozen=frozen)
        recipients = initial.lacking({peer: self._lobby.ready_messages.get(peer) for peer in members})
        is_sent = running.start == 0 and initial.may_send  # otherwise all members have them, or another one sends them
        return LoadInitialWeights(prepared, initial.load, True, recipients if is_sent else ())


def _check_substitute(substitute: Substitute, members: Mapping[PeerId, ModelReady]) -> None:
    """Raise `UsageError` if a run that starts from the substitute would still send weights of the module."""
    if substitute.kept and any(ready.kept_proof != substitute.proof(peer) for peer, ready in members.items()):
        raise UsageError(
            "a run with noise or secure aggregation does not send the weights of this peer's model. The peers differ "
            f"in tensors that are frozen or have no reset_parameters: {format_names(substitute.kept_names, 3)}. "
            f"{_MODULE_ADVICE}"
        )


def _lacks_private_weights(prepared: Prepared, running: RunDescriptor) -> bool:
    """Return whether a peer would receive initial weights that the members have not allowed to be sent."""
    if prepared.round:
        return False
    if running.init_private:
        return not prepared.has_start_of(running)
    substitute = prepared.initial.substitute if prepared.initial is not None else None
    return bool(running.init_kept) and (substitute is None or substitute.kept != running.init_kept)


def select_initial_weights(
    running: RunDescriptor, local: InitialWeights | None, members: Mapping[PeerId, ModelReady]
) -> RunDescriptor:
    """Return the run with the weights of the lowest seat that may send them, or else with those that all members have.

    Args:
        running: The run, with the model that this peer has built as its initial model.
        local: The weights of this peer, which starts the run.
        members: The `ModelReady` messages of all initial members, in seat order.
    """
    if running.start > 0:  # the checkpoints take precedence, and this peer may have none
        return with_resumed_frozen_weights(running, members, local.frozen) if local else running
    for peer, ready in members.items():
        if ready.init:
            return structs.replace(
                running, init=ready.init, frozen=ready.frozen, buffers=ready.buffers, revision="", init_from=peer
            )
    if local is not None and not local.lacking(members):
        return structs.replace(
            running, init=local.digest, frozen=local.frozen, buffers=local.buffers, revision="", init_private=True
        )
    return running


def report_initial_weights(
    me: PeerId, local: InitialWeights | None, running: RunDescriptor, owner: str, is_late: bool, is_contested: bool
) -> list[Told | Warned]:
    """Report whose initial weights the run starts from, and warn if this peer's weights are not used.

    Args:
        owner: The name of the peer whose weights the run has selected, if any.
        is_late: Whether the run had started before this peer joined.
        is_contested: Whether the waiting peers have offered different weights.
    """
    events: list[Told | Warned] = []
    if running.revision:
        events.append(Told(peer=me, text=f"the run uses the pretrained weights {printable(running.revision)}"))
    if owner and not is_late:
        event = Warned if is_contested else Told
        events.append(event(peer=me, text=f"the run starts from the initial weights of {owner}"))
    if local is None:
        return events
    if local.is_module:
        has_chosen_start = any((owner, running.start, running.init_private))
        if local.substitute is not None and not (is_late or has_chosen_start):
            event = Warned if local.substitute.loses_training else Told
            text = "the run starts from newly drawn weights, because those of a model can reveal its training data."
            events.append(event(peer=me, text=f"{text} {_MODULE_ADVICE}"))
    elif text := _unused_weights_warning(local, running, owner, is_late=is_late):
        events.append(Warned(peer=me, text=text))
    return events


def _unused_weights_warning(local: InitialWeights, running: RunDescriptor, owner: str, *, is_late: bool) -> str:
    """Return the reason why this peer does not start from its initial weights, or an empty string if it does."""
    if is_late or running.start > 0:
        reason = "the run has already started, so this peer continues from the network's current model"
    elif local.matches_run(running):
        return ""
    elif not local.may_send:
        reason = (
            "they would be sent to other peers without secure aggregation or noise. To allow that, add "
            f"{PERMISSION}. Alternatively, give every peer the same file"
        )
    elif owner:
        reason = f"{owner} has other initial weights and a lower seat. Pass --init to only one peer"
    else:
        reason = "another peer started the run from its own weights. Give this peer the lowest seat"
    return f"the initial weights of this peer (--init) are not used: {reason}."
