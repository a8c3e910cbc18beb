import pytest


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Print a failure at once, with the state of a shared cluster, because the next tests take long and change it."""
    report = yield
    if report.failed and report.when == "call" and "sites" in item.funcargs:
        print(report.longreprtext, item.funcargs["sites"].cluster.diagnosis(), sep="\n")
    return report
