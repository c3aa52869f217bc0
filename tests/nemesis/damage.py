"""Damages one file of a replica. It knows nothing of the formats, except that headers begin at multiples of 4096 bytes."""

import os
import random
import subprocess
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

BLOCK_BYTES = 4096
WAYS = ["flip a bit", "write zeros", "punch a hole", "truncate", "delete"]


def kind_of(file: Path) -> str:
    """The entry of `.replica` that is or contains `file`, such as `journal` or `checkpoint`."""
    return file.parts[file.parts.index(".replica") + 1]


def choose_file(chance: random.Random, replica: Path) -> Path | None:
    """Every kind of file is equally likely. Within a kind, it prefers large files and the one that changed last."""
    kinds: dict[str, dict[Path, os.stat_result]] = defaultdict(dict)
    for directory, _, names in os.walk(replica / ".replica"):
        for file in (Path(directory, name) for name in sorted(names)):
            with suppress(FileNotFoundError):
                if (status := file.stat()).st_size > 0:
                    kinds[kind_of(file)][file] = status
    if not kinds:
        return None
    files = kinds[chance.choice(sorted(kinds))]
    newest = max(files, key=lambda file: files[file].st_mtime_ns)
    large = chance.choices(list(files), [status.st_blocks + 1 for status in files.values()])[0]
    return chance.choice([newest, large, large, chance.choice(list(files))])


def choose_block(chance: random.Random, descriptor: int) -> int:
    """The offset of the first block, or of a block that is not a hole."""
    blocks: list[int] = []
    end = 0
    # Seeking fails after the last extent.
    with suppress(OSError):
        while True:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
            blocks.extend(range(start, end, BLOCK_BYTES))
    return chance.choice(blocks) if blocks and chance.random() < 0.75 else 0


def damage(chance: random.Random, file: Path, way: str) -> str:
    """Damages the file in one of `WAYS`, and says where. Raises FileNotFoundError if a running store has removed the file."""
    if way == "delete":
        file.unlink()
        return "all of it"
    with file.open("r+b", buffering=0) as opened:
        descriptor = opened.fileno()
        offset = choose_block(chance, descriptor)
        rest = max(1, os.fstat(descriptor).st_size - offset)
        length = min(rest, chance.choice([1, 1, 16, 256]) * BLOCK_BYTES)
        if way == "flip a bit":
            offset += chance.randrange(min(rest, chance.choice([40, BLOCK_BYTES])))
            old = int.from_bytes(os.pread(descriptor, 1, offset))
            length = os.pwrite(descriptor, bytes([old ^ 1 << chance.randrange(8)]), offset)
        elif way == "write zeros":
            os.pwrite(descriptor, bytes(length), offset)
        elif way == "punch a hole":
            punch = ["fallocate", "--punch-hole", "--offset", str(offset), "--length", str(length)]
            subprocess.run([*punch, f"/proc/self/fd/{descriptor}"], pass_fds=[descriptor], check=True)
        else:
            length = rest
            os.ftruncate(descriptor, offset)
    return f"{length} bytes at {offset}"


def copy(source: Path, to: Path) -> None:
    """Copies a directory, or overwrites a file in place."""
    to.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "--archive", "--sparse=always", "--no-target-directory", source, to], check=True)
