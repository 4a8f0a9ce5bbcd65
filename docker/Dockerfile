# Image for a raftcache node. Any base image with Python 3.15 or later and its headers works:
#   docker build -f docker/Dockerfile --build-arg BASE=python:3.15 -t raftcache .
ARG BASE=python:3.15-slim

FROM ${BASE} AS build
# Optional package index settings. pip ignores empty values, and none of them is stored in the final
# image.
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_CONSTRAINT=/src/constraints.txt PIP_BUILD_CONSTRAINT=/src/constraints.txt
WORKDIR /src
RUN python3 -m venv /opt/raftcache
# Install dependencies in a separate layer, so that code changes do not download them again.
# EXTRAS is a comma-separated list of optional dependency groups.
ARG EXTRAS
COPY pyproject.toml constraints.txt ./
RUN python3 -c 'import sys, tomllib; \
project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
extras = [project["optional-dependencies"][name] for name in sys.argv[1].split(",") if name]; \
print("\n".join(sum(extras, project["dependencies"])))' "server,$EXTRAS" > requirements.txt \
    && /opt/raftcache/bin/pip install -r requirements.txt
# Install a compiler for the C extension, unless the base image has one. It is not copied to the final
# stage.
RUN command -v cc || { apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev; }
COPY README.md LICENSE setup.py ./
COPY raftcache raftcache
# To reduce the image size, remove lupa's sources and its runtimes other than Lua 5.1, and strip debug
# symbols from the largest wheels.
RUN LDFLAGS=-s RAFTCACHE_REQUIRE_EXTENSION=1 /opt/raftcache/bin/pip install --no-deps . \
    && /opt/raftcache/bin/python -Ic 'import raftcache.native' \
    && find /opt/raftcache/lib/python3*/site-packages/lupa -name 'lua*' ! -name 'lua51*.so' -delete \
    && find /opt/raftcache/lib/python3*/site-packages/aiohttp \
        /opt/raftcache/lib/python3*/site-packages/uvloop -name '*.so' -exec strip --strip-debug {} + \
    && /opt/raftcache/bin/pip uninstall -y pip setuptools \
    && mkdir /data

FROM ${BASE}
COPY --from=build /opt/raftcache /opt/raftcache
# The official Python images ship without bytecode. Precompile the modules that the health check
# imports, so that it does not compile them on every run.
RUN /opt/raftcache/bin/python -Ic 'import encodings.idna, json, re, socket, ssl, tomllib'
# A numeric user ID works with any base image and lets Kubernetes verify runAsNonRoot.
COPY --from=build --chown=10001:10001 /data /data
USER 10001:10001
VOLUME /data
ENV PATH=/opt/raftcache/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    RAFTCACHE_DATA_DIR=/data \
    RAFTCACHE_PEER_BIND=[::]:7000 \
    RAFTCACHE_HTTP_BIND=[::]:8000 \
    RAFTCACHE_RESP_BIND=[::]:6379 \
    RAFTCACHE_MEMCACHED_BIND=[::]:11211 \
    RAFTCACHE_LOG_FORMAT=json \
    RAFTCACHE_URLS=127.0.0.1:8000
EXPOSE 7000 8000 6379 11211
STOPSIGNAL SIGTERM
# The container is healthy when /readyz succeeds: the node's groups have leaders and it has caught
# up. The start period allows for loading many gigabytes, and ends with the first success.
HEALTHCHECK --interval=5s --timeout=3s --start-period=1h CMD ["raftcache", "ready"]
ENTRYPOINT ["raftcache"]
CMD ["serve"]
