"""A small DNS server to which a node under test forwards queries. It knows the zone `test.`."""

import select
import socket
import threading
from contextlib import contextmanager

from dns import message, query, rcode, rdatatype, rrset

ADDRESS = "192.0.2.7"


@contextmanager
def resolving(host, port=53, code=rcode.NOERROR):
    """Answer DNS queries over UDP and TCP, and yield the list of the names asked for."""
    names = []

    def answer_to(question):
        (asked,), answer = question.question, message.make_response(question, True)
        names.append(str(asked.name))
        answer.set_rcode(code if names[-1].endswith(".test.") else rcode.NXDOMAIN)
        if not answer.rcode() and asked.rdtype == rdatatype.A:
            answer.answer.append(rrset.from_text(asked.name, 0, "IN", "A", ADDRESS))
        return answer

    def serve():
        while ended not in (ready := select.select([udp, tcp, ended], [], [])[0]):
            if udp in ready:
                question, _, asker = query.receive_udp(udp)
                query.send_udp(udp, answer_to(question), asker)
            else:
                with tcp.accept()[0] as one:
                    query.send_tcp(one, answer_to(query.receive_tcp(one)[0]))

    ending, ended = socket.socketpair()
    udp = socket.socket(type=socket.SOCK_DGRAM)
    with ended, udp, socket.create_server((host, port)) as tcp:
        udp.bind((host, port))
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield names
        finally:
            ending.close()
            thread.join()
