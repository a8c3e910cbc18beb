"""The modules and public names of earlier releases can still be imported from where they were."""

import importlib
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

from agent.old_names import new_path
from agent.old_names.moved_modules import NEW_PATHS

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
RELEASED = {module: names for module, *names in map(str.split, (HERE / "python_names.txt").read_text().splitlines())}
"""Each module of 6936cabb with its public names, which include those that it kept for still earlier releases."""
UNUSED_METHODS = (
    "agent.core.scheduling.host_rules:HostState.can_merge_with",
    "agent.model.ec2:Machine.is_base",
    "agent.report.webhook:Webhook.post_new",
)
"""Public methods of 13fb79b that Joinery itself no longer calls."""


def python(*words):
    return subprocess.run([sys.executable, *words], cwd=ROOT, capture_output=True, text=True, check=False)


def test_every_released_module_imports_with_all_of_its_public_names():
    modules = {path: importlib.import_module(path) for path in RELEASED}
    assert [f"{path}:{name}" for path in RELEASED for name in RELEASED[path] if not hasattr(modules[path], name)] == []


def test_an_old_path_leads_to_the_same_module_object():
    for old, new in NEW_PATHS.items():
        if not old.endswith("__main__"):
            module = importlib.import_module(f"agent.{old}")
            assert module is sys.modules[f"agent.{new}"]
            assert module.__spec__.name == f"agent.{new}"


def test_every_released_module_can_be_imported_from_its_old_package_by_a_new_process():
    parts = (path.rpartition(".") for path in RELEASED if "." in path)
    lines = [f"from {package} import {module}" for package, _, module in parts]
    done = python("-c", "\n".join(lines))
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("module", ["agent.first_day", "agent.sim.ec2"])
def test_an_old_path_still_runs_as_a_program(module):
    done = python("-m", module, "--help")
    assert (done.returncode, done.stderr) == (0, "")
    assert "usage:" in done.stdout.lower()


def test_a_module_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("agent.groups.nothing")


@pytest.mark.parametrize("name", UNUSED_METHODS)
def test_a_released_method_stays_although_joinery_does_not_call_it(name):
    assert callable(pkgutil.resolve_name(name))


def test_no_old_path_hides_a_module_of_today():
    files = (path.relative_to(ROOT).with_suffix("") for path in (ROOT / "agent").rglob("*.py"))
    assert [file for file in files if new_path(".".join(file.parts).removesuffix(".__init__"))] == []


def test_joinery_itself_uses_no_old_path():
    folders = ("agent", "benchmarks", "systemd", "terraform", "tests", "userdata_templates")
    kinds = {".py", ".service", ".sh", ".tf", ".j2"}
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in kinds]
    used = set()
    for file in (*files, ROOT / "Makefile", ROOT / "install.sh", ROOT / "pyproject.toml"):
        if file.parent not in {HERE, ROOT / "agent/old_names"}:
            text = file.read_text("utf-8")
            used |= set(re.findall(r"\bagent(?:\.\w+)+", text))
            for package, names in re.findall(r"from (agent[\w.]*) import (\([^)]*\)|[\w, ]*)", text):
                used |= {f"{package}.{name}" for name in re.findall(r"(?<!as )\b\w+", names)}
    assert sorted(filter(new_path, used)) == []
