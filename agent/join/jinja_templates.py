"""Renders the Jinja templates for userData, with every value quoted for the shell.

The templates become bash scripts that run as root, and some of their values come from manifests. So each
``{{ value }}`` is shell-quoted automatically: ``echo {{ name }}`` gives ``echo 'a b'``. The filters ``verbatim`` and
``json`` print without quotes, for use inside quoted here-documents.

A user can override any template with a file of the same name in the directory of the setting ``userdataTemplates``.
"""

import functools
import shlex
import traceback
from collections.abc import Mapping
from importlib import resources
from pathlib import Path
from typing import Final

import msgspec
from jinja2 import ChoiceLoader, Environment, FileSystemLoader, StrictUndefined, TemplateError
from jinja2.sandbox import ImmutableSandboxedEnvironment

from agent.join.errors import UserDataRenderError

_TEMPLATE_DIRECTORY: Final = "userdata_templates"


class Verbatim(str):
    """Text that a template prints without shell quoting."""

    __slots__ = ()


def render_template(folder: Path | None, names: tuple[str, ...], values: Mapping[str, object]) -> str:
    """Render the first of the named templates that exists.

    Args:
        folder: The user's directory, whose templates take precedence over the built-in ones. None if unset.
        names: Template names in order of preference.
        values: The template's variables.

    Raises:
        UserDataRenderError: the directory or template does not exist, or the template uses an undefined name.
    """
    try:
        search_path = tuple(str(directory) for directory in _template_directories(folder))
        return _environment(search_path).select_template(names).render(values)
    except (TemplateError, TypeError, ValueError) as e:
        raise UserDataRenderError(
            f"the userData template {names[0]} cannot be rendered: {_message_with_line(e)}"
        ) from e


def render_user_template(text: str, values: Mapping[str, object]) -> str:
    """Render an EC2NodeClass's userData as a Jinja template, in a sandbox that can access only ``values``.

    The sandbox is needed because the class's author may have fewer permissions than the daemon.

    Raises:
        UserDataRenderError: it cannot be rendered.
    """
    environment = ImmutableSandboxedEnvironment(
        undefined=StrictUndefined, finalize=_shell_quote, keep_trailing_newline=True
    )
    environment.filters["verbatim"] = Verbatim
    try:
        return environment.from_string(text).render(values)
    except Exception as e:  # a template can raise anything, which must affect only its own class
        problem = (
            "it nests too deeply, or a macro calls itself without end"
            if isinstance(e, RecursionError)
            else _message_with_line(e)
        )
        raise UserDataRenderError(
            f"the Jinja template in userData cannot be rendered: {problem}; correct spec.userData of the EC2NodeClass"
        ) from e


@functools.lru_cache(maxsize=4)
def _environment(search_path: tuple[str, ...]) -> Environment:
    """Return a Jinja environment that loads templates from these directories and shell-quotes their values.

    It is cached, because compiling templates takes far longer than rendering them. Changed files are still reloaded.
    """
    environment = Environment(
        loader=ChoiceLoader([FileSystemLoader(directory) for directory in search_path]),
        autoescape=False,  # noqa: S701 - the output is shell, not HTML, and ``finalize`` quotes it
        undefined=StrictUndefined,
        finalize=_shell_quote,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["verbatim"] = Verbatim
    environment.filters["json"] = lambda value: Verbatim(msgspec.json.encode(value).decode())
    return environment


def _template_directories(configured: Path | None) -> list[Path]:
    """Return the existing template directories in search order.

    Raises ``UserDataRenderError`` if the configured directory is missing, or if there is no directory at all.
    """
    if configured is not None and not configured.is_dir():
        raise UserDataRenderError(f"the userData template directory {configured} does not exist")
    in_installed_package = Path(str(resources.files("agent"))) / _TEMPLATE_DIRECTORY
    in_git_checkout = Path(__file__).resolve().parents[2] / _TEMPLATE_DIRECTORY
    candidates = (configured, in_installed_package, in_git_checkout)
    directories = [path for path in candidates if path is not None and path.is_dir()]
    if not directories:
        raise UserDataRenderError(
            "Joinery's Python package was installed without its userData templates; reinstall the package"
        )
    return directories


def _shell_quote(value: object) -> str:
    """Format a string, bool or int as one shell word. Raises ``TypeError`` for other types.

    ``Verbatim`` text is returned without quotes.
    """
    if isinstance(value, Verbatim):
        return value
    if isinstance(value, str):
        return shlex.quote(value)
    if isinstance(value, bool):  # before int, because a bool is an int
        return "true" if value else "false"
    if isinstance(value, int):
        return str(value)
    if isinstance(value, StrictUndefined):
        return str(value)  # raises an UndefinedError that names the variable
    raise TypeError(
        f"an expression yields a {type(value).__name__}, which cannot be printed into a script; turn it into "
        "text with a Jinja filter such as join or string"
    )


def _message_with_line(error: Exception) -> str:
    line = getattr(error, "lineno", None)
    # Only syntax errors have ``lineno``. For other errors, Jinja adds the template's lines to the traceback.
    for frame, frame_line in traceback.walk_tb(error.__traceback__):
        if frame.f_code.co_filename == "<template>":
            line = frame_line
    return f"{error} (line {line})" if line else str(error)
