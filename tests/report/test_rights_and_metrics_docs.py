"""The generated reference pages of permissions, metrics and alerts."""

import re
import subprocess
import sys

from prometheus_client.parser import text_string_to_metric_families

from agent.core.decide import decide
from agent.manifests.generators.write_or_check import ROOT
from agent.report.plans import snapshot_file
from agent.report.serving.metrics import Metrics
from agent.report.status_document import StatusDocument


def test_generated_pages_are_up_to_date():
    command = [sys.executable, "-m", "agent.report.rights_and_metrics_docs", "--check"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_metrics_page_lists_exactly_the_exported_metrics():
    snapshot = snapshot_file.decode((ROOT / "tests/released/9b29a002/snapshot.json").read_bytes())
    scraped = Metrics("karpenter", lambda: (snapshot, decide(snapshot), StatusDocument(snapshot.now))).text().decode()
    served = {
        (one.name + "_total" * (one.type == "counter"), one.type) for one in text_string_to_metric_families(scraped)
    }

    page = (ROOT / "docs/reference/metrics.md").read_text().replace("`joinery_", "`karpenter_")

    assert set(re.findall(r"^\| `(karpenter_\w+)` \| (\w+) ", page, re.MULTILINE)) == served
