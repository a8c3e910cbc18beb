"""Carries out plans, one registered effect at a time. No other code writes what a plan decides."""

from agent.daemon.act.effect_registry import EFFECTS, EffectContext, Fenced
from agent.daemon.act.executor import Actor, object_of

__all__ = ["EFFECTS", "Actor", "EffectContext", "Fenced", "object_of"]
