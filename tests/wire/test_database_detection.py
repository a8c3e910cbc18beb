"""Which ports and images mark a pod as a database."""

import pytest

from agent.wire.database_detection import find_store_port
from tests.wire.pods_helpers import pod


@pytest.mark.parametrize("port", [8086, 8108])
def test_a_port_that_ordinary_applications_use_does_not_mark_a_database(port):
    application = pod({"containers": [{"image": "example/referrals:1", "ports": [{"containerPort": port}]}]})

    assert (application.data_store_evidence, application.has_data_store_port) == ("", False)
    assert find_store_port([port]) == 0


@pytest.mark.parametrize(
    ("image", "program"),
    [
        ("influxdb:2.7-alpine", "influxdb"),
        ("docker.io/bitnami/influxdb:2", "influxdb"),
        ("quay.io/influxdb/influxdb3-core:latest", "influxdb"),
        ("typesense/typesense:29.0", "typesense"),
    ],
)
def test_influxdb_and_typesense_are_recognized_by_their_images(image, program):
    assert pod({"containers": [{"image": image}]}).data_store_evidence == f"an image of {program}"
