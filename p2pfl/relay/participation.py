"""Performs a member's next step in a round of encrypted averaging through a relay.

Members need not be online at the same time, so each one contacts the relay several times. A member first uploads its
card (public key record). Once all cards are present, it uploads its encrypted model. The first member to find all cards
opens the round with a shared secret. When the sum is complete, each member downloads and decrypts it.

The relay is untrusted. Cards and opening records are signed, and an incorrect sum is detected during decryption. A
member retains its uploaded model share until it has the sum, so a relay that requests it again receives the same bytes.
The difference between two models from the same round would reveal the intervening training to the other members.
"""

import hashlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import msgspec
import numpy as np

from p2pfl.budget.gate import ReleaseGate
from p2pfl.budget.ledger import Ledger
from p2pfl.budget.refusals import model_refusal_reason
from p2pfl.budget.source import ReleaseSource
from p2pfl.errors import BudgetError, ModelError, NetworkError, ProtocolError, UsageError
from p2pfl.printable import without_period
from p2pfl.privacy.aggregation.ckks import check_ciphertexts
from p2pfl.privacy.aggregation.homomorphic import (
    SEED_BYTES,
    DecryptedAverage,
    EncryptedSumMember,
    check_range,
    encrypted_size_bytes,
    generate_secret,
)
from p2pfl.privacy.provenance import UNKNOWN_ORIGIN, Provenance
from p2pfl.privacy.sealing import RANDOM_BYTES, seal_message, unseal_message
from p2pfl.reasons import explain_reason
from p2pfl.relay.client import RelayClient, open_relay_client
from p2pfl.relay.journal import Journal, JournalEntry, open_journal
from p2pfl.relay.masks import mask_share
from p2pfl.relay.messages import (
    MemberCard,
    RelayGroup,
    RoundOpening,
    RoundSecret,
    RoundStatus,
    SignedItem,
    card_path,
    decode,
    derive_exchange_key,
    has_valid_signature,
    opening_path,
    provenance_path,
    share_path,
    sign_item,
)
from p2pfl.trust.identity import Identity, peer_id
from p2pfl.vectors.layout import ModelLayout, Vector, describe_layout_mismatch

_UNKNOWN_SOURCE = ReleaseSource("unknown data")


@dataclass(frozen=True)
class RelayRound:
    """The settings with which one member participates in a round of averaging through a relay.

    Args:
        num_members: The size of the group, including this member.
        identity: This member's identity key.
        name: The name under which the other members see this member.
        weight: The integer weight of this member's model in the average.
        source: The dataset and run that produced the model, used for privacy checks.
        provenance: The runs that the model comes from, which the other members receive.
    """

    group: RelayGroup
    number: int
    num_members: int
    identity: Identity
    name: str
    weight: int = 1
    source: ReleaseSource = _UNKNOWN_SOURCE
    provenance: Provenance = UNKNOWN_ORIGIN


@dataclass(frozen=True)
class RelayRoundProgress:
    """The state of a round after a member has contacted the relay, with the member's time and traffic costs.

    Attributes:
        registered_names: The names of the members that have uploaded their public keys.
        submitted_names: The names of the members whose models are in the sum.
        average: The decrypted average, or None if the sum is incomplete.
        has_different_model: Whether this member uploaded a different model earlier in the round, which remains in the
            sum.
        share_bytes: The size of the encrypted model, or None if nothing was encrypted or decrypted.
        encrypt_s: The CPU time spent on encryption, or None if nothing was encrypted.
        decrypt_s: The CPU time spent on decryption, or None if nothing was decrypted.
        bytes_sent: The number of bytes uploaded in this session.
        bytes_received: The number of bytes downloaded in this session.
        provenance: The runs that the average comes from.
    """

    registered_names: tuple[str, ...]
    submitted_names: tuple[str, ...] = ()
    average: DecryptedAverage | None = None
    has_different_model: bool = False
    share_bytes: int | None = None
    encrypt_s: float | None = None
    decrypt_s: float | None = None
    bytes_sent: int = 0
    bytes_received: int = 0
    provenance: Provenance = UNKNOWN_ORIGIN


