"""`tls`: create a CA, certificates and cluster keys.

As with `nomad tls`, files go into the current directory. None is overwritten, and key
files are readable by their owner only.
"""

from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from nodestate.cli.flags import Flag, repeated, switch
from nodestate.cli.session import CommandError, Session, command
from nodestate.config.settings import PEER_DOMAIN, is_name, peer_dns_name
from nodestate.errors import ConfigError
from nodestate.formats.secret import new_cluster_key
from nodestate.local.ending import cleaning_up_at_end
from nodestate.system.portable import writing_whole
lazy from nodestate.tls import certificates
lazy from nodestate.tls.certificates import Pair, Subject

CA_CERTIFICATE: Final = "nodestate-ca.pem"
CA_KEY: Final = "nodestate-ca-key.pem"
CA_DAYS: Final = 1825
CERTIFICATE_DAYS: Final = 365
DAYS_MAX: Final = 36_500
PUBLIC_MODE: Final = 0o644
SECRET_MODE: Final = 0o600


@command(
    "tls ca create",
    "-days 1825",
    does="write",
    asks="nobody",
    flags=[
        Flag("days", "<n>", "days of validity", default=CA_DAYS, kind=int),
        repeated(
            "domain", "restrict the CA to this domain and localhost; may be repeated"
        ),
    ],
)
def _create_ca(session: Session) -> None:
    """Create a certificate authority."""
    args = session.args
    domains = (*args.domain, "localhost", "nodestate") if args.domain else ()
    _expect_texts("-domain", args.domain)
    validity = certificates.validity_of(session.clock.now_ns(), checked_days(session))
    authority = certificates.new_authority(validity, domains=domains)
    _write_pair(session, authority.pair, CA_CERTIFICATE, CA_KEY)


@command(
    "tls cert create",
    "-server server1 -region global",
    does="write",
    asks="nobody",
    flags=[
        Flag("server", "<name>", "for the server of this name: peers and clients"),
        switch("client", "for an agent: lets its machine join as a node"),
        switch("cli", "for the command line and other programs"),
        Flag("region", "<name>", "the servers' region", default="global"),
        Flag("days", "<n>", "days of validity", default=CERTIFICATE_DAYS, kind=int),
        repeated("additional-dnsname", "one more name; may be given again"),
        repeated("additional-ipaddress", "one more address; may be given again"),
        Flag("ca", "<file>", "certificate of the authority", default=CA_CERTIFICATE),
        Flag("key", "<file>", "key of the authority", default=CA_KEY),
    ],
)
def _create_certificate(session: Session) -> None:
    """Create a certificate for a server, an agent or the CLI."""
    args = session.args
    if bool(args.server) + args.client + args.cli != 1:
        raise session.refuse("Either -server with a name or -client is needed, or -cli")
    subject, stem = _subject(session)
    try:
        authority = certificates.read_authority(read_file(args.ca), read_file(args.key))
    except ConfigError as error:
        raise CommandError(f"{args.ca} with {args.key}: {error}") from error
    validity = certificates.validity_of(session.clock.now_ns(), checked_days(session))
    pair = authority.issue(subject, validity)
    _write_pair(session, pair, f"{stem}.pem", f"{stem}-key.pem")


def _subject(session: Session) -> tuple[Subject, str]:
    """Return the certificate's subject and the stem of its file names."""
    args = session.args
    _expect_name("-region", args.region)
    if "." in args.region:
        raise CommandError(
            f"-region {args.region}: a region in a certificate must have no dots"
        )
    names = list(args.additional_dnsname)
    _expect_texts("-additional-dnsname", names)
    # Such a name would let the holder act as that server towards its peers.
    claimed = [name for name in names if name.endswith(PEER_DOMAIN)]
    if claimed:
        raise CommandError(
            f"-additional-dnsname {claimed[0]}: this name is reserved for a server's certificate; use -server"
        )
    addresses = [_address(text) for text in args.additional_ipaddress]
    if not args.server:
        role = "client" if args.client else "cli"
        stem = f"{args.region}-{role}"
        name = f"{role}.{args.region}.nodestate"
    else:
        _expect_name("-server", args.server)
        stem = f"{args.region}-server-{args.server}"
        name = args.server
        names.insert(0, peer_dns_name(name, args.region))
    subject = certificates.Subject(
        name=name,
        dns_names=[*names, "localhost"] if args.server else [name, *names],
        ip_addresses=[*addresses, "127.0.0.1"] if args.server else addresses,
        is_server=bool(args.server),
    )
    return subject, stem


@command("tls key create", does="write", asks="nobody")
def _create_key(session: Session) -> None:
    """Print a new cluster key, which authenticates servers."""
    session.console.output(new_cluster_key())


def _expect_name(flag: str, text: str) -> None:
    if not is_name(text):
        raise CommandError(f'{flag} "{text}": is not a valid name for a server')


def _expect_texts(flag: str, texts: Sequence[str]) -> None:
    for text in texts:
        if not text or not text.isascii() or not text.isprintable() or " " in text:
            raise CommandError(f'{flag} "{text}": is not a valid DNS name')


def _address(text: str) -> str:
    try:
        return str(ip_address(text))
    except ValueError as error:
        raise CommandError(f"-additional-ipaddress: {error}") from error


def checked_days(session: Session) -> int:
    days: int = session.args.days
    if not 1 <= days <= DAYS_MAX:
        raise CommandError(f"-days {days}: must be from 1 to {DAYS_MAX}")
    return days


def read_file(name: str) -> bytes:
    try:
        return Path(name).read_bytes()
    except OSError as error:
        raise CommandError(f"{name}: cannot be read: {error.strerror}") from error


def _write_pair(session: Session, pair: Pair, certificate: str, key: str) -> None:
    """Write certificate and key, unless either file exists."""
    present = [name for name in (certificate, key) if Path(name).exists()]
    if present:
        raise CommandError(f"{present[0]} is there already, and is not overwritten")
    write_new(key, pair.key_pem, SECRET_MODE)
    write_new(certificate, pair.certificate_pem, PUBLIC_MODE)
    session.console.output(f"==> Certificate saved to {certificate}")
    session.console.output(f"==> Key saved to {key}")


def write_new(name: str, content: bytes, mode: int) -> None:
    """Write a new file, which must not exist yet. After an error, no partial file is left."""
    try:
        with (
            cleaning_up_at_end(),
            writing_whole(Path(name), mode, unfinished=Path(name)) as file,
        ):
            file.write(content)
    except OSError as error:
        raise CommandError(f"{name}: cannot be written: {error.strerror}") from error
