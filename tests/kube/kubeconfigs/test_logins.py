"""A kubeconfig is read as kubectl reads it, or is rejected with the cause. No error contains the token."""

import base64
import json
import ssl
import traceback
from pathlib import Path

import pytest

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.kubeconfigs import connection
from agent.kube.kubeconfigs.context import PathWithContext
from agent.kube.kubeconfigs.server_and_ca import EndpointError, read_endpoint
from tests.kube.apiserver import ApiServer
from tests.kube.authority import Authority

TOKEN = "made-up-token-0123456789"
VERSION = "client.authentication.k8s.io/v1"
CLUSTER = "{server: 'https://cluster.invalid'}"


def config(user: str, cluster: str = CLUSTER) -> str:
    return (
        "current-context: a\ncontexts: [{name: a, context: {cluster: a, user: a}}]\n"
        f"clusters: [{{name: a, cluster: {cluster}}}]\nusers:\n- name: a\n  user:\n    {user}\n"
    )


def answer(**status: str) -> str:
    return f"printf %s '{json.dumps({'apiVersion': VERSION, 'kind': 'ExecCredential', 'status': status})}'"


def plugin(script: str, **more: object) -> str:
    about = {"apiVersion": VERSION, "command": "sh", "args": ["-c", script], "env": None} | more
    return config(f"exec: {json.dumps(about)}")


def id_token(expires: int) -> str:
    return f"e30.{base64.urlsafe_b64encode(json.dumps({'exp': expires}).encode()).decode().rstrip('=')}.{TOKEN}"


def written(folder: Path, *texts: str) -> str:
    """Return a value for $KUBECONFIG, with a file for each text."""
    for number, text in enumerate(texts):
        (folder / f"config-{number}").write_text(text)
    return ":".join(f"{folder}/config-{number}" for number in range(len(texts)))


ACCEPTED = {
    "an empty file comes first": ["", config(f"token: {TOKEN}")],
    "the first user of a name wins": [config(f"token: {TOKEN}"), config("token: other")],
    "the first file only selects": ["current-context: a\nusers: null", config(f"token: {TOKEN}")[19:]],
    "a line end": [config(f"token: |\n      {TOKEN}")],
    "an empty as": [config(f"token: {TOKEN}\n    as: ''\n    as-groups: []")],
    "another user is damaged": [config(f"token: {TOKEN}\n- {{name: b, user: {{token: [1]}}}}")],
    "a plugin": [plugin(answer(token=TOKEN))],
    "a token beside a plugin": [plugin("exit 1") + f"    token: {TOKEN}"],
}
REFUSED = {
    "line 7": config(f'token: "{TOKEN}'),
    "not valid YAML": config(f"token: *{TOKEN}"),
    "a line break": config(f"token: |\n      {TOKEN}\n      {TOKEN}"),
    r"Expected `str`, got `array` - at `\$.token`": config(f"token: [{TOKEN}]"),
    'user "a" is malformed': config(TOKEN),
    "would be anonymous": config(f"tokn: {TOKEN}"),
    "no token, client certificate or exec credential plugin": config(f"token: {TOKEN}").replace(
        "  user:\n", "  usr:\n"
    ),
    'user "b" was not found; the users that it defines are: "a"': config(f"token: {TOKEN}").replace(
        "user: a", "user: b"
    ),
    'several users named "a"': config(f"token: {TOKEN}\n- {{name: a, user: {{token: other}}}}"),
    "impersonates": config(f"token: {TOKEN}\n    as: viewer"),
    '"as"': config(f"token: {TOKEN}\n    as-groups: [viewers]"),
    "does not begin with https://": config(f"token: {TOKEN}", "{server: 'cluster.invalid:6443'}"),
    "client-key cannot be read": config(f"client-certificate-data: AAAA\n    client-key: {TOKEN}"),
    "certificates or keys is damaged": config("client-certificate-data: AAAA\n    client-key-data: AAAA"),
    '"sh" failed with exit code 3': plugin(f"{answer(token=TOKEN)}; exit 3"),
    "cannot be started: no such file.*installHint says: Get it": plugin(
        "", command="no-such-login", installHint="Get\nit"
    ),
    "did not print an ExecCredential": plugin(f"echo A new release; {answer(token=TOKEN)}"),
    "neither a token nor a client certificate": plugin(answer(clientKeyData=TOKEN)),
    "exec.apiVersion is v2": plugin(answer(token=TOKEN), apiVersion="v2"),
    "auth-provider azure returned no token": config(
        f"auth-provider: {{name: azure, config: {{access-token: {TOKEN}}}}}"
    ),
    "auth-provider oidc returned no token": config(
        f"auth-provider: {{name: oidc, config: {{id-token: {id_token(1)}}}}}"
    ),
}


