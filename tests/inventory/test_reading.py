"""Tests how lists of machines are read in the forms that people keep them in. All
files are made up.
"""

import json
import subprocess
import sys
import tracemalloc

import pytest

from nodestate.errors import TextError
from nodestate.inventory.headings import meta_key
from nodestate.inventory.reading import read_machines
from nodestate.languages.query.expressions import parse_expression
from nodestate.model.node_meta import why_bad_keys

SHEET = "Name,IP Address,Rack\nweb1,192.0.2.1,r1\nbüro 2,192.0.2.2,\n"
FIELDS = [
    {"Name": "web1", "Address": "192.0.2.1", "Meta.rack": "r1"},
    {"Name": "büro 2", "Address": "192.0.2.2", "Meta.rack": None},
]
A = {"a": "192.0.2.1"}


def read(content, **chosen):
    return read_machines(
        content if isinstance(content, bytes) else content.encode(), chosen
    )


def addresses(content, **chosen):
    return {
        one.name: one.fields.get("Address") for one in read(content, **chosen).machines
    }


def remarks(content, **chosen):
    return "\n".join(read(content, **chosen).remarks)


VARIANTS = {
    "clean": SHEET,
    **{
        f"separator {one!r}": SHEET.replace(",", one) for one in (";", "\t", "|", " , ")
    },
    **{
        f"line end {one!r}": SHEET.replace("\n", one)
        for one in ("\r\n", "\r", ",\n", "\n\n")
    },
    **{one: SHEET.encode(one) for one in ("utf-8-sig", "utf-16")},
    "title": f"Our machines; all of them\nName:,Ada\n,,\n{SHEET}",
    "title that is a heading": f"Servers,,\n{SHEET}",
    "Excel's hint": "sep=;\n" + SHEET.replace(",", ";"),
    "capitals": SHEET.replace("Name,IP Address,Rack", "NAME,ip_address, RACK "),
    "quotes": SHEET.replace("web1,", '"web1", ').replace("r1", '"r1"'),
    "no last line end": SHEET.rstrip("\n"),
    "empty first column": "".join(f",{line}\n" for line in SHEET.splitlines()),
    "totals": f"{SHEET}Total,2,\n(2 rows)\n",
    "comments": f"#{SHEET}#old,192.0.2.9,r1\n",
    "repeated headings": SHEET.replace("r1\n", "r1\n\ufeffName,IP Address,Rack\n"),
    "repeated in capitals": SHEET.replace("r1\n", "r1\nNAME,IP ADDRESS,RACK\n"),
    "totals with units": f"{SHEET}Total size,-,1.5 TB\n",
    "accents as macOS writes them": SHEET.replace("ü", "u\u0308"),
    "invisible characters": SHEET.replace("web1", "\u200bweb1\xa0") + "\x1a",
    "Markdown": "|Name|IP|Rack|\n|:--|--|--|\n| web1 | 192.0.2.1 | r1 |\n|büro 2|192.0.2.2||",
}


@pytest.mark.parametrize("content", VARIANTS.values(), ids=VARIANTS)
def test_a_sheet_gives_the_same_machines_however_it_was_saved(content):
    assert [one.fields for one in read(content).machines] == FIELDS


