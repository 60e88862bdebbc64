"""Tests for applying robust aggregation rules, to a single peer and to all peers in a batch."""

import pytest
import torch

from p2pfl.averaging.mixing.kernel import mix
from p2pfl.averaging.robust.apply import _BLOCK_SIZE, _MIN_UNBATCHED_SIZE, aggregate_rows, aggregate_vectors
from p2pfl.averaging.robust.named import make_rule
from p2pfl.averaging.robust.registry import RULES
from p2pfl.averaging.robust.rule import Rule, Tensor

SPECS = [f"{before}{name}" for name in RULES for before in ("", "nnm+")]


def build_rule(spec: str) -> Rule:
    rule = make_rule(spec)
    assert rule is not None
    return rule


def models(count: int, size: int, dtype: torch.dtype = torch.float64) -> Tensor:
    """Return models near consensus: close to each other and far from 0. The last two are Byzantine."""
    generator = torch.Generator().manual_seed(count)
    vectors = 3 + 0.01 * torch.randn((count, size), generator=generator, dtype=dtype)
    vectors[-2:] *= -5
    return vectors


def loss(model: Tensor) -> float:
    return float((model - 3).square().mean())


def losses(peers: Tensor, vectors: Tensor) -> Tensor:
    return (vectors - 3).square().mean(dim=1)


@pytest.mark.sampled(16)
@pytest.mark.parametrize("size", [33, _MIN_UNBATCHED_SIZE + 3])
@pytest.mark.parametrize("spec", SPECS)
def test_per_peer_and_batched_aggregation_agree(spec: str, size: int) -> None:
    vectors = models(12, size)
    sources = torch.tensor(
        [
            [0, 1, 2, 3, 10],
            [1, 4, 5, -1, 11],
            [2, 10, -1, 11, -1],
            [3, -1, -1, -1, -1],
            [4, 0, 1, 2, 3],
            [5, 6, 7, 8, 9],
        ]
    )
    weights = torch.tensor([[0.2, 0.2, 0.2, 0.2, 0.2]] * 5 + [[0.3, 0.1, 0.2, 0.15, 0.25]], dtype=torch.float64)
    weights[1] = torch.tensor([0.4, 0.2, 0.2, 9.0, 0.2])  # weights of absent sources are ignored
    weights[2:4] = torch.tensor([[0.6, 0.2, 9.0, 0.2, 9.0], [1.0, 9.0, 9.0, 9.0, 9.0]])
    out, single = torch.empty((6, size), dtype=torch.float64), torch.empty(size, dtype=torch.float64)
    aggregate_rows(build_rule(spec), vectors, sources, weights, out, 3, losses)
    for peer, row in enumerate(sources.tolist()):
        present = [(float(weights[peer, column]), vectors[source]) for column, source in enumerate(row) if source >= 0]
        aggregate_vectors(build_rule(spec), present[0][1], present[0][0], present[1:], single, 3, loss)
        assert torch.allclose(out[peer], single, rtol=0, atol=1e-10)


@pytest.mark.parametrize("spec", SPECS)
def test_aggregation_is_bitwise_repeatable_with_aliased_output(spec: str) -> None:
    local, *others = models(9, 2 * _BLOCK_SIZE + 5, torch.float32)
    received = [(0.1, vector) for vector in others]
    out = torch.empty_like(local)
    distance = aggregate_vectors(build_rule(spec), local, 0.2, received, out, 1, loss)
    copies = [(weight, vector.clone()) for weight, vector in received]
    assert aggregate_vectors(build_rule(spec), local, 0.2, copies, copies[3][1], 1, loss) == distance
    assert torch.equal(out, copies[3][1])
    assert all(
        torch.equal(original[1], vector[1])
        for index, (original, vector) in enumerate(zip(received, copies, strict=True))
        if index != 3
    )
    plain = mix(local, 0.2, received, torch.empty_like(local))
    assert distance == pytest.approx(plain, rel=1e-5)


