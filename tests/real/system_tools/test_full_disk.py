"""A credential on a disk that cannot be written. Many systems let only root mount one, even in a namespace."""

import subprocess
import sys
from pathlib import Path

import pytest

FULL = """
set -e
mount -t tmpfs -o size=16k,mode=700 none "$1"
echo -n old > "$1/token"
head -c 20k /dev/zero > "$1/filler" 2>/dev/null || true
%s
"$2" -c 'import sys; from pathlib import Path
from agent.kube.credential_files import FileError, FileOwner, write_private
try:
    write_private(Path(sys.argv[1]) / "token", "new" * 5000, FileOwner(0, 0))
except FileError as error:
    print(error)' "$1"
cat "$1/token"; ls -A "$1"
"""


@pytest.mark.parametrize(
    ("remount", "reason"),
    [("", "no space is left on the file system"), ('mount -o remount,bind,ro "$1"', "the file system is read-only")],
)
def test_a_full_or_read_only_disk_keeps_the_old_file(tmp_path: Path, remount: str, reason: str) -> None:
    namespace = ["unshare", "--mount", "--map-root-user"]
    done = subprocess.run(
        [*namespace, "bash", "-c", FULL % remount, "bash", str(tmp_path), sys.executable],
        capture_output=True,
        text=True,
        check=False,
        cwd=Path(__file__).resolve().parents[3],
    )

    assert done.stderr == ""
    said, rest = done.stdout.split("\n", 1)
    assert said == f"{tmp_path}/token could not be written: {reason}. Its previous content was kept"
    assert rest == "oldfiller\ntoken\n"
