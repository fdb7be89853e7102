"""Tests how hosts files and machine lists without known headings are read. All
files are made up.
"""

import shlex

import pytest

from nodestate.errors import TextError
from nodestate.inventory.reading import read_machines

BOTH = {"kiln": "192.0.2.1", "loom": "192.0.2.2"}
BY_ADDRESS = {one: one for one in BOTH.values()}
PASSWORDS = ("Hunter2", "sw0rdfish")
BY_NUMBER = "-column name=2 -column address=1"
DEBIAN = """127.0.0.1\tlocalhost
192.0.2.1 kiln kiln.example  # the "old" one, slow
192.0.2.2\tloom#new

# The following lines are desirable for IPv6 capable hosts
::1     localhost ip6-localhost ip6-loopback
fe00::0 ip6-localnet
ff02::1 ip6-allnodes
"""


def table(top, row, separator=","):
    rows = [
        row.format(name=name, ip=ip, password=password, number=ip[-1])
        for (name, ip), password in zip(BOTH.items(), PASSWORDS, strict=True)
    ]
    return "\n".join([top, *rows]).replace(",", separator)


def read(text, flags=""):
    pairs = (one.split("=", 1) for one in shlex.split(flags)[1::2])
    return read_machines(text.encode(), {key.title(): one for key, one in pairs})


def addresses(listed):
    return {one.name: one.fields.get("Address") for one in listed.machines}


@pytest.mark.sweep
@pytest.mark.parametrize("separator", [",", ";", "\t", " | ", "  "])
@pytest.mark.parametrize(
    ("top", "row", "wanted"),
    [
        ("", "{name},{ip}", BOTH),
        ("# only for IPv6", "{name},{ip}/24,255.255.255.0", BOTH),
        ("", "{number},{name},{ip},root,{password}", BOTH),
        ("Ort,Gerät,Netz", "fra,{name},{ip}", BOTH),
        ("gerät,adresse", "{name},{ip}", BOTH),
        ("switch,user", "{ip},root", BY_ADDRESS),
        ("device_type,ip", "{name},{ip}", BY_ADDRESS),
        ("Adresse,Benutzername", "{ip},{name}", BY_ADDRESS),
        ("Gateway,Switch,IP", "198.51.100.{number},{name},{ip}", BOTH),
        ("", "198.51.10{number}.0/24,{name},{ip}", BOTH),
        ("", "{ip},admin,22", BY_ADDRESS),
        ("", "00-00-5e-00-53-0{number},{ip}", BY_ADDRESS),
        ("Switch,IP", "{name},{ip}", BOTH),
        ("Gerät,Adresse,Kennwort", "{name},{ip},{password}", BOTH),
        ("机器,地址", "{name},{ip}", BOTH),
        ("Adresse,Rechnername", "{ip},{name}", BOTH),
        ("ip,port,kind", "{ip},22,ssh", BY_ADDRESS),
        ("ip,username,password", "{ip},{name},{password}", BY_ADDRESS),
        ("Senha,Rede", "{password},{ip}", BY_ADDRESS),
        ("ip", "{ip}", BY_ADDRESS),
    ],
)
def test_name_and_address_columns_are_guessed_with_flags_to_confirm_them(
    top, row, wanted, separator
):
    text = table(top, row, separator)

    guessed = read(text)
    confirmed = read(text, guessed.confirming_flags)

    assert [one.fields for one in guessed.machines] == [
        {"Name": name, "Address": address} for name, address in wanted.items()
    ]
    assert guessed.confirming_flags in guessed.remarks[0]
    assert (addresses(confirmed), confirmed.confirming_flags) == (wanted, "")


def test_confirming_the_guessed_columns_also_imports_the_other_columns():
    text = table("Nome,Endereço de rede,Sala", "{name},{ip},r1")

    assert (
        read(text, read(text).confirming_flags).machines[0].fields["Meta.sala"] == "r1"
    )


