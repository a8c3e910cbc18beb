"""Bake records that 13fb79b, 0.12.0 and 0.13.0 stored on an EC2NodeClass can still be read."""

import json
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from agent.model.baking.records import BASE_IMAGE, BakeRecord, read_bake_records

STORED = (
    '{"amd64":{"at":"2026-12-26T08:00:00Z","bake":"0123-4567-20261226075000","failure":"no node","generation":3,'
    '"image":"ami-1","offering":["t3.small","us-east-1a"],"rejected":["ami-1"],"request":"now","tries":2}}'
)


def test_stored_bake_record_is_read_without_loss():
    at, offering = datetime(2026, 12, 26, 8, tzinfo=UTC), ("t3.small", "us-east-1a")
    record = BakeRecord("0123-4567-20261226075000", at, offering, 2, 3, "now", "ami-1", "no node", ("ami-1",))

    assert read_bake_records({"joinery.sh/bakes": STORED}) == {"amd64": record}


def test_an_image_that_was_under_suspicion_is_no_longer_proven():
    suspicion = '"suspicion":{"image":"ami-2","plainFailed":true,"since":"2026-12-26T08:00:00Z","why":"no node"}'

    [proven] = read_bake_records({"joinery.sh/bakes": STORED.replace('"tries":2', '"proven":"ami-2"')}).values()
    [suspected] = read_bake_records(
        {"joinery.sh/bakes": STORED.replace('"tries":2', f'"proven":"ami-2",{suspicion}')}
    ).values()

    assert (proven.proven_image, suspected.proven_image, suspected.obsolete_suspicion) == ("ami-2", "", None)


def test_tested_image_remains_proven_and_retains_its_start_times():
    _, node_class, *_ = json.loads((Path(__file__).parent / "9a71c851/manifests.json").read_text())["items"]
    annotations = node_class["metadata"]["annotations"]

    records = read_bake_records(annotations)

    assert msgspec.json.encode(records).decode() == annotations["joinery.sh/bakes"]
    record = records["amd64"]
    assert (record.proven_image, record.last_test_claim) == ("ami-b0000005", "worker-scalable-fptjw-bake-test")
    assert (record.median_start_seconds("ami-b0000005"), record.median_start_seconds(BASE_IMAGE)) == (47, 102)
