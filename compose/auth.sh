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

# Compose names the volumes after the project, and takes the name of the folder if it does not read .env, as with
# --env-file. The nodes would then begin an empty cluster with the same ports and keys. `name:` in compose.yaml is no
# remedy: docker-compose 1.29 refuses it, and it would hide the volumes of those who have always used another name.
check_project() {
    # docker-compose 1.29 has the name in no variable, but the path of a volume has it.
    project=$(sed -n 's|.*/\([^/ ]*\)_init/_data /init .*|\1|p' /proc/self/mountinfo)
    [ -n "$project" ] || return 0
    [ -e projects ] && known=$(tr -d '\r' <projects) || known= # keys of 0.9.0, or from elsewhere
    if [ -e nodes/cluster.key ] && [ ! -e /init/done ] && ! echo "$known" | grep -qxF "$project"; then
        cat >&2 <<END
No cluster was started. The project "$project" has not created one, but key files exist. They belong to:
${known:-an unknown project. "docker volume ls" shows each project that has data, as PROJECT_node1}
To use the existing data, pass that name with --project-name, or set it as COMPOSE_PROJECT_NAME. A file for --env-file
replaces .env, so it needs that line too.
For a second cluster, set another CLUSTER_SECRETS_DIR. If these key files are meant for "$project", add that name as a
line to the file "projects" in their directory. With empty volumes, that creates an empty cluster.
END
        exit 1
    fi
    if [ ! -e projects ]; then
        echo "$project" >projects
    elif ! echo "$known" | grep -qxF "$project"; then
        printf '%s\n' "$known" "$project" >projects # an editor may have left out the last line end
    fi
    chown "$owner" projects
}

check_project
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
