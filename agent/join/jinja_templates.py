"""Renders the Jinja templates for userData, with every value quoted for the shell.

Templates are searched in the configured folder, then inside the installed package, then next to it (in a checkout).
Every value that a template prints is shell-quoted according to its type. The exceptions are the filters ``verbatim``
and ``json``, which are for quoted here-documents.
"""

import functools
import shlex
from collections.abc import Mapping
from importlib import resources
from pathlib import Path
from typing import Final

import msgspec
from jinja2 import ChoiceLoader, Environment, FileSystemLoader, StrictUndefined, TemplateError
from jinja2.sandbox import ImmutableSandboxedEnvironment

from agent.join.errors import TemplateFault

_FOLDER: Final = "userdata_templates"


class Verbatim(str):
    """Text that is printed without quotes."""

    __slots__ = ()


def render_template(folder: Path | None, names: tuple[str, ...], values: Mapping[str, object]) -> str:
    """Render the first of the named templates that exists.

    Args:
        folder: The configured folder, whose templates take precedence over the built-in ones.
        names: Template names in order of preference.
        values: The template's variables.

    Raises:
        TemplateFault: the folder or template does not exist, or the template uses an undefined name.
    """
    try:
        return _environment(tuple(str(path) for path in _folders(folder))).select_template(names).render(values)
    except (TemplateError, TypeError, ValueError) as e:
        raise TemplateFault(f"the userData template {names[0]} cannot be rendered: {_message_with_line(e)}") from e


def render_user_template(text: str, values: Mapping[str, object]) -> str:
    """Render a node class's own userData as a Jinja template, in a sandbox that can access only ``values``.

    The sandbox is needed because the class's author may have fewer permissions than the daemon.

    Raises:
        TemplateFault: it cannot be rendered.
    """
    environment = ImmutableSandboxedEnvironment(
        undefined=StrictUndefined, finalize=_shell_quoted, keep_trailing_newline=True
    )
    environment.filters["verbatim"] = Verbatim
    try:
        return environment.from_string(text).render(values)
    except (TemplateError, TypeError, ValueError, ArithmeticError, LookupError, AttributeError) as e:
        raise TemplateFault(f"userData is not a valid Jinja template: {_message_with_line(e)}") from e


@functools.lru_cache(maxsize=4)
def _environment(folders: tuple[str, ...]) -> Environment:
    """Return a Jinja environment that loads templates from these folders and shell-quotes their values.

    It is cached, because compiling templates takes far longer than rendering them. Changed files are still reloaded.
    """
    environment = Environment(
        loader=ChoiceLoader([FileSystemLoader(folder) for folder in folders]),
        autoescape=False,  # noqa: S701 - shell, not HTML: finalize quotes
        undefined=StrictUndefined,
        finalize=_shell_quoted,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["verbatim"] = Verbatim
    environment.filters["json"] = lambda value: Verbatim(msgspec.json.encode(value).decode())
    return environment


def _folders(configured: Path | None) -> list[Path]:
    """Return the existing template folders in search order.

    Raises ``TemplateFault`` if the configured folder is missing, or if there is no folder at all.
    """
    if configured is not None and not configured.is_dir():
        raise TemplateFault(f"the folder of userData templates {configured} does not exist")
    inside = Path(str(resources.files("agent"))) / _FOLDER
    beside = Path(__file__).resolve().parents[2] / _FOLDER
    folders = [folder for folder in (configured, inside, beside) if folder is not None and folder.is_dir()]
    if not folders:
        raise TemplateFault("the package was installed without its userData templates; install it again")
    return folders


def _shell_quoted(value: object) -> str:
    """Format a string, bool or int as one shell word. Raises ``TypeError`` for other types.

    ``Verbatim`` text is returned without quotes.
    """
    if isinstance(value, Verbatim):
        return value
    if isinstance(value, str):
        return shlex.quote(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return str(value)
    if isinstance(value, StrictUndefined):
        return str(value)  # raises, and names the variable
    raise TypeError(f"a {type(value).__name__} cannot be printed into a script; use the filter json")


def _message_with_line(error: Exception) -> str:
    line = getattr(error, "lineno", None)
    return f"{error} (line {line})" if line else str(error)
