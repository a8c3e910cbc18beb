"""Reads the docstrings of a model's fields, for the CRDs and reference pages.

pydantic can read them itself when it creates a class. That would take a third of the time that every command spends
importing the models, and only `make generate` needs them.
"""

import ast
import inspect
import textwrap
from itertools import pairwise

from pydantic import BaseModel


def read_field_docstrings(model: type[BaseModel]) -> dict[str, str]:
    """Return the docstrings of a model's fields, inherited ones included, by the field's Python name."""
    docstrings: dict[str, str] = {}
    for base in reversed(model.__mro__):  # base classes first, so that a subclass overrides them
        if issubclass(base, BaseModel) and base is not BaseModel:
            docstrings |= _own_field_docstrings(base)
    return docstrings


def _own_field_docstrings(model: type[BaseModel]) -> dict[str, str]:
    """Return the docstrings of the fields that this class itself declares.

    A field's docstring is the string literal right after it. Python discards those, so the source code is parsed.
    """
    source = textwrap.dedent(inspect.getsource(model))
    (class_definition,) = ast.parse(source).body
    assert isinstance(class_definition, ast.ClassDef)

    docstrings = {}
    for statement, next_statement in pairwise(class_definition.body):
        match statement, next_statement:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(docstring))):
                docstrings[name] = inspect.cleandoc(docstring)
    return docstrings