@pytest.mark.sweep
@pytest.mark.parametrize("separator", [",", "\t", " "])
@pytest.mark.parametrize(
    ("top", "row", "wanted"),
    [
        ("", "{ip},{name},{password}", BOTH),
        ("", "{ip},root,{password}", BY_ADDRESS),
        ("", "{name},root,{password},{ip}", BOTH),
        ("", "{name},22,{ip}", BOTH),
        ("", "{ip},{name}", BOTH),
        ("", "fra,{name},{ip}", BOTH),
        ("kiln,192.0.2.9", "{name},{ip}", BOTH),
        ("vat,offline", "{name},{ip}", {"vat": "offline", **BOTH}),
        ("vat,Offline", "{name},{ip}", {"vat": "Offline", **BOTH}),
        ("Vat,Hunter2", "{name},{ip}", {"Vat": "Hunter2", **BOTH}),
        ("Adresse,Gerät", "{ip},{name}", BOTH),
        ("Switch,Modell,Adresse", "{name},x{number},{ip}", BOTH),
        ("Unsere\nGerät,Adresse", "{name},{ip}", BOTH),
        ("vat,dhcp,Hunter2", "{name},{ip},x", {"vat": None, **BOTH}),
        ("vat,vat.example", "{name},{ip}", {"vat": "vat.example", **BOTH}),
        ("vat1,gateway", "{name},{ip}", {"vat1": "gateway", **BOTH}),
        ("vat,gateway,root", "{name},{ip},root", {"vat": "gateway", **BOTH}),
    ],
)
def test_an_ambiguous_table_is_refused_with_working_column_flags_and_no_cell_quoted(
    top, row, wanted, separator
):
    text = table(top, row, separator)

    with pytest.raises(TextError) as refused:
        read(text)

    said = str(refused.value)
    assert addresses(read(text, said.partition("as in ")[2])) == wanted
    assert not any(one in said for one in (*PASSWORDS, *BOTH, "vat"))


@pytest.mark.parametrize(
    "row",
    [
        "{ip},{password}",
        "{ip} {password}",
        "{ip} hunter{number}",
        "{ip} al.{name} x{number}",
        "{ip} {password} corp.example",
        "root,{password},{ip}",
        "{name},root,{password}",
    ],
)
def test_a_column_that_may_hold_passwords_is_neither_imported_nor_quoted(row):
    with pytest.raises(TextError) as refused:
        read(table("", row))

    assert PASSWORDS[0] not in str(refused.value)


@pytest.mark.parametrize("row", ["Basement", "vat,Hunter2", "192.0.2.3,root,Hunter2"])
def test_a_row_that_does_not_fit_the_guess_is_refused(row):
    *_, last = read(f"{table('', '{name},{ip}')}\n{row}").machines

    assert (last.name, last.error) == ("", "it does not fit the guessed columns")


@pytest.mark.sweep
@pytest.mark.parametrize("flags", ["", BY_NUMBER])
@pytest.mark.parametrize(
    "text",
    [
        DEBIAN,
        DEBIAN.replace("\n", "\r\n"),
        "192.0.2.1 kiln\n192.0.2.2 loom\n\n# only for IPv6 from here on\n::1 ip6-localhost",
        "# ip hostname\n192.0.2.1 kiln kiln.example\n#192.0.2.3 vat\n192.0.2.2 loom LOOM.example",
        "192.0.2.1\tkiln\tkiln.example\n192.0.2.2\t\tloom\tloom.example",
        "##\n255.255.255.255\tbroadcasthost\nfe80::1%lo0\tlocalhost\n192.0.2.1\tkiln\n192.0.2.2\tloom",
    ],
)  # fmt: skip
def test_an_etc_hosts_file_is_read_without_editing(text, flags):
    listed = read(text, flags)

    assert addresses(listed) == BOTH
    assert listed.confirming_flags == ("" if flags else BY_NUMBER)
    assert ("stock lines" in listed.remarks[0]) == ("localhost" in text)
    assert "has no heading," not in str(listed.remarks)  # aliases are no lost columns


def test_a_hosts_file_column_named_only_in_a_comment_is_skipped_with_a_warning():
    listed = read("#ip name rack\n127.0.0.1 localhost r0\n192.0.2.1 kiln r1", BY_NUMBER)

    assert "column 3 has no heading, and is left out" in str(listed.remarks)


def test_loopback_names_other_than_localhost_are_imported_as_machines():
    listed = read("127.0.0.1 localhost\n127.0.1.1 Kiln\n127.0.0.1 localhost-db")

    assert addresses(listed) == {"Kiln": "127.0.1.1", "localhost-db": "127.0.0.1"}


@pytest.mark.parametrize(("separator", "flags"), [("\t", ""), (" ", BY_NUMBER)])
def test_a_table_under_commented_headings_keeps_its_other_columns(separator, flags):
    text = table("#ip,name,rack", "{ip},{name}.example,r{number}", separator)

    assert read(text, flags).machines[0].fields["Meta.rack"] == "r1"


