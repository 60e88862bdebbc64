"""Tests for Shamir secret sharing, and for recovering a masked sum after a sender drops out."""

import hashlib
from itertools import combinations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.privacy.aggregation.masks import KeyExchange, MaskedModel, SecureSumSpec, derive_masking
from p2pfl.privacy.aggregation.recovery import (
    RevealedSecrets,
    encrypt_seed_shares,
    leftover_mask_seeds,
    recovery_threshold,
    reveal_secrets,
    self_mask_seed,
)
from p2pfl.privacy.aggregation.recovery_responses import (
    RecoveryResponse,
    decrypt_recovery_responses,
    encrypt_recovery_response,
)
from p2pfl.privacy.aggregation.shamir import PRIME, reconstruct_secret, split_secret
from p2pfl.privacy.aggregation.sums import sum_masked_models
from tests.support.masked_sums import make_sum, random_models
from tests.support.messages import naming


def fixed_bytes(size: int) -> bytes:
    """Return fixed bytes in place of random ones, which is sufficient for testing reconstruction."""
    return hashlib.sha256(b"drawn").digest()[:size]


class TestShamir:
    def test_threshold_two_gives_points_on_line(self) -> None:
        secret = (5).to_bytes(16, "little")
        shares = split_secret(secret, 3, 2, lambda size: (7).to_bytes(size, "little"))
        assert [int.from_bytes(share, "little") for share in shares] == [12, 19, 26]
        assert reconstruct_secret({1: shares[0], 3: shares[2]}, 2) == secret

    @given(st.binary(min_size=16, max_size=16), st.integers(1, 7), st.randoms(use_true_random=False))
    @settings(max_examples=50, deadline=None)
    def test_any_threshold_subset_reconstructs_secret(self, secret: bytes, threshold: int, rng: object) -> None:
        shares = dict(enumerate(split_secret(secret, 7, threshold, rng.randbytes), start=1))  # type: ignore[attr-defined]
        for points in combinations(shares, threshold):
            assert reconstruct_secret({point: shares[point] for point in points}, threshold) == secret

    def test_too_few_secret_shares_with_guess_do_not_reveal_secret(self) -> None:
        shares = split_secret(bytes(16), 3, 3, fixed_bytes)
        candidates = set()
        for guess in range(5):  # any third secret share gives some value, so two secret shares rule out nothing
            third = ((guess * 12345) % PRIME).to_bytes(17, "little")
            try:
                candidates.add(reconstruct_secret({1: shares[0], 2: shares[1], 3: third}, 3))
            except ValueError:
                continue
        assert bytes(16) not in candidates

    def test_invalid_secret_shares_and_arguments_are_rejected(self) -> None:
        shares = split_secret(bytes(16), 3, 3, fixed_bytes)
        with pytest.raises(ValueError, match=naming("got 2", "at least 3")):
            reconstruct_secret({1: shares[0], 2: shares[1]}, 3)
        with pytest.raises(ValueError, match=naming("share 2", "malformed")):
            reconstruct_secret({1: shares[0], 2: b"short", 3: shares[2]}, 3)
        for count, threshold in ((3, 4), (3, 0)):
            with pytest.raises(ValueError, match=naming("threshold")):
                split_secret(bytes(16), count, threshold, fixed_bytes)
        with pytest.raises(ValueError, match=naming("16 bytes", "3")):
            split_secret(b"abc", 3, 2, fixed_bytes)


class MaskedSum:
    """The keys, masked models and encrypted seed shares of all senders of one sum."""

    def __init__(self, peers: int) -> None:
        self.spec, self.keys = make_sum([1 / (peers + 1)] * peers)
        self.names = [sender.peer for sender in self.spec.senders]
        self.values = random_models(peers)
        self.words = [
            np.concatenate(
                list(MaskedModel(value, derive_masking(self.spec, name, key, self_mask_seed(self.spec, key))).pieces())
            )
            for value, name, key in zip(self.values, self.names, self.keys, strict=True)
        ]
        self.seed_shares = [
            encrypt_seed_shares(self.spec, name, key) for name, key in zip(self.names, self.keys, strict=True)
        ]

    def reveal(self, present: list[int], asked: list[int]) -> dict[str, RevealedSecrets]:
        """Return the secrets that the `asked` senders reveal for the sum of the `present` senders."""
        return {
            self.names[i]: reveal_secrets(
                self.spec, self.names[i], self.keys[i], {self.names[j]: self.seed_shares[j][i] for j in present}
            )
            for i in asked
        }

    def unmask(self, present: list[int], revealed: dict[str, RevealedSecrets]) -> np.ndarray:
        leftover_seeds = leftover_mask_seeds(self.spec, [self.names[i] for i in present], revealed)
        total, _ = sum_masked_models(
            [torch.from_numpy(self.words[i].copy().view(np.int32)) for i in present], *leftover_seeds
        )
        return total.numpy()

    def exact_sum(self, present: list[int]) -> np.ndarray:
        weights = [sender.weight for sender in self.spec.senders]
        return sum(weights[i] * self.values[i].astype(np.float64) for i in present)


@pytest.mark.parametrize(("peers", "missing"), [(4, []), (4, [2]), (5, [0]), (8, [1, 6])])
def test_sum_of_remaining_senders_is_exact(peers: int, missing: list[int]) -> None:
    masked = MaskedSum(peers)
    present = [i for i in range(peers) if i not in missing]
    revealed = masked.reveal(present, present)
    assert np.abs(masked.unmask(present, revealed) - masked.exact_sum(present)).max() <= len(present) * 2.0**-25


