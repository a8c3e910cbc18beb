"""A volume is data on a node's disk only if its affinity singles out that node."""

import pytest

from agent.core.state.disposable_annotations import DisposableAnnotations
from agent.core.state.local_data.finder import find_local_data
from agent.model import names
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim
from tests.build import machine, meta, node, snapshot


@pytest.mark.parametrize(
    ("label", "is_local"), [(names.ZONE, False), ("topology.ebs.csi.aws.com/zone", False), ("openebs.io/node", True)]
)
def test_zonal_volume_is_not_local_data_of_the_only_node_in_its_zone(label, is_local):
    alone = node(machine(1), meta=meta("worker", labels={label: "somewhere"}))
    volume = PersistentVolume(
        meta("disk"), terms=((Requirement(label, "In", ("somewhere",)),),), driver="csi.example.com"
    )
    claim = PersistentVolumeClaim(meta("data", namespace="default"), "disk", "fast", phase="Bound")

    assert bool(find_local_data([alone], [volume], [claim], [], marks=DisposableAnnotations(snapshot()))) == is_local
