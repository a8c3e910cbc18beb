"""Which kubeconfig a user's command uses."""

from pathlib import Path

import pytest

from agent.cli.admin_kubeconfig import find_admin_kubeconfig
from agent.kube.errors import KubeError


def test_an_administrators_kubeconfig_is_found_where_kubectl_or_kubeadm_keeps_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KUBECONFIG", raising=False)
    places = [str(tmp_path / "config"), str(tmp_path / "admin.conf")]
    with pytest.raises(KubeError) as caught:
        find_admin_kubeconfig(None, places)
    assert str(caught.value) == (
        f"no kubeconfig: $KUBECONFIG is not set, and there is neither {places[0]} nor {places[1]}; "
        "specify one with --kubeconfig"
    )
    for place in reversed(places):
        Path(place).touch()
        assert find_admin_kubeconfig(None, places) == place
    assert find_admin_kubeconfig("mine", places) == "mine"