class TestRecoveryResponses:
    """A malicious receiver may ask the senders about different sets of peers."""

    def respond(self, masked: MaskedSum, asked: dict[int, list[int]]) -> dict[str, RecoveryResponse]:
        return {
            masked.names[i]: encrypt_recovery_response(
                masked.spec,
                masked.names[i],
                masked.keys[i],
                {masked.names[j]: masked.seed_shares[j][i] for j in present},
            )
            for i, present in asked.items()
        }

    def test_consistent_requests_can_be_decrypted(self) -> None:
        masked, present = MaskedSum(5), [0, 1, 3, 4]
        decrypted = decrypt_recovery_responses(
            [masked.names[i] for i in present], self.respond(masked, dict.fromkeys(present, present))
        )
        assert decrypted == masked.reveal(present, present)

    def test_inconsistent_requests_cannot_be_decrypted(self) -> None:
        """Otherwise, a receiver could unmask the sum of 2 of 4 senders by reporting different peers as missing."""
        masked = MaskedSum(4)
        responses = self.respond(masked, {0: [0, 1, 2], 1: [0, 1, 3], 2: [0, 1, 2], 3: [0, 1, 3]})
        for present in ([0, 1, 2], [0, 1, 3], [0, 1]):
            with pytest.raises(ValueError, match="asked about different sets"):
                decrypt_recovery_responses([masked.names[i] for i in present], responses)

    def test_missing_response_prevents_decryption(self) -> None:
        masked, present = MaskedSum(5), [0, 1, 3, 4]
        responses = self.respond(masked, dict.fromkeys(present[1:], present))
        with pytest.raises(ValueError, match="cannot decrypt"):
            decrypt_recovery_responses([masked.names[i] for i in present], responses)


def test_sum_is_noise_without_revealed_secrets() -> None:
    masked = MaskedSum(4)
    _, rms = sum_masked_models([torch.from_numpy(words.view(np.int32)) for words in masked.words])
    assert rms == pytest.approx(128 / 3**0.5, rel=0.05)


def test_revealed_secrets_do_not_unmask_late_model() -> None:
    """The receiver reports a sender as missing, although it has that sender's masked model."""
    masked = MaskedSum(5)
    present = [0, 1, 3, 4]
    revealed = masked.reveal(present, present)
    late = masked.words[2].copy()
    for i in present:  # all pairwise masks of the late sender are revealed
        seed = revealed[masked.names[i]].pairwise_seeds[masked.names[2]]
        masking = derive_masking(masked.spec, masked.names[2], masked.keys[2])
        assert seed in masking.add_seeds or seed in masking.subtract_seeds
    unmasked = sum_masked_models([torch.from_numpy(late.view(np.int32))], *_revealed_masks(masked, revealed, 2))
    assert unmasked[1] == pytest.approx(128 / 3**0.5, rel=0.05)
    assert not any(masked.names[2] in response.secret_shares for response in revealed.values())


def _revealed_masks(
    masked: MaskedSum, revealed: dict[str, RevealedSecrets], late: int
) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
    masking = derive_masking(masked.spec, masked.names[late], masked.keys[late])
    known = {response.pairwise_seeds[masked.names[late]] for response in revealed.values()}
    return tuple(s for s in masking.subtract_seeds if s in known), tuple(s for s in masking.add_seeds if s in known)


@pytest.mark.parametrize("present", [[0, 1], [0, 1, 2], [1, 2, 3, 4]])
def test_reveal_requires_enough_senders_including_self(present: list[int]) -> None:
    masked = MaskedSum(5)
    if 0 in present:
        assert len(present) < recovery_threshold(5)
    with pytest.raises(ValueError, match=naming("no sum", "recovered")):
        masked.reveal(present, [0])


def test_modified_seed_share_is_rejected() -> None:
    masked = MaskedSum(4)
    sealed = {name: masked.seed_shares[j][0] for j, name in enumerate(masked.names)}
    sealed["p1"] = bytes([sealed["p1"][0] ^ 1]) + sealed["p1"][1:]
    with pytest.raises(ValueError, match="modified in transit"):
        reveal_secrets(masked.spec, "p0", masked.keys[0], sealed)


def test_seed_share_for_other_peer_is_rejected() -> None:
    masked = MaskedSum(4)
    with pytest.raises(ValueError, match="modified in transit"):
        reveal_secrets(
            masked.spec,
            "p0",
            masked.keys[0],
            {name: masked.seed_shares[j][2 if j != 2 else 1] for j, name in enumerate(masked.names)},
        )


def test_repr_hides_revealed_secrets() -> None:
    masked = MaskedSum(4)
    assert repr(masked.reveal([0, 1, 2], [0])["p0"]) == "RevealedSecrets()"


def test_recovery_threshold_allows_no_dropout_among_three() -> None:
    assert [recovery_threshold(n) for n in (3, 4, 5, 6, 8)] == [3, 3, 4, 5, 6]


def test_derived_bytes_are_deterministic_per_purpose() -> None:
    key = KeyExchange(bytes(range(32)))
    assert (
        key.derive_private_bytes(b"a", 16) == key.derive_private_bytes(b"a", 16) != key.derive_private_bytes(b"b", 16)
    )
    assert isinstance(make_sum([0.3] * 3)[0], SecureSumSpec)
