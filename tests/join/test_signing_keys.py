"""What a node does and logs when a package signature is rejected. tests/real/clean_roots uses real apt and dnf."""

import pytest

from agent.join.userdata import render_user_data
from tests.join.classes import FACTS, node_class
from tests.join.machine import BEHAVIOUR
from tests.join.script_helpers import QUICK, make, metadata, store

__all__ = ["make", "metadata", "store"]

KEY = "etc/apt/keyrings/joinery-kubernetes.asc"
EXPIRED = "{ echo EXPKEYSIG; exit 100; }"
CURL = """\
if [[ $1 != *Z ]]; then
  {own}
  echo "key $(grep -c '^curl.*Z' "$RECORD/calls")"
else
  printf '%s\\n' 200 403 404 {status}
fi
"""
"""Each fetch gives a new key."""


def boot(make, apt, status=404, own=""):
    machine = make(False)
    machine.stand_in(machine.bin / "sleep")
    machine.behave("curl", CURL.format(status=status, own=own))
    machine.behave("apt-get", f'[ "$1" != install ] || {apt}\n{BEHAVIOUR["apt-get"]}')
    return machine.boot(render_user_data(node_class(), FACTS, options=QUICK)), machine


def test_the_keys_are_fetched_again_between_tries(make):
    booted, machine = boot(make, f'grep -q 3 "$ROOT/{KEY}" || {EXPIRED}')

    assert (booted.phases[-1], machine.text(KEY)) == ("joined", "key 3\n")


@pytest.mark.parametrize(
    ("apt", "status", "own", "reason"),
    [
        (EXPIRED, 404, "", "installed: the signing key of a package source has expired"),
        (EXPIRED, 503, "", "a request for the newer signing keys has failed"),
        (EXPIRED, "000", "", "a request for the newer signing keys has failed"),
        (EXPIRED, 404, 'mkdir "$RECORD/once" || exit 22', "a request for the newer signing keys has failed"),
        (f'{{ ! mkdir "$RECORD/once" || {EXPIRED}; exit 100; }}', 404, "", "reason=packages cannot be installed"),
    ],
    ids=["expired", "503", "no answer", "the source goes down", "the last try fails for another reason"],
)
def test_key_is_reported_as_expired_only_if_it_has_expired(make, apt, status, own, reason):
    booted, machine = boot(make, apt, status, own)

    assert booted.console.rstrip().endswith(reason)
    assert machine.text(KEY).startswith("key "), "a failed request leaves the earlier keys"
