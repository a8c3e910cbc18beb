from tests.sim.conftest import server, session, world

__all__ = ["server", "session", "world"]
