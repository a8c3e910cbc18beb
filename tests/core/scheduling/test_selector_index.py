"""The index finds exactly the budgets that trying each of them would find."""

import random

from agent.core.scheduling.eviction_rules import pdb_selects
from agent.core.scheduling.selector_index import build_selector_index
from agent.model.kubernetes import Meta, Pod, PodDisruptionBudget
from agent.model.scheduling_constraints import Requirement

KEYS, VALUES, NAMESPACES = "abc", "xyz", ("shop", "mail")


def random_requirement(chance):
    operator = chance.choice(["In", "In", "NotIn", "Exists", "DoesNotExist"])
    values = chance.sample(VALUES, chance.randint(1, 2)) if "In" in operator else []
    return Requirement(chance.choice(KEYS), operator, tuple(values))


def test_the_index_agrees_with_trying_every_selector_in_order():
    chance = random.Random(1)
    budgets = [PodDisruptionBudget(Meta("selects-nothing", "shop"), None)]
    for number in range(200):
        selector = tuple(random_requirement(chance) for _ in range(chance.randint(0, 3)))
        budgets.append(PodDisruptionBudget(Meta(f"budget-{number}", chance.choice(NAMESPACES)), selector))
    index = build_selector_index(budgets)
    for _ in range(300):
        labels = {key: chance.choice(VALUES) for key in chance.sample(KEYS, chance.randint(0, 3))}
        pod = Pod(Meta("pod", chance.choice(NAMESPACES), labels=labels))
        near = [budget for budget in budgets if budget.meta.namespace == pod.meta.namespace]
        assert list(index.selecting(pod)) == [budget for budget in near if pdb_selects(budget, pod)]
