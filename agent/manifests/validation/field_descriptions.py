"""Reads the docstrings of a model's fields, for the CRDs and reference pages.

pydantic can read them itself when it creates a class. That would take a third of the time that every command spends
importing the models, and only `make generate` needs them.
"""

import ast
import inspect
import textwrap
from itertools import pairwise

from pydantic import BaseModel


def meanings(model: type[BaseModel]) -> dict[str, str]:
    """Return the docstrings of a model's fields, inherited ones included, by the field's Python name."""
    found: dict[str, str] = {}
    for base in reversed(model.__mro__):
        if issubclass(base, BaseModel) and base is not BaseModel:
            found |= _own_field_docstrings(base)
    return found


def _own_field_docstrings(model: type[BaseModel]) -> dict[str, str]:
    """Return the docstrings of the fields that this class itself declares, read from its source code."""
    (tree,) = ast.parse(textwrap.dedent(inspect.getsource(model))).body
    assert isinstance(tree, ast.ClassDef)
    return {
        field.target.id: inspect.cleandoc(text.value.value)
        for field, text in pairwise(tree.body)
        if isinstance(field, ast.AnnAssign)
        and isinstance(field.target, ast.Name)
        and isinstance(text, ast.Expr)
        and isinstance(text.value, ast.Constant)
        and isinstance(text.value.value, str)
    }