SHAPES = {
    "NetBox": (
        "Name,Status,IPv6 Address,OOB IP,IP Address,ID,IPv4 Address\n"
        "a,Active,2001:db8::1/64,192.0.2.9/24,192.0.2.1/24,7,192.0.2.8/24\nb,Offline,,,,8,",
        {**A, "b": None},
    ),
    "RVTools": ("Host,VM,DNS Name,Primary IP Address\nesx1,a,a.example,192.0.2.1", A),
    "cloud": ("Instance ID,Instance Name,IP Address\ni-1,a,192.0.2.1", A),
    "IPv6 first": (
        "Hostname,mac-address,ipv6,ipv4\na,00:00:5e:00:53:01,2001:db8::1,192.0.2.1",
        A,
    ),
    "v4address": ("name|v4address\na|192.0.2.1", A),
    "a street": ("Name,Address,IP\na,1 Main St,192.0.2.1", A),
    "two networks": ("Name,Public IP,Private IP\na,192.0.2.9,192.0.2.1", A),
    "Host first": ("Host,IP\na,192.0.2.1", A),
    "one column": ("SERVERNAME\na\nb c", {"a": None, "b c": None}),
    "words": ("Name,IP\na,NA\nb,pending\nc,to do\nd,-", dict.fromkeys("abcd")),
    "host names": ("Name,Address\na,gateway\nb,N/A", {"a": "gateway", "b": None}),
    "several addresses": (
        'Name,IP\na,"192.0.2.1, 192.0.2.2"\nb,[::1]',
        {**A, "b": "::1"},
    ),
    "a type called VM": ("Name,Type\na,VM\nb,Server", dict.fromkeys("ab")),
    "plain list": (
        "# ours, all\na.example\n\n  b  # old\n",
        {"a.example": None, "b": None},
    ),
    "names like totals": (
        "Name,Rack\nTotal Station,r1\ncount,r2\n#1 lab,r3",
        dict.fromkeys(["Total Station", "count", "#1 lab"]),
    ),
    "a host like its heading": ("Server\nserver", {"server": None}),
    "hosts like totals": ("a\nsum", dict.fromkeys(["a", "sum"])),
    "comment before the name": ("Rack,Name,IP\n#1,a,192.0.2.1\n#r2,b,192.0.2.2", A),
    "list of addresses": ("192.0.2.1\n", {"192.0.2.1": "192.0.2.1"}),
}


@pytest.mark.parametrize(("text", "wanted"), SHAPES.values(), ids=SHAPES)
def test_names_and_addresses_are_found(text, wanted):
    assert addresses(text) == wanted


@pytest.mark.parametrize(
    ("text", "name", "address"),
    [
        ("ID;NOME;ENDEREÇO IP PÚBLICO\n1;a;192.0.2.1", "Nome", "endereco ip publico"),
        ("Name,DNS,IP,BMC\nAda,a,192.0.2.9,192.0.2.1", "DNS", "BMC"),
        ("Name,Name,IP\nAda,a,192.0.2.1", "2", "3"),
        ("a   192.0.2.1 # ours\n", "1", "2"),
        ("192.0.2.1;a\n", "2", "1"),
        ("Nome,IP\na,192.0.2.1", "1", "2"),
        ("Nome,Rede\na,192.0.2.1", "1", "Rede"),
        ("192.0.2.1\ta a.example\n", "2", "1"),
        ("192.0.2.1 a # old, slow\n", "2", "1"),
    ],
)
def test_the_user_may_choose_the_columns(text, name, address):
    assert addresses(text, Name=name, Address=address) == A


def test_host_names_are_addresses_only_if_the_user_says_so():
    assert "-column address=1 if the names are host names" in remarks("a\nb")
    assert addresses("a\nb", Address="1") == {"a": "a", "b": "b"}
    assert addresses("a\nvm", Name="1") == {"a": None, "vm": None}


def test_the_column_flag_decides_whether_an_ambiguous_first_line_is_a_heading():
    assert [*addresses("server\na", Name="1")] == ["server", "a"]
    assert [*addresses("server\na", Name="server")] == ["a"]
    assert [*addresses("ip\n192.0.2.1", Name="ip")] == ["192.0.2.1"]


def test_a_name_between_tabs_keeps_its_spaces():
    assert [*addresses("192.0.2.1\tMain Router", Name="2")] == ["Main Router"]


def test_a_row_with_only_a_name_or_an_invalid_address_gets_a_warning():
    told = remarks("Name,IP,Rack\nProduction,,\na,192.0.2.x,r1\nb,2001:db8::a,")

    assert "line 2: only a name" in told
    assert "line 3: the address is no IP address" in told


def test_remarks_list_the_columns_used_and_the_rows_and_columns_skipped():
    text = "Ours\nVM,Data Center,IP,CPU,CPU %,,Root Password\na,fra1,NA,2,9,x,hunter2\nSum,,,2"

    listed = read(text)

    assert [one.fields for one in listed.machines] == [
        {
            "Name": "a",
            "Address": None,
            "Datacenter": "fra1",
            "Meta.cpu": "2",
            "Meta.cpu_2": "9",
        }
    ]
    assert listed.left_out == {"Ours", "Sum"}
    assert listed.remarks == [
        "The headings are in line 2; all above is left out",
        'Warning: the column "CPU %" is Meta.cpu_2, since its key is taken',
        'Warning: the column "Root Password" looks like a secret, and is left out; '
        "if it is none, call it Meta.root_password",
        'Name: column "VM"; Address: column "IP"; Datacenter: column "Data Center"; Meta: cpu, cpu_2',
        "Warning: line 3: column 6 has no heading, and is left out",
        "Warning: line 3: a word stands for the address, so the machine has none",
        "Warning: line 4: a row of totals, which is left out",
    ]


