"""The map in ARCHITECTURE.md is the top-level listing, and its arrows are the dependencies in the manifests."""

import json
import re
import subprocess
import unittest
from pathlib import Path

from table import TOP

ROWS = re.findall(r"^\| `([\w-]+)/` \|.*\|([^|]*)\|$", (TOP / "ARCHITECTURE.md").read_text(), re.MULTILINE)
ARROWS = {folder: set(re.findall(r"[\w-]+", targets)) for folder, targets in ROWS}


def folder_of(path):
    return Path(path).relative_to(TOP).parts[0]


class Map(unittest.TestCase):
    def test_it_lists_every_folder(self):
        tracked = subprocess.run(["git", "ls-files", "[!.]*/*"], cwd=TOP, check=False, capture_output=True, text=True).stdout.splitlines()
        if not tracked:
            self.skipTest("this copy of the source is no git repository")
        self.assertEqual(set(ARROWS), {path.split("/")[0] for path in tracked})

    def test_its_arrows_are_those_of_the_manifests(self):
        found = {folder: set() for folder in ARROWS}
        for package in json.loads(subprocess.check_output(["cargo", "metadata", "--format-version=1", "--no-deps"], cwd=TOP))["packages"]:
            folder = folder_of(package["manifest_path"])
            found[folder] |= {folder_of(it["path"]) for it in package["dependencies"] if "path" in it and it["kind"] != "dev"} - {folder}
        self.assertEqual(ARROWS, found)

    def test_arrows_point_down(self):
        folders = list(ARROWS)
        self.assertEqual([(folder, target) for folder in folders for target in ARROWS[folder] if folders.index(target) < folders.index(folder)], [])
