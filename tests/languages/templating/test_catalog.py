"""Tests Consul's template functions `service` and `services`."""

import pytest

from nodestate.languages.templating import (
    Dependency,
    Service,
    ServiceName,
    TemplateError,
    parse,
    render,
)


def instance(id_, port, node, status="passing", address="10.0.0.1", **more):
    return Service(id_, "db", address, port, node_name=node, status=status, **more)


KNOWN = {
    Dependency("health", "db"): [
        instance("a", 3, "n2", datacenter="eu.1", tags=("v1.2", "Blue")),
        instance("c", 2, "n1", tags=("Blue",)),
        instance("b", 1, "n1", address="", node_address="10.9.9.9", meta={"k": "v"}),
        instance("d", 4, "n3", "warning"),
        instance("e", 5, "n3", "critical", tags=("Blue",)),
    ],
    Dependency("catalog"): [ServiceName("web", ("b", "a")), ServiceName("db")],
}


def rendered(text):
    found = render(parse(text), environment={"node.unique.name": "n2"}, known=KNOWN)
    assert not found.missing
    return found.text


@pytest.mark.parametrize(
    ("arguments", "ports"),
    [
        ('"db"', "123"),
        ('"DB"', "123"),
        ('"blue.db"', "23"),
        ('"v1.2.db"', "3"),
        ('"red.db"', ""),
        ('"db@eu.1"', "3"),
        ('"db~_agent"', "312"),
        ('"db~n3|any"', "45123"),
        ('"db|passing,warning"', "1234"),
        ('"db" "critical,"', "5"),
        ('"db" "maintenance"', ""),
        ('"Blue.db@eu.1~n1|any"', "3"),
        ('""', ""),
        ("", ""),
    ],
)
def test_a_query_picks_and_orders_instances(arguments, ports):
    assert (
        rendered("{{ range service " + arguments + " }}{{ .Port }}{{ end }}") == ports
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{{ len (service "db") }} {{ len (service "db|any") }}', "3 5"),
        ('{{ with index (service "db") 0 }}{{ .Address }} {{ .Node }} {{ .Status }}{{ end }}', "10.9.9.9 n1 passing"),
        ('{{ range service "db" }}<{{ .ServiceMeta.k }}>{{ end }}', "<v><><>"),
        ('{{ range $tag, $all := service "db" | byTag }}{{ $tag }}={{ len $all }} {{ end }}', "Blue=2 v1.2=1 "),
        ("{{ range services }}{{ .Name }}{{ .Tags }}{{ end }}", "db[]web[a b]"),
        ('{{ range (services "@dc1" | byTag).a }}{{ .Name }}{{ end }}', "web"),
    ],
)  # fmt: skip
def test_instances_and_services_have_consuls_fields(text, expected):
    assert rendered(text) == expected


@pytest.mark.parametrize(
    "call",
    ['service "a hush"', 'service "db|hush"', 'service "db" ""', 'services "hush"'],
)
def test_a_bad_query_is_an_error_that_does_not_quote_it(call):
    with pytest.raises(TemplateError, match=r"query|filter") as raised:
        rendered("{{ " + call + " }}")

    assert "hush" not in str(raised.value)