@pytest.mark.parametrize("spec", ["krum:attackers=0", "balance:gamma=1e9", "nnm+clip:attackers=0"])
def test_permissive_rules_match_plain_averaging(spec: str) -> None:
    local, *others = models(5, 1000)
    received = [(0.2, other) for other in others]
    mixed, out = torch.empty_like(local), torch.empty_like(local)
    mix(local, 0.2, received, mixed)
    aggregate_vectors(build_rule(spec), local, 0.2, received, out)
    assert torch.allclose(out, mixed, rtol=1e-15, atol=0)


def test_peer_keeps_local_model_if_too_few_shares_arrive() -> None:
    local, *others = models(3, 10)
    out = torch.empty_like(local)
    for received in (others, others[:1], []):
        aggregate_vectors(
            build_rule("trimmed-mean"), local, 1 - 0.3 * len(received), [(0.3, other) for other in received], out
        )
        assert torch.equal(out, local)


@pytest.mark.parametrize("missing", [1, 3])
@pytest.mark.parametrize("spec", SPECS)
def test_local_model_replaces_missing_shares(spec: str, missing: int) -> None:
    local, *others = models(6, 2 * _BLOCK_SIZE // 3)
    received = [(0.1, other) for other in others]
    out, expected = torch.empty_like(local), torch.empty_like(local)
    aggregate_vectors(build_rule(spec), local, 0.5, received, out, 0, loss, missing)
    copies = [(0.5 / (1 + missing), local)] * missing
    aggregate_vectors(build_rule(spec), local, 0.5 / (1 + missing), [*copies, *received], expected, 0, loss)
    assert torch.allclose(out, expected, rtol=0, atol=1e-12)


@pytest.mark.sampled(20)
@pytest.mark.parametrize("lost", range(6))
@pytest.mark.parametrize("spec", SPECS)
def test_lost_shares_do_not_increase_attacker_influence(spec: str, lost: int) -> None:
    attackers = build_rule(spec).attackers(8)
    vectors = models(12, 30)
    local, *honest, forged = [*vectors[: 9 - attackers], vectors[-1]]
    received = [(1 / 9, model) for model in [*honest[lost:], *[forged] * attackers]]
    out = torch.empty_like(local)
    aggregate_vectors(build_rule(spec), local, 1 - len(received) / 9, received, out, 0, loss, 8 - len(received))
    assert (out - local).abs().max() < 0.1


@pytest.mark.parametrize("spec", SPECS)
def test_peer_keeps_local_model_if_all_shares_may_be_byzantine(spec: str) -> None:
    rule = build_rule(spec)
    local, *others = models(9, 30)
    for share_count in range(1, 9):
        out = torch.empty_like(local)
        received = [(1 / 9, other) for other in others[:share_count]]
        aggregate_vectors(rule, local, 1 - share_count / 9, received, out, 0, loss, 8 - share_count)
        keeps_local = not rule.tolerates_any and share_count <= rule.attackers(8)
        assert rule.has_enough_shares(share_count, 8) == (not keeps_local)
        assert torch.equal(out, local) or not keeps_local


@pytest.mark.parametrize("spec", SPECS)
def test_forged_values_with_overflowing_squares_are_tolerated(spec: str) -> None:
    local, *others = models(9, 50, torch.float32)[:7]
    others[2] = torch.full_like(local, 1e25)
    out = torch.empty_like(local)
    aggregate_vectors(build_rule(spec), local, 1 / 7, [(1 / 7, other) for other in others], out, 0, loss)
    assert torch.allclose(out, local, atol=0.5)
    rows = torch.empty((1, 50))
    aggregate_rows(
        build_rule(spec),
        torch.stack([local, *others]),
        torch.arange(7)[None],
        torch.full((1, 7), 1 / 7),
        rows,
        0,
        losses,
    )
    assert torch.allclose(rows[0], local, atol=0.5)
