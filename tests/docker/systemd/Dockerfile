# A machine with systemd, on which gimmal is installed in /opt/gimmal. BASE_IMAGE is the image of the nodes.
ARG BASE_IMAGE
FROM ${BASE_IMAGE}
USER root
RUN userdel gimmal && apt-get update && apt-get install --yes --no-install-recommends systemd sudo
HEALTHCHECK NONE
ENV container=docker
# Docker mounts the container's cgroup read-only. To mount it again needs --cap-add SYS_ADMIN and --cgroupns private.
ENTRYPOINT ["sh", "-c", "umount -R /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && exec /lib/systemd/systemd"]