def test_only_a_word_that_means_no_address_clears_the_address():
    listed = read_machines(b"Name,IP\na,dhcp\nb,same\nc,see above\n", {})

    assert [one.fields for one in listed.machines] == [
        {"Name": "a", "Address": None},
        {"Name": "b"},
        {"Name": "c"},
    ]
    assert listed.remarks[-1] == (
        "Warning: lines 3, 4: a word is no address, so Address stays as it is"
    )


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_separators_in_a_later_cell_do_not_make_a_note_look_like_rows(end):
    text = 'Name,Note,Groups\na,"one\ntwo","web,db,eu"\n'.replace("\n", end)

    [machine] = read_machines(text.encode(), {}).machines

    assert (machine.error, machine.fields["Meta.note"]) == ("", "one\ntwo")


def test_a_lone_text_below_an_empty_row_is_a_note():
    listed = read_machines(b"Name,IP\nold box,\n,\nask Ann,\n", {})

    assert [one.error[:20] for one in listed.machines] == ["", "it looks like a note"]


def test_the_cells_of_all_rows_count_against_the_limit(monkeypatch):
    monkeypatch.setattr("nodestate.inventory.sheets.CELLS_MAX", 4)
    content = b"Name,IP\na,10.0.0.1\n"

    assert len(read_machines(content, {}).machines) == 1
    with pytest.raises(TextError, match="CELLS_MAX"):
        read_machines(content + b"b,10.0.0.2\n", {})


def test_only_columns_of_secrets_are_left_out():
    secret = "passwd,iLO PW,apiKey,SNMP Community,ansible_ssh_pass,Contraseña,sshPass,dbpass,ILOPW"
    secret += ",enable,Clave,snmp_ro,SNMP RW,SNMPv3 Auth,Hasło,mdp"
    other = "Bypass,Ping,Keyboard,Enabled,Enclave,SNMP Version,Meta.Token"
    headings = f"Name,{secret},{other}"

    (machine,) = read(f"{headings}\na" + "," * headings.count(",")).machines

    assert [*machine.fields] == [
        "Name",
        "Meta.bypass",
        "Meta.ping",
        "Meta.keyboard",
        "Meta.enabled",
        "Meta.enclave",
        "Meta.snmp_version",
        "Meta.Token",
    ]


@pytest.mark.parametrize(
    ("heading", "key"),
    [
        ("Serial #", "serial"),
        ("RAM (GB)", "ram_gb"),
        ("mac-address", "mac_address"),
        ("Größe\nm²", "grosse_m2"),
        ("2nd NIC", "column_2nd_nic"),
    ],
)
def test_a_heading_becomes_a_key_that_filters_and_node_meta_can_name(heading, key):
    assert meta_key(heading) == key
    assert not why_bad_keys([key])
    assert parse_expression(f"Meta.{key} == x")


@pytest.mark.parametrize(
    ("row", "why"),
    [
        (",192.0.2.2,x", "no name"),
        ("#REF!,192.0.2.2,x", "no name"),
        ("b,192.0.2.2,x,y", "more cells"),
        ("b;192.0.2.2;x", "like a note"),
        ("Source: our wiki,,", "like a note"),
    ],
)
def test_a_bad_row_is_reported_with_its_line_and_the_other_rows_are_read(row, why):
    first, bad, last = read(f'Name,IP,Note\na,,"two\r\nlines"\n{row}\nc,,\n').machines

    assert (first.fields["Meta.note"], last.name) == ("two\nlines", "c")
    assert (bad.place, why in bad.error) == ("line 4", True), bad


def test_a_plain_list_has_only_host_names():
    errors = [one.error for one in read("a\nweb[1:3]\nb").machines]

    assert errors == ["", "it is not one host name", ""]