def test_a_comment_below_the_first_machine_is_not_a_heading_row():
    text = "kiln,192.0.2.1\n# spare,IPv6,later\nloom,192.0.2.2"

    assert addresses(read(text, "-column name=1 -column address=2")) == BOTH


def test_the_stock_lines_of_windows_are_comments():
    text = table("#\t127.0.0.1  localhost", "{ip}\t{name}")

    assert addresses(read(text)) == BOTH


def test_a_hosts_file_with_mostly_invalid_addresses_is_read_with_an_error_per_bad_line():
    listed = read("127.0.0.1 localhost\n192.0.2.x kiln\n192.0.2.y loom")

    assert [one.place for one in listed.machines if one.error] == ["line 2", "line 3"]


@pytest.mark.parametrize("comment", ["# Name, IP", "#IPv4 hosts, old", "# ip hostname"])
def test_a_comment_above_a_hosts_file_fragment_is_not_a_heading_row(comment):
    text = table(comment, "{ip} {name}") + "\n"

    with pytest.raises(TextError, match=BY_NUMBER):
        read(text)
    assert addresses(read(text, BY_NUMBER)) == BOTH


@pytest.mark.parametrize(
    "text",
    [
        "kiln\t192.0.2.1\nloom\t\t192.0.2.2",
        "kiln  192.0.2.1\nloom\t192.0.2.2 # old",
        "sep=;\nkiln;192.0.2.1\nloom;192.0.2.2",
        "Gerät,Adresse\nkiln,192.0.2.1\nGerät,Adresse\nloom,192.0.2.2",
        "kiln,192.0.2.1\nkiln,192.0.2.1\nloom,192.0.2.2",
    ],
)
def test_an_untidy_list_is_guessed_and_confirmed(text):
    guessed = read(text)

    assert addresses(guessed) == BOTH
    assert addresses(read(text, guessed.confirming_flags)) == BOTH


@pytest.mark.parametrize("end", ["\t", "\t198.51.100.1\tx"])
def test_an_empty_cell_between_tabs_stays_a_cell(end):
    text = f"kiln\t192.0.2.1{end}\nloom\t\t198.51.100.2"

    assert addresses(read(text, "-column name=1 -column address=2"))["loom"] is None


def test_a_hash_sign_inside_a_name_does_not_start_a_comment():
    text = table("", "PC #{number},{ip}")

    assert [*addresses(read(text, "-column name=1"))] == ["PC #1", "PC #2"]
    assert [*addresses(read("192.0.2.1 pc#1", BY_NUMBER))] == ["pc#1"]
    assert [*addresses(read("kiln #1\nloom #2, old"))] == [*BOTH]


def test_a_spreadsheet_error_value_is_not_a_comment():
    text = "#NOTE!\nkiln,#N/A\n#REF!,192.0.2.2"

    kiln, nameless = read(text, "-column name=1 -column address=2").machines

    assert (kiln.fields, nameless.error) == ({"Name": "kiln"}, "it has no name")


def test_without_ip_addresses_the_hint_suggests_only_a_name_column():
    with pytest.raises(TextError, match=r"as in -column name=1$"):
        read(table("", "{name},{password}"))


def test_a_hash_may_be_the_heading_of_a_number_column_in_a_space_separated_table():
    text = table("# Name IP Rack", "{number} {name} {ip} r1")

    listed = read(text, "-column name=2 -column address=3")

    assert listed.machines[0].fields["Meta.rack"] == "r1"


@pytest.mark.parametrize(
    ("top", "row"),
    [
        ("# only for IPv6", "{name} {ip} x"),
        ("Nr,Gerät,Adresse\n#old,vat,192.0.2.9", "{number},{name},{ip}"),
        ("", "{name},{ip}/31"),
        ("", "{name},{ip} # was,192.0.2.9"),
    ],
)
def test_comments_and_cidr_suffixes_neither_hide_nor_add_machines(top, row):
    text = table(top, row)

    assert addresses(read(text)) == BOTH
    assert addresses(read(text, read(text).confirming_flags)) == BOTH


def test_a_comment_containing_a_heading_word_names_no_column():
    text = table("# our IPv6 hosts", "{name} {ip} x")

    kiln, _ = read(text, "-column name=1 -column address=2").machines

    assert [*kiln.fields] == ["Name", "Address"]


