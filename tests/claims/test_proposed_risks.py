"""Checks that a private proposal predicts the right mean, with the owners' own training loop."""

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load
from scipy import stats

from p2pfl.grid.catalog.cards import DatasetCard
from p2pfl.grid.catalog.dataset_publication import make_dataset_source
from p2pfl.grid.catalog.schema_inference import infer_schema
from p2pfl.grid.policy.quantization import quantization_step, quantize
from p2pfl.grid.training.auto_proposal import DEFAULT_ROUNDS, choose_for_proposal, clipping_defaults
from p2pfl.grid.training.losses_and_optimizers import default_optimizer_and_settings
from p2pfl.grid.training.owner_loop import CheckedTraining
from p2pfl.grid.training.proposing import build_proposal
from p2pfl.learning.models.named import build_model
from p2pfl.privacy.secure_random import KEY_BYTES, SecureGenerator
from p2pfl.recipe.from_settings import build_network_recipe
from tests.support.entry_points import COLUMNS, draw_patients


def publish(path, rows, rate, seed):
    """Return the schema and the data of a new table, as an owner reads them."""
    draw_patients(rows, rate, seed).to_csv(path, index=False)
    return infer_schema(make_dataset_source(str(path), target="ill", classes=("no", "yes"), columns=COLUMNS))[1:]


def train_proposal(schema, datasets, seed, name="auto"):
    """Return a model after owners with the preset `research` have trained it on the complete graph."""
    cards = [
        DatasetCard(
            owner=str(i), name="a", schema=schema, samples=int(float(f"{len(data.train):.1g}")), policy="research"
        )
        for i, data in enumerate(datasets)
    ]
    if name == "auto":
        name, optimizer, settings = choose_for_proposal(schema, cards, None, {})
    else:
        optimizer, settings = default_optimizer_and_settings(schema, {"epsilon": 4.0, "topology": "complete"})
        settings |= clipping_defaults(schema, optimizer, settings)
    model = build_model(name, schema.shape, schema.outputs, seed)
    owners = tuple(card.owner for card in cards)
    settings = {**settings, "rounds": DEFAULT_ROUNDS}
    proposal, weights = build_proposal(model, None, schema, owners=owners, optimizer=optimizer, settings=settings)
    recipe = build_network_recipe(proposal.recipe)
    draws = SecureGenerator(bytes([seed] * KEY_BYTES))

    def release(round, before, after, applied):
        return quantize(
            before, after, quantization_step(applied.lr, applied.clip, applied.batch, applied.adaptive), draws
        )

    trainings = [CheckedTraining(proposal, load(weights), *each) for each in zip(datasets, owners, strict=True)]
    learners = [each.build_learner(recipe, release) for each in trainings]
    vectors = torch.empty(len(learners), sum(parameter.numel() for parameter in model.parameters()))
    for round in range(recipe.rounds):
        for learner, vector in zip(learners, vectors, strict=True):
            learner.noise_seed = seed  # the test must not fail by chance
            learner.train(round, None, lambda: False)
            learner.parameters(vector)
        for learner in learners:
            learner.load(vectors.mean(0))
    torch.nn.utils.vector_to_parameters(vectors.mean(0), model.parameters())
    return model


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("sizes", "rate"), [((2500,), 0.02), ((2500,), 0.06), ((2500,), 0.3), ((2500, 800, 300), 0.02)], ids=str
)
def test_observed_rate_matches_mean_predicted_risk(sizes, rate, tmp_path):
    schema, new = publish(tmp_path / "new.csv", 10000, rate, seed=99)
    inputs, ill = new.train.batch(torch.arange(len(new.train)))
    ratios, aucs = [], []
    for seed in range(5):
        datasets = [publish(tmp_path / f"{seed}-{rows}.csv", rows, rate, (seed, rows))[1] for rows in sizes]
        risks = train_proposal(schema, datasets, seed)(inputs).detach().softmax(1)[:, 1]
        ratios.append(float(ill.sum() / risks.sum()))
        cases, controls = risks[ill == 1], risks[ill == 0]
        aucs.append(stats.mannwhitneyu(cases, controls).statistic / len(cases) / len(controls))
    print(f"claim: observed/expected {np.mean(ratios):.2f} {np.round(ratios, 2)}, AUC {np.mean(aucs):.3f}")
    assert 0.8 <= np.mean(ratios) <= 1.25
    assert np.mean(aucs) > 0.6  # a constant risk would have the right mean too


@pytest.mark.exhaustive
def test_named_model_predicts_the_rate_of_a_rare_class(tmp_path):
    schema, new = publish(tmp_path / "new.csv", 10000, 0.06, seed=99)
    inputs, ill = new.train.batch(torch.arange(len(new.train)))
    data = publish(tmp_path / "own.csv", 2500, 0.06, seed=0)[1]
    risks = train_proposal(schema, [data], 0, "logistic")(inputs).detach().softmax(1)[:, 1]
    assert 0.7 <= float(ill.sum() / risks.sum()) <= 1.4


def publish_costs(path, rows, seed):
    rng = np.random.default_rng(seed)
    age, smokes = rng.integers(18, 90, rows), rng.random(rows) < 0.2
    cost = np.exp(6 + 0.025 * age + 0.9 * smokes + rng.normal(0, 1.1, rows)).clip(max=60_000).round()
    pd.DataFrame({"age": age, "smokes": np.where(smokes, "yes", "no"), "cost": cost}).to_csv(path, index=False)
    columns = {"age": (18, 90), "smokes": ("no", "yes"), "cost": (0, 60_000)}
    return infer_schema(make_dataset_source(str(path), target="cost", task="regression", columns=columns))[1:]


@pytest.mark.exhaustive
def test_predicted_total_of_skewed_costs_matches_the_true_total(tmp_path):
    schema, new = publish_costs(tmp_path / "new.csv", 10000, seed=99)
    inputs, costs = new.train.batch(torch.arange(len(new.train)))
    datasets = [publish_costs(tmp_path / f"{rows}.csv", rows, rows)[1] for rows in (4000, 2000, 1000)]
    predicted = train_proposal(schema, datasets, seed=0)(inputs).detach()
    ratio = float((predicted + 2).sum() / (costs + 2).sum())  # the declared range starts at -2
    print(f"claim: predicted/true total {ratio:.2f}")
    assert 0.85 <= ratio <= 1.15
    assert (predicted - costs).square().mean() < costs.var()
