"""Installs and builds what suites need, and runs them."""

import json
import math
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from table import TOOLS, TOP, Suite

# How many of the suites that mostly wait run at the same time.
SIDE_BY_SIDE = 2


class Runner:
    def __init__(self, is_release: bool) -> None:
        self.is_release = is_release
        metadata = subprocess.check_output(["cargo", "metadata", "--format-version=1", "--no-deps", "--locked"], cwd=TOP)
        target = Path(json.loads(metadata)["target_directory"])
        binary = target / ("release" if is_release else "debug") / "csnap"
        self.env = os.environ | {name: str(target / path) for tool in TOOLS.values() for name, path in tool.env.items()}
        self.env |= {"TARGET": str(target), "PATH": os.environ["PATH"] + ":/usr/sbin:/sbin"}
        self.env["CSNAP_BIN"] = os.path.abspath(os.environ.get("CSNAP_BIN", binary))

    def bash(self, script: str, build: list[str], output: int | None = None, words: list[str] | None = None) -> bool:
        command = ["bash", "-euo", "pipefail", "-O", "inherit_errexit", "-c", f". tests/runner/functions.sh\n{script}", "bash", *(words or [])]
        env = self.env | {"BUILD": " ".join(build)}
        return subprocess.run(command, cwd=TOP, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False).returncode == 0

    def prepare(self, suites: list[Suite]) -> None:
        """Exits if an installation or a build fails."""
        tools = [TOOLS[name] for name in sorted({name for suite in suites for name in suite.installs})]
        packages = sorted({package for tool in tools for package in tool.packages})
        build = sorted({target for suite in suites for target in suite.build})
        programs = [target for target in build if target.startswith(("--bin", "--examples"))]
        steps = [f".ci/packages {' '.join(packages)}", ".ci/tools cargo-nextest", *(tool.run for tool in tools)]
        steps += ["workspace test --no-run $BUILD"] if build else []
        # Cargo gives dependencies the features of tests only if a test is among its targets. Otherwise it would build them all again.
        steps += [f"workspace build --bin=csnap --test=main_processes {' '.join(programs)}"]
        steps += ["cargo build --release --locked"] if self.is_release else []
        began = time.monotonic()
        if not self.bash("\n".join(steps), build):
            raise SystemExit("cannot install or build what the tests need")
        print(f"== installed and built in {time.monotonic() - began:.0f} s", flush=True)

    def run_one(self, suite: Suite, is_alone: bool) -> bool:
        """The output of a suite that runs beside another appears when it ends."""
        print(f"== {suite.name}: {suite.about}", flush=True)
        began = time.monotonic()
        with tempfile.TemporaryFile() as log:
            has_passed = self.bash(suite.run, suite.build, None if is_alone else log.fileno())
            log.seek(0)
            verdict = f"== {suite.name}: {'passed' if has_passed else 'FAILED'} in {time.monotonic() - began:.0f} s, usually {suite.seconds} s\n"
            sys.stdout.buffer.write(log.read() + verdict.encode())
            sys.stdout.buffer.flush()
        return has_passed

    def run(self, suites: list[Suite], deadline: float = math.inf) -> dict[str, bool]:
        """Returns whether each suite has passed. Goes on after a failure, and skips a suite that would usually end after the deadline."""
        results: dict[str, bool] = {}
        waiting = [suite for suite in suites if suite.waits]

        def run_in_time(suite: Suite) -> None:
            if time.monotonic() + suite.seconds <= deadline:
                results[suite.name] = self.run_one(suite, is_alone=not suite.waits or len(waiting) == 1)

        for suite in suites:
            if not suite.waits:
                run_in_time(suite)
            elif suite is waiting[0]:
                with ThreadPoolExecutor(SIDE_BY_SIDE) as pool:
                    list(pool.map(run_in_time, waiting))
        return results