def test_a_name_column_is_guessed_although_one_name_in_ten_repeats():
    text = "".join(f"web{n % 9},192.0.2.{n + 1}\n" for n in range(10))

    assert len(addresses(read(text))) == 9


def test_the_advice_has_no_control_character():
    with pytest.raises(TextError) as refused:
        read(table("Gerät,Adresse\a", "{name},{ip}"))

    assert str(refused.value).isprintable()


@pytest.mark.sweep
@pytest.mark.parametrize(
    "first",
    [
        "NAS,Offline",
        "NAS,No IP",
        "Phone,VoIP",
        "portal,offline",
        "nameserver,skipped",
        "Küche,außer Betrieb",
        "打印机,离线",
        "nas,fileserver",
        "nas,host1",
        "target,target",
        "iPad,ipad",
        "Mac,dynamic",
        "server,dhcp",
        "nas,,vm",
        "NAS,IP pending",
        "web1,YOUR_IP",
    ],
)
def test_a_first_row_with_a_word_as_its_address_is_not_taken_for_headings(first):
    text = table(first, "{name},{ip}")

    with pytest.raises(TextError, match="line 1 is above") as refused:
        read(text)

    flags = str(refused.value).partition("as in ")[2]
    assert [*addresses(read(text, flags))] == [first.split(",")[0], *BOTH]


@pytest.mark.parametrize(
    "top",
    [
        "Switch,Mgmt",
        "Gerät,IP-Adresse",
        "switch,ipaddr1",
        "switch,LanIP",
        "equipo,dirección",
        "Имя,Адрес",
        "设备,管理IP",
        "Rechnername,Ziel",
        "Cihaz,IP No.",
        "Router,WAN",
        "Asset,Reached at",
        "Узел,Хост",
        "L3 switch,MgmtHost",
    ],
)
def test_one_known_heading_word_marks_a_heading_row(top):
    assert addresses(read(table(top, "{name},{ip}"))) == BOTH


def test_the_advice_says_how_to_skip_unknown_headings():
    text = table("Kiste,Ziel", "{name},{ip}")

    with pytest.raises(TextError, match="-column address=HEADING"):
        read(text)
    assert addresses(read(text, "-column name=1 -column address=Ziel")) == BOTH


@pytest.mark.parametrize(
    ("address", "name"), [("", "vat.example"), ("192.0.2.3", "Front Desk")]
)
def test_tab_separated_cells_with_a_common_domain_are_not_split_at_spaces(
    address, name
):
    text = table("", "{ip}\t{name}.example") + f"\n{address}\t{name}"

    with pytest.raises(TextError, match=BY_NUMBER):
        read(text)
    assert addresses(read(text, BY_NUMBER))[name] == (address or None)


@pytest.mark.parametrize(("separator", "names"), [("\t", "vat"), (" ", "vat www")])
def test_a_hosts_file_may_have_names_outside_its_domain(separator, names):
    text = table(f"192.0.2.3,{names}", "{ip},{name}.example", separator)

    assert addresses(read(text))["vat"] == "192.0.2.3"


def test_commented_headings_are_found_below_a_subnet_line():
    text = table("Subnet,192.0.2.0/24\n#name,ip,site", "{name},{ip},r1")

    assert addresses(read(text)) == BOTH


def test_a_machine_row_with_an_extra_vm_cell_is_not_taken_for_headings():
    text = "kiln,192.0.2.1\nvat,dhcp,vm\nloom,192.0.2.2"

    assert addresses(read(text)) == {"vat": None, **BOTH}


@pytest.mark.parametrize(
    ("top", "flags"),
    [
        ("name,dhcp", ""),
        ("server,uplink", ""),
        ("Ours\nserver,uplink", ""),
        ("server,,ip", ""),
        ("server,dhcp", "-column address=2"),
    ],
)
def test_a_heading_row_that_resembles_a_machine_is_not_imported(top, flags):
    assert [*addresses(read(table(top, "{name},{ip}") + "\n", flags))] == [*BOTH]


@pytest.mark.parametrize(
    "text",
    [
        "192.0.2.1\tkiln k\n192.0.2.2 loom",
        "192.0.2.1 kiln\n192.0.2.2\tloom l # new",
        "2001:db8::1\tKILN k\n2001:db8::2 LOOM",
        "192.0.2.1 kiln k\n192.0.2.2 loom",
        "192.0.2.1 kiln\tk\n192.0.2.2 loom\tl",
        "192.0.2.1\tkiln\n192.0.2.2\tloom",
    ],
)
def test_the_column_flags_suggested_for_a_hosts_file_keep_its_names(text):
    with pytest.raises(TextError, match=f"may have the names.*{BY_NUMBER}"):
        read(text)
    assert [one.name.lower() for one in read(text, BY_NUMBER).machines] == [*BOTH]