async def advance_round(
    address: str, round: RelayRound, vector: Vector, layout: ModelLayout, clock: Callable[[], float]
) -> RelayRoundProgress:
    """Contact the relay and perform this member's next step in a round of encrypted averaging.

    Args:
        address: The host:port address of the relay.
        vector: The flattened model, with shape [n].
        clock: A function that returns the process CPU time in seconds.

    Raises:
        NetworkError: If the relay is unreachable, rejects a request, or returns data that fails verification.
        UsageError: If the round was opened for a different set of members.
        BudgetError: If the privacy budget of the training data does not allow the upload.
        ModelError: If the round uses a different model layout, or the model's values cannot be summed.
        MissingExtra: If TenSEAL is not installed.
    """
    group = round.group
    round = replace(round, source=replace(round.source, network=group.network.name, peer=round.name, via=address))
    with open_journal(group.network.name, round.identity.public, round.name) as journal:
        async with open_relay_client(address, group.address) as client:
            try:
                progress = await _RelaySession(client, journal, round, layout, clock).run(vector)
            except ProtocolError as error:
                raise NetworkError(
                    f"the relay at {address} returned data that failed verification ({without_period(error)}), so the "
                    f"data was discarded. {explain_reason(error.reason)} Use a different --round or a different relay."
                ) from error
            return replace(progress, bytes_sent=client.bytes_sent, bytes_received=client.bytes_received)


