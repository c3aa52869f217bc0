"""Draws the ratios of benches/compare as bars."""

from pathlib import Path

import matplotlib  # type: ignore[import-not-found, import-untyped, unused-ignore]
from matplotlib.figure import Figure  # type: ignore[import-not-found, import-untyped, unused-ignore]
from matplotlib.patches import Patch  # type: ignore[import-not-found, import-untyped, unused-ignore]

COLOURS = {"csnap in-place": "#56b4e9", "csnap thin": "#0072b2", "nbdkit": "#e69f00", "bare loop": "#bbbbbb"}

# Longer bars are cut off, and keep their number.
RATIO_MAX = 5.0


def draw(path: Path, panels: dict[str, dict[str, dict[str, float]]]) -> None:
    """`panels` has the ratios by title, load and system."""
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "csnap", "font.size": 9})
    figure = Figure(figsize=(9, 5.5), layout="constrained")
    all_axes = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
    height = 0.8 / len(COLOURS)
    for axes, (title, loads) in zip(all_axes, panels.items(), strict=True):
        for place, (name, colour) in enumerate(COLOURS.items()):
            found = {row + place * height: ratios[name] for row, ratios in enumerate(loads.values()) if name in ratios}
            bars = axes.barh(list(found), [min(ratio, RATIO_MAX) for ratio in found.values()], height, color=colour)
            axes.bar_label(bars, [f"{ratio:.1f}" for ratio in found.values()], padding=2, fontsize=7)
        axes.axvline(1, color="black", linewidth=0.8)
        axes.set(title=title, xlabel="times the rate of qemu-nbd", xlim=(0, RATIO_MAX * 1.1), ylim=(len(loads) - 0.1, -0.3))
        axes.set_yticks([row + 0.3 for row in range(len(loads))], list(loads))
        axes.spines[["top", "right"]].set_visible(False)
    legend = [Patch(color=colour, label=name) for name, colour in COLOURS.items()]
    all_axes[0].legend(handles=legend, loc="lower right", frameon=False)
    figure.savefig(path, metadata={"Date": None, "Creator": None})
