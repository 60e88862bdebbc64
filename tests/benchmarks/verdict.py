"""Measures how often the verdict's test claims a gain, on simulated results for 200 test rows."""

import torch

from p2pfl.learning.verdict.difference import paired_difference

TRIALS, ROWS = 5000, torch.arange(200)

if __name__ == "__main__":
    print("only together is right | only alone is right | claims a gain")
    for gained, lost in ((0.02, 0.02), (0.1, 0.1), (0.2, 0.2), (0.12, 0.02), (0.15, 0.05), (0.18, 0.08), (0.24, 0.14)):
        draws = torch.rand(TRIALS, len(ROWS), generator=torch.Generator().manual_seed(0))
        changes = (draws < gained).double() - (draws > 1 - lost).double()
        claims = sum(paired_difference(each, ROWS, 0 * ROWS).outcome == "better" for each in changes)
        print(f"{gained:.0%} | {lost:.0%} | {claims / TRIALS:.1%}")
