"""Tests that encrypted sums are exact despite CKKS noise, and are rejected unless they contain each model once."""

import secrets
import sys
from functools import reduce

import numpy as np
import pytest

from p2pfl.errors import MissingExtra, ModelError, ProtocolError
from p2pfl.privacy.aggregation.ckks import (
    CIPHERTEXT_BYTES,
    CkksKey,
    add_ciphertexts,
    check_ciphertexts,
    generate_key,
    mask_ciphertexts,
)
from p2pfl.privacy.aggregation.homomorphic import (
    MAX_MEMBERS,
    RANGE,
    STEP,
    EncryptedSumMember,
    encrypted_size_bytes,
    estimate_encryption_cost,
    generate_secret,
)
from tests.support.messages import naming
from tests.support.platforms import needs_tenseal

SIZE = 3000  # two ciphertexts


def make_members(count: int) -> list[EncryptedSumMember]:
    secret = generate_secret(secrets.token_bytes(32))
    return [EncryptedSumMember(secret, index, count) for index in range(count)]


def random_models(count: int, size: int = SIZE) -> np.ndarray:
    return np.random.default_rng(count).normal(size=(count, size)).astype(np.float32)


@pytest.mark.slow
@needs_tenseal
def test_weighted_average_matches_integer_arithmetic() -> None:
    weights, values, group = np.array([1, 70, 400]), random_models(3), make_members(3)
    shares = [member.encrypt(model, int(weight)) for member, model, weight in zip(group, values, weights, strict=True)]
    steps = np.rint(values.astype(np.float64) * weights[:, None] / STEP).sum(0)
    for member in group:
        average = member.decrypt(reduce(add_ciphertexts, shares), SIZE)
        assert average.weight == 471
        assert np.array_equal(average.values, steps * (STEP / 471))  # bit-exact, so no CKKS noise remains
    assert np.abs(average.values - np.average(values, 0, weights)).max() < 1e-7


@pytest.mark.exhaustive
@needs_tenseal
def test_largest_sum_with_max_members_is_exact() -> None:
    group = make_members(MAX_MEMBERS)
    extremes = np.random.default_rng(1).choice([RANGE / MAX_MEMBERS, -RANGE / MAX_MEMBERS, STEP, 0.0], SIZE)
    total = reduce(add_ciphertexts, [member.encrypt(extremes) for member in group])
    assert group[-1].decrypt(total, SIZE).values.tolist() == extremes.tolist()


@pytest.mark.slow
@needs_tenseal
def test_sum_without_each_model_exactly_once_is_rejected() -> None:
    group = make_members(3)
    a, b, c = (member.encrypt(model) for member, model in zip(group, random_models(3), strict=True))
    foreign = make_members(3)[0].encrypt(random_models(3)[0])
    total = add_ciphertexts(add_ciphertexts(a, b), c)
    swapped = total[CIPHERTEXT_BYTES:] + total[:CIPHERTEXT_BYTES]
    doubled = add_ciphertexts(total, total)
    for invalid_sum in (
        a,
        add_ciphertexts(a, b),
        add_ciphertexts(total, a),
        add_ciphertexts(add_ciphertexts(a, a), b),
        doubled,
        swapped,
        bytes(len(total)),
    ):
        with pytest.raises(ProtocolError, match=r"another sum|no whole numbers"):
            group[0].decrypt(invalid_sum, SIZE)
    for invalid_sum in (add_ciphertexts(add_ciphertexts(a, b), foreign), total[:-8] + bytes(8)):
        with pytest.raises(ProtocolError, match="no whole numbers"):
            group[0].decrypt(invalid_sum, SIZE)
    assert group[0].decrypt(total, SIZE).weight == 3


