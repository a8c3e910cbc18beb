"""An instance of the simulated EC2 as a machine: namespaces and a disk of its own, in which systemd runs."""

import ctypes
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Literal

from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.machines.hardware import capacity_of
from tests.real.cluster import hardware
from tests.real.cluster.imds import MetadataServer
from tests.real.cluster.instance import InstanceFacts
from tests.real.cluster.processes import wait_until
from tests.real.nodes import aws, images
from tests.real.nodes.commands import run, say
from tests.real.nodes.isolation import GATEWAY, PATH, Cgroup, write_script

HERE = Path(__file__).resolve().parent
POD_NETWORK = "10.244.0.0/15"
POWER_BUTTON = signal.SIGRTMIN + 4


class Machine:
    """Is on while its instance runs. Its disk outlives a reboot and a stop."""

    def __init__(
        self, instance: ListedInstance, folder: Path, kubernetes: str, boot_seconds: float, *, with_bridge: bool = True
    ) -> None:
        """Without the bridge, its pods have no network until a DaemonSet brings one."""
        self.id = instance.id
        self.address = instance.private_ip
        self.folder = folder
        self.builder = folder.with_name(instance.image_of) if instance.image_of else None
        """If its image is baked, the folder of the machine that the image was made of."""
        self.boots = 0
        self.boot_seconds = boot_seconds
        """The time that EC2, the firmware and the kernel would take before systemd starts."""
        self._instance = instance
        self._kubernetes = images.kubernetes(kubernetes)
        self._facts = InstanceFacts(self.id, instance.type, zone=instance.zone, private_ip=self.address)
        _, _, subnet, host = IPv4Address(self.address).packed
        self._pods = f"10.{244 + subnet}.{host}.0/24" if with_bridge else ""
        self._link = self.id[:15]
        self._cgroup = Cgroup(self.id)
        self._lock = threading.Lock()
        self._powered = ExitStack()
        self._process: subprocess.Popen[bytes] | None = None
        self._init = 0
        self._covered: list[str] = []
        self._off_since = time.monotonic()
        self._has_crashed = False
        self._published_console = ""

    @property
    def is_on(self) -> bool:
        return self._process is not None

    @property
    def console(self) -> str:
        """What its userData has printed."""
        file = self.folder / "ec2/console"
        return file.read_text(errors="replace") if file.exists() else ""

    def run(self, script: str, stdin: str = "") -> str:
        """Run a script as root on the machine, and return its output."""
        return run(self.folder / "enter", "bash", "-eo", "pipefail", "-c", script, stdin=stdin)

    def shut_down(self, command: Literal["poweroff", "reboot"]) -> None:
        """Run the command on the machine in a second, because it would kill a shell that waits for it."""
        self.run(f"systemd-run --on-active 1 --timer-property AccuracySec=1 {command}")

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Halt all its processes until the block ends."""
        self._cgroup.set("freezer.state", "FROZEN")
        try:
            yield
        finally:
            self._cgroup.set("freezer.state", "THAWED")

    def crash(self) -> None:
        """Cut the power without telling EC2. The machine stays off until its instance is stopped and started."""
        with self._lock:
            self._has_crashed = True
            self._power_off()

    def follow(self, state: str) -> None:
        """Start or stop as the instance's state demands, and tell EC2 of the console and of a poweroff."""
        with self._lock:
            if (console := self.console) != self._published_console:
                aws.EC2.apply_action("console", self.id, text=console)
                self._published_console = console
            if self._process is None:
                if state != "running":
                    self._off_since = time.monotonic()
                    self._has_crashed = False
                elif not self._has_crashed and time.monotonic() >= self._off_since + self.boot_seconds:
                    self._power_on()
            elif self._process.poll() is not None or state == "terminated":
                self._power_off()
                if not (self.folder / "upper/reboots").exists():
                    aws.EC2.apply_action("poweroff", self.id)
            elif state != "running":
                self._signal(POWER_BUTTON)

    def _power_on(self) -> None:
        say(f"{self.id} boots: {self._instance.type} {self._instance.capacity_type} at {self.address}")
        size = capacity_of(self._instance.type)
        if not self.boots:
            (self.folder / "ec2").mkdir(parents=True)
            (self.folder / "ec2/user-data").write_text(self._instance.user_data)
            self._make_disk()
            paths = hardware.write(self.folder / "hardware", size.cpu_milli // 1000, size.memory_bytes)
            self._covered = [path for path in paths if not path.startswith("/proc/sys/net/")]
        (self.folder / "upper/reboots").unlink(missing_ok=True)
        self._connect()
        with ThreadPoolExecutor(1) as thread:
            metadata = self._powered.enter_context(closing(thread.submit(self._serve_metadata).result()))
        environment = f"AWS_ENDPOINT_URL={aws.URL} AWS_ENDPOINT_URL_SSM={aws.URL}"
        environment += f" AWS_EC2_METADATA_SERVICE_ENDPOINT={metadata.url}"
        (self.folder / "ec2/environment").write_text(environment)

        self._cgroup.create()
        self._limit(size.memory_bytes)
        spaces = f"nsenter --net=/run/netns/{self.id} unshare --mount --pid --uts --ipc --cgroup --fork --kill-child"
        command = [*self._cgroup.prefix(), *spaces.split(), HERE / "boot.sh", self._lower_folders(), *self._covered]
        self._process = subprocess.Popen(command, cwd=self.folder)
        wait_until(f"systemd on {self.id}", self._find_systemd, timeout=60)
        variables = f"PATH={PATH} HOME=/root LANG=C.UTF-8 KUBECONFIG=/etc/kubernetes/admin.conf {environment}"
        enter = (
            f'exec nsenter --target {self._init} --mount --pid --net --uts --ipc env -i TERM="$TERM" {variables} "$@"'
        )
        write_script(self.folder / "enter", enter)
        self.boots += 1

    def _make_disk(self) -> None:
        if self.builder:
            run("cp", "--archive", self.builder / "upper", self.folder)
        self._write_files(HERE / "disk_with_kubernetes.sh", self.builder or self._kubernetes)

    def _write_files(self, *script: str | Path) -> None:
        run(HERE / "disk.sh", self._facts.hostname, self._pods, GATEWAY, *script, cwd=self.folder)

    def _lower_folders(self) -> str:
        return f"{self._kubernetes}/root:{images.debian()}/root"

    def _limit(self, memory_bytes: int) -> None:
        self._cgroup.set("memory.limit_in_bytes", memory_bytes)

    def _find_systemd(self) -> bool:
        """Note the process ID of the machine's systemd, and return whether it has started."""
        command = ["pgrep", "--parent", str(self._process.pid), "--exact", "systemd"]
        self._init = int(subprocess.run(command, capture_output=True, check=False).stdout or 0)
        return bool(self._init)

    def _connect(self) -> None:
        """Create the network namespace. Its MAC address is the same at each boot, because neighbours remember it."""
        mac = "02:00:" + IPv4Address(self.address).packed.hex(":")
        outside = f"""netns add {self.id}
            link add {self._link} master vpc up type veth peer name eth0 address {mac} netns {self.id}"""
        inside = f"""link set lo up
            link set eth0 up
            address add {self.address}/16 dev eth0
            route add default via {GATEWAY}"""
        run("ip", "-batch", "-", stdin=outside)
        self._powered.callback(run, "ip", "netns", "delete", self.id)
        run("ip", "-netns", self.id, "-batch", "-", stdin=inside)
        if self._pods:
            run("ip", "route", "replace", self._pods, "via", self.address)

    def _serve_metadata(self) -> MetadataServer:
        """Start the metadata service on the machine's loopback. The calling thread stays in that network."""
        with Path("/run/netns", self.id).open() as network:
            if ctypes.CDLL(None, use_errno=True).setns(network.fileno(), 0):
                raise OSError(ctypes.get_errno(), "setns")
        return MetadataServer(self._facts.documents(self._instance.user_data.encode()))

    def _signal(self, number: int) -> None:
        with suppress(ProcessLookupError):
            os.kill(self._init, number)

    def _power_off(self) -> None:
        if self._process is None:
            return
        # The link goes first. Otherwise the kernel would close the machine's connections, which a dead one cannot.
        run("ip", "link", "delete", self._link)
        (self.folder / "enter").unlink(missing_ok=True)
        self._process.kill()
        self._process.wait()
        self._cgroup.remove()
        self._powered.close()
        self._process = None
        self._off_since = time.monotonic()
        say(f"{self.id} is off")
