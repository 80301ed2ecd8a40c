# The service `auth` of compose.yaml: makes the missing key files, then runs `gimmal auth` with its arguments, if any.
#
# It runs as root to share the files: they belong to the owner of this script, and the nodes read theirs as group 10001.
set -eu
cd /secrets
export GIMMAL_CLUSTER_KEY_FILE=nodes/cluster.key GIMMAL_ACCESS_FILE=nodes/access.toml

chmod 700 .
mkdir -p nodes
chgrp 10001 nodes
chmod 2750 nodes # a file that is replaced on the host gets the group of this directory

[ -e nodes/cluster.key ] || gimmal auth new cluster >/dev/null
[ -e nodes/access.toml ] || gimmal auth new admin --admin >/dev/null
[ $# -eq 0 ] || gimmal auth "$@"

chgrp 10001 nodes/cluster.key nodes/access.toml
chmod 640 nodes/cluster.key nodes/access.toml
owner=$(stat --format=%u "$0")
chown "$owner" . nodes nodes/access.toml
find . -maxdepth 2 -type f -name '*.key' -exec chown "$owner" {} +
