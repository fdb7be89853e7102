"""Parses DNS questions, and writes the answers for the zone `consul.`.

dnspython is slow, so parsed questions and encoded records are cached, and an answer is joined from
such encoded parts.
"""

import re
import struct
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Final, NamedTuple

from dns import flags, message, name, rcode, rdata, rdataclass
from dns.exception import DNSException
from dns.rdatatype import AAAA, ANY, AXFR, CNAME, IXFR, OPT, SOA, SRV, A, RdataType

from nodestate.model.service import selected
from nodestate.wire.services import FoundInstance

CACHED_MAX: Final = 4096
PLAIN_BYTES_MAX: Final = 512
EDNS_BYTES_MAX: Final = 1232
DATAGRAM_BYTES_MAX: Final = 65_507
ZONE: Final = name.from_text("consul.")

_SERVICE: Final = re.compile(r"(?:(.+)\.)?([^.]+)\.service(?:\.(.+))?\.consul\.")
_RFC_2782: Final = re.compile(
    r"_([^.]+)\._([^.]+)(?:\.service)?(?!.*\.service\.)(?:\.(.+))?\.consul\."
)
_ADDRESS: Final = re.compile(r"([\da-f]{8}|[\da-f]{32})\.addr(\.[^.]+)?\.consul\.")
_OPT: Final = re.compile(rb"(?s)\0\0\x29(?P<size>..).(?P<version>.)")  # RFC 6891
_ASKED_NAME: Final = b"\xc0\x0c"  # a pointer to the question (RFC 1035, 4.1.4)


class Record(NamedTuple):
    """An encoded DNS record for the answer section, and any additional record that goes with it."""

    wire: bytes
    additional: bytes = b""
    alias_of: str = ""


class Question(NamedTuple):
    """A parsed DNS query without its id. `code` is the response code if no instance is found."""

    code: int
    flags: int = 0
    wire: bytes = b""
    type: RdataType = A
    edns_bytes: int = 0
    is_foreign: bool = False
    service: str = ""
    tag: str = ""
    datacenter: str = ""
    records: tuple[Record, ...] = ()


def record(kind: RdataType, text: str, owner: name.Name | None = None) -> bytes:
    content = rdata.from_text(rdataclass.IN, kind, text).to_digestable()
    fields = struct.pack(">HHIH", kind, rdataclass.IN, 0, len(content))
    return (owner.to_digestable() if owner else _ASKED_NAME) + fields + content


Found = tuple[int, list[Record]]
_SOA: Final = record(SOA, "ns.consul. hostmaster.consul. 1 3600 600 86400 0", ZONE)


@lru_cache(CACHED_MAX)
def read_question(after_id: bytes) -> Question:
    try:
        # Parse only the question. dnspython caches a class for each kind of record that it reads,
        # without a limit; and after reading an A record of the class ANY, it could write no A
        # record at all.
        query = message.from_wire(b"\0\0" + after_id, question_only=True)
        (asked,) = query.question
    except DNSException, ValueError:
        return Question(rcode.FORMERR)
    kind, text = asked.rdtype, asked.name.to_text().lower()
    wire = (asked.name.to_wire() or b"") + struct.pack(">HH", kind, asked.rdclass)
    edns = _OPT.match(after_id, 10 + len(wire))
    question = Question(
        code=rcode.NXDOMAIN,
        flags=int(query.flags) & 0x7910,  # the opcode, RD and CD
        wire=wire,
        type=kind,
        edns_bytes=max(int.from_bytes(edns["size"]), PLAIN_BYTES_MAX) if edns else 0,
    )
    if edns and ord(edns["version"]):
        return question._replace(code=rcode.BADVERS)
    if query.opcode() or kind in (AXFR, IXFR) or asked.rdclass != rdataclass.IN:
        return question._replace(code=rcode.NOTIMP)
    if not asked.name.is_subdomain(ZONE):
        return question._replace(is_foreign=True)
    if asked.name == ZONE:
        records = (Record(_SOA),) if kind == SOA else ()
        return question._replace(code=rcode.NOERROR, records=records)
    if found := _ADDRESS.fullmatch(text):
        one = _record_of(kind, str(ip_address(bytes.fromhex(found[1]))), 0, "")
        records = (one,) if one and kind != SRV else ()
        return question._replace(code=rcode.NOERROR, records=records)
    if found := _RFC_2782.fullmatch(text):
        service, tag, datacenter = found.groups("")
        tag = "" if tag == "tcp" else tag
    elif found := _SERVICE.fullmatch(text):
        tag, service, datacenter = found.groups("")
    else:
        return question
    return question._replace(service=service, tag=tag, datacenter=datacenter)


