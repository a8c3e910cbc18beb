"""The embedded EC2 server as a process: its endpoint file, its admin API and its shutdown."""

import gzip
import json
import os
import socket
from urllib.error import HTTPError
from urllib.parse import urlparse

import pytest

from tests.sim.aws.server import REGION, UBUNTU, ZONE_A, Server, World


def test_server_writes_its_endpoint_file_and_exits_cleanly_on_sigterm() -> None:
    server = Server()
    address = urlparse(server.endpoint)
    announced = json.loads(server.state.read_bytes())
    assert announced == {"endpoint": server.endpoint, "pid": server.process.pid, "region": REGION}
    assert address.hostname == "127.0.0.1"
    os.kill(announced["pid"], 15)
    assert server.process.wait(timeout=20) == 0
    assert not server.state.exists()
    with pytest.raises(OSError, match="refused"), socket.create_connection(("127.0.0.1", address.port or 0), timeout=1):
        pass
    server.stop()


def test_seed_creates_tagged_subnets_and_instance_profile(world: World) -> None:
    ec2, iam = world.session.client("ec2"), world.session.client("iam")
    assert set(world.subnets) == {f"{REGION}a", f"{REGION}c"}
    tagged = {"Name": "tag:karpenter.sh/discovery", "Values": ["true"]}
    subnets = ec2.describe_subnets(Filters=[tagged])["Subnets"]  # type: ignore[list-item]  # a dict is what it takes
    assert {s["AvailabilityZone"]: s["SubnetId"] for s in subnets} == world.subnets
    profile = iam.get_instance_profile(InstanceProfileName="karpenter-node-profile")["InstanceProfile"]
    assert [r["RoleName"] for r in profile["Roles"]] == ["joinery-node"]


def test_launch_of_several_instances_uses_capacity_for_each(world: World) -> None:
    once = world.session.ec2_without_retries()
    world.server.ask("/_capacity", {f"t3.medium/{ZONE_A}/on-demand": 3})
    once.run_instances(ImageId=UBUNTU, InstanceType="t3.medium", SubnetId=world.subnets[ZONE_A], MinCount=3, MaxCount=3)
    with pytest.raises(once.exceptions.ClientError, match="InsufficientInstanceCapacity"):
        once.run_instances(
            ImageId=UBUNTU, InstanceType="t3.medium", SubnetId=world.subnets[ZONE_A], MinCount=1, MaxCount=1
        )


def test_exact_capacity_entry_overrides_a_wildcard(world: World) -> None:
    world.server.ask("/_capacity", {"*/*/on-demand": 0, f"t3.medium/{ZONE_A}/on-demand": 1})
    assert world.launch().startswith("i-")


def test_unknown_admin_path_returns_404(world: World) -> None:
    with pytest.raises(HTTPError, match="404") as caught:
        world.server.ask("/_nothing", {})
    caught.value.close()


def test_invalid_admin_request_returns_400_with_a_message(world: World) -> None:
    for wrong in ({"id": "i-nobody", "do": "terminate"}, {"do": "terminate"}):
        with pytest.raises(HTTPError) as caught:
            world.server.ask("/_instances", wrong)
        with caught.value as refusal:
            assert refusal.code == 400
            assert json.loads(refusal.read())["error"]


def test_instance_list_has_the_fields_needed_to_simulate_a_boot(world: World) -> None:
    instance_id = world.launch()
    [found] = world.server.ask("/_instances", method="GET")
    assert (found["id"], found["type"], found["zone"]) == (instance_id, "t3.medium", ZONE_A)
    assert (found["capacityType"], found["image"]) == ("on-demand", UBUNTU)
    assert found["privateDns"] == f"ip-{found['privateIp'].replace('.', '-')}.{REGION}.compute.internal"
    assert found["launchTime"].endswith("Z")
    assert found["userData"] == "#!/bin/sh\ntrue\n"


def test_compressed_user_data_is_listed_as_cloud_init_would_read_it(world: World) -> None:
    ec2 = world.session.ec2_without_retries()
    for user_data in (gzip.compress(b"#!/bin/sh\n"), b"\x1f\x8bbroken", b"\xff\xfe"):
        ec2.run_instances(
            ImageId=UBUNTU,
            InstanceType="t3.medium",
            SubnetId=world.subnets[ZONE_A],
            MinCount=1,
            MaxCount=1,
            UserData=user_data,  # type: ignore[arg-type]  # boto3 takes bytes too
        )
    assert [i["userData"] for i in world.server.ask("/_instances", method="GET")] == ["#!/bin/sh\n", "", ""]


def test_sqs_queue_sends_and_receives_messages(world: World) -> None:
    sqs = world.session.client("sqs")
    url = sqs.create_queue(QueueName="interruptions")["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="spot")
    assert [m["Body"] for m in sqs.receive_message(QueueUrl=url)["Messages"]] == ["spot"]


def connected(server: Server) -> socket.socket:
    return socket.create_connection(("127.0.0.1", urlparse(server.endpoint).port or 0), timeout=60)


def test_short_response_arrives_in_one_read(embedded_ec2: Server) -> None:
    for _ in range(200):
        with connected(embedded_ec2) as connection:
            connection.sendall(b"GET /_images HTTP/1.1\r\nHost: localhost\r\n\r\n")
            headers, _, body = connection.recv(1 << 16).partition(b"\r\n\r\n")
        assert headers.startswith(b"HTTP/1.1 200")
        assert body


def test_expect_100_continue_header_gets_a_100_response(embedded_ec2: Server) -> None:
    with connected(embedded_ec2) as connection:
        connection.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\n")
        assert connection.recv(1 << 16).startswith(b"HTTP/1.1 100")
