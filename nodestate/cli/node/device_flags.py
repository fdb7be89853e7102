"""The flag `-device`, which `simulate-agents` and `node agent` share."""

from typing import Final

from nodestate.agents.devices import DeviceSpec, parse_device, registered_devices
from nodestate.cli.flags import repeated
from nodestate.cli.session import Session

DEVICE_FLAG: Final = repeated(
    "device", "a device, such as nvidia/gpu/A100,count=4,memory=80GiB"
)


def read_devices(session: Session) -> tuple[DeviceSpec, ...]:
    try:
        devices = tuple(map(parse_device, session.args.device))
        registered_devices(devices)
    except ValueError as error:
        raise session.refuse(f"-device: {error}") from None
    return devices