@lru_cache(CACHED_MAX)
def _record_of(kind: int, address: str, port: int, datacenter: str) -> Record | None:
    try:
        ip = ip_address(ip_address(address.strip("[]")).packed)  # drops a zone
    except ValueError:
        with suppress(DNSException, ValueError, struct.error):
            host = name.from_text(address).to_text()
            if kind == SRV:
                return Record(record(SRV, f"1 1 {port} {host}"))
            if address and kind in (A, AAAA, ANY, CNAME):
                return Record(record(CNAME, host), alias_of=host)
        return None
    family = A if ip.version == 4 else AAAA
    if kind != SRV:
        return Record(record(family, str(ip))) if kind in (family, ANY) else None
    label = f".{datacenter}" if re.fullmatch(r"(?a)[\w-]{1,63}", datacenter) else ""
    target = name.from_text(f"{ip.packed.hex()}.addr{label}.consul.")
    return Record(record(SRV, f"1 1 {port} {target}"), record(family, str(ip), target))


def look_up(question: Question, instances: Sequence[FoundInstance]) -> Found:
    """Return the response code and the records that answer a question from a service's instances.

    CNAME records are returned only if there is no other record.
    """
    kind, tag = question.type, question.tag

    def is_wanted(one: FoundInstance) -> bool:
        return (
            one.is_healthy
            and question.datacenter in ("", one.datacenter.lower())
            and (not tag or tag in map(str.lower, one.tags))
        )

    found = dict.fromkeys(
        _record_of(kind, one.address or one.node_address, one.port, one.datacenter)
        for one in selected(instances, is_wanted)
    )
    records = [*question.records, *filter(None, found)]
    code = rcode.NOERROR if found else question.code
    return code, [one for one in records if not one.alias_of] or records


def write_answer(
    question: Question, code: int, records: Sequence[Record], *, is_tcp: bool
) -> bytes:
    """Return an answer without its id, with as many records as fit."""
    bits = question.flags | 0x8080 | code & 0xF  # QR and RA
    answers, authority, extras = list[bytes](), [], []
    if code in (rcode.NOERROR, rcode.NXDOMAIN):
        bits |= flags.AA.value
        authority = [] if records else [_SOA]
    if question.edns_bytes:
        extras = [struct.pack(">xHHB5x", OPT, EDNS_BYTES_MAX, code >> 4)]
    room = min(question.edns_bytes or PLAIN_BYTES_MAX, DATAGRAM_BYTES_MAX)
    room = (0xFFFF if is_tcp else room) - 12 - len(question.wire + b"".join(extras))
    for one in records:
        if (room := room - len(one.wire)) < 0:
            # A query with HAProxy's default size is not told of truncation: HAProxy drops addresses
            # that come with the TC flag, and does not retry by TCP.
            is_haproxy = question.edns_bytes == PLAIN_BYTES_MAX and question.type != SRV
            bits |= 0 if is_tcp or is_haproxy else flags.TC.value
            break
        answers.append(one.wire)
    for wire in dict.fromkeys(one.additional for one in records):
        if wire and (room := room - len(wire)) >= 0:
            extras.append(wire)
    counts = bool(question.wire), len(answers), len(authority), len(extras)
    header = struct.pack(">5H", bits, *counts)
    return b"".join([header, question.wire, *answers, *authority, *extras])
