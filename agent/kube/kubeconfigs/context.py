"""Names a context of a kubeconfig."""

from typing import Self


class PathWithContext(str):
    """A kubeconfig's path, with the context to use instead of its current one.

    They are one value, so that no function can pass on the path, forget the context, and reach another cluster.
    """

    __slots__ = ("context",)
    context: str

    def __new__(cls, path: str, context: str) -> Self:
        """Attach the context to the path."""
        chosen = super().__new__(cls, path)
        chosen.context = context
        return chosen


def context_of(path: str) -> str | None:
    """Return the context that was chosen with this path, or None for the kubeconfig's current one."""
    return path.context if isinstance(path, PathWithContext) else None
