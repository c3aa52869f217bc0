"""The table of suites covers the project, and CI chooses from it by what has changed."""

import json
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from choice import concerned, find_changes, fitting, git
from table import SUITES, TOOLS, TOP, matches

TRACKED = [path for path in git(TOP, "ls-files", "--cached", "--others", "--exclude-standard") if (TOP / path).exists()]
# The least that .ci/run gives to the suites.
CI_SECONDS = 600


@unittest.skipUnless(TRACKED, "this copy of the source is no git repository")
class Table(unittest.TestCase):
    def test_every_source_file_concerns_a_suite(self):
        patterns = {pattern for suite in SUITES.values() for pattern in suite.paths if not pattern.startswith("*") and not suite.long}
        sources = [path for path in TRACKED if "/" in path and not path.startswith("docs/")]
        self.assertEqual([path for path in sources if not any(matches(pattern, path) for pattern in patterns)], [])

    def test_every_pattern_names_a_file_and_every_tool_has_a_user(self):
        patterns = {pattern for suite in SUITES.values() for pattern in suite.paths}
        self.assertEqual([pattern for pattern in patterns if not any(matches(pattern, path) for path in TRACKED)], [])
        self.assertEqual({tool for suite in SUITES.values() for tool in suite.installs}, set(TOOLS))

    def test_every_test_program_belongs_to_a_suite(self):
        metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version=1", "--no-deps"], cwd=TOP))
        targets = [target for package in metadata["packages"] for target in package["targets"]]
        programs = {f"--{target['kind'][0]}={target['name']}" for target in targets if target["kind"] in (["test"], ["bin"])}
        self.assertEqual(programs - {target for suite in SUITES.values() if not suite.long for target in suite.build}, set())

    def test_every_module_of_process_tests_belongs_to_one_suite(self):
        home = TOP / "tests/processes/tests/process"
        modules = {path.relative_to(home).parts[0].removesuffix(".rs") for path in home.rglob("*.rs") if re.search(r"#\[(tokio::)?test", path.read_text())}
        named = [word for suite in SUITES.values() if suite.run.startswith("modules ") for word in suite.run.split()[1:]]
        self.assertEqual(sorted(named), sorted(modules))

    def test_a_change_meets_its_own_suite_first(self):
        for path, suite in [
            ("base/storage/src/rados/file.rs", "rados"),
            ("services/web/page/app.js", "web"),
            ("services/web/src/http.rs", "web"),
            ("platforms/kubernetes/src/volumes.rs", "csi"),
        ]:
            self.assertEqual(fitting(concerned([path], TRACKED), CI_SECONDS)[0].name, suite)
        self.assertEqual(concerned(["docs/tasks.md", "README.md"], TRACKED), [])

    def test_a_suite_that_does_not_fit_leaves_its_time_to_a_shorter_one(self):
        long, short = SUITES["kubelet"], SUITES["csi"]
        self.assertEqual(fitting([long, short, long], long.seconds + short.seconds), [long, short])
        self.assertEqual(fitting([long, short], long.seconds - 1), [short])


class Changes(unittest.TestCase):
    def setUp(self):
        self.top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.git("init", "--initial-branch=main")

    def git(self, *words, hour=0):
        env = os.environ | {"GIT_COMMITTER_DATE": f"2030-01-01T{hour:02}:00:00Z"}
        subprocess.run(["git", "-c", "user.name=test", "-c", "user.email=test@localhost", *words], cwd=self.top, env=env, check=True, capture_output=True)

    def commit(self, path, hour):
        (self.top / path).parent.mkdir(exist_ok=True)
        (self.top / path).write_text(path)
        self.git("add", path)
        self.git("commit", "--no-gpg-sign", "--message", path, hour=hour)

    def changed(self, base=None):
        return sorted(find_changes(self.top, base)[0])

    def test_each_rule_in_its_turn(self):
        self.commit("src/old", hour=1)
        self.assertEqual(self.changed(), ["src/old"], "without a history, everything has changed")
        self.commit("src/first", hour=10)
        self.commit("src/second é", hour=12)
        self.git("update-ref", "refs/remotes/origin/main", "HEAD")
        self.assertEqual(self.changed(), ["src/first", "src/second é"])
        self.assertEqual(self.changed("HEAD~"), ["src/second é"])
        self.commit("src/unpublished", hour=13)
        self.assertEqual(self.changed(), ["src/unpublished"])
        self.git("update-ref", "-d", "refs/remotes/origin/main")
        self.git("mv", "src/old", "src/moved")
        self.assertEqual(self.changed(), ["src/moved", "src/old"])
        self.assertRaises(SystemExit, self.changed, "no-such-commit")
