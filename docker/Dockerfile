# A node in a small image. Any base with Python 3.11 or later will do:
#   docker build -f docker/Dockerfile --build-arg BASE=python:3.13-slim -t raftcache .
ARG BASE=python:3.12-slim

FROM ${BASE} AS build
# Where pip looks for packages, if not where it does by itself. pip takes no notice of empty ones, and
# none of them gets into the image.
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
WORKDIR /src
RUN python3 -m venv /opt/raftcache
# The dependencies in a layer of their own: a change of the code alone does not fetch them again.
# EXTRAS names optional ones, separated by commas.
ARG EXTRAS
COPY pyproject.toml ./
RUN python3 -c 'import sys, tomllib; \
project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
extras = [project["optional-dependencies"][name] for name in sys.argv[1].split(",") if name]; \
print("\n".join(sum(extras, project["dependencies"])))' "$EXTRAS" > requirements.txt \
    && /opt/raftcache/bin/pip install -r requirements.txt
# The busiest parts of a node are in C. Only this stage has the compiler.
RUN headers='import os, sys, sysconfig; \
sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))'; \
    { command -v cc && python3 -c "$headers"; } || { apt-get update \
        && apt-get install -y --no-install-recommends gcc libc6-dev \
        && { python3 -c "$headers" || apt-get install -y --no-install-recommends python3-dev; }; }
COPY README.md LICENSE setup.py ./
COPY raftcache raftcache
# Scripts need Lua 5.1 alone of those that lupa has. Some wheels are mostly symbols for debuggers.
RUN LDFLAGS=-s /opt/raftcache/bin/pip install --no-deps . \
    && /opt/raftcache/bin/python -Ic 'import raftcache.native' \
    && rm /opt/raftcache/lib/python3*/site-packages/lupa/lua5[2-9]*.so \
        /opt/raftcache/lib/python3*/site-packages/lupa/luajit*.so \
    && find /opt/raftcache/lib/python3*/site-packages/aiohttp \
        /opt/raftcache/lib/python3*/site-packages/uvloop -name '*.so' -exec strip --strip-debug {} + \
    && /opt/raftcache/bin/pip uninstall -y pip setuptools \
    && mkdir /data

FROM ${BASE}
COPY --from=build /opt/raftcache /opt/raftcache
# Python's images come without bytecode: each health check would compile what it imports.
RUN /opt/raftcache/bin/python -Ic 'import encodings.idna, json, re, socket, ssl, tomllib'
# A user by number needs no name in any base, and a platform can see that it is not root.
COPY --from=build --chown=10001:10001 /data /data
USER 10001:10001
VOLUME /data
ENV PATH=/opt/raftcache/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    RAFTCACHE_DATA_DIR=/data \
    RAFTCACHE_PEER_BIND=0.0.0.0:7000 \
    RAFTCACHE_HTTP_BIND=0.0.0.0:8000 \
    RAFTCACHE_RESP_BIND=0.0.0.0:6379 \
    RAFTCACHE_MEMCACHED_BIND=0.0.0.0:11211 \
    RAFTCACHE_LOG_FORMAT=json \
    RAFTCACHE_URLS=127.0.0.1:8000
EXPOSE 7000 8000 6379 11211
STOPSIGNAL SIGTERM
# Healthy is what /readyz calls ready: the node's groups have leaders and it has caught up.
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s CMD ["raftcache", "ready"]
ENTRYPOINT ["raftcache"]
CMD ["serve"]
