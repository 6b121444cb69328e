# The processor, and every other subcommand of the command line. The base is any image with Python 3.11 or newer and pip. What
# it is built in has the same Python, and a C compiler: without one the hot path is interpreted, and slower.
#
#   docker build --build-arg BASE_IMAGE=python:3.11-slim --build-arg BUILD_IMAGE=python:3.11 --tag epochfence .
ARG BASE_IMAGE=python:3.11-slim
ARG BUILD_IMAGE=python:3.11

FROM ${BUILD_IMAGE} AS build
WORKDIR /source
COPY pyproject.toml hatch_build.py LICENSE README.md ./
COPY constraints/main.txt constraints.txt
COPY processor processor
COPY schemas schemas
COPY topics topics
# An environment of its own: a base from a distribution keeps pip out of the system's Python.
RUN python3 -m venv /opt/epochfence && \
    PIP_CONSTRAINT=constraints.txt PIP_BUILD_CONSTRAINT=constraints.txt \
    /opt/epochfence/bin/pip install --no-cache-dir '.[backup,console,registry,serve,sql,store]' 'psycopg[binary]'

FROM ${BASE_IMAGE}
COPY --from=build /opt/epochfence /opt/epochfence
COPY docker/processor-health /usr/local/bin/
# The root file system may be read-only. State belongs in a volume at /var/lib/epochfence.
RUN groupadd --gid 10001 epochfence && \
    useradd --uid 10001 --gid 10001 --create-home epochfence && \
    install --directory --owner epochfence --group epochfence /var/lib/epochfence
ENV PATH=/opt/epochfence/bin:$PATH \
    PYTHONUNBUFFERED=1
# Kubernetes can check runAsNonRoot only for a numeric user.
USER 10001:10001
WORKDIR /home/epochfence
# epochfence is process 1: `docker stop` sends it SIGTERM, and it drains and leaves.
ENTRYPOINT ["epochfence"]
CMD ["--help"]
