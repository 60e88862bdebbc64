"""Lists the technical details of a training request: its settings, operations and privacy loss per recipient."""

import math
from collections.abc import Sequence
from typing import TypedDict

from p2pfl.budget.ledger import Ledger
from p2pfl.budget.log import ReleaseLogEntry
from p2pfl.desk.requests.summary import LabeledText
from p2pfl.grid.policy.queue import TrainingRequest
from p2pfl.grid.policy.release_counts import count_releases
from p2pfl.grid.policy.terms import releases_known_to
from p2pfl.printable import pluralize
from p2pfl.privacy.accounting import compute_epsilon
from p2pfl.privacy.release_chain import release_spends
from p2pfl.types import PeerId

_MAX_LISTED_SHAPES = 8  # maximum number of parameter shapes listed
_MAX_LOSS_NAME_LENGTH = 40  # maximum length of a loss name; a longer string is a custom loss function


class RecipientPrivacyLoss(TypedDict):
    """The privacy loss of a dataset to one recipient.

    Attributes:
        epsilon: The privacy loss to this recipient so far.
        with_proposer_after: The privacy loss after the request, if this recipient colludes with the proposer.
    """

    peer: PeerId
    epsilon: float
    with_proposer_after: float


def privacy_loss_by_recipient(
    request: TrainingRequest, log: Sequence[ReleaseLogEntry], ledger: Ledger
) -> list[RecipientPrivacyLoss]:
    """Return the privacy loss of a request's dataset to the proposer and to each earlier recipient."""
    releases, delta = ledger.releases_for(request.data), request.policy.delta
    request_runs = {
        entry.run for entry in log if entry.request == request.id
    }  # already included in the request's own cost
    other_releases = [release for release in releases if release.run not in request_runs]
    peers = dict.fromkeys([request.proposer, *(peer for release in releases for peer in release.recipients)])

    def combined_epsilon(*recipients: PeerId) -> float:
        return compute_epsilon(
            [*release_spends(releases_known_to(other_releases, recipients)), *request.asked.spends], delta
        )

    return [
        {
            "peer": peer,
            "epsilon": compute_epsilon(release_spends(releases_known_to(releases, (peer,))), delta),
            "with_proposer_after": combined_epsilon(peer, request.proposer),
        }
        for peer in peers
    ]


def request_details(
    request: TrainingRequest, log: Sequence[ReleaseLogEntry], privacy_losses: Sequence[RecipientPrivacyLoss]
) -> list[LabeledText]:
    """Return the technical details of a training request as (label, text) rows."""
    terms = request.asked
    proposal = request.proposal
    approval = request.approval
    num_parameters = sum(math.prod(shape) for shape in request.shapes.values())
    shapes = [f"{name} {'×'.join(map(str, shape))}" for name, shape in request.shapes.items()]
    listed_shapes = ", ".join(shapes[:_MAX_LISTED_SHAPES])
    if len(shapes) > _MAX_LISTED_SHAPES:
        listed_shapes += f", and {len(shapes) - _MAX_LISTED_SHAPES} more"

    loss = proposal.loss if len(proposal.loss) <= _MAX_LOSS_NAME_LENGTH else "custom loss function"
    noise = f"noise multiplier {terms.noise:g}" if terms.noise else "no noise"
    training = (
        f"{pluralize(terms.rounds, 'round')}, {terms.steps:,} steps with batch size {terms.batch}; "
        f"{proposal.optimizer}, {loss}; gradients clipped to norm {terms.clip:g}, {noise}"
    )
    if request.epsilon is None:
        epsilon = "unlimited, because the training adds no noise"
    else:
        epsilon = f"{request.epsilon:.2f} for this request only, at delta {request.policy.delta:g}"

    rows = [
        ("request", request.id),
        ("proposer", request.proposer),
        ("training", training),
        ("averaging", _describe_averaging(terms.summed)),
        ("graph", terms.graph),
        ("operations", ", ".join(f"{name} ×{count}" for name, count in request.operations.items())),
        ("shapes", listed_shapes),
        ("size", f"{num_parameters:,} parameters, {proposal.weights_bytes / 1e3:,.1f} kB per released model"),
        ("epsilon", epsilon),
    ]
    rows += [("warning", warning) for warning in terms.risks]
    if approval is not None:
        num_released = count_releases(log, request.id).models
        usage = f"for {pluralize(approval.releases, 'model')} ({num_released} released so far)"
        rows.append(("approval", f"granted by the {approval.by} {usage}, valid until {approval.expires:%Y-%m-%d}"))
    if request.epsilon is not None:
        rows += [("privacy loss", _format_privacy_loss(privacy_loss, request)) for privacy_loss in privacy_losses]
    return rows


def _describe_averaging(sum_size: int) -> str:
    if sum_size:
        return f"secure aggregation, in sums over at least {sum_size} owners"
    return "the model is not masked"


def _format_privacy_loss(privacy_loss: RecipientPrivacyLoss, request: TrainingRequest) -> str:
    epsilon_after = f"{privacy_loss['with_proposer_after']:.2f}"
    if privacy_loss["peer"] == request.proposer:
        return f"to the proposer: epsilon {privacy_loss['epsilon']:.2f} so far, {epsilon_after} including this request"
    return (
        f"to {privacy_loss['peer'][:16]}: epsilon {privacy_loss['epsilon']:.2f} so far, {epsilon_after} after this "
        "request if colluding with the proposer"
    )
