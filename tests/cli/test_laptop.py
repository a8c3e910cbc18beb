"""Commands on a laptop, with macOS's Python and the kinds of credentials that users have."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from agent.sim.sandbox import Sandbox, default_fixed_instances
from tests.aws_trial.profiles import write_profiles
from tests.real.cluster.processes import wait_until
from tests.sim.aws.server import SharedEc2

ROOT = Path(__file__).parents[2]
AS_ON_MACOS = """
import os, resource, select, signal, socket, time

if hasattr(socket, "TCP_KEEPIDLE"):
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
for module, prefixes in {
    os: "sched_getaffinity sched_setaffinity pipe2 fdatasync posix_fa memfd_ pidfd_ eventfd getres setres getrandom "
        "unshare setns splice copy_file_range getxattr setxattr listxattr O_PATH O_TMPFILE O_NOATIME",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll EPOLL",
    signal: "sigtimedwait sigwaitinfo pidfd_ SIGRT SIGPWR",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED AF_NETLINK",
    time: "CLOCK_BOOTTIME CLOCK_TAI",
}.items():
    for name in dir(module):
        if name.startswith(tuple(prefixes.split())):
            delattr(module, name)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
"""


@pytest.fixture
def sandbox(embedded_ec2, tmp_path):
    fixed = tuple(
        one for one in default_fixed_instances() if one.name in {"control-plane", "worker-ai", "worker-storage"}
    )
    made = Sandbox(tmp_path, fixed=fixed)
    made.ec2 = SharedEc2(embedded_ec2)
    with made:
        wait_until("the fixed nodes", lambda: made.ready_fixed_count() == len(fixed))
        yield made


def joinery(sandbox, command, profile="login"):
    (sandbox.folder / "sitecustomize.py").write_text(AS_ON_MACOS)
    environment = sandbox.environment | write_profiles(sandbox.folder)
    del environment["AWS_ACCESS_KEY_ID"], environment["AWS_SECRET_ACCESS_KEY"]
    environment |= {
        "AWS_PROFILE": profile,
        "PYTHONPATH": str(sandbox.folder),
        "KUBECONFIG": str(sandbox.kubeconfig),
        "JOINERY_SETTINGS": str(sandbox.settings),
    }
    done = subprocess.run(
        [sys.executable, "-m", "agent", *shlex.split(command)],
        env=environment,
        input="123456\n" * 9,
        capture_output=True,
        text=True,
        check=False,
        start_new_session=True,  # without a terminal, the MFA code is read from the input
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "sitecustomize" not in done.stderr
    return done.stdout + done.stderr


@pytest.mark.slow
def test_the_commands_work_with_a_login_one_mfa_code_and_a_context(sandbox):
    document = yaml.safe_load(sandbox.kubeconfig.read_text())
    context = f"--context {document.pop('current-context')}"
    sandbox.kubeconfig.write_text(yaml.safe_dump(document))

    cost = joinery(sandbox, f"cost {context}", profile="mfa")
    assert cost.count("Enter MFA code") == 1
    assert re.search(r"2 workers in \S+ cost \$\d+ a month", cost), cost
    assert f"joinery import node {context} | kubectl {context} apply" in cost
    script = joinery(sandbox, f"cost {context} --step first")
    assert f'kubectl() {{ command kubectl {context} "$@"; }}\njoinery() {{ command joinery "$@" {context}; }}' in script
    assert f"joinery try {context} " in joinery(sandbox, f"import node {context}")
    assert f"joinery resume {context}" in joinery(sandbox, f"pause {context}")
    assert f"joinery resume {context}" in joinery(sandbox, f"status {context}")
    joinery(sandbox, f"plan {context}")


@pytest.mark.slow
def test_debug_log_shows_each_call_and_no_secret(sandbox):
    sandbox.settings.write_text(yaml.safe_dump(yaml.safe_load(sandbox.settings.read_text()) | {"logLevel": "debug"}))

    log = joinery(sandbox, f"run --once --kubeconfig {shlex.quote(str(sandbox.daemon_kubeconfig))}")

    assert "ssm.PutParameter" in log
    assert "POST /api/v1/namespaces/kube-system/secrets" in log
    assert (sandbox.folder / "joinery.token").read_text().strip() not in log
    assert not re.search(r"[a-z0-9]{6}\.[a-z0-9]{16}|Bearer|Signature|token-secret", log)


def mac_python(path, machine, minor):
    pretence = f"import platform as p, sys; p.system = lambda: 'Darwin'; p.machine = lambda: '{machine}'"
    code = f"{pretence}; sys.version_info = (3, {minor}, 0)\n$2"
    path.write_text(f'#!/bin/sh\nexec "{sys.executable}" -S "$1" "{code}"\n')
    path.chmod(0o755)


def chosen_python(folder):
    command = [shutil.which("bash"), ROOT / ".ci/python", "--wheels"]
    return subprocess.run(command, env={"PATH": str(folder)}, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("machine", "minors", "expected"),
    [
        ("arm64", {"python3": 15, "python3.14": 14}, (0, "python3.14")),
        ("arm64", {"python3": 15, "python3.13": 13}, (1, "brew install uv")),
        ("arm64", {"python3": 13}, (1, "needs Python 3.14 or newer: install that, or install uv")),
        ("x86_64", {"python3": 14}, (1, "brew install rust")),
    ],
)
def test_the_setup_on_a_mac_picks_a_python_with_wheels_or_says_what_to_install(tmp_path, machine, minors, expected):
    for name, minor in minors.items():
        mac_python(tmp_path / name, machine, minor)

    done = chosen_python(tmp_path)

    assert done.returncode == expected[0]
    assert expected[1] in done.stdout + done.stderr


@pytest.mark.parametrize("own", [9, 15])
@pytest.mark.parametrize("is_reachable", [True, False])
def test_uv_fetches_python_if_the_macs_own_is_unsuitable(tmp_path, own, is_reachable):
    mac_python(tmp_path / "python3", "arm64", own)
    mac_python(fetched := tmp_path / "of uv", "arm64", 14)
    (tmp_path / "uv").write_text(
        f"""#!/bin/sh
        case $2 in
        install) {str(is_reachable).lower()} && : >"$0.done" ;;
        find) [ -e "$0.done" ] && echo "{fetched}" ;;
        esac"""
    )
    (tmp_path / "uv").chmod(0o755)

    done = chosen_python(tmp_path)

    assert (done.returncode, done.stdout) == ((0, f"{fetched}\n") if is_reachable else (1, ""))
    assert ("uv could not fetch it" in done.stderr) == (own == 9 and not is_reachable)
