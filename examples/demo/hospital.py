"""Repeat `p2pfl demo hospital` as a simulation on different train/test splits, and compare with training alone.

python examples/demo/hospital.py [REPEATS [EPSILON]]
"""

import sys
from statistics import mean

import torch

import p2pfl
from p2pfl.demo import SCENARIOS, compare_members


def predictors(run, personalized=False):
    """Return a function that maps a hospital's name to the prediction function of its model."""

    def predictor(name):
        model = run.model(name, personalized=personalized)
        return lambda patients: model(patients.batch(torch.arange(len(patients)))[0]).detach()

    return predictor


repeats = int(sys.argv[1]) if len(sys.argv) > 1 else 20
epsilon = float(sys.argv[2]) if len(sys.argv) > 2 else 0.0
scenario, comparisons, plain_comparisons = SCENARIOS["hospital"], [], []
for fold in range(repeats):
    data = p2pfl.load_data(f"{scenario.data}:fold={fold}")
    settings = {"data": data.name, "peers": scenario.peers, "epsilon": epsilon}
    settings |= scenario.settings_for(settings)
    run = p2pfl.simulate(settings, references=["alone"])
    owners = dict(zip(run.peers, scenario.holders, strict=True))
    alone, personalized = predictors(run.references["alone"], personalized=True), predictors(run, personalized=True)
    comparisons += compare_members(data, owners, predictors(run), alone, personalized)
    # Without personalization, a hospital alone needs no validation set and can train on all of its patients.
    plain = p2pfl.simulate({**settings, "personalize": False, "algorithm": "alone"})
    plain_comparisons += compare_members(data, owners, predictors(run), predictors(plain))


def mean_metric(members, mode, metric="accuracy"):
    """Return a metric's mean over the members that have it. `mode` is "alone", "together" or "personalized"."""
    values = (member.get(mode, member["together"])[metric] for member in members)
    return mean(value for value in values if value is not None)


on_all_patients = [member["everyone"] for member in comparisons]
alone, together = mean_metric(on_all_patients, "alone"), mean_metric(on_all_patients, "together")
print(f"test patients of all hospitals: {alone:.1%} alone, {together:.1%} together (mean of {repeats} runs)")
alone, together = mean_metric(on_all_patients, "alone", "auc"), mean_metric(on_all_patients, "together", "auc")
print(f"AUC on those patients: {alone:.3f} alone, {together:.3f} together")
for owner in ("Each hospital", *scenario.holders):
    results = [member for member in comparisons if owner in ("Each hospital", member["holder"])]
    verdicts = [member.get("personalized_verdict", member["verdict"]) for member in results]
    outcome = f"significantly better {verdicts.count('gains')} times, worse {verdicts.count('loses')} times"
    alone, together = mean_metric(results, "alone"), mean_metric(results, "personalized")
    print(f"{owner}'s own patients: {alone:.1%} alone, {together:.1%} personalized, {outcome}")
alone, together = mean_metric(plain_comparisons, "alone"), mean_metric(plain_comparisons, "together")
print(f"Own patients, not personalized: {alone:.1%} alone without a validation set, {together:.1%} common model")