REFUSED = [
    ("Nome,IP\na,192.0.2.1", "too few rows"),
    ("Guest,Host,IP\na,esx1,192.0.2.1", "no column of names"),
    ("Servers\nNome;Tipo\na;VM", "no column of names"),
    ("192.0.2.1;a", "-column name=2 -column address=1"),
    ("192.0.2.1 a.example a", "-column name=2 -column address=1"),
    ("7,,a,192.0.2.1", "-column name=3 -column address=4"),
    ("server\nnode-0\nnode-1", "a heading or a machine"),
    ("ip\n192.0.2.1\na", "a heading or a machine"),
    (
        "Name,Address\na,192.0.2.1\n\nSwitch,IP\nb,192.0.2.2",
        "line 4: has other headings",
    ),
    ("Name,NAME\na,b", "2 columns are called"),
    ("Name,Rack,Meta.rack\na,b,c", "both set Meta.rack"),
    ("nome\na\nb", "a heading or a machine"),
    ("Geraete\na\nb", "a heading or a machine"),
    ("a\nvm\nb", "a heading or a machine"),
    ("a,192.0.2.1\nName,IP\nb,192.0.2.2", "above the headings"),
    ("Name,IP\na,192.0.2.1\nIP,Name\n192.0.2.2,b", "line 3: has other headings"),
    ("Name,a,b\nIP,192.0.2.1,192.0.2.2", "a column for each machine"),
    ('Name,Note\na,"cut\nshort', "line 2: is not valid CSV"),
    ('Name,Note\na, "old\nb,x\n', "line 2: is not valid CSV"),
    ('Name;Note\na;x\nb;"19" rack"\n', "line 3: is not valid CSV"),
    ('Name,Note\n"a" ,x\n', "line 2: is not valid CSV"),
    pytest.param("Name,Note\na," + "x" * 200_000, "field limit", id="long cell"),
    ("[web]\na\nb\nc", "INI or YAML"),
    ("a\nb\nc ansible_host=192.0.2.1", "INI or YAML"),
    ("all:\n  hosts:\n    a:\n", "INI or YAML"),
    ("- targets:\n  - a:9100\n", "INI or YAML"),
    ('[\n{"Name": "a"},\n', "is not valid JSON"),
    ("{\na\nb\n", "line 2"),
    ("null\n", "expected the object of a node"),
    ('{"all": {"children": {"web": {}}}}', "no list of names"),
    ("Name,IP\n", "has no machines"),
    ("# none\n", "has no machines"),
    (
        '{"_meta": {"hostvars": {}}, "all": {"children": ["ungrouped"]}}',
        "has no machines",
    ),
    ("\ufeff \n", "is empty"),
    ("Name\nŁódź".encode("cp1250"), 'line 2, column 1: is not UTF-8: .*"CSV UTF-8"'),
    (SHEET.encode("cp1252"), "line 3, column 2: is not UTF-8"),
    ("Name\na\n".encode("utf-16-le"), "zero byte"),
    (b"\xd0\xcf\x11\xe0", "save it as .xlsx"),
]


@pytest.mark.sweep
@pytest.mark.parametrize(("content", "why"), REFUSED)
def test_an_ambiguous_file_is_refused_with_its_cause(content, why):
    with pytest.raises(TextError, match=why):
        read(content)


def test_a_chosen_column_must_exist():
    with pytest.raises(
        TextError, match='no column "BMC"; the columns are "Name", "IP A'
    ):
        read(SHEET, Address="BMC")


@pytest.mark.parametrize(
    "limit",
    [
        "sheets.ROWS_MAX",
        "sheets.COLUMNS_MAX",
        "sheets.CELLS_MAX",
        "sheets.LINE_CHARACTERS_MAX",
        "reading.LIST_BYTES_MAX",
    ],
)
def test_a_list_over_a_limit_is_refused_with_the_limits_name(limit, monkeypatch):
    monkeypatch.setattr(f"nodestate.inventory.{limit}", 2)

    with pytest.raises(TextError, match=limit.partition(".")[2]):
        read(SHEET)


def test_ansible_gives_addresses_and_groups_but_no_variable():
    hostvars = {
        "a": {
            "ansible_host": "192.0.2.1",
            "ansible_ssh_host": "x",
            "db_password": "hunter2",
        },
        "b": {"ansible_ssh_host": {"__ansible_unsafe": "192.0.2.2"}},
        "c": {"ansible_host": "{{ net }}.3"},
    }
    inventory = {
        "_meta": {"hostvars": hostvars},
        "all": {"children": ["ungrouped", "prod", "empty"]},
        "ungrouped": {"hosts": ["c"]},
        "prod": {"children": ["web", "prod"], "vars": {"x": 1}},
        "web": {"hosts": ["a", "d.example"]},
        "nodes": ["a", "b"],
    }

    listed = read(json.dumps(inventory))

    assert sorted([*one.fields.values()] for one in listed.machines) == [
        ["a", "nodes,prod,web", "192.0.2.1"],
        ["b", "nodes", "192.0.2.2"],
        ["c", None],
        ["d.example", "prod,web", "d.example"],
    ]
    assert 'the address of "c" is left out' in listed.remarks[-1]


