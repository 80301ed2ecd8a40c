# The service `auth` of compose.yaml: makes the missing key files and passwords, then runs `gimmal auth` with its arguments, if any.
# With WITH_GATEWAY, as the service `redis-auth`, it also makes the key file and the password of the Redis gateway.
#
# It runs as root to share the files: they belong to the owner of this script, and the nodes read theirs as group 10001.
set -eu
cd /secrets
export GIMMAL_CLUSTER_KEY_FILE=$PWD/nodes/cluster.key GIMMAL_ACCESS_FILE=$PWD/nodes/access.toml
owner=$(stat --format=%u "$0")

new_password() {
    [ -s "$1" ] || python3 -c 'import secrets; print(secrets.token_hex(24))' >"$1"
}

chmod 700 .
mkdir -p nodes
chgrp 10001 nodes
chmod 2750 nodes # a file that is replaced on the host gets the group of this directory

[ -e nodes/cluster.key ] || gimmal auth new cluster >/dev/null
[ -e nodes/access.toml ] || gimmal auth new admin --admin >/dev/null
new_password nodes/http.password
[ $# -eq 0 ] || gimmal auth "$@"

if [ -n "${WITH_GATEWAY:-}" ]; then
    mkdir -p gateway
    cd gateway
    # All databases, but not the keys of gimmal's own clients.
    [ -e redis.key ] ||
        gimmal auth new redis --read 'redis-db:*' --write 'redis-db:*' --publish '*' --subscribe '*' >/dev/null
    new_password password
    chown "$owner:10001" . redis.key password
    chmod 2750 .
    chmod 640 redis.key password
    cd ..
fi

chgrp 10001 nodes/cluster.key nodes/access.toml nodes/http.password
chmod 640 nodes/cluster.key nodes/access.toml nodes/http.password
chown "$owner" . nodes nodes/access.toml nodes/http.password
find . -maxdepth 2 -type f -name '*.key' -exec chown "$owner" {} +
