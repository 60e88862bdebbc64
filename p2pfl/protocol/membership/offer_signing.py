"""Signs and verifies model offers, so that they cannot be forged, redirected to another receiver or replayed.

The signature covers the network name, the sender and every field of the offer, including the payload hash. A payload
that matches the hash is therefore authenticated as well. A payload without a hash is authenticated by TLS. Replays are
detected without a clock, by a sliding window like that of IPsec (RFC 4303, section 3.4.3). A peer that repeats an offer
on a new connection signs it again. Both copies compare equal after verification.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from p2pfl.errors import ProtocolError
from p2pfl.protocol.messages import MemberRecord, ModelOffer
from p2pfl.trust.identity import Identity, is_valid_signature
from p2pfl.types import PeerId

REPLAY_WINDOW_SIZE = 64  # number of offers from one sender that may arrive out of order, for example on two connections
MAX_TRACKED_PEERS = 4096  # peers whose sequence numbers are tracked
_DOMAIN = "p2pfl offer 2"
_REFUTATION_BITS = 16  # low bits of an incarnation, which count refutations; the high bits count process starts


@dataclass
class ReplayWindow:
    """A sliding window that detects replayed sequence numbers.

    Numbers that are `REPLAY_WINDOW_SIZE` or more below the highest number count as already seen.
    """

    highest: int = 0
    seen: int = 0  # bit i is set if the number `highest - i` has been seen

    def check_and_mark(self, number: int) -> bool:
        """Mark a sequence number as seen, and return whether it was new. Sequence numbers start at 1."""
        ahead = number - self.highest
        if ahead > 0:
            # The gap can be huge, and shifting by it would allocate an integer with that many bits.
            self.seen = (self.seen << ahead | 1) & ((1 << REPLAY_WINDOW_SIZE) - 1) if ahead < REPLAY_WINDOW_SIZE else 1
            self.highest = number
            return True
        bit = 1 << -ahead if -ahead < REPLAY_WINDOW_SIZE else 0
        if number < 1 or not bit or self.seen & bit:
            return False
        self.seen |= bit
        return True


class OfferSigner:
    """The signer of one peer's outgoing model offers and verifier of its incoming offers."""

    def __init__(self, identity: Identity, network: str, incarnation: Callable[[], int]) -> None:
        """Initialize the signer with no sequence numbers sent or received.

        Args:
            network: Name of the network. An offer signed for one network is invalid in any other.
            incarnation: Returns this peer's current incarnation number.
        """
        self._identity = identity
        self._network = network
        self._incarnation = incarnation
        self._last_sequences: OrderedDict[PeerId, int] = OrderedDict()  # last sequence number for each receiver
        self._max_evicted_sequence = 0  # highest sequence number among the receivers evicted from `_last_sequences`
        self._replay_windows: OrderedDict[PeerId, tuple[int, ReplayWindow]] = (
            OrderedDict()
        )  # latest start and window per sender

    def sign(self, offer: ModelOffer, receiver: PeerId) -> ModelOffer:
        """Return a signed copy of a model offer, addressed to one receiver and given the next sequence number."""
        sequence = self._last_sequences.pop(receiver, self._max_evicted_sequence) + 1
        self._last_sequences[receiver] = sequence
        if len(self._last_sequences) > MAX_TRACKED_PEERS:
            self._max_evicted_sequence = max(self._max_evicted_sequence, self._last_sequences.popitem(last=False)[1])
        addressed = msgspec.structs.replace(
            offer, receiver=receiver, incarnation=self._incarnation(), sequence=sequence, signature=b""
        )
        return msgspec.structs.replace(
            addressed, signature=self._identity.sign(self._signed_bytes(self._identity.peer, addressed))
        )

    def verify(self, sender: MemberRecord, offer: ModelOffer) -> ModelOffer:
        """Verify a signed model offer, and return it with the receiver, sequence and signature fields cleared.

        Raises:
            ProtocolError: The offer is invalid, and the replay window is unchanged. The reason is `other receiver`,
                `bad signature`, `replayed` or `former instance` (the offer predates the sender's last restart).
        """
        if offer.receiver != self._identity.peer:
            raise ProtocolError("other receiver", offer.receiver)
        if not is_valid_signature(sender.key, self._signed_bytes(sender.peer, offer), offer.signature):
            raise ProtocolError("bad signature", f"the offer is not signed by {sender.name}")
        # A refutation raises the incarnation while offers are in flight, so only a restart resets the sequence.
        start = offer.incarnation >> _REFUTATION_BITS
        latest_start, window = self._replay_windows.get(sender.peer, (start, ReplayWindow()))
        if start < max(latest_start, sender.incarnation >> _REFUTATION_BITS):
            raise ProtocolError(
                "former instance",
                f"the offer is from incarnation {offer.incarnation}, but the sender has reached "
                f"{max(latest_start, sender.incarnation)}",
            )
        if start > latest_start:
            window = ReplayWindow()
        if not window.check_and_mark(offer.sequence):
            raise ProtocolError("replayed", f"{offer.sequence}")
        self._replay_windows[sender.peer] = (start, window)
        self._replay_windows.move_to_end(sender.peer)
        if (
            len(self._replay_windows) > MAX_TRACKED_PEERS
        ):  # departed peers are also retained until this limit is reached
            self._replay_windows.popitem(last=False)
        return msgspec.structs.replace(offer, receiver="", incarnation=0, sequence=0, signature=b"")

    def _signed_bytes(self, sender: PeerId, offer: ModelOffer) -> bytes:
        """Return the bytes that an offer's signature covers. Fields are encoded by position."""
        unsigned = msgspec.structs.replace(
            offer, signature=b"", train_s=float(offer.train_s), usual_s=float(offer.usual_s)
        )
        fields = msgspec.structs.asdict(unsigned)
        return msgspec.msgpack.encode((_DOMAIN, self._network, sender, *fields.values()))
