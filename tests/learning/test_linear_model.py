"""Tests the linear model of the verdict against scikit-learn."""

import pytest
import torch

from p2pfl.data.examples import Examples
from p2pfl.learning.verdict.linear_model import fit_linear_model
from tests.support.scikit_learn import logistic_regression


@pytest.mark.slow
@pytest.mark.parametrize("classes", [0, 3])
def test_model_has_the_penalty_that_validates_best(classes):
    from sklearn.linear_model import Ridge

    generator = torch.Generator().manual_seed(0)
    inputs, noise = torch.randn(120, 20, generator=generator) * 0.7, torch.randn(120, 3, generator=generator)
    targets = (2 * inputs[:, :3] + noise).argmax(1) if classes else inputs[:, :1] + noise[:, :1]
    train, validation = Examples(inputs[:80], targets[:80]), Examples(inputs[80:], targets[80:])
    predict, _ = fit_linear_model(train, validation, {"kind": "array"}, classes, lambda: False)

    def expected(penalty):
        model = logistic_regression(penalty, tol=1e-8, max_iter=1000) if classes else Ridge(penalty)
        model.fit(inputs[:80].double().numpy(), targets[:80].numpy())
        answers = (model.predict_log_proba if classes else model.predict)(inputs[80:].double().numpy())
        return torch.from_numpy(answers).float().reshape(40, -1)

    loss = torch.nn.functional.nll_loss if classes else torch.nn.functional.mse_loss
    best = min(map(expected, (1000, 100, 10, 1, 0.1)), key=lambda answers: float(loss(answers, targets[80:])))
    outputs = predict(validation)
    torch.testing.assert_close(outputs.log_softmax(1) if classes else outputs, best, atol=0.01, rtol=0)
