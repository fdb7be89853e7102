"""Tests that `node agent` refuses bad values for its networks, its ports and its longest stop."""

import pytest


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("-host-network vpn=", "neither an interface nor a CIDR"),
        ("-host-network vpn=10.0.0.0/33", "neither an interface nor a CIDR"),
        ("-host-network vpn=10.0.0.1", "neither an interface nor a CIDR"),
        ("-host-network vpn=fd00::1", "neither an interface nor a CIDR"),
        ("-host-network =lo", "needs a name"),
        ("-host-network default=lo", "use -network-interface"),
        ("-reserved-ports 22,ssh", '"ssh" is neither a port nor a range'),
        ("-reserved-ports 22,90-80", '"90-80" is neither'),
        ("-reserved-ports 65536", '"65536" is neither'),
        ("-consul-api 8500", "-consul-api takes IP or IP:PORT"),
        ("-consul-api http://127.0.0.1:8500", "-consul-api takes IP or IP:PORT"),
        ("-min-dynamic-port 40000", "not 40000 and 32000"),
        ("-max-dynamic-port 65536", "from 1 to 65535"),
        ("-reserved-ports 1-40000", "leaves no dynamic port"),
        ("-max-kill-timeout 30", "a duration above 0"),
        ("-max-kill-timeout 0s", "a duration above 0"),
    ],
)
async def test_a_bad_value_is_refused_before_anything_is_made(
    run, tmp_path, flags, reason
):
    ran = await run("node", "agent", f"-data-dir={tmp_path}/node", *flags.split())

    assert reason in ran.err
    assert not (tmp_path / "node").exists()