@pytest.mark.parametrize("case", ACCEPTED)
def test_the_token_is_the_one_that_kubectl_would_send(case: str, tmp_path: Path) -> None:
    assert connection.load(written(tmp_path, *ACCEPTED[case])).authorization() == f"Bearer {TOKEN}"


@pytest.mark.parametrize("cause", REFUSED)
def test_rejected_kubeconfig_error_has_the_cause_but_not_the_token(
    cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With an unreadable folder in PATH, as after `su`, a missing program gives "permission denied".
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    with pytest.raises(KubeError, match=cause) as raised:
        connection.load(written(tmp_path, REFUSED[cause]))
    assert TOKEN not in "".join(traceback.format_exception(raised.value))


def test_a_damaged_admin_conf_is_not_quoted(tmp_path: Path) -> None:
    with pytest.raises(EndpointError, match="line 7") as raised:
        read_endpoint(Path(written(tmp_path, REFUSED["line 7"])))
    assert TOKEN not in "".join(traceback.format_exception(raised.value))


def test_a_chosen_context_has_the_token_file_of_its_own_user(tmp_path: Path) -> None:
    other = "contexts: [{name: b, context: {cluster: a, user: b}}]\nusers: [{name: b, user: {tokenFile: b}}]"
    for name in "ab":
        (tmp_path / name).write_text(f"of-{name}\n")
    path = written(tmp_path, config("tokenFile: a"), other)
    assert connection.load(PathWithContext(path, "b")).authorization() == "Bearer of-b"


def test_an_auth_provider_gives_its_id_token(tmp_path: Path) -> None:
    token = id_token(2**32)
    path = written(tmp_path, config(f"auth-provider: {{name: oidc, config: {{id-token: {token}}}}}"))
    assert connection.load(path).authorization() == f"Bearer {token}"


def test_exec_plugin_beside_the_kubeconfig_gets_cluster_info_and_its_stderr_is_shown(tmp_path: Path, capfd) -> None:
    (tmp_path / "login").write_text(f'#!/bin/sh\necho "$KUBERNETES_EXEC_INFO" >&2\n{answer(token=TOKEN)}')
    (tmp_path / "login").chmod(0o755)
    connection.load(written(tmp_path, plugin("", command="./login", provideClusterInfo=True, interactiveMode="Never")))
    spec = json.loads(capfd.readouterr().err)["spec"]
    assert (spec["interactive"], spec["cluster"]["server"]) == (False, "https://cluster.invalid")


def test_a_plugin_runs_again_for_an_expired_token_and_its_failure_stops_the_request(tmp_path: Path) -> None:
    script = tmp_path / "script"
    script.write_text(answer(token="old", expirationTimestamp="2020-01-01T00:00:00Z"))
    access = connection.load(written(tmp_path, plugin(f". '{script}'")))
    script.write_text("exit 1")
    with pytest.raises(KubeError, match="failed with exit code"):
        access.authorization()
    script.write_text(answer(token="new", expirationTimestamp="2100-01-01T00:00:00Z"))
    assert access.authorization() == "Bearer new"
    script.write_text("exit 1")
    assert access.authorization() == "Bearer new"


def test_a_plugin_may_give_a_certificate(tmp_path: Path) -> None:
    authority = Authority()
    pem = {name: base64.b64decode(data).decode() for name, data in authority.client_entry("admin").items()}
    script = answer(clientCertificateData=pem["client-certificate-data"], clientKeyData=pem["client-key-data"])
    user = {"exec": {"apiVersion": VERSION, "command": "sh", "args": ["-c", script]}}
    tls = authority.server_context(tmp_path)
    tls.verify_mode = ssl.CERT_REQUIRED
    server = ApiServer(tls)
    try:
        server.put(api_paths.nodes("a"), {})
        with KubeApi.from_kubeconfig(server.kubeconfig(tmp_path, user, authority.cluster_entry())) as api:
            assert b'"name": "a"' in api.get(api_paths.nodes("a"))
    finally:
        server.close()
