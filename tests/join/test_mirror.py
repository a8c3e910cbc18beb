"""Which of Ubuntu's sources a node reads. The deadline for a stalled mirror is shortened to a second here."""

import shutil

import pytest

from agent.join.userdata import render_user_data
from tests.join.classes import FACTS, node_class
from tests.join.machine import BEHAVIOUR
from tests.join.script_helpers import QUICK, make, metadata, store

__all__ = ["make", "metadata", "store"]

REGIONAL = "deb http://eu-west-1.ec2.archive.ubuntu.com/ubuntu/ jammy main\n"
STALLS = f'! grep -q ec2 "$sources" || {shutil.which("sleep")} 30'
FAILS_ONCE = '[ "$1" != install ] || ! mkdir "$RECORD/failed" || exit 100'
FIREWALL = 'grep -q ec2 "$sources" || exit 100'


@pytest.mark.parametrize(
    ("file", "source", "apt", "afterwards"),
    [
        ("sources.list", REGIONAL, STALLS, "deb http://archive.ubuntu.com/ubuntu/ jammy main\n"),
        (
            "sources.list.d/ubuntu.sources",
            "URIs: http://us-east-1.ec2.ports.ubuntu.com/ubuntu-ports/\n",
            FAILS_ONCE,
            "URIs: http://ports.ubuntu.com/ubuntu-ports/\n",
        ),
        ("sources.list", REGIONAL, f"{FAILS_ONCE}; {FIREWALL}", None),
        ("sources.list", f"# {REGIONAL}deb http://apt.internal/ubuntu/ jammy main\n", FAILS_ONCE, None),
    ],
    ids=["stalled", "failing on arm64", "the main archive is blocked", "a mirror of one's own"],
)
def test_main_archive_is_the_fallback_for_a_failing_regional_mirror(make, file, source, apt, afterwards):
    machine = make(False)
    sources = machine.root / "etc/apt" / file
    sources.parent.mkdir(exist_ok=True)
    sources.write_text(source)
    for name in ("timeout", "sleep"):
        machine.stand_in(machine.bin / name)
    if apt == STALLS:
        machine.behave(
            "timeout", f'! grep -q ec2 {sources} || set -- 1 "${{@:2}}"; exec {shutil.which("timeout")} "$@"'
        )
    else:
        machine.behave("timeout", 'exec "${@:2}"')
    machine.behave("apt-get", f"sources={sources}\n{apt}\n[[ $* == *--download-only* ]] || {BEHAVIOUR['apt-get']}")

    boot = machine.boot(render_user_data(node_class(), FACTS, options=QUICK))

    assert boot.phases[-1] == "joined", boot.console
    assert sources.read_text() == (afterwards or source)


LINES = "deb http://m/ubuntu jammy main restricted\ndeb http://m/ubuntu jammy universe\ndeb http://own/ubuntu ./\n"
STANZA = "URIs: http://m/ubuntu\nComponents: main universe restricted multiverse\nSuites: noble\n"
NEEDS_UNIVERSE = 'grep -q "^[^#]*universe" "$sources" || exit 100'


@pytest.mark.parametrize(
    ("file", "source", "script", "apt", "read"),
    [
        ("sources.list", LINES, None, "", "deb http://m/ubuntu jammy main\ndeb http://own/ubuntu ./\n"),
        ("sources.list.d/ubuntu.sources", STANZA, None, "", STANZA.replace(" universe restricted multiverse", "")),
        ("sources.list", LINES, None, NEEDS_UNIVERSE, LINES),
        ("sources.list", LINES, "#!/bin/sh\n", "", LINES),
    ],
    ids=["22.04", "24.04", "a package is not in main", "a script may need the other lists"],
)
def test_ubuntu_packages_are_looked_up_in_main_first_and_apt_sources_are_restored(
    make, file, source, script, apt, read
):
    machine = make(False)
    sources = machine.root / "etc/apt" / file
    sources.parent.mkdir(exist_ok=True)
    sources.write_text(source)
    note = '[ "$1" != update ] || grep -v "^#" "$sources" >>"$RECORD/read"'
    machine.behave("apt-get", f"sources={sources}\n{apt}\n{note}\n{BEHAVIOUR['apt-get']}")

    boot = machine.boot(render_user_data(node_class(userData=script), FACTS, options=QUICK))

    assert boot.phases[-1] == "joined", boot.console
    assert (machine.record / "read").read_text() == read
    assert sources.read_text() == source
    assert not (machine.root / "etc/apt/apt.conf.d/zz-joinery").exists()