@pytest.mark.parametrize(
    "rests",
    [["", " 198.51.100.2"], [" 2001:db8::1", " (old)"], ["", "", " VPN"]],
)
def test_extra_words_in_an_address_cell_do_not_change_the_tab_separator(rests):
    names = ["Front Desk", "Back Office", "Shop"][: len(rests)]
    lines = [f"192.0.2.{n + 1}{rest}\t{names[n]}" for n, rest in enumerate(rests)]

    assert [one.name for one in read("\n".join(lines), BY_NUMBER).machines] == names


@pytest.mark.parametrize(
    ("top", "domain", "gap", "flags"),
    [
        ("127.0.0.1 localhost", "", " ", ""),
        ("127.0.0.1 localhost", "", "\t", BY_NUMBER),
        ("", ".example", " ", ""),
        ("", "", " ", BY_NUMBER),
        ("", "", "\t", BY_NUMBER),
        ("#ip hostname", "", " ", BY_NUMBER),
    ],
)
def test_the_lines_of_one_name_in_a_hosts_file_are_one_machine(top, domain, gap, flags):
    lines = [("2001:db8::1", "kiln"), ("192.0.2.2", "loom"), ("192.0.2.1", "kiln")]
    text = "".join(f"\n{ip}{gap}{name}{domain}" for ip, name in lines)

    listed = read(f"{top}{text}\n", flags)

    assert len(listed.machines) == 2
    assert addresses(listed) == {name + domain: ip for name, ip in BOTH.items()}
    assert listed.remarks[-1].endswith("left out: line 2")


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ("192.0.2.1 198.51.100.1 2001:db8::1", "192.0.2.1"),
        ("127.0.1.1 0.0.0.0 192.0.2.1", "192.0.2.1"),
        ("127.0.1.1 169.254.0.1 fe80::1%eth0 2001:db8::1", "2001:db8::1"),
        ("::1 127.0.1.1", "127.0.1.1"),
    ],
)
def test_a_machine_of_a_hosts_file_gets_its_most_reachable_address(given, wanted):
    text = "127.0.0.1 localhost\n" + "".join(f"{ip} kiln\n" for ip in given.split())

    assert [one.fields["Address"] for one in read(text).machines] == [wanted]


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("IP Name\n192.0.2.1 kiln\n192.0.2.2 kiln", BY_NUMBER),
        ("192.0.2.1,kiln\n192.0.2.2,kiln", BY_NUMBER),
        ("192.0.2.1\tFront Desk\n192.0.2.2\tFront Desk", BY_NUMBER),
        ("#ip\tname\track\n192.0.2.1\tkiln\tr1\n192.0.2.2\tkiln\tr2", ""),
    ],
)
def test_the_rows_of_one_name_in_a_table_stay_apart(text, flags):
    first, second = read(text, flags).machines

    assert first.name == second.name


@pytest.mark.parametrize(
    "row",
    [
        "{};{};12,50",
        "{}\t{}\t12,50",
        "{}|{}|Berlin, hall 2",
        "{} {} 12,50",
        "{},{},web;db;mail",
        "{}\t,{}",
    ],
)
@pytest.mark.parametrize("flags", ["", "-column name=1 -column address=2"])
def test_another_separator_inside_a_cell_does_not_cut_the_rows(row, flags):
    text = "".join(row.format(*one) + "\n" for one in BOTH.items())

    assert addresses(read(text, flags)) == BOTH


@pytest.mark.parametrize(
    ("row", "number"),
    [
        ("{};192.0.2.1;12,50", 1),
        ("{};12,50", 1),
        ("7;{};12,50", 2),
        ("12,50;{}", 2),
        ("{},web;db;mail", 1),
        ("{},192.0.2.1;192.0.2.9", 1),
        ("{};192.0.2.1,192.0.2.9", 1),
    ],
)
def test_a_numbered_column_of_names_takes_in_no_other_cells(row, number):
    text = "".join(row.format(name) + "\n" for name in BOTH)

    assert [*addresses(read(text, f"-column name={number}"))] == [*BOTH]
