"""Decides in which order the executor submits a plan's actions, and which of them wait for others.

Worker threads run the actions in parallel, so an action that depends on another waits for that one's future. The two
halves of this module must agree: ``SubmittedFutures`` can only make an action wait for one that ``in_submission_order``
has put before it. The dependencies are:

* An ``OpenNode``, which uncordons a new node, waits until the pods of its *wave* have their nominatedNodeName. A wave
  is a group of nodes that are uncordoned together.
* A ``DisruptNode`` waits for the write of its NodeClaim's status, if that was submitted first, as it is for drift.
* A ``Launch`` waits for the launches of lower *tiers*, which are for pods of higher priority.
* A ``Launch`` of a replacement runs only if the ``DisruptNode`` of each node that waits for it has succeeded.
"""

from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

from agent.daemon.act.action_objects import object_key_of
from agent.model import actions as a
from agent.model.actions import Action
from agent.model.plan import Plan


class SubmittedFutures:
    """The work that has been submitted so far for one plan, and that later actions of the plan may have to wait for."""

    def __init__(self) -> None:
        self.nominations_by_wave: dict[int, list[Future[None]]] = {}
        """The executor fills in a wave before it calls ``must_finish_before`` for that wave's first ``OpenNode``."""
        self._tiers_and_launches: list[tuple[int, Future[bool]]] = []
        self._status_writes_by_claim: dict[str, list[Future[bool]]] = {}
        self._disruptions_by_launch_id: dict[int, list[Future[bool]]] = defaultdict(list)

    def add(self, action: Action, future: Future[bool]) -> None:
        if isinstance(action, a.Launch):
            tier, _position = action.launch_order
            self._tiers_and_launches.append((tier, future))
        if isinstance(action, a.WriteClaimStatus):
            self._status_writes_by_claim[action.claim.name] = [future]
        for launch_id in _awaited_replacements(action):
            self._disruptions_by_launch_id[launch_id].append(future)

    def must_finish_before(self, action: Action) -> Sequence[Future[Any]]:
        """Return the futures that the action waits for, whether or not their actions succeed."""
        if isinstance(action, a.OpenNode):
            return self.nominations_by_wave[action.wave]
        if isinstance(action, a.DisruptNode):
            return self._status_writes_by_claim.get(action.claim.name, [])
        tier, _position = _launch_order(action)
        if tier == 0:
            return []
        return [future for other_tier, future in self._tiers_and_launches if other_tier < tier]

    def must_succeed_before(self, action: Action) -> Sequence[Future[bool]]:
        """Return, for a launch, the futures of the disruptions of the nodes that it replaces."""
        return self._disruptions_by_launch_id[action.id] if isinstance(action, a.Launch) else []


def in_submission_order(due: list[Action], plan: Plan) -> list[Action]:
    """Return the plan's ``due`` actions (those that are not backing off), each after those that it waits for.

    A disruption and the launches of its replacements are left out unless all of them are due.
    """
    # Each step moves some actions to the front, so a later step takes precedence over an earlier one.
    ordered = _uncordons_first(due)
    ordered = _disruptions_before_launches(ordered, plan)
    return _drift_conditions_first(ordered)


def _uncordons_first(actions: list[Action]) -> list[Action]:
    """Return the actions with those that uncordon new nodes at the front, lowest wave first."""
    uncordons = [action for action in actions if isinstance(action, a.OpenNode)]
    uncordons.sort(key=lambda action: action.wave)
    others = [action for action in actions if not isinstance(action, a.OpenNode)]
    return [*uncordons, *others]


def _disruptions_before_launches(due: list[Action], plan: Plan) -> list[Action]:
    """Return the disruptions that wait for replacements, followed by the other actions in ``_launch_order``.

    A disruption and the launches of its replacements are returned together or not at all.
    """
    due_launch_ids = {action.id for action in due if isinstance(action, a.Launch)}
    disruptions: list[Action] = []
    for action in due:
        replacement_ids = _awaited_replacements(action)
        if replacement_ids and due_launch_ids.issuperset(replacement_ids):
            disruptions.append(action)

    # Withhold the replacements of each disruption that is left out. This goes through the whole plan, because a
    # disruption that is backing off is not in ``due``.
    disrupted_keys = {object_key_of(action) for action in disruptions}
    withheld_launch_ids: set[int] = set()
    for action in plan.actions:
        if object_key_of(action) not in disrupted_keys:
            withheld_launch_ids.update(_awaited_replacements(action))

    others = []
    for action in due:
        is_withheld = isinstance(action, a.Launch) and action.id in withheld_launch_ids
        if not is_withheld and not _awaited_replacements(action):
            others.append(action)
    return [*disruptions, *sorted(others, key=_launch_order)]


def _drift_conditions_first(actions: list[Action]) -> list[Action]:
    """Return the actions with the status writes of NodeClaims that are being disrupted for drift at the front.

    Otherwise the condition Drifted would queue behind the drain that it explains.
    """
    disruptions = (action for action in actions if isinstance(action, a.DisruptNode))
    drifted_claims = {action.claim.name for action in disruptions if action.reason.code == "Drifted"}

    drift_conditions: list[Action] = []
    others: list[Action] = []
    for action in actions:
        if isinstance(action, a.WriteClaimStatus) and action.claim.name in drifted_claims:
            drift_conditions.append(action)
        else:
            others.append(action)
    return [*drift_conditions, *others]


def _launch_order(action: Action) -> tuple[int, int]:
    """Return a launch's (tier, position in the tier). Any other action sorts with the first launch."""
    return action.launch_order if isinstance(action, a.Launch) else (0, 0)


def _awaited_replacements(action: Action) -> tuple[int, ...]:
    """Return the IDs of the replacement launches that a disruption waits for; empty for any other action."""
    return action.replacements if isinstance(action, a.DisruptNode) and action.waits_for else ()
