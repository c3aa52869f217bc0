"""Finds what has changed, and the suites that the change concerns. CONTRIBUTING.md states the rules."""

import subprocess
from pathlib import Path

from table import SUITES, Suite, matches

# Commits that were made within this time of the newest one count as one series.
SERIES_HOURS = 4


def git(top: Path, *words: str) -> list[str]:
    """The lines that git prints, or none if it fails."""
    result = subprocess.run(["git", "-c", "core.quotePath=false", *words], cwd=top, check=False, capture_output=True, text=True)
    return result.stdout.splitlines() if result.returncode == 0 else []


def changed_since(top: Path, base: str) -> list[str]:
    return git(top, "diff", "--name-only", "--no-renames", "--merge-base", base, "--") + git(top, "ls-files", "--others", "--exclude-standard")


def find_changes(top: Path, base: str | None) -> tuple[list[str], str]:
    """Returns the changed files, and says what they were compared with."""
    if base is not None:
        if not git(top, "merge-base", base, "HEAD"):
            raise SystemExit(f"{base} is no commit that shares a history with HEAD")
        return changed_since(top, base), f"since {base}"
    for published in ["@{upstream}", "origin/main"]:
        if git(top, "merge-base", published, "HEAD") and (changed := changed_since(top, published)):
            return changed, f"since {published}"
    if changed := git(top, "diff", "--name-only", "--no-renames", "HEAD", "--"):
        return changed_since(top, "HEAD"), "since the last commit"
    for newest in git(top, "log", "-1", "--format=%ct"):
        for before in git(top, "rev-list", "-1", "--first-parent", f"--before=@{int(newest) - SERIES_HOURS * 3600}", "HEAD"):
            return changed_since(top, before), f"in the last series of commits, since {before[:8]}"
    return [str(path.relative_to(top)) for path in top.glob("[!.]*/**/*") if path.parts[len(top.parts)] != "target"], "for lack of a history"


def concerned(changed: list[str], tracked: list[str]) -> list[Suite]:
    """The suites beyond ./test that the changed files concern. A suite comes earlier the fewer files its matching pattern covers."""
    ranked: list[tuple[int, int, str]] = []
    for suite in SUITES.values():
        hits = [pattern for pattern in suite.paths if any(matches(pattern, path) for path in changed)]
        if hits and not suite.quick and not suite.long:
            breadth = min(sum(matches(pattern, path) for path in tracked) for pattern in hits)
            ranked.append((breadth, suite.seconds, suite.name))
    return [SUITES[name] for _, _, name in sorted(ranked)]


def fitting(suites: list[Suite], seconds: float) -> list[Suite]:
    """Takes each suite in turn if its usual time still fits."""
    chosen = []
    for suite in suites:
        if suite.seconds <= seconds:
            chosen.append(suite)
            seconds -= suite.seconds
    return chosen