@pytest.mark.slow
def test_only_a_workbook_imports_openpyxl():
    program = (
        "import sys; from nodestate.inventory.reading import read_machines;"
        "read_machines(b'a', {}); assert 'openpyxl' not in sys.modules"
    )

    subprocess.run([sys.executable, "-c", program], check=True)


def test_json_takes_no_column():
    with pytest.raises(TextError, match="takes no -column"):
        read('[{"Name": "a"}]', Name="1")


def test_a_totals_row_is_recognised_by_a_label_outside_the_name_column():
    assert addresses("Rack,Name,IP,Cores\nr1,a,192.0.2.1,4\nTotal,,,4\n") == A
    assert "totals" in remarks("Rack,Name,IP,Cores\nr1,a,192.0.2.1,4\nTotal,,,4\n")


def test_a_cell_with_other_words_is_not_cut_to_its_first_address():
    assert addresses("Name,IP\na,192.0.2.1 old\n") == {"a": "192.0.2.1 old"}


def test_a_quote_inside_a_cell_is_text():
    (machine,) = read('Name,Note\na,19" rack\n').machines

    assert machine.fields["Meta.note"] == '19" rack'


@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize(
    "rows",
    [
        'a,,"old, slow\nb,192.0.2.2\nc,,19"',
        'a,,"\nb,192.0.2.2\nc,,"',
        'a,",x\nb,",y',
        'a,,"x\nb,",',
        '"a,,\nb,,19"',
        'a, , "\nb, , "',
        'a,,"\nb, 192.0.2.2, "',
    ],
)
def test_rows_between_two_stray_quotes_are_a_bad_row(rows, separator):
    bad, last = read(f"Name,IP,Note\n{rows}\nd,,x".replace(",", separator)).machines

    assert (bad.place, "stray quotes" in bad.error, last.name) == ("line 2", True, "d")


def test_spaces_behind_the_separators_of_earlier_rows_show_up_stray_quotes():
    bad, _ = read('Name, IP, Note\n"a, , \nb, , 19"\nd, , x').machines

    assert "stray quotes" in bad.error


@pytest.mark.parametrize("separator", ",;")
@pytest.mark.parametrize(
    "text",
    [
        'Name,Note\r\na,"Room 4\nBerlin, Germany"\r\n',
        'Name,Note,IP\r\na,"Room 4\nBerlin, Germany",::1\r\n',
        'Name,IP,Note\r\na,::1,"old, slow\nnew fan, disk, and cable"\r\n',
    ],
)
def test_the_punctuation_of_a_note_of_several_lines_makes_no_rows(text, separator):
    (machine,) = read(text.replace(",", separator)).machines

    assert (machine.name, machine.error) == ("a", "")


@pytest.mark.parametrize(
    ("text", "will_prune", "why"),
    [
        ("Name,IP,Rack\na,::1,r1\nwe", False, "may be cut off"),
        ("Name,IP,Password\na,::1,x\nb,192.0.2.1", False, "may be cut off"),
        ("Name,IP,Rack\na,::1,r1\nwe\n", True, "may be cut off"),
        ("Name,User,Password\na,ops,x\nb,hunter2\n", False, "a secret may be"),
    ],
)
def test_a_doubtful_short_row_is_a_bad_row(text, will_prune, why):
    good, bad = read_machines(text.encode(), {}, will_prune=will_prune).machines

    assert (good.error, why in bad.error) == ("", True)


def test_a_missing_cell_gives_no_field_and_an_empty_cell_clears_it():
    listed = read("Name,IP,Rack,\na\nb,\nc,,")

    assert [one.fields for one in listed.machines] == [
        {"Name": "a"},
        {"Name": "b", "Address": None},
        {"Name": "c", "Address": None, "Meta.rack": None},
    ]


def test_a_url_with_a_password_is_left_out():
    listed = read("Name,BMC,Wiki\na,ipmi://ops:hunter2@bmc,http://ada@wiki:80/a@b")

    assert [*listed.machines[0].fields] == ["Name", "Meta.wiki"]
    assert "line 2: a cell with a password is left out" in listed.remarks[-1]


