"""Prepares the training loader of a user's loop or trainer."""

from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import Any

from torch import nn

from p2pfl.errors import UsageError
from p2pfl.loop.epochs.agreement import EpochAgreement
from p2pfl.loop.epochs.guards import PRIVACY_REASON, check_one_cycle, is_private
from p2pfl.loop.epochs.loader import RepeatedLoader, count_batches, count_examples
from p2pfl.loop.epochs.rates import RateFollower
from p2pfl.loop.epochs.rounds import EpochRounds, LoopActions
from p2pfl.loop.member import LoopMember, SiteData
from p2pfl.loop.optimizers.watcher import OptimizerWatcher
from p2pfl.loop.pace import Pace
from p2pfl.protocol.loop_roster import EpochNotice
from p2pfl.protocol.messages import MAX_ROUND


class EpochPreparation:
    """The epochs of one loop.

    Attributes:
        rounds: What averages a loop that has called `prepare`, or None.
        rates: What keeps the loop's learning rate schedule together with the others.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: OptimizerWatcher,
        member: LoopMember,
        pace: Pace,
        tell: Callable[[str], None],
    ) -> None:
        self._model = model
        self._optimizers = optimizers
        self._member = member
        self._pace = pace
        self._tell = tell
        self._loader: object = None
        self.rounds: EpochRounds | None = None
        self.rates = RateFollower(model, member, tell)

    def prepare_loop(self, loader: Any, every: int | None, actions: LoopActions) -> RepeatedLoader:
        """Return a loader of the agreed length that averages. See `LoopPeer.prepare`."""
        if isinstance(loader, RepeatedLoader):  # of an earlier epoch or block
            loader = loader.__wrapped__
        batches = count_batches(loader)
        if not batches:
            raise UsageError(
                f"prepare() needs a loader with a len() of at least 1, which this {type(loader).__name__} lacks. For a "
                "stream, remove prepare(), and take the same number of steps at every site."
            )
        if self.rounds is None:
            self.rounds = EpochRounds(self._agree(loader, every), self._member, actions)
        elif loader is not self._loader and not self.rounds.has_trained:
            raise UsageError("prepare() takes only one training loader. Use validation and other loaders as they are.")
        self._loader = loader
        rounds = self.rounds

        def observe(epoch: Iterator[Any], length: int) -> Iterator[Any]:
            self._check_privacy(rounds.agreement, loader)  # the script may attach Opacus after `prepare`
            return rounds.follow(self._counting(epoch), length)

        return RepeatedLoader(loader, rounds.agreement.scale(batches), observe)

    def _counting(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            self._member.count_classes(batch)
            yield batch

    def _agree(self, loader: Any, every: int | None) -> EpochAgreement:
        if not self._member.roster.own.may_prepare:
            raise UsageError("the loop has already averaged. Call prepare() at the start of the block.")
        batches = len(loader)
        if self._optimizers.counts_steps:
            own = EpochNotice(batches, self._pace.due, has_default_every=every is None)
        else:
            own = EpochNotice(batches, every=batches)
        self.start_weighting(loader)
        agreement = EpochAgreement.negotiate(self._member, own)
        self._check_privacy(agreement, loader)
        self._pace.set_every(agreement.every)
        self.rates.shares_epochs = True
        if agreement.repeats:
            check_one_cycle(self._optimizers.known, batches, agreement.length)
            self._tell(
                f"an epoch has {agreement.length} batches at every site, so this site repeats its {batches}. For a "
                "training score, divide by the rows seen, not by len(dataset)."
            )
        return agreement

    def start_weighting(self, loader: Any, *, may_adapt: bool = True) -> None:
        """Weight the site by the data of its training loader. Call this before the other loops learn of the epoch.

        Args:
            may_adapt: Whether the script allows adaptive weights.
        """
        data = SiteData(
            count_examples(loader),
            count_batches(loader),
            may_adapt=lambda: may_adapt and not is_private(self._model, self._optimizers.known, loader),
        )
        self._member.roster.examples = data.rows
        self._member.start_weighting(data)

    def _check_privacy(self, agreement: EpochAgreement, loader: Any) -> None:
        if agreement.repeats and is_private(self._model, self._optimizers.known, loader):
            raise UsageError(
                f"{PRIVACY_REASON} Before make_private, choose a batch size that gives {agreement.length} batches "
                f"instead of {agreement.batches}, or remove prepare()."
            )

    def prepare_trainer(self, steps: int, epochs: float, has_default_every: bool) -> EpochAgreement:
        """Agree on the epoch of a trainer that has `steps` optimizer steps in each of its `epochs`."""
        every = self._pace.due
        own = EpochNotice(
            steps, every, float(min(epochs, MAX_ROUND)), accumulation=1, has_default_every=has_default_every
        )
        agreement = EpochAgreement.negotiate(self._member, own)
        if agreement.ends_epochs_with_rounds:
            self._pace.set_every(Fraction(agreement.length, agreement.count_rounds()))
            self.rates.shares_epochs = True
        elif any(notice.batches != steps or notice.has_default_every for notice in agreement.notices):
            self._pace.set_every(agreement.every)
            self.rates.shares_epochs = True
        if self._pace.due != every and not has_default_every:
            self._tell(f"this site averages every {self._pace.due} steps instead of {every}, as the other sites do.")
        return agreement

    def averaged_epoch(self) -> int:
        """Return the number of the epoch whose average the model has, or 0."""
        return 0 if self.rounds is None else self.rounds.averaged_epoch

    def end_round(self) -> None:
        """Publish all that other loops may be waiting for, before this loop waits for them."""
        if self._member.state.needs_examples and not self._member.roster.examples:
            raise UsageError(
                'weighting="examples" needs the number of training samples. Train on a DataLoader whose dataset has a '
                "len(). In your own loop, add `loader = peer.prepare(loader)`."
            )
        self._member.roster.publish(may_prepare=False)
        if self.rounds is not None:
            self.rounds.agreement.publish_accumulation(self.rounds.accumulation)
        self.rates.end_round()
