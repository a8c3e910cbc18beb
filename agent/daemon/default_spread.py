"""Applies the default topology spread constraints in the daemon."""

from msgspec.structs import replace

from agent.core.scheduling.default_spread import DefaultSpread, with_default_spread
from agent.daemon.watches import watch_of
from agent.kube.watch_cache import Cache, Watched
from agent.model.kubernetes import Pod
from agent.snapshot.watched_kinds import DEPLOYMENTS, SELECTING_KINDS


def selecting_kinds(defaults: DefaultSpread) -> tuple[Watched, ...]:
    """Return the watches without which default spread constraints cannot be applied; none if there are no constraints.

    They replace the optional watches of the same kinds.
    """
    needed = (replace(kind, is_optional=False) for kind in SELECTING_KINDS if kind is not DEPLOYMENTS)
    return tuple(map(watch_of, needed)) if defaults else ()


def spread_pods(cache: Cache, defaults: DefaultSpread) -> tuple[Pod, ...]:
    """Return the cluster's pods with the default constraints written into them."""
    selections = (selection for kind in selecting_kinds(defaults) for selection in cache.items(kind.name))
    return with_default_spread(cache.items("pods"), defaults, selections)
