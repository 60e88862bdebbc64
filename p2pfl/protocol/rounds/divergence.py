"""Reports diverged models, with one event per rejected model and one warning per peer."""

from p2pfl.events import LOCAL_MODEL_DIVERGED, ShareRejected
from p2pfl.protocol.membership.table import display_names
from p2pfl.protocol.participant import Effect, Emit, Mixed
from p2pfl.protocol.rounds.context import RoundContext
from p2pfl.protocol.warnings import WarningDeduplicator
from p2pfl.types import PeerId

_LOCAL_ADVICE = "Lower --lr or check this peer's data."
_LOCAL_DIVERGENCE_WARNING = (
    "this peer's model has diverged, so the peer continues from its previous model and its neighbors ignore the "
    "diverged one. " + _LOCAL_ADVICE
)
_MASKED_DIVERGENCE_WARNING = (
    "this peer's model has diverged, so the peer continues from its previous model. With secure aggregation, its "
    "neighbors can check only sums, so their models and the common model may include the diverged one. " + _LOCAL_ADVICE
)
_SUM_DIVERGENCE_WARNING = (
    "a neighbor's model has diverged, and secure aggregation hides which one. Sums that include the diverged model "
    "are ignored."
)


def report_divergence(
    context: RoundContext, warnings: WarningDeduplicator, round: int, mixed: Mixed, *, is_share_withheld: bool = False
) -> list[Effect]:
    """Return the events and warnings for the models that were excluded from averaging because they diverged."""
    masked = context.rules.secure  # the diverged model in a secure sum cannot be identified
    reason = "exploded sum" if masked else "exploded"
    effects: list[Effect] = [
        Emit(ShareRejected(peer=context.me, round=round, other=peer, reason=reason)) for peer in mixed.diverged
    ]
    if mixed.fell_back:
        text = _MASKED_DIVERGENCE_WARNING if masked and not is_share_withheld else _LOCAL_DIVERGENCE_WARNING
        effects += warnings.warn(text, LOCAL_MODEL_DIVERGED)
    if masked and mixed.diverged:
        return effects + warnings.warn(_SUM_DIVERGENCE_WARNING)
    return effects + warn_diverged_peers(context, warnings, round, mixed.diverged)


def warn_diverged_peers(
    context: RoundContext, warnings: WarningDeduplicator, round: int, peers: tuple[PeerId, ...]
) -> list[Effect]:
    """Return a warning for each peer whose model has diverged, unless that warning was already issued."""
    if not peers:
        return []
    names = display_names(context.view(round).members)
    return [
        effect
        for peer in peers
        for effect in warnings.warn(
            f"the model of {names.get(peer, peer[:8])} has diverged and is excluded from averaging while its weights "
            "are too large. "
            "Lower --lr on that peer or check its data."
        )
    ]
