"""What a measurement says: tables, and its progress beside them."""
import statistics
import sys

FLAT_WITHIN = 0.05  # and the spread of the same build against itself
SPREAD_MAX = 0.10  # beyond it the run says nothing


def progress(text):
    print(text, file=sys.stderr, flush=True)


def row(cells):
    return "| " + " | ".join(cells) + " |"


def rule(head):
    return "|---" * len(head) + "|"


def p99(times):
    """The time that one in a hundred exceeds."""
    return sorted(times)[max(0, -(-len(times) * 99 // 100) - 1)]


def times_table(title, found, goals):
    """p50, p99 and maximum of some times; with goals of some of the p99, whether they were reached."""
    head = [title, "runs", "p50", "p99", "max"] + ["goal of p99"] * bool(goals)
    lines = ["", row(head), rule(head)]
    for name, times in found.items():
        cells = [name, str(len(times)), f"{statistics.median(times):.1f}", f"{p99(times):.1f}", f"{max(times):.1f}"]
        if goals:
            cells.append(f"below {goals[name]}: {'yes' if p99(times) < goals[name] else 'no'}" if name in goals else "")
        lines.append(row(cells))
    return "\n".join(lines)


def ratio(runs, others):
    """The median of the ratios within each round: the machine is another one in the next."""
    return statistics.median(run / other for run, other in zip(runs, others))


def flatness(none, again, others):
    """Runs of a system without, of the same again, and of some with: the first two compared, each of the others with both, a verdict."""
    own = ratio(none, again)
    both = [statistics.mean(pair) for pair in zip(none, again)]
    ratios = [ratio(runs, both) for runs in others]
    spread = max(own, 1 / own) - 1
    allowed = 1 - FLAT_WITHIN - spread
    verdict = "yes" if min(ratios) >= allowed else f"no, below {allowed:.2f}"
    return own, ratios, "too noisy to say" if spread > SPREAD_MAX else verdict


def stalls(found):
    """Of a guest while servers were killed: p50, max, and without a kill, ms."""
    return f"{statistics.median(found['killed_ms']):.0f}, {max(found['killed_ms']):.0f} ({found['quiet_ms']:.0f})"