class _RelaySession:
    """A single session with the relay, in which a member advances a round as far as possible."""

    def __init__(
        self, client: RelayClient, journal: Journal, round: RelayRound, layout: ModelLayout, clock: Callable[[], float]
    ) -> None:
        self._client = client
        self._journal = journal
        self._round = round
        self._layout = layout
        self._clock = clock
        self._opening_path = opening_path(round.group.address, round.number)

    async def run(self, vector: Vector) -> RelayRoundProgress:
        """Advance the round as far as the other members allow: open it, upload the model, and decrypt the sum."""
        round = self._round
        public_key = round.identity.public
        entry = self._journal.read(round.group.address, round.number)
        # Check the model before uploading anything. Otherwise, the other members would wait for it indefinitely.
        if entry is None:
            check_range(vector.numpy(), round.weight, round.num_members)
            if reason := model_refusal_reason(round.source, Ledger()):
                raise BudgetError(reason)

        # Open the round once all members have registered.
        cards = await self._sync_cards()
        names = {peer: round.group.decrypt_name(card) for peer, card in cards.items()}
        result = RelayRoundProgress(tuple(sorted(names.values())))
        status = await self._client.get_status(round.number)
        if status.opening is None:
            if entry is not None:
                raise self._round_deleted_error()
            if len(cards) < round.num_members:
                return result
            status = await self._open_round(cards, names)
        item, opening = self._verify_opening(status, cards, names)
        round_secret = self._decrypt_round_secret(opening)
        member = EncryptedSumMember(round_secret.secret, opening.members.index(public_key), len(opening.members))

        # Upload this member's encrypted model.
        digest = hashlib.sha256(item.signer + item.body).digest()
        if entry is None:  # first upload; later sessions resend the bytes stored in the journal
            others = {peer_id(peer): names[peer] for peer in opening.members if peer != public_key}
            ReleaseGate(round.source).release_model("upload", others, summed=len(opening.members))
            member_cards = [cards[peer] for peer in opening.members]
            entry, result = self._encrypt_model(member, vector, member_cards, digest, result)
        elif entry.opening != digest:
            raise ProtocolError("another beginning of the round")
        if public_key not in status.added:
            await self._upload_model(entry)

        # The sum can be decrypted only after every member has uploaded a model.
        added = {public_key, *status.added} & set(opening.members)
        submitted_names = tuple(sorted(names[peer] for peer in added))
        result = replace(
            result, submitted_names=submitted_names, has_different_model=entry.model != self._model_digest(vector)
        )
        if len(added) < len(opening.members):
            return result
        result = await self._decrypt_sum(member, entry, result)
        return replace(result, provenance=await self._download_provenance(opening.members, entry))

    async def _download_provenance(self, members: Sequence[bytes], entry: JournalEntry) -> Provenance:
        """Return the provenance of the sum, which is complete only with a signed statement of every member."""
        group, number = self._round.group, self._round.number
        statements = {
            item.signer: item.body
            for item in await self._client.get_provenance(number, len(members))
            if has_valid_signature(provenance_path(group.address, number, item.signer), item)
        }
        statements[self._round.identity.public] = entry.provenance
        provenance = Provenance()
        for peer in members:
            provenance |= group.decrypt_provenance(statements.get(peer, b""), entry.opening)
        return provenance

    async def _sync_cards(self) -> Mapping[bytes, MemberCard]:
        """Return all members' public key records by identity key, uploading this member's record if it is missing."""
        group, identity = self._round.group, self._round.identity
        cards = {card.peer: card for card in map(group.verify_card, await self._client.get_cards())}
        if identity.public not in cards:
            card = group.create_card(identity, self._round.name)
            path = card_path(group.address, identity.public)
            await self._client.put_card(identity.public, sign_item(path, msgspec.msgpack.encode(card), group.identity))
            cards[identity.public] = card
        return cards

    async def _open_round(self, cards: Mapping[bytes, MemberCard], names: Mapping[bytes, str]) -> RoundStatus:
        """Open the round with a new shared secret for all members that have uploaded their public keys."""
        round = self._round
        if len(cards) > round.num_members:
            raise UsageError(
                f"{len(cards)} members have uploaded their public keys ({', '.join(sorted(names.values()))}), but "
                f"--members is {round.num_members}. Use --members {len(cards)}, or start a new group with --group "
                "NAME on all members."
            )
        members = tuple(sorted(cards))
        secret = generate_secret(secrets.token_bytes(SEED_BYTES))
        round_secret = msgspec.msgpack.encode(RoundSecret(secret, self._layout.digest, self._layout.describe()))
        receivers = [cards[peer].exchange for peer in members]
        try:
            sealed_secret = seal_message(
                round_secret, receivers, self._associated_data(members), secrets.token_bytes(RANDOM_BYTES)
            )
        except ValueError as error:
            raise ProtocolError("a key that is none") from error
        opening = sign_item(
            self._opening_path, msgspec.msgpack.encode(RoundOpening(members, sealed_secret)), round.identity
        )
        await self._client.put_opening(round.number, opening)
        return await self._client.get_status(round.number)  # another member may have opened the round first

    def _verify_opening(
        self, status: RoundStatus, cards: Mapping[bytes, MemberCard], names: Mapping[bytes, str]
    ) -> tuple[SignedItem, RoundOpening]:
        """Verify the signature and member list of the record that opened the round, and return the record.

        The signer must be a member. The list must include this member and have the expected length.
        """
        item, round = status.opening, self._round
        if item is None:
            raise ProtocolError("no beginning of the round")
        opening = decode(item.body, RoundOpening)
        members = set(opening.members)
        all_known = members <= cards.keys() and len(members) == len(opening.members)  # all known, no duplicates
        if item.signer not in members or not all_known or not has_valid_signature(self._opening_path, item):
            raise ProtocolError("not of the group")
        if round.identity.public not in members or len(opening.members) != round.num_members:
            member_names = ", ".join(sorted(names[peer] for peer in members))
            raise UsageError(
                f"round {round.number} was opened for a different set of members ({member_names}). Use a different "
                "--round and the same --members value on all members."
            )
        return item, opening

    def _decrypt_round_secret(self, opening: RoundOpening) -> RoundSecret:
        """Decrypt the round's shared secret, and check that the round uses the same model layout as this member."""
        index = opening.members.index(self._round.identity.public)
        try:
            plaintext = unseal_message(
                opening.letter, index, derive_exchange_key(self._round.identity), self._associated_data(opening.members)
            )
        except ValueError as error:
            raise ProtocolError("no letter for this member", str(error)) from error
        round_secret = decode(plaintext, RoundSecret)
        if round_secret.layout != self._layout.digest:
            raise ModelError(
                f"the layout of this model differs from that of the models in round {self._round.number}: "
                f"{describe_layout_mismatch(self._layout, round_secret.tensors)}. Pass a different MODEL, or use a "
                "different --round on all members."
            )
        return round_secret

    def _encrypt_model(
        self,
        member: EncryptedSumMember,
        vector: Vector,
        cards: Sequence[MemberCard],
        opening_hash: bytes,
        result: RelayRoundProgress,
    ) -> tuple[JournalEntry, RelayRoundProgress]:
        """Encrypt and mask this member's model, and save the result in the journal for reuse within the round."""
        start_time = self._clock()
        share = mask_share(
            member.encrypt(vector.numpy(), self._round.weight), self._round.identity, cards, opening_hash
        )
        result = replace(result, encrypt_s=self._clock() - start_time, share_bytes=len(share))
        provenance = self._round.group.encrypt_provenance(self._round.provenance, opening_hash)
        entry = JournalEntry(opening_hash, self._model_digest(vector), share, provenance=provenance)
        self._save_entry(entry)
        return entry, result

    async def _upload_model(self, entry: JournalEntry) -> None:
        """Upload the encrypted model stored in the journal entry to the relay."""
        if not entry.share:
            raise self._round_deleted_error()
        identity = self._round.identity
        if entry.provenance:  # first, so that it is present once the sum is complete
            path = provenance_path(self._round.group.address, self._round.number, identity.public)
            await self._client.put_provenance(self._round.number, sign_item(path, entry.provenance, identity))
        path = share_path(self._round.group.address, self._round.number, identity.public)
        await self._client.put_share(self._round.number, identity.public, sign_item(path, entry.share, identity))

    async def _decrypt_sum(
        self, member: EncryptedSumMember, entry: JournalEntry, result: RelayRoundProgress
    ) -> RelayRoundProgress:
        """Download and decrypt the sum of the round's models.

        Only one sum is decrypted per round, because the relay could learn secrets from how members react to forged
        sums.
        """
        total = await self._client.get_sum(self._round.number, encrypted_size_bytes(self._layout.size))
        if len(total) != encrypted_size_bytes(self._layout.size):
            raise ProtocolError("another size", f"the sum has {len(total)} bytes")
        check_ciphertexts(total)  # reject malformed data before it is recorded as the round's only sum
        entry = msgspec.structs.replace(entry, total=entry.total or hashlib.sha256(total).digest())
        if entry.total != hashlib.sha256(total).digest():
            raise ProtocolError("another sum than before")
        self._save_entry(entry)
        start_time = self._clock()
        average = member.decrypt(total, self._layout.size)
        result = replace(result, average=average, decrypt_s=self._clock() - start_time, share_bytes=len(total))
        self._save_entry(msgspec.structs.replace(entry, share=b""))
        return result

    def _save_entry(self, entry: JournalEntry) -> None:
        self._journal.write(self._round.group.address, self._round.number, entry)

    def _model_digest(self, vector: Vector) -> bytes:
        return hashlib.sha256(b"%d " % self._round.weight + vector.numpy().tobytes()).digest()

    def _round_deleted_error(self) -> NetworkError:
        return NetworkError(f"the relay has deleted round {self._round.number}. Use a higher --round on all members.")

    def _associated_data(self, members: Sequence[bytes]) -> bytes:
        return hashlib.sha256(self._opening_path.encode() + b"".join(members)).digest()


def average_to_tensor(average: DecryptedAverage, layout: ModelLayout) -> Vector:
    import torch

    return torch.from_numpy(np.ascontiguousarray(average.values)).to(layout.torch_dtype)
