# A machine with systemd and Python, but without gimmal.
ARG BASE_IMAGE
FROM ${BASE_IMAGE}
USER root
RUN apt-get update && apt-get install --yes --no-install-recommends systemd sudo
