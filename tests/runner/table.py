"""Reads tests/suites.toml, whose first lines describe the fields."""

import tomllib
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]


@dataclass(frozen=True)
class Suite:
    name: str
    about: str
    run: str
    paths: list[str]
    seconds: int
    build: list[str] = field(default_factory=list)
    installs: list[str] = field(default_factory=list)
    quick: bool = False
    long: bool = False
    waits: bool = False


@dataclass(frozen=True)
class Tool:
    packages: list[str] = field(default_factory=list)
    run: str = ""
    env: dict[str, str] = field(default_factory=dict)


def matches(pattern: str, path: str) -> bool:
    """A pattern names the beginning of a path, or one file in the top directory."""
    return path == pattern if (TOP / pattern).is_file() and "/" not in pattern else fnmatchcase(path, pattern + "*")


_table = tomllib.loads((TOP / "tests/suites.toml").read_text())
SUITES = {name: Suite(name, **row) for name, row in _table["suites"].items()}
TOOLS = {name: Tool(**row) for name, row in _table["tools"].items()}
