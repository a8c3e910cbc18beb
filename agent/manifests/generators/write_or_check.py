"""Writes generated files for `make generate`, or lists the outdated ones for `make check`.

Generated files are committed, so they can fall behind their sources. Every generator's command line uses this module.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]
"""The root of the repository."""
_EXIT_USAGE: Final = 64
"""EX_USAGE of sysexits.h."""


def write_or_check(module: str, arguments: list[str], generate: Callable[[], dict[Path, str]]) -> int:
    """Write or check the files whose contents ``generate`` returns, and return the exit code of ``python -m module``.

    The code is 0 on success, 1 if ``--check`` finds outdated files, and 64 for wrong arguments.
    """
    if arguments not in (["--write"], ["--check"]):
        sys.stderr.write(f"usage: python -m {module} --write | --check\n")
        return _EXIT_USAGE

    outdated_files = {path: text for path, text in generate().items() if not _has_content(path, text)}
    if arguments == ["--check"]:
        for path in outdated_files:
            sys.stderr.write(f"{path.relative_to(ROOT)} is out of date; run: make generate\n")
        return 1 if outdated_files else 0

    for path, text in outdated_files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")
    return 0


def _has_content(path: Path, text: str) -> bool:
    return path.is_file() and path.read_text("utf-8") == text
