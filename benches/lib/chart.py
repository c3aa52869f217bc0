"""Draws the ratios of benches/compare as bars."""

from pathlib import Path

import matplotlib  # type: ignore[import-not-found, import-untyped, unused-ignore]
from matplotlib.figure import Figure  # type: ignore[import-not-found, import-untyped, unused-ignore]

COLOURS = {"csnap vhost-user": "#0072b2", "QSD raw": "#e69f00", "QSD qcow2": "#d55e00", "bare server": "#bbbbbb"}

# Longer bars are cut off, and keep their number.
RATIO_MAX = 5.0


def draw(path: Path, loads: dict[str, dict[str, float]]) -> None:
    """`loads` has the ratios by load and system."""
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "csnap", "font.size": 9})
    figure = Figure(figsize=(8, 4.5), layout="constrained")
    axes, height = figure.subplots(), 0.8 / len(COLOURS)
    for place, (name, colour) in enumerate(COLOURS.items()):
        found = {row + place * height: ratios[name] for row, ratios in enumerate(loads.values()) if name in ratios}
        widths = [min(ratio, RATIO_MAX) for ratio in found.values()]
        bars = axes.barh(list(found), widths, height, color=colour, label=name.replace("QSD", "qemu-storage-daemon,"))
        axes.bar_label(bars, [f"{ratio:.1f}" for ratio in found.values()], padding=2, fontsize=7)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set(title="From a virtqueue to the disk: random 4 KiB, direct I/O", xlabel="times the rate of csnap over NBD")
    axes.set(xlim=(0, RATIO_MAX * 1.1), ylim=(len(loads) - 0.1, -0.3))
    axes.set_yticks([row + 0.3 for row in range(len(loads))], list(loads))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower right", frameon=False)
    figure.savefig(path, metadata={"Date": None, "Creator": None})
