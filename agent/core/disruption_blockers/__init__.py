"""Finds the candidates for disruption, and what keeps each of them: budgets, data, work and annotations."""
