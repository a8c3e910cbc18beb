"""Code goes by the kind of a hold. That has a default only for programs written against earlier releases."""

import ast
from pathlib import Path

import agent.core


def test_no_hold_leaves_out_its_kind():
    without_kind = []
    for path in Path(agent.core.__file__).parent.rglob("*.py"):
        source = path.read_text()
        for call in ast.walk(ast.parse(source)) if "Hold(" in source else ():
            is_hold = isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] == "Hold"
            if is_hold and len(call.args) < 4 and "kind" not in [keyword.arg for keyword in call.keywords]:
                without_kind.append(f"{path.name}:{call.lineno}")
    assert without_kind == []
