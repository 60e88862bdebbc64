"""Plot a run of `p2pfl demo`: each peer's class distribution, and its accuracy alone and together.

python examples/demo/picture.py runs/demo-… PLOT.png
"""

import sys
from pathlib import Path

import p2pfl
from p2pfl import plots

run, out = p2pfl.load_run(sys.argv[1]), Path(sys.argv[2])
counts = run.partition.pivot(index="peer", columns="label", values="count")
accuracy = run.metrics.pivot(index="round", columns="peer", values="test_accuracy") * 100
alone, pooled = 100 * run.summary["alone"]["mean"], 100 * run.summary["pooled"]["mean"]


@plots.with_style
def create_figure():
    """Create the page-wide figure, with sample counts on the left and accuracy curves on the right."""
    figure = plots.figure(plots.PAGE, 2.5)
    left, right = figure.subplots(1, 2, width_ratios=(1, 1.35))
    left.imshow(counts, cmap="Greys", aspect="auto")
    left.grid(visible=False)
    for y, row in enumerate(counts.to_numpy()):
        for x, count in enumerate(row):
            text_color = "white" if count > 0.55 * counts.to_numpy().max() else "black"
            left.text(x, y, count, ha="center", va="center", fontsize=6.5, color=text_color)
    left.set(
        title="Training samples per peer", xlabel="digit", xticks=range(len(counts.columns)), yticks=range(len(counts))
    )
    left.set(xticklabels=counts.columns, yticklabels=counts.index)

    alone_x = len(accuracy) + 0.7
    for peer, style in plots.line_styles(counts.index).items():  # distinct markers and dashes for grayscale printing
        right.plot(accuracy.index + 1, accuracy[peer], label=peer, markevery=0.1, **style)
        right.plot(alone_x, 100 * run.summary["alone_by_peer"][peer], color=style["color"], marker=style["marker"])
    right.axhline(pooled, color="black", linestyle="--", linewidth=1)
    right.text(1, pooled + 0.5, "centralized training", fontsize=7, va="bottom")
    right.text(0.98 * alone_x, alone, "each peer alone", fontsize=7, ha="right", va="center")
    right.set(title=f"Training together ({run.summary['topology']})", xlabel="rounds", ylabel="test accuracy (%)")
    right.set(ylim=(None, 100))
    plots.legend_below(figure, *right.get_legend_handles_labels())
    return figure


print(f"wrote {plots.save(create_figure(), out)}: mean accuracy {100 * run.summary['accuracy']['mean']:.1f} %")
