# By default three throwaway servers. docs/integrate/containers.md shows both uses of this image.
FROM python:3.15-slim

# The dependencies have a layer of their own, which a change of the source leaves alone.
# The two variables also pin the tools that build the packages.
WORKDIR /usr/src/nodestate
ARG PIP_CONSTRAINT=constraints.txt
ARG PIP_BUILD_CONSTRAINT=constraints.txt
COPY pyproject.toml constraints.txt ./
RUN python -c "import tomllib; \
print(*tomllib.load(open('pyproject.toml', 'rb'))['project']['dependencies'], sep='\n')" \
    > requirements.txt \
 && python -m pip install --no-cache-dir -c constraints.txt -r requirements.txt

COPY README.md LICENSE ./
COPY nodestate nodestate
# A new volume takes its owner from the folder that it covers.
RUN python -m pip install --no-cache-dir -c constraints.txt --no-deps . \
 && mkdir -p /etc/nodestate /var/lib/nodestate \
 && chown 10001:10001 /etc/nodestate /var/lib/nodestate

# With this, a server on loopback warns that nothing outside the container reaches it.
ENV NODESTATE_IN_CONTAINER=1
USER 10001:10001
WORKDIR /tmp
EXPOSE 4646 5646 6646

# Any server that knows a leader will do, so a killed one leaves the container healthy.
# A bare socket costs a tenth of what loading nodestate would.
HEALTHCHECK --interval=5s --timeout=10s --start-period=60s \
  CMD for port in 4646 5646 6646; do python -IS -c "import socket; \
server = socket.create_connection(('127.0.0.1', $port), timeout=2); \
server.sendall(b'GET /v1/agent/health HTTP/1.0\r\n\r\n'); \
assert b' 200 ' in server.recv(16)" 2>/dev/null && exit 0; done; exit 1

# Process 1 ignores a signal that it has no handler for, and Python sets the one for SIGINT first.
STOPSIGNAL SIGINT
ENTRYPOINT ["nodestate"]
CMD ["up", "-bind", "0.0.0.0"]
