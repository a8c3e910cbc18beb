"""Writes generated files for `make generate`, or lists the outdated ones for `make check`."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]


def write_or_check(module: str, arguments: list[str], generate: Callable[[], dict[Path, str]]) -> int:
    """Write or check the files whose contents ``generate`` returns, and return the exit code of ``python -m module``.

    The code is 0 on success, 1 if ``--check`` finds outdated files, and 64 for wrong arguments.
    """
    if arguments not in (["--write"], ["--check"]):
        sys.stderr.write(f"usage: python -m {module} --write | --check\n")
        return 64
    stale = {path: text for path, text in generate().items() if not path.is_file() or path.read_text("utf-8") != text}
    if arguments == ["--check"]:
        for path in stale:
            sys.stderr.write(f"{path.relative_to(ROOT)} is out of date; run: make generate\n")
        return 1 if stale else 0
    for path, text in stale.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")
    return 0
