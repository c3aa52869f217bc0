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


def times_table(title, found):
    """p50, p99 and maximum of some times."""
    head = [title, "runs", "p50", "p99", "max"]
    lines = ["", row(head), rule(head)]
    for name, times in found.items():
        lines.append(row([name, str(len(times)), f"{statistics.median(times):.1f}", f"{p99(times):.1f}", f"{max(times):.1f}"]))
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