@pytest.mark.parametrize(
    ("cell", "is_kept"),
    [
        ("Server=db;User Id=sa;Password=hunter2;", False),
        ("DSN=db;UID=sa;PWD = hunter2", False),
        ("jdbc:postgresql://db/shop?user=sa&password=hunter2", False),
        ("host=db user=sa password='hunter2'", False),
        ("AccountName=shop;AccountKey=hunter2", False),
        ("https://wiki/a?access_token=hunter2", False),
        ("Server=db;User Id=sa;Password=;", True),
        ("PasswordAuthentication=no key=value", True),
        ("password: see the vault", True),
        ("ansible_ssh_pass=hunter2", False),
        ("user=root pass=hunter2", False),
        ("Password: hunter2", False),
        ("user: root password: sunshine port: 22", False),
        ("pw:hunter2 until May", False),
        ("db.password: hunter2", False),
        ("{'api-key':'hunter'}", False),
        ("ACCOUNTKEY=hunter", False),
        ("password=123", False),
        ("password=no&knows", False),
        ("Password: Sunshine for root", False),
        ("password=sunshine on Mondays", False),
        ("Kennwort : hunter2", False),
        ("密码\N{FULLWIDTH COLON}hunter2", False),
        ("https://maps/a?key=hunter2", False),
        ("note: reboot at 10:30", True),
        ("second pass: 10:30", True),
        ("max_token=5", True),
        ("The key: Ada has it", True),
        ("Key=Name;Value=web", True),
        ("https://secrets:8200/ui", True),
        ("ghcr.io/shop/token-service:latest", True),
        ("arn:aws:secretsmanager:eu-west-1:1:secret:db", True),
    ],
)
def test_a_cell_that_gives_a_secret_word_a_value_is_left_out(cell, is_kept):
    listed = read(f"Name,Database,Meta.wanted\na,{cell},{cell}")

    assert ("Meta.database" in listed.machines[0].fields) == is_kept
    assert listed.machines[0].fields["Meta.wanted"] == cell
    assert "hunter2" not in str(listed.remarks)


@pytest.mark.slow
def test_a_long_quoted_cell_is_read_with_bounded_memory():
    text = 'Name,Note\na,"' + 100 * ("\n" + 300 * "ab,") + '"'

    tracemalloc.start()
    try:
        read(text)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 20 * len(text)


def test_a_note_of_several_lines_gets_no_warning():
    listed = read('Name,Note,IP\na,"old\nand slow",192.0.2.1')

    assert (listed.remarks[1:], listed.left_out) == ([], set())


@pytest.mark.parametrize("value", ["#REF!", "#N/A", "#DIV/0!", "#NAME?"])
def test_a_spreadsheet_error_value_leaves_the_field_unchanged(value):
    listed = read(f"Name,IP,Rack,Tag\na,{value},{value},#1")

    assert listed.machines[0].fields == {"Name": "a", "Meta.tag": "#1"}
    assert "Meta.rack stays as it is" in listed.remarks[-1]


@pytest.mark.parametrize(
    "text", ["[{},\n{},{},", '{"Nodes": [{},{},{},', "{}\n{}\n{}\n{"]
)
def test_a_json_list_over_the_row_limit_is_refused_before_it_is_fully_parsed(
    text, monkeypatch
):
    monkeypatch.setattr("nodestate.inventory.sheets.ROWS_MAX", 2)

    with pytest.raises(TextError, match="ROWS_MAX"):
        read(text)


def test_a_dropped_ansible_port_gets_a_warning():
    hostvars = {"a": {"ansible_port": 2222}, "b": {"ansible_ssh_port": 2200}, "c": {}}
    web = {"hosts": ["c"], "vars": {"ansible_port": 2022}}

    told = remarks(json.dumps({"_meta": {"hostvars": hostvars}, "web": web}))

    assert 'ansible_port of "a", "b", "web" is left out' in told


def test_the_hosts_of_an_inventory_count_as_rows(monkeypatch):
    monkeypatch.setattr("nodestate.inventory.sheets.ROWS_MAX", 2)

    with pytest.raises(TextError, match="ROWS_MAX"):
        read(json.dumps({"_meta": {"hostvars": {name: {} for name in "abc"}}}))
