# The `gimmal` command, which runs a node by default. Build it in the root of the repository:
#
#     docker build --file compose/Dockerfile --tag gimmal .
#
# BASE_IMAGE: any image with Python 3.11 or newer and its venv module. Compiling needs apt-get or gcc in it.
#     With keys, direct reads need Python 3.13 or newer.
# COMPILED: 1 compiles the modules that every operation passes, in a few minutes. Empty installs plain Python.
ARG BASE_IMAGE=python:3.13-slim

# A virtual environment with gimmal and its dependencies, also those of the Redis gateway.
FROM ${BASE_IMAGE} AS build
WORKDIR /source
RUN python3 -m venv /opt/gimmal
# The dependencies have a layer of their own, so that a change of the source does not install them again.
COPY pyproject.toml constraints.txt ./
# The locked versions, so that a release of another project cannot change the image. An older pip uses the first for builds too.
ENV PIP_CONSTRAINT=/source/constraints.txt PIP_BUILD_CONSTRAINT=/source/constraints.txt
RUN /opt/gimmal/bin/python -c 'import tomllib; project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
    print(*project["dependencies"], *project["optional-dependencies"]["redis"], sep="\n")' > /tmp/dependencies \
    && /opt/gimmal/bin/pip install --quiet --no-cache-dir --requirement /tmp/dependencies
# The wheel of lupa has 22 MB of C sources and other versions of Lua. Like Redis, the gateway runs only Lua 5.1.
RUN find /opt/gimmal/lib/*/site-packages/lupa -type f -name 'lua*' ! -name 'lua51.*.so' -delete
# 7 MB of bytecode that hardly a command loads: hundreds of lexers, and the client for `gimmal import --from-redis`.
RUN cd /opt/gimmal/lib/*/site-packages && find pygments/lexers redis -name '*.pyc' -delete
# The compiler stays in this stage. The official images have the headers of Python; Debian has them in a package.
ARG COMPILED=1
RUN case "$COMPILED" in 1) ;; "") exit 0 ;; *) echo "COMPILED is 1 or empty, not $COMPILED" >&2; exit 1 ;; esac; \
    headers=$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))'); \
    missing=$(command -v gcc >/dev/null || echo gcc libc6-dev; test -e "$headers/Python.h" || echo python3-dev); \
    export DEBIAN_FRONTEND=noninteractive; \
    test -z "$missing" || { apt-get update -qq && apt-get install -qq --no-install-recommends $missing >/dev/null; }
COPY . .
RUN HATCH_BUILD_HOOKS_ENABLE=$COMPILED /opt/gimmal/bin/pip install --quiet --no-cache-dir . \
    && /opt/gimmal/bin/pip uninstall --quiet --yes setuptools pip
# 5 MB that Python never loads: the symbols of compiled modules, and the bytecode of their source.
RUN find /opt/gimmal/lib/*/site-packages/gimmal -name '*.so' | while read -r file; do \
    name=$(basename "$file"); strip "$file" && rm -f "$(dirname "$file")/__pycache__/${name%%.*}".*.pyc || exit 1; done

FROM ${BASE_IMAGE}
# A new volume at /data takes its owner from this directory. Only /data must be writable, so --read-only works.
RUN groupadd --gid 10001 gimmal \
    && useradd --uid 10001 --gid 10001 --no-create-home --shell /usr/sbin/nologin gimmal \
    && install --directory --owner=gimmal --group=gimmal /data
# The defaults of a node are in a file, because variables would take precedence over the settings in a file of the user.
RUN printf 'listen = "0.0.0.0"\ndata_dir = "/data"\n' > /etc/gimmal.toml
VOLUME /data
ENV GIMMAL_CONFIG=/etc/gimmal.toml PATH=/opt/gimmal/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
USER 10001
EXPOSE 7700 7701 7702 7704
# Docker 20.10 does not end a check after its timeout. On a busy machine, checks would accumulate.
# Swarm and ECS replace a container whose check fails. A node that waits for a majority must stay, so the check is --live.
HEALTHCHECK --interval=10s --timeout=10s --start-period=30s CMD ["timeout", "-s", "KILL", "8", "gimmal", "health", "--live"]
# No shell, so that the node receives SIGTERM and transfers its leaderships before it exits.
ENTRYPOINT ["gimmal"]
CMD ["node"]
# Last, so that a change of the source keeps the layers above in the cache.
COPY --from=build /opt/gimmal /opt/gimmal
