"""Carries the context that a user chose with --context along with the kubeconfig's path."""

from typing import Self


class PathWithContext(str):
    """A kubeconfig's path, with the context to use instead of its current one.

    They are one value, so that no function can pass on the path, forget the context, and reach another cluster.
    Any string operation, or a conversion to ``Path``, loses the context, so pass the value on unchanged.
    """

    __slots__ = ("context",)
    context: str

    def __new__(cls, path: str, context: str) -> Self:
        """Attach the context to the path."""
        instance = super().__new__(cls, path)
        instance.context = context
        return instance


def context_of(path: str) -> str | None:
    """Return the context that was chosen with this path, or None for the kubeconfig's current one."""
    return path.context if isinstance(path, PathWithContext) else None
