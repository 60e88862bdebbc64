"""Tests for the attacks, which determine what Byzantine peers send instead of their models."""

import pytest
import torch

from p2pfl.averaging.attacks.attack import AttackContext, Memory, Tensor
from p2pfl.averaging.attacks.independent import flip_labels
from p2pfl.averaging.attacks.live import run_single_peer_attack
from p2pfl.averaging.attacks.named import ATTACKS, make_attack
from p2pfl.errors import RecipeError
from tests.support.attack_rows import apply_attack

SOURCES = torch.tensor([[0, 1, 2], [1, 0, 3], [2, 3, 0], [3, 1, -1]])
THIRDS = torch.full((4, 3), 1 / 3, dtype=torch.float64)


def attack_context(trained: Tensor, *attackers: int, round: int = 0) -> AttackContext:
    """Return the attack context for four peers, of which the listed ones are Byzantine."""
    return AttackContext(
        trained, torch.isin(torch.arange(4), torch.tensor(attackers)), SOURCES, THIRDS, round, 7, (0, 1, 2, 3)
    )


def models(seed: int = 0) -> Tensor:
    return torch.randn((4, 6), generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("sign-flip", [-4.0, -8.0]),
        ("scaled-reverse:scale=2", [-8.0, -16.0]),
        ("alie:deviations=2", [2 + 2 * 1, 6 + 2 * 2]),
        ("inner-product", [2.0, 6.0]),  # there is no previous round yet
        ("replay", [4.0, 8.0]),
        ("label-flip", [4.0, 8.0]),
    ],
)
def test_forged_model_matches_known_values(spec: str, expected: list[float]) -> None:
    trained = torch.tensor([[1.0, 4.0], [2.0, 6.0], [3.0, 8.0], [4.0, 8.0]])
    sent, _ = make_attack(spec).forge(attack_context(trained, 3), {})
    assert sent.tolist() == [*trained[:3].tolist(), expected]


@pytest.mark.parametrize("spec", ATTACKS)
def test_attack_replaces_only_models_from_byzantine_peers(spec: str) -> None:
    trained = models()
    original = trained.clone()
    vectors, sources, memory = apply_attack(make_attack(spec), attack_context(trained, 1, 3), {})
    _, _, memory = apply_attack(make_attack(spec), attack_context(trained + 1, 1, 3, round=1), memory)
    assert torch.equal(trained, original)
    assert torch.equal(vectors[:4], original)
    per_receiver = [[0, 4, 2], [1, 0, 5], [2, 6, 0], [3, 7, -1]]
    broadcast = [[0, 5, 2], [1, 0, 7], [2, 7, 0], [3, 5, -1]]
    assert sources.tolist() == (per_receiver if make_attack(spec).is_per_receiver else broadcast)


def test_inner_product_attack_reverses_training_progress() -> None:
    attack = make_attack("inner-product:scale=2")
    before, after = torch.full((4, 2), 1.0), torch.full((4, 2), 1.5)
    memory = attack.forge(attack_context(before, 0), {})[1]
    assert attack.forge(attack_context(after, 0, round=1), memory)[0][0].tolist() == [0.0, 0.0]


def test_replay_attack_always_sends_first_model() -> None:
    attack, memory, first = make_attack("replay"), {}, models()
    trained = first.clone()
    for round in range(3):
        sent, memory = attack.forge(attack_context(trained, 2, round=round), memory)
        assert torch.equal(sent[2], first[2])
        trained += 1  # simulates an engine that updates models in place


def test_dissensus_cancels_each_receivers_averaging() -> None:
    trained = models()
    vectors, sources, _ = apply_attack(make_attack("dissensus"), attack_context(trained, 3), {})
    mixed = (vectors[sources] * THIRDS.unsqueeze(2)).sum(dim=1)
    for receiver in (1, 2):  # each receives from the Byzantine peer and one honest peer
        assert torch.allclose(mixed[receiver], trained[receiver], atol=1e-12)
    assert torch.equal(sources[0], SOURCES[0])


def test_gaussian_attack_depends_only_on_attacker_and_round() -> None:
    attack = make_attack("gaussian:deviation=3")
    first, again = (attack.forge(attack_context(models(seed), 1, 3), {})[0] for seed in (0, 1))
    assert torch.equal(first[[1, 3]], again[[1, 3]])
    assert not torch.equal(first[1], first[3])
    assert not torch.equal(first[1], attack.forge(attack_context(models(), 1, 3, round=1), {})[0][1])
    many = attack.forge(attack_context(torch.zeros(4, 10_000), 0), {})[0][0]
    assert float(many.std()) == pytest.approx(3, rel=0.05)


@pytest.mark.slow
def test_alie_matches_byzfl() -> None:
    import byzfl  # imported here because the import takes seconds

    trained = models()
    sent, _ = make_attack("alie").forge(attack_context(trained, 0), {})
    assert sent[0].tolist() == pytest.approx(byzfl.ALittleIsEnough(1.5)(trained[1:].numpy()).tolist(), abs=1e-12)


@pytest.mark.parametrize("spec", ATTACKS)
def test_live_attack_matches_simulated_attack(spec: str) -> None:
    """The graph is complete and the honest models are constant, so the last received models are the current ones."""
    attack, trained = make_attack(spec), models()
    all_sources = torch.tensor([[0, 1, 2, 3], [1, 0, 2, 3], [2, 0, 1, 3], [3, 0, 1, 2]])
    quarter, is_attacker = torch.full((4, 4), 0.25, dtype=torch.float64), torch.tensor([False, False, True, False])
    memory: Memory = {}
    live_memory: Memory = {}
    for round in range(2):
        sent, memory = attack.forge(
            AttackContext(trained, is_attacker, all_sources, quarter, round, 7, (0, 1, 2, 3)), memory
        )
        others = [trained[0], trained[1], trained[3]]
        forged, live_memory = run_single_peer_attack(attack, trained[2], others, live_memory, round, 7, 2, receiver=1)
        assert torch.allclose(forged, sent[1 if attack.is_per_receiver else 2], rtol=0, atol=1e-12)


def test_live_attacker_without_received_models_sends_its_model() -> None:
    assert run_single_peer_attack(make_attack("alie"), models()[0], [], {}, 0, 7, 0)[0].tolist() == models()[0].tolist()


def test_label_flip_reverses_class_order() -> None:
    assert flip_labels(torch.tensor([0, 1, 9]), 10).tolist() == [9, 8, 0]
    assert make_attack("label-flip").poison_labels is flip_labels


@pytest.mark.parametrize("spec", ["scaled-reverse:scale=0", "gaussian:deviation=-1", "dissensus:scale=0", "lie"])
def test_invalid_attack_spec_is_rejected(spec: str) -> None:
    with pytest.raises(RecipeError):
        make_attack(spec)