@pytest.mark.slow
@needs_tenseal
def test_constant_added_by_relay_is_detected() -> None:
    constant = np.zeros(CIPHERTEXT_BYTES // 8, dtype="<u8")
    constant[: len(constant) // 2] = 1 << 16  # the constant polynomial 1, at the scale of the ciphertexts
    key = CkksKey(generate_key())
    assert key.decrypt(add_ciphertexts(key.encrypt(np.arange(3.0)), constant.tobytes()))[:3].round().tolist() == [
        1,
        2,
        3,
    ]
    group = make_members(3)
    shares = [member.encrypt(model) for member, model in zip(group, random_models(3, 100), strict=True)]
    with pytest.raises(ProtocolError, match="another sum"):
        group[0].decrypt(add_ciphertexts(reduce(add_ciphertexts, shares), constant.tobytes()), 100)


@needs_tenseal
def test_masks_hide_model_from_key_holder_and_cancel_in_sum() -> None:
    secret, values = generate_secret(secrets.token_bytes(32)), random_models(3)
    group = [EncryptedSumMember(secret, index, 3) for index in range(3)]
    ab, ac, bc = (secrets.token_bytes(16) for _ in range(3))
    unmasked = [member.encrypt(model) for member, model in zip(group, values, strict=True)]
    a, b, c = (
        mask_ciphertexts(unmasked[0], [ab, ac], []),
        mask_ciphertexts(unmasked[1], [bc], [ab]),
        mask_ciphertexts(unmasked[2], [], [ac, bc]),
    )
    key = CkksKey(secret.key)
    for ciphertext, model in (
        (unmasked[0], values[0]),
        (a, values[0]),
        (add_ciphertexts(a, b), values[0] + values[1]),
        (b, values[1]),
    ):
        correlation = np.corrcoef(key.decrypt(ciphertext)[:SIZE], model)[0, 1]
        assert correlation > 0.999 if ciphertext is unmasked[0] else abs(correlation) < 0.1
    assert add_ciphertexts(add_ciphertexts(a, b), c) == reduce(add_ciphertexts, unmasked)


@pytest.mark.parametrize("invalid", [b"", bytes(CIPHERTEXT_BYTES - 8), b"\xff" * CIPHERTEXT_BYTES])
def test_invalid_ciphertext_is_rejected_before_parsing(invalid: bytes) -> None:
    with pytest.raises(ProtocolError, match="no ciphertexts"):
        check_ciphertexts(invalid)
    with pytest.raises(ProtocolError, match="no ciphertexts"):
        add_ciphertexts(bytes(CIPHERTEXT_BYTES), invalid)


def test_adding_ciphertexts_of_different_sizes_fails() -> None:
    with pytest.raises(ProtocolError, match="another size"):
        add_ciphertexts(bytes(CIPHERTEXT_BYTES), bytes(2 * CIPHERTEXT_BYTES))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "weight", "facts"),
    [
        (np.nan, 1, ("NaN", "infinite")),
        (-np.inf, 1, ("NaN", "infinite")),
        (RANGE, 1, ("smaller weights",)),
        (1.0, 1_000_000, ("smaller weights",)),
    ],
)
@needs_tenseal
def test_unrepresentable_value_is_rejected_with_fix(value: float, weight: int, facts: tuple[str, ...]) -> None:
    with pytest.raises(ModelError, match=naming(*facts)):
        make_members(3)[0].encrypt(np.array([0.0, value]), weight)


@pytest.mark.slow
@needs_tenseal
def test_cost_estimate_matches_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use a fake clock that advances by 1 per encrypted byte and by 2 per decrypted byte."""
    now, encrypt, decrypt = [0], EncryptedSumMember.encrypt, EncryptedSumMember.decrypt

    def timed_encrypt(self: EncryptedSumMember, values: np.ndarray, weight: int = 1) -> bytes:
        share = encrypt(self, values, weight)
        now[0] += len(share)
        return share

    def timed_decrypt(self: EncryptedSumMember, total: bytes, size: int) -> object:
        now[0] += 2 * len(total)
        return decrypt(self, total, size)

    monkeypatch.setattr(EncryptedSumMember, "encrypt", timed_encrypt)
    monkeypatch.setattr(EncryptedSumMember, "decrypt", timed_decrypt)
    cost = estimate_encryption_cost(50_000, lambda: now[0])
    (member,) = make_members(1)
    start_time = now[0]
    share = member.encrypt(random_models(1, 50_000)[0])
    encrypted_time = now[0]
    member.decrypt(share, 50_000)
    assert (cost.encrypt_s, cost.decrypt_s) == (encrypted_time - start_time, now[0] - encrypted_time)
    assert len(share) == cost.bytes == encrypted_size_bytes(50_000)
    assert 8 <= encrypted_size_bytes(100_000) / 400_000 <= 15


@needs_tenseal
def test_addition_works_without_tenseal_and_keygen_names_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    share = make_members(1)[0].encrypt(random_models(1)[0])
    monkeypatch.setitem(sys.modules, "tenseal", None)
    assert len(add_ciphertexts(share, share)) == len(share)
    with pytest.raises(MissingExtra, match=r'pip install "\.\[privacy\]"'):
        generate_secret(bytes(32))
